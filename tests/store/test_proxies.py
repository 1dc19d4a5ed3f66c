"""Proxies and session poolers hide the backend's pid, but are not taken for transaction pools."""

import selectors
import socket
import socketserver
import threading
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import patch

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from fencepost.errors import SchemaError
from fencepost.store.connections import connect, is_through_pooler
from fencepost.store.installation.migration import migrate
from fencepost.store.pooling import is_transaction_pooled, server_pid
from fencepost.store.sending import fanout
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.host_app import run
from support.postgres import pooling
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

KEY_DATA = b"K\0\0\0\x0c"
NOTIFICATION = b"A"


class Forwarder(socketserver.BaseRequestHandler):
    """Gives a client one server connection for life, but another cancel key, as Neon does."""

    def handle(self):
        with (
            socket.socket(socket.AF_UNIX) as database,
            selectors.DefaultSelector() as selector,
            suppress(ConnectionError),
        ):
            database.connect(self.server.target)
            selector.register(self.request, selectors.EVENT_READ, self.from_client)
            selector.register(database, selectors.EVENT_READ, self.from_database)
            self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while not self.server.is_over:
                if not all(key.data(database) for key, _ in selector.select(0.2)):
                    return

    def from_client(self, database):
        data = self.request.recv(65536)
        database.sendall(data)
        return data

    def from_database(self, database):
        head = database.recv(5, socket.MSG_WAITALL)
        size = int.from_bytes(head[1:]) - 4
        body = database.recv(size, socket.MSG_WAITALL) if size > 0 else b""
        if head == KEY_DATA:
            body = b"\x7f" * size
        if head[:1] != self.server.drops:
            self.request.sendall(head + body)
        return head


@contextmanager
def proxy(url, drops=None):
    target = conninfo_to_dict(url)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as server:
        server.target = f"{target['host']}/.s.PGSQL.{target.get('port', 5432)}"
        server.drops = drops
        server.is_over = False
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        address = f"127.0.0.1:{server.server_address[1]}/{target['dbname']}"
        try:
            yield f"postgresql://fencepost@{address}?sslmode=disable&gssencmode=disable"
        finally:
            server.is_over = True
            server.shutdown()
            thread.join()


@contextmanager
def session_pooler(url, connections=30):
    with pooling(url, connections=connections, mode="session") as pooler:
        yield pooler.url("fencepost")


@pytest.mark.slow
@pytest.mark.parametrize("front", [proxy, pytest.param(session_pooler, marks=pytest.mark.programs)])
def test_migrate_listen_and_delivery_work_through_a_proxy_or_session_pool(
    front, fresh_database, environ, settings
):
    with fresh_database("template0") as direct, front(direct) as url, Receiver() as receiver:
        commands = Commands(environ, url)
        commands.run("migrate")
        commands.run("subscription", "add", "shop", receiver.url)
        spy = patch.object(
            fanout, "listen_for_notifications", wraps=fanout.listen_for_notifications
        )
        with spy as listen, WorkerThread(Worker(settings(url, doorbell=True))):
            eventually(lambda: listen.called)
            run(url, "SELECT webhook_publish_json('a.b', '{}')")
            eventually(lambda: receiver.requests)


@pytest.mark.programs
def test_session_pool_of_size_one_is_not_taken_for_a_transaction_pool(db_url):
    with session_pooler(db_url, connections=1) as url, connect(url, role="worker") as conn:
        assert is_through_pooler(conn)
        assert not is_transaction_pooled(conn)


@pytest.mark.programs
@pytest.mark.parametrize(("size", "round_robin"), [(1, 0), (3, 0), (2, 1), (3, 1)])
def test_an_idle_transaction_pool_is_recognised(db_url, size, round_robin):
    with pooling(db_url, connections=size) as pooler:
        pooler.tell(f"SET server_round_robin = {round_robin}")
        url = pooler.url("fencepost")
        with ExitStack() as clients:
            for _ in range(size):
                server_pid(clients.enter_context(psycopg.connect(url)))
        with pytest.raises(SchemaError, match="transaction mode"):
            migrate(url)
        for _ in range(size):
            assert run(url, "SELECT pg_listening_channels()") == []


@pytest.mark.slow
def test_proxy_that_drops_notifications_counts_as_a_transaction_pool(db_url):
    with proxy(db_url, drops=NOTIFICATION) as url, psycopg.connect(url, autocommit=True) as conn:
        assert is_transaction_pooled(conn)
