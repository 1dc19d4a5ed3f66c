"""An application's database with an outbox, and relays that a test steps by hand."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta

import psycopg
from psycopg.types.json import Jsonb

from fencepost.producer import Producer
from fencepost.relay.sources import SourceSettings
from fencepost.store.connections import connect
from fencepost.store.history import events
from fencepost.store.relay import refusals, sources
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.relay import Relay
from fencepost.worker.sending.fanout import FanOutStep, OutboxPollScheduler

LEASE = timedelta(hours=1)
_INSERT = (
    "INSERT INTO fencepost_outbox (event_type, payload) VALUES ('a.b', '{}') RETURNING event_id"
)


class Application:
    """A database with the outbox table."""

    def __init__(self, url, *, create=True):
        self.url = url
        self.conn = psycopg.connect(url, autocommit=True, client_encoding="utf8")
        if create:
            self.conn.execute(outbox_table_ddl())

    def add_relay_login(self):
        """Create a login with rights on the table alone, and return its URL."""
        self.conn.execute("CREATE ROLE outbox_relay LOGIN")
        self.conn.execute(f"GRANT CONNECT ON DATABASE {self.conn.info.dbname} TO outbox_relay")
        self.conn.execute("GRANT SELECT, UPDATE, DELETE ON fencepost_outbox TO outbox_relay")
        return self.url.replace(f"//{self.conn.info.user}@", "//outbox_relay@")

    def insert(self, payload="{}", *, on=None, event_type="invoice.paid", **columns):
        """Insert a row, and return its event's id."""
        if isinstance(columns.get("refs"), dict | list):
            columns["refs"] = Jsonb(columns["refs"])
        columns |= {"payload": payload, "event_type": event_type}
        places = ", ".join(f"%({name})s" for name in columns)
        insert = f"INSERT INTO fencepost_outbox ({', '.join(columns)}) VALUES ({places})"
        return (on or self.conn).execute(f"{insert} RETURNING event_id", columns).fetchone()[0]

    def insert_many(self, count, *, tenant="NULL"):
        """Insert rows whose payloads are their numbers. ``tenant`` is SQL, and may use ``n``."""
        self.conn.execute(
            "INSERT INTO fencepost_outbox (event_type, tenant, payload)"
            f" SELECT 'invoice.paid', {tenant}, n FROM generate_series(1, {count}) n"
        )

    def count(self, where="true"):
        query = f"SELECT count(*) FROM fencepost_outbox WHERE {where}"
        return self.conn.execute(query).fetchone()[0]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.conn.close()


class Publishing:
    """Publishes a hundred events a second until it is stopped. No commit may fail.

    Attributes:
        ids: those of the events, in their order.
    """

    def __init__(self, url, statement=_INSERT):
        self.ids = []
        self._stop = threading.Event()
        self._threads = ThreadPoolExecutor(1)
        self._running = self._threads.submit(self._run, url, statement)

    def _run(self, url, statement):
        with psycopg.connect(url, autocommit=True) as conn:
            while not self._stop.wait(0.01):
                self.ids.append(str(conn.execute(statement).fetchone()[0]))

    def stop(self):
        self._stop.set()
        self._threads.shutdown()
        self._running.result()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()


class SkippingClock:
    """The monotonic clock, which a test can also move forward."""

    def __init__(self):
        self.skipped = 0.0

    def __call__(self):
        return time.monotonic() + self.skipped


class Relaying:
    """Fencepost's side: its sources, and their relays."""

    def __init__(self, url, keyring, endpoint_keyring):
        self.url = url
        self.keyring = keyring
        self.endpoint_keyring = endpoint_keyring
        self.clock = SkippingClock()
        self.db = ReconnectingDbConnection(url, name="test relay", prefers_indexes=True)
        self._stack = ExitStack()
        self._conn = None

    @property
    def conn(self):
        """A connection with the dashboard's rights, also after a restart."""
        if self._conn is not None:
            with suppress(psycopg.OperationalError):
                self._conn.execute("SELECT")
                return self._conn
        self._conn = self._stack.enter_context(connect(self.url, role="dashboard"))
        return self._conn

    def add(self, url, name="billing", *, keep_seconds=0, **settings):
        """Add a source. Unless it is told to keep rows, an empty table shows that it is done."""
        with (conn := self.conn).transaction():
            spec = SourceSettings(name=name, url=url, keep_seconds=keep_seconds, **settings)
            return sources.add_source(conn, self.endpoint_keyring, spec, actor="test")

    def take_lease(self, worker_id="a", *, environment=None):
        with self.db.borrow() as conn:
            taken = sources.take_source_leases(
                conn, worker_id=worker_id, lease=LEASE, environment=environment, limit=1
            )
        return taken[0] if taken else None

    def relay(self, worker_id="a", *, keyring=None, environment=None):
        """Take a lease, and return its step."""
        at = SharedRelayResources(
            db=self.db,
            producer=Producer(keyring or self.keyring),
            environment=environment,
            retention=timedelta(days=30),
            clock=self.clock,
        )
        lease = self.take_lease(worker_id, environment=environment)
        relay = Relay(at, lease, self.endpoint_keyring, valid_until=float("inf"))
        self._stack.callback(relay.close)
        return relay

    def report(self, relay, *, lease=LEASE):
        """Renew a relay's lease, and return whether it still had it."""
        with self.db.borrow() as conn:
            reports = [(relay.lease, relay.current_status())]
            return any(sources.renew_source_leases(conn, reports, lease=lease).values())

    def take_over(self, relay, **options):
        """Let a relay's lease expire, and return another worker's."""
        self.report(relay, lease=timedelta())
        return self.relay("b", **options)

    def drain(self, relay):
        """Step until the relay asks for a pause."""
        while not relay() and not relay.is_lost:
            pass

    def tidy(self, relay):
        """Advance the clock and drain, so that the relay's periodic tasks run too."""
        for _ in range(2):
            self.clock.skipped += 31
            self.drain(relay)

    def fan_out(self):
        idle_wait = OutboxPollScheduler(is_listening=lambda: False, clock=self.clock)
        FanOutStep(self.db, keyring=self.keyring, worker_id="w", on_new=list, idle_wait=idle_wait)()

    def source(self, name="billing"):
        return sources.get_source(self.conn, name)

    def refused(self, name="billing"):
        return refusals.list_refusals(self.conn, self.source(name), limit=100).rows

    def decide(self, act, name="billing", **choice):
        with (conn := self.conn).transaction():
            source = sources.get_source(conn, name)
            return act(conn, source, refusals.RefusedRowSelection(**choice), actor="test")

    def event_ids(self):
        """Return the events that wait for fan-out, in its order."""
        query = "SELECT event_id FROM webhook_tenant_outbox ORDER BY id"
        return [id_ for (id_,) in self.conn.execute(query)]

    def event(self, id_):
        return events.get_event(self.conn, id_)

    def payload(self, id_):
        return events.read_decrypted_payload(self.conn, self.keyring, id_)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()
        self.db.close()
