"""A port on loopback that stays the same for as long as it is free."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fencepost.errors import DatabaseUnavailableError

HOST: Final = "127.0.0.1"
_PORTS: Final = range(15432, 15932)  # below those that systems give to outgoing connections


@dataclass(frozen=True, slots=True)
class Port:
    """The file that remembers a port."""

    path: Path

    def choose(self, *preferred: int) -> int:
        """Return the port of the last start or else a free one, and remember it."""
        former: list[int] = []
        with suppress(OSError, ValueError):
            former.append(int(self.path.read_text("ascii")))
        port: int | None = next(filter(_is_free, (*former, *preferred, *_PORTS)), None)
        if port is None:
            raise DatabaseUnavailableError(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free")
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.path.write_text(f"{port}\n", "ascii")
        return port


def _is_free(port: int) -> bool:
    with socket.socket() as probe, suppress(OSError, OverflowError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((HOST, port))
        return port > 0
    return False
