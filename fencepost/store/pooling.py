"""Telling a transaction pooler from a proxy that gives each client a session of its own.

Both report a made-up process id, and neither says which it is. So a second client watches what
happens to the first one's server connection.
"""

import secrets
import selectors
from contextlib import closing
from typing import Any, Final

import psycopg
from psycopg import Connection, sql

_PID: Final = b"SELECT pg_backend_pid()"
_ROUNDS: Final = 5
_WAIT_SECONDS: Final = 2

_is_shared_by_address: Final[dict[tuple[str, int, str, str], bool]] = {}


def server_pid(conn: Connection[Any]) -> int:
    """Return the id of the server's process. ``conn.info.backend_pid`` may be a proxy's."""
    return int(conn.execute(_PID, prepare=False).fetchall()[0][0])


def is_transaction_pooled(conn: Connection[Any]) -> bool:
    """Return whether other clients may get this autocommit connection's session.

    Behind a proxy, the first call for an address and login briefly opens a second connection.
    """
    info = conn.info
    pid = server_pid(conn)
    if pid == info.backend_pid:
        return False
    address = (info.host, info.port, info.dbname, info.user)
    if address not in _is_shared_by_address:
        with closing(_connect_again(conn)) as other:
            _is_shared_by_address[address] = not _keeps_session(conn, pid, other)
    return _is_shared_by_address[address]


def _connect_again(conn: Connection[Any]) -> Connection[Any]:
    info = conn.info
    return psycopg.connect(
        info.dsn,
        host=info.host,
        hostaddr=info.hostaddr,
        port=info.port,
        password=info.password or None,
        target_session_attrs="any",
        autocommit=True,
    )


def _keeps_session(conn: Connection[Any], pid: int, other: Connection[Any]) -> bool:
    other.pgconn.send_query(_PID)
    if not _is_answered(other, _WAIT_SECONDS):
        # The pool is full. A transaction pooler would serve the waiting client before us.
        if any(server_pid(conn) != pid for _ in range(_ROUNDS)):
            return False
        if not _is_answered(other, _WAIT_SECONDS / 4):
            return True
    # The answer may come in parts, and get_result would wait for them while it holds the GIL.
    while _is_answered(other, None) and other.pgconn.get_result() is not None:
        pass
    others_pid = server_pid(other)
    if others_pid == pid:
        return False
    # Ask twice in a row, or a pool that alternates between two connections would look steady.
    turns = [(conn, pid), (conn, pid), (other, others_pid)] * _ROUNDS
    if any(server_pid(client) != expected for client, expected in turns):
        return False
    is_standby = conn.info.parameter_status("in_hot_standby") == "on"  # which refuses LISTEN
    return is_standby or _hears_while_idle(conn, other)


def _is_answered(conn: Connection[Any], seconds: float | None) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(conn.fileno(), selectors.EVENT_READ)
        while conn.pgconn.is_busy() and selector.select(seconds):
            conn.pgconn.consume_input()
    return not conn.pgconn.is_busy()


def _hears_while_idle(conn: Connection[Any], other: Connection[Any]) -> bool:
    """Rule out a pooler that merely prefers each client's last connection.

    This comes last, because a ``LISTEN`` could stay behind in a shared session.
    """
    channel = sql.Identifier(f"fencepost_{secrets.token_hex(8)}")
    conn.execute(sql.SQL("LISTEN {}").format(channel))
    other.execute(sql.SQL("NOTIFY {}").format(channel))
    heard = list(conn.notifies(timeout=_WAIT_SECONDS * 2, stop_after=1))
    conn.execute(sql.SQL("UNLISTEN {}").format(channel))
    return bool(heard)
