"""Fleets of real servers. Each starts from a copy of one migrated data folder."""

import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg

from fencepost.local.postgres import EmbeddedServer
from fencepost.settings.secrets import POSTGRES_DATA_FOLDER
from fencepost.store import fleet
from fencepost.store.fleet import membership
from fencepost.store.schema import migrate
from support import leftovers
from support.postgres import halt, postmaster
from support.records import Records
from support.waiting import LIMIT, eventually

CONFIGURATION = {
    "wal_level": "logical",
    "wal_retrieve_retry_interval": "100ms",
    "fsync": os.environ.get("TEST_FSYNC", "off"),
    "full_page_writes": "off",
    "shared_buffers": "32MB",
    "jit": "off",
}


def new_server(home, configuration=CONFIGURATION):
    bin_dir = os.environ.get("TEST_PG_BIN")
    return EmbeddedServer(home, Path(bin_dir) if bin_dir else None, configuration=configuration)


def make_template(home):
    """Return a stopped data folder with a migrated database."""
    with new_server(home) as server:
        migrate(server.url())
    return home / POSTGRES_DATA_FOLDER


class Node:
    """One server. ``url`` is Fencepost's login, and ``records`` writes as the superuser."""

    def __init__(self, name, server, keyrings):
        self.name = name
        self.server = server
        self._started_by = leftovers.current_owner()
        self.url = server.start()
        self.superuser_url = server.superuser_url()
        self._keyrings = keyrings
        self._records = None

    @property
    def records(self):
        self._records = self._records or Records(self.superuser_url, *self._keyrings)
        return self._records

    def rows(self, query, *params):
        cursor = self.records.conn.execute(query, params or None)
        return [] if cursor.rownumber is None else cursor.fetchall()

    def value(self, query, *params):
        return self.rows(query, *params)[0][0]

    def publish(self, event_type="a.b", payload="{}", tenant=None, key=None):
        with psycopg.connect(self.url) as conn:
            return conn.execute(
                "SELECT webhook_publish(%s, %s::bytea, tenant => %s, idempotency_key => %s)",
                (event_type, payload.encode(), tenant, key),
            ).fetchone()[0]

    def stop_copying(self):
        self.rows(f"ALTER SUBSCRIPTION {self.value('SELECT subname FROM pg_subscription')} DISABLE")

    def resume_copying(self):
        self.rows(f"ALTER SUBSCRIPTION {self.value('SELECT subname FROM pg_subscription')} ENABLE")

    @contextmanager
    def frozen(self):
        """Stop the server's processes. Its kernel still accepts connections and data."""
        pid = postmaster(self.server).pid
        pids = [pid, *(each for (each,) in self.rows("SELECT pid FROM pg_stat_activity"))]

        def send(number):
            for each in pids:
                with suppress(ProcessLookupError):
                    os.kill(each, number)

        try:
            send(signal.SIGSTOP)
            yield
        finally:
            send(signal.SIGCONT)

    def crash(self):
        self.close()
        halt(self.server, signal.SIGQUIT)

    def start(self):
        with leftovers.owned_by(self._started_by):
            self.server.start()

    def close(self):
        if self._records is not None:
            self._records.close()
            self._records = None


class Servers:
    """Servers by name, as in ``servers.b``. The owner is ``a``.

    Their data is deleted at the end, unless it is in a folder to ``keep_in``.
    """

    def __init__(self, template, keyrings, *, keep_in=None):
        self._template = template
        self._keyrings = keyrings
        self._is_kept = keep_in is not None
        self._folder = keep_in or Path(
            tempfile.mkdtemp(prefix="fencepost-test-", dir=template.parents[2])
        )
        self._folder.chmod(0o711)
        self.nodes = {}
        self.joined = []

    def __getattr__(self, name):
        try:
            return self.__dict__["nodes"][name]
        except KeyError:
            raise AttributeError(name) from None

    def __iter__(self):
        return iter(self.nodes.values())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in reversed(self.nodes.values()):
            node.close()
            node.server.stop()
        if not self._is_kept:
            shutil.rmtree(self._folder)

    def start(self, name, **configuration):
        """Start a migrated server that is not in the fleet yet."""
        home = self._folder / name
        home.mkdir(mode=0o711)
        subprocess.run(["cp", "-a", self._template, home / POSTGRES_DATA_FOLDER], check=True)
        chosen = CONFIGURATION | configuration
        server = new_server(home, {key: value for key, value in chosen.items() if value})
        self.nodes[name] = Node(name, server, self._keyrings)
        return self.nodes[name]

    def join(self, *names):
        """Join nodes to ``a``, starting them as needed."""
        for name in ("a", *names):
            if name not in self.nodes:
                self.start(name)
        owner = self.a.superuser_url
        for name in names:
            new = membership.JoiningNode(name, self.nodes[name].superuser_url, owner, owner, "a")
            membership.join_fleet(new, in_schema="public", actor="test")
            self.joined.append(name)
        return self

    def catch_up(self, *names):
        """Wait until these nodes, or all, have what was committed on the owner."""
        mark = fleet.write_replication_mark(self.a.records.conn)
        for name in names or self.joined:
            assert fleet.wait_for_replication(self.nodes[name].records.conn, mark, seconds=LIMIT)

    @contextmanager
    def stalled(self, name="b"):
        """Keep changes from reaching a node, and let it catch up afterwards."""
        self.nodes[name].stop_copying()
        slot = self.nodes[name].value("SELECT subslotname FROM pg_subscription")
        is_active = "SELECT active FROM pg_replication_slots WHERE slot_name = %s"
        eventually(lambda: not self.a.value(is_active, slot))
        try:
            yield
        finally:
            self.nodes[name].resume_copying()
            self.catch_up(name)

    def tenant(self, tenant, node):
        """Create a tenant on a node."""
        self.a.rows("INSERT INTO webhook_tenants (id, node) VALUES (%s, %s)", tenant, node)
        self.catch_up()
