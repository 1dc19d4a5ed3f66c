"""The worker's HTTP server for /metrics and /healthz."""

import socket
import threading
import urllib.error
import urllib.request
from typing import Any

import pytest

from fencepost.errors import SettingsError
from fencepost.worker import metrics
from fencepost.worker.worker import Worker
from support.ports import free_port
from support.waiting import eventually

pytestmark = pytest.mark.slow


def get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:  # noqa: S310 - http, from the test
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except urllib.error.URLError:
        return 0, ""


def test_metrics_and_health_are_served(db_url: str, settings: Any) -> None:
    at = f"127.0.0.1:{free_port()}"
    worker, stop = Worker(settings(db_url, worker_bind=at)), threading.Event()
    thread = threading.Thread(target=worker.run, args=(stop,))
    thread.start()
    try:
        eventually(lambda: get(f"http://{at}/healthz") == (200, "ok\n"))
        status, text = get(f"http://{at}/metrics")
        assert status == 200
        for name in (
            "fencepost_settled_total",
            "fencepost_fenced_out_total",
            "fencepost_leases_lost_total",
            "fencepost_leases_expired_total",
            "fencepost_in_flight",
        ):
            assert f"\n{name} " in text
        assert get(f"http://{at}/else")[0] == 404
    finally:
        stop.set()
        thread.join(60)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_connections_that_send_nothing_keep_no_probe_waiting(
    host: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("fencepost.worker.metrics._SilentRequestHandler.timeout", 0.2)
    server = metrics.start_metrics_server(host, 0, is_healthy=lambda: True)
    port = server.server_port
    try:
        with (
            socket.create_connection((host, port), timeout=10) as silent,
            socket.create_connection((host, port), timeout=10) as half,
        ):
            half.sendall(b"GET /healthz HT")
            at = f"[{host}]" if ":" in host else host
            assert get(f"http://{at}:{port}/healthz") == (200, "ok\n")
            assert silent.recv(1) == half.recv(1) == b""  # closed
    finally:
        server.shutdown()
        server.server_close()
    assert capfd.readouterr().err == ""


def test_bind_address_in_use_is_a_settings_error(db_url: str, settings: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        at = f"127.0.0.1:{taken.getsockname()[1]}"
        worker = Worker(settings(db_url, worker_bind=at))
        with pytest.raises(SettingsError, match="FENCEPOST_WORKER_BIND"):
            worker.run(threading.Event())
