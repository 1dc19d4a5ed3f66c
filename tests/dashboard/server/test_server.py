"""The dashboard as a process: startup, connections and shutdown."""

import http.client
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from support.records import Records
from support.waiting import eventually

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, "-P", "-m", "fencepost.dashboard"]


@pytest.fixture
def port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@pytest.fixture
def process(
    db_url: str, environ: Callable[..., dict[str, str]], port: int, tmp_path: Path
) -> Iterator[subprocess.Popen[bytes]]:
    # A folder named like the package must not be taken for it.
    (tmp_path / "dashboard").mkdir()
    (tmp_path / "dashboard" / "__init__.py").write_text("raise SystemExit('shadowed')")
    with (tmp_path / "log").open("wb") as log:
        found = subprocess.Popen(
            COMMAND,
            env=environ(db_url, bind=f"127.0.0.1:{port}"),
            cwd=tmp_path,
            stdout=log,
            stderr=log,
        )
    try:
        eventually(lambda: ask(port, "/readyz") == 200)
        yield found
    finally:
        found.kill()
        found.wait(30)


def ask(port: int, path: str) -> int | None:
    conn = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        conn.request("GET", path)
        return conn.getresponse().status
    except OSError:
        return None
    finally:
        conn.close()


def test_open_streams_do_not_delay_shutdown(
    process: subprocess.Popen[bytes], port: int, records: Records
) -> None:
    cookie = {"Cookie": f"fencepost_session={records.user()}"}
    streams = []
    for _ in range(3):
        conn = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        conn.request("GET", "/live?t=overview", headers=cookie)
        streams.append((conn, conn.getresponse()))
    for _, answer in streams:
        assert answer.status == 200
        assert answer.read(5) == b"retry"
    began = time.monotonic()
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == 0
    assert time.monotonic() - began < 9.5  # before the graceful timeout, which would cut them
    for conn, answer in streams:
        assert b"event: bye" in answer.read()
        conn.close()


def test_database_connections_are_bounded_and_closed_on_shutdown(
    process: subprocess.Popen[bytes], port: int, records: Records
) -> None:
    ours = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'fencepost web'"
    ours += " AND datname = current_database()"
    for _ in range(20):
        assert ask(port, "/readyz") == 200
    assert 1 <= records.value(ours) <= 17
    process.send_signal(signal.SIGTERM)
    process.wait(30)
    eventually(lambda: records.value(ours) == 0)


@pytest.mark.parametrize(
    ("fault", "told"),
    [
        ({"keys": None}, "FENCEPOST_KEYS"),
        ({"endpoint_keys": None}, "FENCEPOST_ENDPOINT_KEYS"),
        ({"secret_key": "short"}, "FENCEPOST_SECRET_KEY"),
        ({"bind": "nowhere"}, "FENCEPOST_BIND"),
    ],
)
def test_invalid_setting_exits_with_status_2_and_no_traceback(
    environ: Callable[..., dict[str, str]], fault: dict[str, str], told: str
) -> None:
    given = environ("postgresql://127.0.0.1:1/x", **fault)
    ended = subprocess.run(
        COMMAND, env=given, capture_output=True, text=True, timeout=60, check=False
    )
    assert ended.returncode == 2
    assert told in ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.usefixtures("process")
def test_clients_that_keep_their_socket_open_do_not_block_others(port):
    with ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), 5)) for _ in range(10)
        ]
        for client in clients:
            client.sendall(b"GET /healthz HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
        assert all(b" 200 " in client.recv(1024) for client in clients)
        assert ask(port, "/healthz") == 200


@pytest.mark.usefixtures("process")
def test_a_client_that_sends_too_much_gets_its_refusal_at_once(port, records):
    headers = {"Authorization": f"Bearer {records.token('admin')}"}
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as conn:
        conn.request("POST", "/api/v1/events/a.b", b"1" * 20_000_000, headers)
        assert conn.getresponse().status == 413
