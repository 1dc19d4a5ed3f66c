"""Finds free ports for servers that need their port number before they start."""

import itertools
import os
import socket
from contextlib import suppress

from fencepost.subscriptions.urls import _FORBIDDEN_PORTS

# Ephemeral ports are above this range, so no other socket takes a port before its server starts.
# Subscriptions and browsers refuse the ports of well-known services.
_PORTS = [port for port in range(10_000, 32_000) if port not in _FORBIDDEN_PORTS]
_numbers = itertools.count(os.getpid() * 997)


def free_port() -> int:
    while True:
        port = _PORTS[next(_numbers) % len(_PORTS)]
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            return port
