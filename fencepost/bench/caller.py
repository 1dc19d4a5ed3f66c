"""Calls the HTTP API, and times the webhooks that result.

It shares the CPU with what it measures, so it uses bare sockets on one thread.
"""

import re
import selectors
import socket
import time
from collections.abc import Callable, Iterator
from typing import Final, cast

from fencepost.bench.responder import build_response, split_http_messages
from fencepost.errors import FencepostError

_EVENT_NUMBER_PATTERN: Final = re.compile(rb'\r\n\r\n\{"number": (\d+)')
_CONNECTION_CLOSE_HEADER_REGEX: Final = re.compile(rb"\r\n(?i:connection: *close)")
_RESPONSE_TIMEOUT_SECONDS: Final = 60.0
_MAX_CONNECTION_IDLE_SECONDS: Final = (
    1.0  # do not reuse a connection idle for longer: the API may close it
)


class ApiCallError(FencepostError):
    """A call was refused, or its response or webhook did not arrive."""


class ApiCaller:
    """A client of the API on ``api_port``, and a receiver on ``port`` that shares its clock."""

    def __init__(self, api_port: int, token: str) -> None:
        self._api_address = ("127.0.0.1", api_port)
        self._headers = (
            f"Host: 127.0.0.1:{api_port}\r\nAuthorization: Bearer {token}\r\n"
            "Content-Type: application/json\r\n"
        )
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.port: int = self._listener.getsockname()[1]
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._receive_buffers: dict[socket.socket, bytes] = {}
        self._busy_sockets: set[socket.socket] = set()
        self._idle_since: dict[socket.socket, float] = {}  # when each connection became idle
        self._arrival_times: dict[int, float] = {}  # webhook arrival times by event number

    def close(self) -> None:
        """Close all sockets."""
        self._selector.close()
        for sock in (self._listener, *self._receive_buffers):
            sock.close()

    def post_and_wait(self, path: str, body: bytes) -> None:
        """Make one call and wait for its success."""
        self._send_request(self.build_request(path, body))
        self._poll_sockets_until(lambda: not self._busy_sockets)

    def call_at_full_speed(
        self, calls: Iterator[bytes], seconds: float, *, connections: int
    ) -> int:
        """Keep one request from ``calls`` in flight per connection, and return the number sent."""
        count = 0
        until = time.perf_counter() + seconds
        while not count or time.perf_counter() < until:
            for _ in range(connections - len(self._busy_sockets)):
                self._send_request(next(calls))
                count += 1
            self._poll_sockets(seconds)
        self._poll_sockets_until(lambda: not self._busy_sockets)
        return count

    def call_at_rate(self, calls: Iterator[bytes], count: int, *, rate: float) -> int:
        """Make ``count`` calls, evenly spaced, and return that number.

        A call never waits for an earlier one, which would hide a stall from the percentiles.
        """
        began = time.perf_counter()
        for index in range(count):
            # Handle responses and webhooks even when the calls are behind schedule.
            self._poll_sockets(0)
            while (left := began + index / rate - time.perf_counter()) > 0:
                self._poll_sockets(left)
            self._send_request(next(calls))
        self._poll_sockets_until(lambda: not self._busy_sockets)
        return count

    def measure_webhook_latency(
        self, path: str, bodies: dict[int, bytes], *, rate: float
    ) -> list[float]:
        """Publish numbered events, and return the milliseconds from each call to its webhook."""
        starts: dict[int, float] = {}

        def requests_recording_start_time() -> Iterator[bytes]:
            for number, body in bodies.items():
                starts[number] = time.perf_counter()
                yield self.build_request(path, body)

        self.call_at_rate(requests_recording_start_time(), len(bodies), rate=rate)
        self._poll_sockets_until(lambda: starts.keys() <= self._arrival_times.keys())
        return [(self._arrival_times[number] - start) * 1000 for number, start in starts.items()]

    def build_request(self, path: str, body: bytes, *, key: str | None = None) -> bytes:
        """Return the raw bytes of an HTTP request, with ``key`` as its idempotency key."""
        headers = self._headers
        if key:
            headers += f"Idempotency-Key: {key}\r\n"
        head = f"POST /api/v1/{path} HTTP/1.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
        return head.encode() + body

    def _send_request(self, request: bytes) -> None:
        try:
            sock = self._reuse_or_open_connection()
            sock.sendall(request)
        except OSError as error:
            raise ApiCallError(f"cannot call the API: {error}") from error
        self._busy_sockets.add(sock)

    def _reuse_or_open_connection(self) -> socket.socket:
        while self._idle_since:
            sock, since = self._idle_since.popitem()
            if time.perf_counter() - since < _MAX_CONNECTION_IDLE_SECONDS:
                return sock
            self._close_connection(sock)
        return self._add_socket_to_selector(
            socket.create_connection(self._api_address), self._on_response
        )

    def _add_socket_to_selector(
        self, sock: socket.socket, on_message: Callable[[socket.socket, bytes], None]
    ) -> socket.socket:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._selector.register(sock, selectors.EVENT_READ, on_message)
        self._receive_buffers[sock] = b""
        return sock

    def _close_connection(self, sock: socket.socket) -> None:
        if sock in self._busy_sockets:
            raise ApiCallError("the API closed a connection without responding")
        self._selector.unregister(sock)
        self._idle_since.pop(sock, None)
        del self._receive_buffers[sock]
        sock.close()

    def _poll_sockets_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if not self._poll_sockets(_RESPONSE_TIMEOUT_SECONDS):
                raise ApiCallError(
                    f"no response or webhook arrived for {_RESPONSE_TIMEOUT_SECONDS:g} s"
                )

    def _poll_sockets(self, timeout: float) -> bool:
        """Wait for socket activity and handle it. Return False on timeout."""
        ready = self._selector.select(timeout)
        for key, _ in ready:
            sock = cast("socket.socket", key.fileobj)
            if sock is self._listener:
                self._add_socket_to_selector(sock.accept()[0], self._on_webhook)
                continue
            try:
                data = sock.recv(65_536)
            except ConnectionError:
                data = b""
            messages, self._receive_buffers[sock] = split_http_messages(
                self._receive_buffers[sock] + data
            )
            for message in messages:
                key.data(sock, message)
            if not data:
                self._close_connection(sock)
        return bool(ready)

    def _on_response(self, sock: socket.socket, message: bytes) -> None:
        if not message.startswith(b"HTTP/1.1 2"):
            head, _, body = message.decode(errors="replace").partition("\r\n\r\n")
            raise ApiCallError(f"the API answered {head.splitlines()[0]}: {body[:300]}")
        self._busy_sockets.remove(sock)
        if _CONNECTION_CLOSE_HEADER_REGEX.search(message):
            self._close_connection(sock)
        else:
            self._idle_since[sock] = time.perf_counter()

    def _on_webhook(self, sock: socket.socket, request: bytes) -> None:
        if number := _EVENT_NUMBER_PATTERN.search(request):
            self._arrival_times.setdefault(int(number[1]), time.perf_counter())
        sock.sendall(build_response())
