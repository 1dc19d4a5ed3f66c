"""Network faults: simulated hosts with cables to cut, and a proxy in front of PostgreSQL.

Hosts are network namespaces and need root. Each is held by a process that exits with the test
process, which also removes its interfaces, addresses and routes.
"""

import contextlib
import ctypes
import os
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Self
from urllib.parse import quote

import pytest
from psycopg.conninfo import conninfo_to_dict

_CLONE_NEWNET = 0x40000000
_LIBC = ctypes.CDLL(None, use_errno=True)


class Host:
    """A host that has only loopback until a cable is attached."""

    def __init__(self) -> None:
        if os.geteuid() != 0:
            pytest.fail("network namespaces need root: run `make test-slow` as root or with sudo")
        self._keeper = subprocess.Popen(
            ["unshare", "--net", "cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert self._keeper.stdin is not None
        assert self._keeper.stdout is not None
        with suppress(BrokenPipeError):
            self._keeper.stdin.write(b"there\n")
            self._keeper.stdin.flush()
        if not self._keeper.stdout.readline():  # it echoes once the namespace exists
            _, told = self._keeper.communicate()
            pytest.fail(f"this system lets root make no network namespace: {told.decode().strip()}")
        self.ip("link", "set", "lo", "up")

    @property
    def pid(self) -> int:
        """The process that holds the namespace."""
        return self._keeper.pid

    def ip(self, *arguments: str) -> None:
        """Run ``ip …`` on this host."""
        command = ["nsenter", f"--target={self.pid}", "--net", "ip", *arguments]
        done = subprocess.run(command, check=False, capture_output=True, text=True)
        assert done.returncode == 0, (arguments, done.stderr)

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Put the processes, threads and sockets that this thread creates on this host."""
        with (
            Path("/proc/thread-self/ns/net").open() as home,
            Path(f"/proc/{self.pid}/ns/net").open() as here,
        ):
            _enter(here)
            try:
                yield
            finally:
                _enter(home)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._keeper.communicate()


class Cable:
    """A link from ``host`` to the address ``to`` on ``centre``.

    ``name`` is the interface on ``centre``. ``net`` is the first three octets of both ends'
    addresses, such as ``198.18.1``.
    """

    def __init__(self, centre: Host, host: Host, *, name: str, to: str, net: str) -> None:
        self._centre = centre
        self._name = name
        far = f"{name}-far"
        peer = ["peer", "name", far, "netns", str(host.pid)]
        centre.ip("link", "add", name, "type", "veth", *peer)
        for end, interface, last in ((centre, name, 1), (host, far, 2)):
            end.ip("address", "add", f"{net}.{last}/30", "dev", interface)
            end.ip("link", "set", interface, "up")
        host.ip("route", "add", to, "via", f"{net}.1")

    def cut(self) -> None:
        """Silently drop all packets."""
        self._centre.ip("link", "set", self._name, "down")

    def restore(self) -> None:
        """Restore the link."""
        self._centre.ip("link", "set", self._name, "up")


def _enter(namespace: IO[str]) -> None:
    if _LIBC.setns(namespace.fileno(), _CLONE_NEWNET) != 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))


# A proxy between a program and PostgreSQL

_READY = b"Z\x00\x00\x00\x05I"
_PREPARED = b"1\x00\x00\x00\x04" + _READY  # the answer to a statement that has not run yet
"""ReadyForQuery outside a transaction, which means everything before it is committed."""


class Line:
    """Forwards connections to a database's Unix socket until cut. Connect to ``line.url``."""

    def __init__(self, url: str) -> None:
        parts = conninfo_to_dict(url)
        port = str(parts.get("port") or 5432)
        self._server = str(Path(str(parts["host"])) / f".s.PGSQL.{port}")
        self._folder = tempfile.TemporaryDirectory(prefix="line-")
        self.url = f"{url.partition('?')[0]}?host={quote(self._folder.name, safe='')}&port={port}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(Path(self._folder.name) / f".s.PGSQL.{port}"))
        self._listener.listen(64)
        self._open: set[socket.socket] = set()
        self._guard = threading.Lock()
        self.is_cut = False
        self._then_cut = False
        self._phrases: list[bytes] = []
        self.severed: list[bytes] = []
        """The phrases of the statements whose results were dropped."""
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_the_answer_to(self, phrase: str, *, then_cut: bool = False) -> None:
        """Drop the connection after the next statement with ``phrase`` commits, before its result.

        The phrase must be unique to that statement. ``then_cut`` also cuts the line.
        """
        self._phrases.append(phrase.encode())
        self._then_cut = then_cut

    def cut(self) -> None:
        """End every connection, and refuse new ones."""
        self.is_cut = True
        self._end_all()

    def restore(self) -> None:
        """Accept connections again."""
        self.is_cut = False

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                if self.is_cut:
                    client.close()
                    continue
                server = socket.socket(socket.AF_UNIX)
                server.connect(self._server)
                with self._guard:
                    self._open |= {client, server}
                lost: list[bytes] = []
                for source, to, pump in ((client, server, self._ask), (server, client, self._tell)):
                    threading.Thread(target=pump, args=(source, to, lost), daemon=True).start()

    def _ask(self, client: socket.socket, server: socket.socket, lost: list[bytes]) -> None:
        with contextlib.suppress(OSError):
            while piece := client.recv(1 << 20):
                for phrase in list(self._phrases):
                    if phrase in piece:
                        self._phrases.remove(phrase)
                        lost.append(phrase)
                server.sendall(piece)
        self._end(client, server)

    def _tell(self, server: socket.socket, client: socket.socket, lost: list[bytes]) -> None:
        end = b""
        with contextlib.suppress(OSError):
            while piece := server.recv(1 << 20):
                end = (end + piece)[-len(_READY) :]
                if not lost or piece == _PREPARED:
                    client.sendall(piece)
                elif end == _READY:
                    self.severed += lost
                    if self._then_cut:
                        self.cut()
                    break
        self._end(client, server)

    def _end(self, *sockets: socket.socket) -> None:
        with self._guard:
            self._open -= set(sockets)
        for one in sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()

    def _end_all(self) -> None:
        with self._guard:
            sockets = list(self._open)
        self._end(*sockets)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._end(self._listener)  # closing it would not wake the thread in accept()
        self._end_all()
        self._folder.cleanup()
