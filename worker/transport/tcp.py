"""What the kernel knows about the fate of bytes that were written to a socket."""

from __future__ import annotations

import fcntl
import socket
import struct
import sys
import termios
from typing import Final

_SO_NWRITE: Final = 0x1024  # of macOS: the bytes in the send queue
_TCP_INFO: Final = struct.Struct("B23xI116xI")  # of Linux: state, unacked and notsent_bytes
_ESTABLISHED_AND_EMPTY: Final = (1, 0, 0)


def is_acknowledged(sock: socket.socket) -> bool:
    """Return whether the peer has all that was written. Assume so if the system does not say."""
    try:
        if sys.platform == "darwin":
            return not sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
        # This settles the usual case without releasing the GIL, which the ioctl would.
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        if len(info) == _TCP_INFO.size and _TCP_INFO.unpack(info) == _ESTABLISHED_AND_EMPTY:
            return True
        return not any(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))
    except OSError:
        return True


def is_reset(sock: socket.socket) -> bool:
    """Return whether the peer has closed both directions, so that it takes nothing more."""
    try:
        sock.getpeername()
    except OSError:
        return True
    return False
