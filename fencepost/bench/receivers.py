"""The benchmark's receivers: nginx if it is installed, otherwise ``responder``."""

import asyncio
import os
import re
import selectors
import shutil
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, cast

from fencepost.bench import machine, responder
from fencepost.bench.database import running_processes
from fencepost.bench.plan import BenchmarkPlan
from fencepost.errors import FencepostError

_START_AND_IO_TIMEOUT_SECONDS: Final = 10.0
_MAX_RATE_TEST_CONNECTION_COUNT: Final = 64
_HTTP_2XX_STATUS_LINE_PREFIX: Final = b"HTTP/1.1 2"
_EVENT_NUMBER_PATTERN: Final = re.compile(rb'{"number": (\d+)')
_HEADERS_SENT_BY_NGINX: Final = ("Date", "Server", "Connection")

_NGINX_CONFIG: Final = """
daemon off; worker_processes 1; pid {folder}/nginx.pid; error_log {folder}/nginx.log;
worker_rlimit_nofile 65536;
events {{ worker_connections 16384; }}
http {{
  access_log off; keepalive_requests 1000000000; keepalive_timeout 600;
  client_max_body_size 64m; client_body_buffer_size 64k;
  client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy;
  fastcgi_temp_path {folder}/fastcgi; uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
  server {{
    listen 127.0.0.1:{port} backlog=8192;
    location / {{ {headers} {answer} }}
    location = /-/count {{ stub_status; }}
  }}
}}
"""


class ReceiverError(FencepostError):
    """A receiver failed to start or to report its request count."""


@dataclass(frozen=True, slots=True)
class RunningReceivers:
    """The running receivers. ``kind``, ``port`` and ``pid`` describe the healthy receiver."""

    kind: str
    port: int
    alone_per_second: float  # requests per second that the 2xx receiver takes without Fencepost
    troubled_ports: Mapping[str, int]  # by the name of their subscription
    pid: int

    def endpoint_url(self, name: str) -> str:
        """Return a subscription's endpoint."""
        return f"http://127.0.0.1:{self.troubled_ports.get(name, self.port)}/webhooks"

    def cpu_seconds(self) -> float:
        """Return the healthy receiver's CPU time so far."""
        return machine.cpu_seconds_with_children(self.pid)

    def request_count(self) -> int:
        """Return the healthy receiver's request count, including this request."""
        with socket.create_connection(
            ("127.0.0.1", self.port), timeout=_START_AND_IO_TIMEOUT_SECONDS
        ) as sock:
            sock.sendall(b"GET /-/count HTTP/1.1\r\nHost: receiver\r\nConnection: close\r\n\r\n")
            output = b"".join(iter(lambda: sock.recv(4096), b""))
        numbers = re.search(rb"(?:^|\s)\d+\s+\d+\s+(\d+)\s", output.partition(b"\r\n\r\n")[2])
        if numbers is None:
            raise ReceiverError(f"the receiver returned no count: {output[:200]!r}")
        return int(numbers[1])


class WebhookCounter:
    """Counts webhooks from now on. Nothing else may call the receivers' ``request_count``."""

    def __init__(self, receivers: RunningReceivers) -> None:
        self._receivers = receivers
        self._other_requests = receivers.request_count()

    def __call__(self) -> int:
        """Return the number of webhooks received since this counter was created."""
        self._other_requests += 1  # the receiver also counts the request that asks for its count
        return self._receivers.request_count() - self._other_requests


@contextmanager
def running_receivers(plan: BenchmarkPlan, folder: Path) -> Iterator[RunningReceivers]:
    """Run the receivers for the duration of the block, with their files in ``folder``."""
    port = find_unused_port()
    troubled = {name: find_unused_port() for name in plan.troubled_subscription_names}
    commands = {name: _responder_argv(each, f"--{name}") for name, each in troubled.items()}
    nginx = shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")
    if nginx is None:
        kind = "fencepost"
        argv = _responder_argv(port, "--body", str(plan.response))
    else:
        kind = _nginx_version(nginx)
        argv = [nginx, "-p", str(folder), "-c", _write_nginx_config(plan, folder, port)]
    with running_processes({"receiver": argv, **commands}, folder, os.environ) as pool:
        ports = [port, *troubled.values()]
        pool.wait_until(
            "the receivers to start",
            lambda: all(map(is_listening, ports)),
            timeout=_START_AND_IO_TIMEOUT_SECONDS,
        )
        max_rate = measure_max_request_rate(port, payload=plan.payload)
        yield RunningReceivers(kind, port, max_rate, troubled, pool.pids["receiver"])


