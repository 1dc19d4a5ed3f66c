"""The practice receiver of ``fencepost up``: a loopback server that returns a chosen status."""

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

from fencepost.errors import SettingsError
from fencepost.local.ports import LOOPBACK_HOST, LastUsedPortFile

EVENT_TYPE_PREFIX: Final = "practice."
OUTCOME_BY_HTTP_STATUS: Final = {200: "delivered", 503: "retried", 400: "dead letter"}
"""The statuses that the receiver can return, and what each does to a delivery."""

_CANDIDATE_PORTS: Final = range(18080, 18180)
_RESPONSE_STATUS_URL_PATH: Final = "/status"
_CONTROL_REQUEST_TIMEOUT_SECONDS: Final = 2.0
_READ_CHUNK_BYTES: Final = 65_536


def receiver_url(port: int) -> str:
    """Return the practice receiver's URL, for use in a subscription."""
    return f"http://{LOOPBACK_HOST}:{port}/practice"


@contextmanager
def run_receiver(home: Path, port: int = 0) -> Iterator[int]:
    """Run the receiver during the block, and yield its port. A chosen port is kept in ``home``."""
    with _bind_practice_server(home, port) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.1,), name="practice")
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


def _bind_practice_server(home: Path, port: int) -> _PracticeServer:
    if not port:
        return LastUsedPortFile(home / "practice_port").bind_first_free_port(
            _PracticeServer, *_CANDIDATE_PORTS
        )
    try:
        return _PracticeServer(port)
    except OSError as error:
        raise SettingsError(f"FENCEPOST_PRACTICE_PORT: port {port}: {error.strerror}") from None


def fetch_response_status(port: int) -> int | None:
    """Return the status that the receiver responds with, or None if it is not running."""
    return _send_control_request(port, "GET", _RESPONSE_STATUS_URL_PATH)


def set_response_status(port: int, status: int) -> None:
    """Set the status that the receiver responds with, if it is running."""
    _send_control_request(port, "PUT", f"{_RESPONSE_STATUS_URL_PATH}/{status}")


def _send_control_request(port: int, method: str, path: str) -> int | None:
    connection = http.client.HTTPConnection(
        LOOPBACK_HOST, port, timeout=_CONTROL_REQUEST_TIMEOUT_SECONDS
    )
    with closing(connection), suppress(OSError, ValueError, http.client.HTTPException):
        connection.request(method, path)
        return int(connection.getresponse().read(8))
    return None


class _PracticeServer(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, port: int) -> None:
        super().__init__((LOOPBACK_HOST, port), _RequestHandler)
        self.status = int(HTTPStatus.OK)


class _RequestHandler(BaseHTTPRequestHandler):
    server: _PracticeServer
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # headers and body are separate writes, which Nagle would delay
    timeout = 60  # seconds that an idle connection stays open

    def do_POST(self) -> None:
        self._discard_request_body()
        status = self.server.status
        if status == HTTPStatus.OK:
            self._send_text_response(status, "Received.\n")
        else:
            self._send_text_response(status, "The practice receiver was told to fail.\n")

    def do_GET(self) -> None:
        self._send_text_response(HTTPStatus.OK, f"{self.server.status}\n")

    def do_PUT(self) -> None:
        self._discard_request_body()
        status_by_path = {
            f"{_RESPONSE_STATUS_URL_PATH}/{status}": status for status in OUTCOME_BY_HTTP_STATUS
        }
        self.server.status = status_by_path.get(self.path, self.server.status)
        self.do_GET()

    def _discard_request_body(self) -> None:
        length = self.headers.get("Content-Length", "")
        bytes_left = int(length) if length.isdecimal() else 0
        while bytes_left and (chunk := self.rfile.read(min(bytes_left, _READ_CHUNK_BYTES))):
            bytes_left -= len(chunk)

    def _send_text_response(self, status: int, text: str) -> None:
        with suppress(ConnectionError):  # the worker has already closed the connection
            self.send_response(status)
            self.send_header("Content-Type", "text/plain")
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, *_: Any) -> None:  # noqa: ANN401
        """Suppress the access log."""
