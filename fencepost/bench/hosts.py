"""Many receivers in one process, each on a loopback address of its own.

It is run by path, and shares the CPU with what is measured, so it uses bare sockets on one thread.
The first line on stdin is its configuration. Each further line asks for a report on stdout.
"""

import heapq
import itertools
import json
import re
import resource
import selectors
import socket
import ssl
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

_EVENT_NUMBER_AND_TIME_PATTERN: Final = re.compile(rb'\{"n": ?(\d+), ?"at": ?([\d.]+)')
_CONTENT_LENGTH_PATTERN: Final = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_SUCCESS_RESPONSE_HEAD: Final = "HTTP/1.1 204 No Content\r\n"
_FAILURE_RESPONSE_HEAD: Final = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n"
_IDLE_SWEEP_INTERVAL_SECONDS: Final = 0.25
# An event's number times a multiplier, mod 1, is a repeatable stand-in for a random number. The
# multipliers for latency and for failure give evenly spread, mutually independent sequences.
_LATENCY_HASH_MULTIPLIER = 0.7548776662466927
_FAILURE_HASH_MULTIPLIER = 0.5698402909980532


@dataclass(frozen=True, slots=True)
class HostConnectionSettings:
    """One address's TLS context and keep-alive timeout, which it does not announce to clients."""

    context: ssl.SSLContext | None
    idle_seconds: float


@dataclass(eq=False, slots=True)
class AcceptedConnection:
    """An open connection from a worker to one of the hosts."""

    sock: socket.socket
    host: HostConnectionSettings
    in_handshake: bool
    idle_since: float | None  # None while a response is pending
    unread: bytes = b""


@dataclass(slots=True)
class MultiHostReceiver:
    """Responds to each request after a latency, and fails a share of the first attempts."""

    latency: Sequence[float]  # the minimum and maximum response time, in seconds
    failing: float
    headers: str  # the response headers, in which "ID" is replaced by a request id
    selector: selectors.BaseSelector = field(default_factory=selectors.DefaultSelector)
    peers: set[AcceptedConnection] = field(default_factory=set)
    responses: list[tuple[float, int, AcceptedConnection, bytes]] = field(default_factory=list)
    order: Iterator[int] = field(default_factory=itertools.count)
    # The time from each event's publication to its first webhook, by event number.
    delays_ms: dict[int, float] = field(default_factory=dict)
    first_at: float = 0.0
    last_at: float = 0.0
    connections: int = 0

    def serve(self) -> None:
        """Serve until stdin ends."""
        self.selector.register(sys.stdin, selectors.EVENT_READ)
        sweeps_at = 0.0
        while True:
            wakes_at = min(sweeps_at, self.responses[0][0]) if self.responses else sweeps_at
            for key, _ in self.selector.select(wakes_at - time.monotonic()):
                if isinstance(key.data, AcceptedConnection):
                    self._read_request(key.data)
                elif isinstance(key.fileobj, socket.socket):
                    self._accept_connection(key.fileobj, key.data)
                elif line := sys.stdin.readline():
                    print(json.dumps(self._build_webhook_stats(json.loads(line))), flush=True)  # noqa: T201
                else:
                    return
            now = time.monotonic()
            while self.responses and self.responses[0][0] <= now:
                self._send_response(*heapq.heappop(self.responses)[2:])
            if now >= sweeps_at:
                sweeps_at = now + _IDLE_SWEEP_INTERVAL_SECONDS
                for peer in [each for each in self.peers if _is_idle_too_long(each, now)]:
                    self._close_connection(peer)

    def _build_webhook_stats(self, since: int | None) -> dict[str, Any]:
        delays = () if since is None else self.delays_ms.items()
        return {
            "events": len(self.delays_ms),
            "first_at": self.first_at,
            "last_at": self.last_at,
            "connections": self.connections,
            "delays_ms": {number: ms for number, ms in delays if number >= (since or 0)},
        }

    def _accept_connection(self, listener: socket.socket, host: HostConnectionSettings) -> None:
        sock = listener.accept()[0]
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if host.context:
            sock = host.context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        peer = AcceptedConnection(sock, host, host.context is not None, time.monotonic())
        self.selector.register(sock, selectors.EVENT_READ, peer)
        self.peers.add(peer)
        self.connections += 1

    def _read_request(self, peer: AcceptedConnection) -> None:
        try:
            if peer.in_handshake and isinstance(peer.sock, ssl.SSLSocket):
                peer.sock.do_handshake()
                peer.in_handshake = False
            data = peer.sock.recv(65_536)
        except ssl.SSLWantReadError, BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._close_connection(peer)
            return
        peer.unread += data
        head, _, body = peer.unread.partition(b"\r\n\r\n")
        length = _CONTENT_LENGTH_PATTERN.search(head)
        is_complete = length and len(body) >= int(length[1])
        if not is_complete:
            return
        if event := _EVENT_NUMBER_AND_TIME_PATTERN.match(body):
            peer.unread = b""
            peer.idle_since = None
            self._handle_webhook(peer, int(event[1]), float(event[2]))

    def _handle_webhook(self, peer: AcceptedConnection, number: int, sent_at: float) -> None:
        now = time.monotonic()
        status = _SUCCESS_RESPONSE_HEAD
        if number not in self.delays_ms:
            self.delays_ms[number] = (now - sent_at) * 1000
            self.last_at = now
            self.first_at = self.first_at or now
            if number * _FAILURE_HASH_MULTIPLIER % 1 < self.failing:
                status = _FAILURE_RESPONSE_HEAD
        response = (status + self.headers.replace("ID", f"{next(self.order):016x}")).encode()
        minimum, maximum = self.latency
        if maximum:
            wait = minimum * (maximum / minimum) ** (number * _LATENCY_HASH_MULTIPLIER % 1)
            heapq.heappush(self.responses, (now + wait, next(self.order), peer, response))
        else:
            self._send_response(peer, response)

    def _send_response(self, peer: AcceptedConnection, response: bytes) -> None:
        peer.idle_since = time.monotonic()
        try:
            peer.sock.sendall(response)
        except OSError:
            self._close_connection(peer)

    def _close_connection(self, peer: AcceptedConnection) -> None:
        if peer in self.peers:
            self.peers.remove(peer)
            self.selector.unregister(peer.sock)
            peer.sock.close()


def _is_idle_too_long(peer: AcceptedConnection, now: float) -> bool:
    return peer.idle_since is not None and now - peer.idle_since > peer.host.idle_seconds


def _server_tls_context(certificate: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_cert_chain(certificate)
    return context


def main() -> None:
    """Read the configuration from stdin, listen, and serve."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    config = json.loads(sys.stdin.readline())
    hosts = MultiHostReceiver(config["latency"], config["failing"], config["headers"])
    contexts = {
        path: _server_tls_context(path) for path in {each[1] for each in config["hosts"]} if path
    }
    for address, certificate, idle_seconds in config["hosts"]:
        listener = socket.create_server((address, config["port"]), backlog=1024)
        host = HostConnectionSettings(contexts.get(certificate), idle_seconds)
        hosts.selector.register(listener, selectors.EVENT_READ, host)
    print("listening", flush=True)  # noqa: T201
    hosts.serve()


if __name__ == "__main__":
    main()