@dataclass(slots=True)
class RecordingReceiver:
    """A receiver that fails while it is down, and what it got, by the events' numbers."""

    is_down: bool
    url: str = ""
    clock: Callable[[], float] = time.monotonic
    requests: Counter[int] = field(default_factory=Counter)
    last_at: dict[int, float] = field(default_factory=dict)
    arrived_at: dict[int, float] = field(default_factory=dict)  # the first accepted request
    failure_head: bytes = responder.FAILURE_RESPONSE_HEAD
    hangs: bool = False  # instead of answering

    def answer(self, request: bytes) -> bytes:
        """Record a request and return its response."""
        is_down = self.is_down
        if match := _EVENT_NUMBER_PATTERN.search(request):
            number = int(match[1])
            self.requests[number] += 1
            self.last_at[number] = self.clock()
            if not is_down:
                self.arrived_at.setdefault(number, self.last_at[number])
        if is_down and self.hangs:
            return b""
        if is_down:
            return responder.build_response(self.failure_head)
        return responder.build_response()


@contextmanager
def recording_receiver(*, is_down: bool) -> Iterator[RecordingReceiver]:
    """Run a receiver in a thread."""
    receiver = RecordingReceiver(is_down)
    transports: list[asyncio.BaseTransport] = []

    class Protocol(responder.FixedResponseProtocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            transports.append(transport)

        def _handle_request(self, request: bytes) -> bytes:
            return receiver.answer(request)

    loop = asyncio.new_event_loop()
    listen = loop.create_server(lambda: Protocol(b"", b""), "127.0.0.1", 0, backlog=8192)
    server = loop.run_until_complete(listen)
    receiver.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/webhooks"
    thread = threading.Thread(target=loop.run_forever, name="receiver")
    thread.start()
    try:
        yield receiver
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        server.close()
        for transport in transports:
            transport.close()
        loop.run_until_complete(asyncio.sleep(0))  # closes their sockets
        loop.close()


def _responder_argv(port: int, *options: str) -> list[str]:
    return [sys.executable, "-I", "-S", responder.__file__, "--port", str(port), *options]


def _nginx_version(nginx: str) -> str:
    result = subprocess.run([nginx, "-v"], capture_output=True, text=True, check=False)  # noqa: S603 - found on the path
    return result.stderr.strip().removeprefix("nginx version: ")


def _write_nginx_config(plan: BenchmarkPlan, folder: Path, port: int) -> str:
    return_directive = f'return 200 "{"x" * plan.response}";' if plan.response else "return 204;"
    pairs = (line.split(": ") for line in responder.REALISTIC_RESPONSE_HEADERS.strip().splitlines())
    headers = " ".join(
        f'add_header {name} "{value}";'
        for name, value in pairs
        if name not in _HEADERS_SENT_BY_NGINX
    ).replace("ID", "${request_id}")
    path = folder / "nginx.conf"
    text = _NGINX_CONFIG.format(folder=folder, port=port, headers=headers, answer=return_directive)
    path.write_text(text, encoding="utf-8")
    return str(path)


def is_listening(port: int) -> bool:
    """Return whether a loopback port accepts connections."""
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


def find_unused_port() -> int:
    """Return an unused loopback port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def measure_max_request_rate(port: int, *, payload: int, seconds: float = 0.3) -> float:
    """Return a receiver's requests per second without Fencepost: the median of three short runs.

    Each socket has one request in flight, like a worker's. The client shares the machine, so the
    result is a lower bound.
    """
    return statistics.median(_sample_max_request_rate(port, payload, seconds) for _ in range(3))


def _sample_max_request_rate(port: int, payload: int, seconds: float) -> float:
    request = (
        b"POST /webhooks HTTP/1.1\r\nHost: receiver\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\n\r\n" % payload
    ) + b"x" * payload
    response_count = 0
    with selectors.DefaultSelector() as selector:
        for _ in range(_MAX_RATE_TEST_CONNECTION_COUNT):
            sock = socket.create_connection(("127.0.0.1", port))
            selector.register(sock, selectors.EVENT_READ)
            sock.sendall(request)
        began = time.monotonic()
        while (elapsed_seconds := time.monotonic() - began) < seconds:
            for key, _ in selector.select(timeout=seconds):
                sock = cast("socket.socket", key.fileobj)
                # A large response takes several reads; only the first has the status line.
                if sock.recv(262_144).startswith(_HTTP_2XX_STATUS_LINE_PREFIX):
                    response_count += 1
                    sock.sendall(request)
        for key in list(selector.get_map().values()):
            cast("socket.socket", key.fileobj).close()
    return response_count / elapsed_seconds
