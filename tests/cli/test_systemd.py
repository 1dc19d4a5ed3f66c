"""Workers and dashboards under systemd: notifications and journal priorities."""

import http.client
import os
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg
import pytest

from support.ports import free_port
from support.programs import Running
from support.waiting import eventually

COMMAND = [sys.executable, "-P", "-m", "fencepost", "worker"]

pytestmark = pytest.mark.slow


def test_worker_notifies_systemd_of_ready_watchdog_and_stopping(
    db_url: str, environ: Any, tmp_path: Path
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(60)
        told = {"NOTIFY_SOCKET": manager.getsockname(), "WATCHDOG_USEC": "3000000"}
        with Running(COMMAND, environ(db_url) | told, tmp_path / "worker.log") as worker:
            heard = [manager.recv(4096).decode() for _ in range(3)]
            assert sum(text.startswith("READY=1\n") for text in heard) == 1
            assert heard.count("WATCHDOG=1") == 2
            worker.send(signal.SIGTERM)
            while not (last := manager.recv(4096).decode()).startswith("STOPPING=1\n"):
                assert last == "WATCHDOG=1"
            assert worker.wait() == 0


@pytest.fixture
def manager(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "manager"))
        sock.settimeout(60)
        yield sock


def managed(manager, log):
    """Return systemd's variables for the notify socket, with ``log`` as the journal stream."""
    log.touch()
    stream = f"{log.stat().st_dev}:{log.stat().st_ino}"
    return {"NOTIFY_SOCKET": manager.getsockname(), "JOURNAL_STREAM": stream}


def hear(manager, text):
    """Return all messages up to the first with ``text``."""
    heard = [manager.recv(4096).decode()]
    while text not in heard[-1]:
        heard.append(manager.recv(4096).decode())
    return heard


def test_worker_reports_each_reason_it_cannot_connect(db_url, server, environ, manager, tmp_path):
    log, name = tmp_path / "log", psycopg.conninfo.conninfo_to_dict(db_url)["dbname"]
    closed, full = "not currently accepting connections", "too many connections"
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as admin:

        def refuse_twice():
            admin.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
            admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", [name]
            )
            assert hear(manager, closed)[-1].startswith("STATUS=Waiting: ")
            admin.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true CONNECTION LIMIT 0")
            assert "READY" not in "".join(hear(manager, full))
            admin.execute(f"ALTER DATABASE {name} CONNECTION LIMIT -1")
            return hear(manager, "STATUS=Delivering")[-1]

        admin.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        with Running(COMMAND, environ(db_url, lease_seconds=3) | managed(manager, log), log):
            assert refuse_twice().startswith("READY=1\n")
            assert refuse_twice().startswith("STATUS=")
    lines = log.read_text().splitlines()
    starting = [line for line in lines if "loop=start" in line]
    assert [(closed in line, full in line) for line in starting] == [(True, False), (False, True)]
    assert any(full in line for line in lines if line not in starting)
    priorities = {(line[:3], line.split()[1]) for line in lines}
    assert priorities - {("<3>", "level=error")} == {
        ("<4>", "level=warning"),
        ("<6>", "level=info"),
    }


def test_supervisor_of_several_workers_notifies_systemd(db_url, environ, manager, tmp_path):
    log = tmp_path / "log"
    told = environ(db_url) | managed(manager, log) | {"WATCHDOG_USEC": "60000000"}
    with Running([*COMMAND, "--processes", "2"], told, log) as supervisor:
        assert hear(manager, "WATCHDOG") == ["READY=1\nSTATUS=Supervising 2 workers", "WATCHDOG=1"]
        supervisor.send(signal.SIGTERM)
        hear(manager, "STOPPING=1")
        assert supervisor.wait() == 0


@pytest.mark.parametrize("program", ["worker", "dashboard", "migrate"])
def test_a_start_that_fails_is_an_error_in_the_journal(program, environ, manager, tmp_path):
    log, url = tmp_path / "log", "postgresql://127.0.0.1:1/x?sslmode=verify-full&sslrootcert=/none"
    with Running([*COMMAND[:-1], program], environ(url) | managed(manager, log), log) as started:
        assert started.wait() == 2
    (line,) = log.read_text().splitlines()
    assert line.startswith("<3>fencepost")
    assert "sslrootcert=/none" in line
    assert hear(manager, "sslrootcert=/none")[0].startswith("STATUS=")


def test_a_stream_that_is_not_the_journal_gets_no_priorities(manager, tmp_path):
    told = managed(manager, tmp_path / "log") | {"FENCEPOST_BIND": "nowhere"}
    done = subprocess.run(COMMAND, env=told, capture_output=True, text=True, check=False)
    assert done.stderr.startswith("fencepost: ")


_SLOW_DASHBOARD = """
import sys
from fencepost.dashboard import __main__ as server
load = server.GunicornApplication.load
server.GunicornApplication.load = lambda self: open(sys.argv[1]).read() and load(self)
sys.exit(server.main())
"""


def test_a_dashboard_is_ready_once_it_has_loaded(db_url, environ, manager, tmp_path):
    log, gate, port = tmp_path / "log", tmp_path / "gate", free_port()
    os.mkfifo(gate)
    told = environ(db_url, bind=f"127.0.0.1:{port}", keepalive_seconds=1) | managed(manager, log)
    with Running([sys.executable, "-P", "-c", _SLOW_DASHBOARD, gate], told, log) as dashboard:
        eventually(lambda: "Booting worker" in log.read_text())
        with gate.open("w") as opened:
            assert hear(manager, "STATUS=") == ["STATUS=Loading the application"]
            assert select.select([manager], [], [], 0)[0] == []
            opened.write("go")
        assert hear(manager, "READY") == [f"READY=1\nSTATUS=Serving on 127.0.0.1:{port}"]

        client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        client.request("GET", "/healthz")
        assert client.getresponse().read()
        assert client.sock.recv(1) == b""  # closed as the setting says, not after 75 s
        client.close()
        dashboard.send(signal.SIGTERM)
        hear(manager, "STOPPING=1")
        assert dashboard.wait() == 0
