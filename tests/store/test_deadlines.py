"""Waiting for a database that does not answer."""

import socket
import threading

import psycopg
import pytest

from fencepost.store.deadlines import abort_connection


def test_aborting_ends_the_wait_for_a_statement(db_url):
    with psycopg.connect(db_url) as holder, psycopg.connect(db_url) as conn:
        holder.execute("SELECT pg_advisory_lock(1)")
        timer = threading.Timer(0.01, abort_connection, [conn])
        timer.start()
        with pytest.raises(psycopg.OperationalError):
            conn.execute("SELECT pg_advisory_lock(1)")
        timer.join()
        assert conn.broken


def test_aborting_spares_a_socket_that_took_over_the_descriptor(db_url, monkeypatch):
    ours, theirs = socket.socketpair()
    with ours, theirs, psycopg.connect(db_url) as conn:

        def close_meanwhile():
            conn.close()
            return ours.fileno()

        monkeypatch.setattr(conn, "fileno", close_meanwhile)
        abort_connection(conn)
        ours.sendall(b"x")
        assert theirs.recv(1) == b"x"
