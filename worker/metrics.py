"""A worker's Prometheus metrics, and the server for ``/metrics`` and ``/healthz``."""

import logging
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from prometheus_client import Counter, Gauge, make_wsgi_app

from fencepost.errors import SettingsError

log = logging.getLogger(__name__)

WRITTEN_OUTCOMES_COUNTER = Counter("fencepost_settled", "Leases whose end was written.")
FENCED_WRITES_COUNTER = Counter("fencepost_fenced_out", "Writes that fencing refused.")
LOST_LEASES_COUNTER = Counter(
    "fencepost_leases_lost", "Leases found lost while their request was open."
)
EXPIRED_LEASES_COUNTER = Counter(
    "fencepost_leases_expired", "Expired leases that this worker took back."
)
SLOTS_IN_USE_GAUGE = Gauge("fencepost_in_flight", "Slots in use.")
WORKER_READY_GAUGE = Gauge(
    "fencepost_worker_ready", "1 if this worker can renew leases and write outcomes."
)


class _MetricsServer(ThreadingMixIn, WSGIServer):
    """Uses a thread per connection, so that an idle client does not block other clients."""

    daemon_threads = True

    def handle_error(self, *_: object) -> None:
        """Log bugs, but not clients that time out or disconnect."""
        error = sys.exception()
        if not isinstance(error, OSError):
            log.error("metrics.request_failed", exc_info=error)


class _IPv6MetricsServer(_MetricsServer):
    address_family = socket.AF_INET6


class _SilentRequestHandler(WSGIRequestHandler):
    timeout = 5.0  # seconds before an idle connection is closed

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - inherited name
        """Do not log scrapes."""


def start_metrics_server(host: str, port: int, *, is_healthy: Callable[[], bool]) -> WSGIServer:
    """Serve /metrics and /healthz in a thread. Raise SettingsError if the port cannot be bound."""
    WORKER_READY_GAUGE.set_function(is_healthy)
    metrics = make_wsgi_app()

    def wsgi_app(environ: dict[str, str], start_response: Callable[..., object]) -> Iterable[bytes]:
        if environ.get("PATH_INFO") == "/metrics":
            body: Iterable[bytes] = metrics(environ, start_response)
            return body
        if environ.get("PATH_INFO") == "/healthz":
            healthy = is_healthy()
            status = "200 OK" if healthy else "503 Service Unavailable"
            start_response(status, [("Content-Type", "text/plain; charset=utf-8")])
            if healthy:
                return [b"ok\n"]
            return [b"heartbeats are late, or outcomes cannot be written\n"]
        start_response("404 Not Found", [("Content-Type", "text/plain; charset=utf-8")])
        return [b"not found\n"]

    try:
        server_class = _IPv6MetricsServer if ":" in host else _MetricsServer
        server = make_server(host, port, wsgi_app, server_class, _SilentRequestHandler)
    except OSError as error:
        raise SettingsError(
            f"FENCEPOST_WORKER_BIND: {host}:{port}: {error.strerror}; each worker needs its own"
        ) from error
    threading.Thread(target=server.serve_forever, name="metrics", daemon=True).start()
    return server
