"""Adds a source database to a ``Simulation``, on the same clock, and records inserted rows."""

import itertools
import uuid
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial

import psycopg

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.errors import DatabaseUnavailableError
from fencepost.relay.sources import SourceSettings
from fencepost.store.access import identities, logins
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.store.relay.sources import add_source
from support.dashboard import Api
from support.outages import Receivers
from support.relay import Application
from support.simulation import Simulation
from support.workers import SteppedWorker

TENANTS = ["t0", "t1", "t2"]
TICK_SECONDS = 10

_MOVED_CLOCK = """
CREATE TABLE world_clock AS SELECT now() AS at;
GRANT SELECT ON world_clock TO PUBLIC;
CREATE FUNCTION clock_timestamp() RETURNS timestamptz LANGUAGE sql AS 'TABLE world_clock';
CREATE FUNCTION now() RETURNS timestamptz LANGUAGE sql STABLE AS 'TABLE world_clock';
"""
# PostgreSQL delays statistics by real seconds, which would be minutes here.
_PROMPT_STATISTICS = """
CREATE FUNCTION flush() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_stat_force_next_flush(); RETURN NULL; END';
CREATE TRIGGER flush AFTER INSERT OR UPDATE OR DELETE ON fencepost_outbox EXECUTE FUNCTION flush();
"""


class SteppedThread:
    """Stands in for a relay's thread. While it is stuck, it neither steps nor ends."""

    def __init__(self, step):
        self.step = step
        self.is_running = False
        self.is_stuck = False

    def start(self):
        self.is_running = True

    def stop(self):
        self.is_running = False

    def join(self, _timeout=None):
        return not (self.is_running or self.is_stuck)

    def turn(self):
        """Run only a few steps, so that a fault can interrupt a burst of rows."""
        with suppress(DatabaseUnavailableError):
            for _ in range(4):
                if not self.is_running or self.is_stuck or self.step():
                    return


class RelayingWorker(SteppedWorker):
    """A worker whose relays have their own database login, so that a test can lock them out."""

    def __init__(self, add_login, settings, link, **options):
        self.login = add_login()
        self.threads = []
        url = settings.database_url.replace("//fencepost@", f"//{self.login}@")
        super().__init__(replace(settings, database_url=url), link, **options)

    def relay(self):
        for _ in range(2):
            for thread in self.threads:
                thread.turn()
            self.steps["sources"]()

    def close(self):
        super().close()
        for each in (*(thread.step for thread in self.threads), *self._connections):
            each.close()

    def _make_step_thread(self, name, step):
        if not name.startswith("relay "):
            return super()._make_step_thread(name, step)
        self.threads.append(SteppedThread(step))
        return self.threads[-1]

    def _make_step_connection(self, name, **options):
        if name != "relay":
            return self.link
        return super(SteppedWorker, self)._make_step_connection(name, **options)


@dataclass
class WrittenRow:
    """``inserted`` and ``committed`` are places in one sequence of all that the writers did."""

    event_id: uuid.UUID | None  # None if it took an earlier row's, and so needs another
    type: str
    tenant: str
    payload: bytes
    is_valid: bool
    inserted: int
    committed: int | None = None
    committed_at: datetime | None = None


