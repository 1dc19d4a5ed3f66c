"""Ports for servers that must be told theirs before they start."""

import itertools
import os
import socket
from contextlib import suppress

# The system hands out only higher ones, so no other socket gets one before its server starts.
_FIRST, _COUNT = 10_000, 22_000
_numbers = itertools.count(os.getpid() * 997)


def free_port() -> int:
    while True:
        port = _FIRST + next(_numbers) % _COUNT
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            return port
