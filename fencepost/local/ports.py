"""Chooses a loopback port, and reuses it on later starts as long as it is free."""

import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fencepost.errors import DatabaseUnavailableError, SettingsError
from fencepost.local.home import prepare_home

LOOPBACK_HOST: Final = "127.0.0.1"
_CANDIDATE_PORTS: Final = range(15432, 15932)  # below the ephemeral ports of outgoing connections


@dataclass(frozen=True, slots=True)
class LastUsedPortFile:
    """The file in ``FENCEPOST_HOME`` that remembers a port."""

    path: Path

    def choose_free_port(self, *preferred: int) -> int:
        """Return the port of the last start or else a free one, and remember it."""
        return self.bind_first_free_port(_check_port_is_free, *preferred)

    def bind_first_free_port[T](self, listen: Callable[[int], T], *preferred: int) -> T:
        """Call ``listen`` with each port until it succeeds. Save the port; return the result."""
        saved_ports: list[int] = []
        with suppress(OSError, ValueError):
            saved_ports.append(int(self.path.read_text("ascii")))
        for port in filter(None, (*saved_ports, *preferred, *_CANDIDATE_PORTS)):
            try:
                listener = listen(port)
            except OSError, OverflowError:
                continue
            with suppress(OSError, SettingsError):  # the port works without being remembered
                prepare_home(self.path.parent)
                self.path.write_text(f"{port}\n", "ascii")
            return listener
        raise DatabaseUnavailableError(
            f"no port from {_CANDIDATE_PORTS[0]} to {_CANDIDATE_PORTS[-1]} is free"
        )


def _check_port_is_free(port: int) -> int:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((LOOPBACK_HOST, port))
    return port
