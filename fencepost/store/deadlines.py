"""Waiting for a database that may be frozen.

A statement timeout is enforced by the server, so it cannot end the wait for a frozen server.
"""

import os
import socket
from contextlib import suppress
from typing import Any

import psycopg
from psycopg import Connection


def abort_connection(conn: Connection[Any]) -> None:
    """Shut down a connection's socket from any thread, so that a call that waits on it fails."""
    with suppress(OSError, psycopg.Error), socket.socket(fileno=os.dup(conn.fileno())) as duplicate:
        # If the connection has just been closed, its descriptor may already be another socket's.
        if not conn.closed:
            duplicate.shutdown(socket.SHUT_RDWR)
