"""Asks the kernel whether the bytes written to a socket have reached the peer.

The peer is only the next hop. Bytes that fit into its socket buffer count as received, read or not.
So do those that a proxy has taken, although it may pass no more on once its backend has answered.
"""

import fcntl
import socket
import struct
import sys
import termios
from typing import Final

_SO_NWRITE: Final = 0x1024  # macOS socket option: the number of bytes in the send queue
# Extracts the fields state, unacked and notsent_bytes from Linux's struct tcp_info.
_TCP_INFO_STRUCT: Final = struct.Struct("B23xI116xI")
_TCP_INFO_WHEN_ALL_ACKED: Final = (1, 0, 0)


def are_all_bytes_acknowledged(sock: socket.socket) -> bool:
    """Return whether the peer has acknowledged every byte, or True if the kernel cannot tell."""
    try:
        if sys.platform == "darwin":
            return not sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
        # Try TCP_INFO before the TIOCOUTQ ioctl: it suffices if the connection is open and all
        # bytes are acknowledged, as is usual, and unlike the ioctl it does not release the GIL.
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_STRUCT.size)
        if (
            len(info) == _TCP_INFO_STRUCT.size
            and _TCP_INFO_STRUCT.unpack(info) == _TCP_INFO_WHEN_ALL_ACKED
        ):
            return True
        return not any(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))
    except OSError:
        return True


def is_connection_reset(sock: socket.socket) -> bool:
    """Return whether the peer has closed both directions, so that nothing more can be sent."""
    try:
        sock.getpeername()
    except OSError:
        return True
    return False
