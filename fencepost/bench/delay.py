"""A proxy that makes the benchmark's database seem far away."""

import queue
import socket
import socketserver
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import quote, urlencode

from fencepost.store.connections import connect_without_role


@contextmanager
def delayed_url(url: str, round_trip_ms: float) -> Iterator[str]:
    """Yield a URL of the same database with longer round trips. Clients must end in the block."""
    if not round_trip_ms:
        yield url
        return
    with connect_without_role(url) as conn, socket.socket(fileno=socket.dup(conn.fileno())) as sock:
        family = sock.family
        address = sock.getpeername()
        options = {"host": conn.info.host, "port": "5432"}
        if conn.info.password:  # a password file would not match the proxy's address
            options["password"] = conn.info.password

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.socket(family) as database:
                database.connect(address)
                _link(self.request, database, round_trip_ms / 2000)

    with ExitStack() as stack:
        server: socketserver.TCPServer
        if family == socket.AF_UNIX:
            # The server may trust all who reach its socket, so ours is in a private folder.
            folder = options["host"] = stack.enter_context(tempfile.TemporaryDirectory())
            server = socketserver.ThreadingUnixStreamServer(f"{folder}/.s.PGSQL.5432", Handler)
        else:
            server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
            options |= {"hostaddr": "127.0.0.1", "port": str(server.server_address[1])}
        stack.enter_context(server)
        server.socket.listen(socket.SOMAXCONN)
        thread = threading.Thread(target=server.serve_forever, args=(0.1,), name="delay")
        thread.start()
        stack.callback(thread.join)
        stack.callback(server.shutdown)
        separator = "&" if "?" in url else "?"
        yield url + separator + urlencode(options, quote_via=quote)


def _link(client: socket.socket, database: socket.socket, seconds: float) -> None:
    """Pass data both ways until both sides close. Delays overlap, as they do on a wire."""
    threads = []
    for source, target in ((client, database), (database, client)):
        if target.family != socket.AF_UNIX:
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        chunks: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()
        threads.append(threading.Thread(target=_read, args=(source, chunks, seconds)))
        threads.append(threading.Thread(target=_write, args=(target, chunks)))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _read(
    source: socket.socket, chunks: queue.SimpleQueue[tuple[float, bytes] | None], seconds: float
) -> None:
    with suppress(OSError):
        while data := source.recv(65_536):
            chunks.put((time.monotonic() + seconds, data))
    chunks.put(None)


def _write(target: socket.socket, chunks: queue.SimpleQueue[tuple[float, bytes] | None]) -> None:
    tick = threading.Event()
    with suppress(OSError):
        while chunk := chunks.get():
            due_at, data = chunk
            tick.wait(due_at - time.monotonic())
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)
