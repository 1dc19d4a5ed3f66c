"""Further PostgreSQL servers. Each starts from a copy of one migrated data folder."""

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
from fencepost.store.installation.migration import migrate
from support import leftovers
from support.postgres import halt, postmaster
from support.records import Records

CONFIGURATION = {
    "wal_level": "logical",
    "wal_retrieve_retry_interval": "100ms",
    "fsync": os.environ.get("TEST_FSYNC", "off"),
    "full_page_writes": "off",
    "shared_buffers": "32MB",
    "jit": "off",
    "search_path": "public,webhooks",  # so that tests name no schema
}


def new_server(home, configuration=CONFIGURATION):
    bin_dir = os.environ.get("TEST_PG_BIN")
    return EmbeddedServer(home, Path(bin_dir) if bin_dir else None, configuration=configuration)


def make_template(home):
    """Return a stopped data folder with a migrated database."""
    with new_server(home) as server:
        migrate(server.url(), "public")
    return home / POSTGRES_DATA_FOLDER


class Server:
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
    """Servers by name, as in ``servers.b``.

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
        self.started = {}

    def __getattr__(self, name):
        try:
            return self.__dict__["started"][name]
        except KeyError:
            raise AttributeError(name) from None

    def __iter__(self):
        return iter(self.started.values())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for each in reversed(self.started.values()):
            each.close()
            each.server.stop()
        if not self._is_kept:
            shutil.rmtree(self._folder)

    def start(self, name, **configuration):
        """Start a migrated server."""
        home = self._folder / name
        home.mkdir(mode=0o711)
        subprocess.run(["cp", "-a", self._template, home / POSTGRES_DATA_FOLDER], check=True)
        chosen = CONFIGURATION | configuration
        server = new_server(home, {key: value for key, value in chosen.items() if value})
        self.started[name] = Server(name, server, self._keyrings)
        return self.started[name]
