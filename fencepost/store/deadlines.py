"""Waiting for a database that may be frozen.

A statement timeout is enforced by the server, so it cannot end the wait for a frozen server.
"""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
from psycopg import Connection


def abort_connection(conn: Connection[Any]) -> None:
    """Shut down a connection's socket from any thread, so that a call that waits on it fails."""
    with suppress(OSError, psycopg.Error), socket.socket(fileno=os.dup(conn.fileno())) as duplicate:
        # If the connection has just been closed, its descriptor may already be another socket's.
        if not conn.closed:
            duplicate.shutdown(socket.SHUT_RDWR)


@contextmanager
def deadline(seconds: float, abort: Callable[[], object]) -> Iterator[None]:
    """Call ``abort`` from another thread if the block takes too long, but never after its end."""
    timer = threading.Timer(seconds, abort)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def run_in_thread[T](work: Callable[[], T], *, name: str | None = None) -> Future[T]:
    """Start ``work`` in a thread that, unlike an executor's, does not keep the process alive."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised where the result is read
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future