class SourceWorld:
    """Two workers, a dashboard, an ordered endpoint for each tenant, and the source billing.

    Attributes:
        rows: those that were committed, by payload.
        frozen: the workers whose lease step and relays stand still.
        rivals: other functions to call at each tick.
    """

    def __init__(self, url, settings, endpoint_keyring, *, our_server, source_server):
        self.rows = {}
        self.frozen = []
        self.rivals = []
        self.source_server = source_server
        self._places = itertools.count()
        self._uncommitted = []
        with ExitStack() as stack:
            self._stack = stack
            self.our_admin = self._connect(our_server.superuser_url())
            make_worker = partial(RelayingWorker, self._add_worker_login)
            self.simulation = Simulation(url, settings, endpoint_keyring, (), make_worker)
            self._stack.enter_context(closing(self.simulation))
            self.receivers = Receivers(self.simulation)
            for tenant in TENANTS:
                self.receivers.add(tenant=tenant, ordered=True, event_type_patterns=["a.%"])
            self._create_source()
            self.settings = settings(url, keys=",".join(self.simulation.keys))
            self._start_dashboard()
            self._stack = stack.pop_all()

    def close(self):
        self._stack.close()

    def _connect(self, url):
        return self._stack.enter_context(psycopg.connect(url, autocommit=True))

    def _add_worker_login(self):
        login = f"worker_{uuid.uuid4().hex}"
        self.our_admin.execute(f"CREATE ROLE {login} LOGIN IN ROLE fencepost_worker")
        self._stack.callback(self.our_admin.execute, f"DROP ROLE {login}")
        return login

    def _create_source(self):
        admin = self._connect(self.source_server.superuser_url())
        admin.execute("DROP DATABASE IF EXISTS billing WITH (FORCE)")
        admin.execute("DROP ROLE IF EXISTS outbox_relay")
        admin.execute("CREATE DATABASE billing")
        admin.execute("ALTER DATABASE billing SET search_path = public, pg_catalog")
        admin.execute("ALTER DATABASE billing SET lock_timeout = '20ms'")  # this wait is real
        url = self.source_server.superuser_url("billing")
        self.app = self._stack.enter_context(Application(url, create=False))
        self._late = self._connect(url)
        for conn in (self.app.conn, self._late):
            conn.execute("SET default_transaction_read_only = off; SET lock_timeout = '30s'")
        self.app.conn.execute(_MOVED_CLOCK)
        self.app.conn.execute(outbox_table_ddl())
        if admin.info.server_version >= 150000:
            self.app.conn.execute(_PROMPT_STATISTICS)
        else:
            admin.execute("ALTER DATABASE billing SET track_counts = off")
        self.source_url = self.app.add_relay_login()
        self._set_source_clock()

    def _start_dashboard(self):
        app = create_app(self.settings, streams=1)
        with app.app_context():
            self._stack.callback(db.engine.dispose)
        self._stack.callback(app.extensions["fencepost"].hub.stop_and_wait)
        with (conn := self.simulation.root).transaction():
            _, token = identities.create_token(conn, "robot", role="admin", actor="x")
            dana = identities.add_user(conn, "dana", password_hash="!", role="admin", actor="x")
            session = logins.open_session(conn, dana.id)
        self._browser = app.test_client()
        self._browser.set_cookie("fencepost_session", session)
        self.api = Api(app.test_client(), {"admin": token})

    def _set_source_clock(self):
        self.app.conn.execute("UPDATE world_clock SET at = %s", (self.simulation.now,))

    def add_source(self, keep_seconds):
        spec = SourceSettings(name="billing", url=self.source_url, keep_seconds=keep_seconds)
        with (conn := self.simulation.people).transaction():
            add_source(conn, self.simulation.endpoint_keyring, spec, actor="dana")

    def read_page(self, path):
        response = self._browser.get(path)
        assert response.status_code == 200
        return response.text

    def tick(self):
        self.simulation.wait(TICK_SECONDS)
        self._set_source_clock()
        for worker in self.simulation.workers:
            if worker not in self.frozen:
                worker.relay()
        for rival in self.rivals:
            rival()
        payloads = {row.type: row.payload for row in self.rows.values()}
        self.simulation.witness.payloads = {id_: payloads[type_] for type_, id_ in self.events()}
        self.receivers.run()

    def events(self):
        query = "SELECT event_type, id FROM webhook_events WHERE event_type NOT LIKE 'fencepost.%'"
        return self.simulation.root.execute(query).fetchall()

    def insert(self, tenant, *, is_wanted=True, is_json=True, is_late=False, **columns):
        """Insert a row with a payload and a type of its own. No endpoint gets an unwanted one."""
        place = next(self._places)
        type_ = f"a.n{place}" if is_wanted else f"filler.n{place}"
        payload = f"[{place}]" if is_json else f"[{place}"
        if is_late and not self._uncommitted:
            self._late.execute("BEGIN")
        conn = self._late if is_late else None
        id_ = self.app.insert(payload, on=conn, event_type=type_, tenant=tenant, **columns)
        own_id = None if "event_id" in columns else id_
        row = WrittenRow(own_id, type_, tenant, payload.encode(), is_json, place)
        (self._uncommitted.append if is_late else self._record)(row)
        return row

    def end_late_transaction(self, *, commits=True):
        if commits:
            self._late.commit()
            for row in self._uncommitted:
                self._record(row)
        else:
            self._late.rollback()
        self._uncommitted.clear()

    def _record(self, row):
        row.committed = next(self._places)
        row.committed_at = self.simulation.now
        self.rows[row.payload] = row

    def waiting_rows(self):
        query = "SELECT payload FROM fencepost_outbox WHERE relayed_at IS NULL"
        return [self.rows[payload.encode()] for (payload,) in self.app.conn.execute(query)]
