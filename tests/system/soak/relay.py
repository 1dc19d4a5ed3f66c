"""Relay two applications' rows under random faults: ``make soak-relay``.

Each application has a primary and a standby, where Fencepost's login has rights on the outbox table
alone. Their transactions overlap, and some roll back. Workers are killed and frozen, every primary
drops connections and crashes, and each application switches over to its standby. The business rows
that were committed are then compared with the events, and with what the receiver accepted.
"""

import itertools
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from typing import NamedTuple

import psycopg

from fencepost.encryption.keyring import Keyring
from fencepost.health.alerts import AlertKind
from fencepost.store.installation.migration import migrate
from support.factories import subscribe
from support.invariants import broken_on_the_wire
from support.random_faults import (
    ABSENCE,
    CRASH,
    CUT,
    FREEZE,
    KILL,
    SWITCHOVER,
    RandomFaults,
    environ_of,
)
from support.relay import Application
from support.servers import new_server
from support.switchover import ServerPair
from support.waiting import eventually
from system.soak.single import Account, flaky_receiver, main, wait_until_done

KEEP_SECONDS = {"billing": 0, "shipping": 5}
"""The sources, and how long each keeps its relayed rows."""
FIRST_FAULTS = {
    "fencepost": (KILL, CRASH, FREEZE),
    "billing": (CRASH, SWITCHOVER, CUT),
    "shipping": (SWITCHOVER, CUT, ABSENCE),
}
CONFIGURATION = {
    "fsync": "on",
    "full_page_writes": "on",
    "shared_buffers": "512MB",
    "max_wal_size": "512MB",  # recovery replays up to this much
}
WRITERS = 3
"""Writers per source. Each has its own tenants, whose rows thus commit one after another."""
TENANTS = 240
AHEAD = 10_000
"""How many rows the applications may be ahead of the receiver."""
PAUSE = 15
"""The most seconds between two faults of a server."""
MIN_SECONDS = 10
"""Writing takes at least this long, so that it meets the first faults."""
PATIENCE = 300
INVALID_EVERY = 1000
OWN_TYPES = [
    *(kind.event_type for kind in AlertKind),
    "fencepost.endpoint.failing",
    "fencepost.endpoint.paused",
]
"""The alerts and notices that workers publish. Every other event must have a business row."""

_INTERRUPTIONS = (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction)
_INVOICES = "CREATE TABLE invoices (number bigint PRIMARY KEY, tenant text, event_id uuid)"
_WRITE = """
WITH published AS (
    INSERT INTO fencepost_outbox (event_type, tenant, payload)
    VALUES ('invoice.paid', %(tenant)s, %(payload)s)
    RETURNING event_id
)
INSERT INTO invoices SELECT %(number)s, %(tenant)s, event_id FROM published
"""


class Endpoint(NamedTuple):
    """A tenant's subscription."""

    tenant: str
    is_ordered: bool

    @property
    def path(self):
        return f"/{self.tenant}"


class Run:
    """What the writers and the faults share."""

    def __init__(self, server, environ):
        self.server = server
        self.environ = environ
        self.numbers = itertools.count(1)
        self.troubles = {}  # by server
        self.is_over = threading.Event()

    def connect(self):
        return psycopg.connect(self.server.superuser_url(), autocommit=True)

    def until(self, condition):
        """Wait for a condition, unless a fault could not be undone, such as by a restart."""

        def holds():
            for random_faults in self.troubles.values():
                random_faults.check()
            return condition() or threading.Event().wait(0.1)

        return eventually(holds, within=PATIENCE)

    def command(self, *arguments):
        argv = [sys.executable, "-P", "-m", "fencepost", *arguments]
        return subprocess.run(
            argv, env=self.environ, check=False, text=True,
            timeout=10 * PATIENCE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip


class Arrivals:
    """Counts the requests in the receiver's log. Any thread may call ``count``."""

    def __init__(self, file):
        self._file = file
        self._count = 0
        self._lock = threading.Lock()

    def count(self):
        with self._lock:
            self._count += self._file.read().count(b" 204 ")
            return self._count


class Writer:
    """One connection of an application. It never learns whether an interrupted commit counts."""

    def __init__(self, run, source, tenants, rng):
        self.committed = 0
        self.rolled_back = 0
        self._run = run
        self._url = source.url_of_both()
        self._has_switched = source.has_switched
        self._tenants = tenants
        self._rng = rng

    def write(self, count, has_room):
        """Commit ``count`` business rows, each with its row in the outbox."""
        began = time.monotonic()
        while self.committed < count and not self._run.is_over.is_set():
            with suppress(*_INTERRUPTIONS), psycopg.connect(self._url) as conn:
                while (left := count - self.committed) > 0:
                    due = began + MIN_SECONDS * (1 - left / count)
                    if self._run.is_over.wait(due - time.monotonic()):
                        return
                    if left < count / 4:  # even a short run writes after a switchover
                        self._run.until(self._has_switched.is_set)
                    self._run.until(has_room)
                    self._transaction(conn, min(left, self._rng.randint(1, 20)))
            self._run.is_over.wait(0.1)

    def _transaction(self, conn, size):
        for _ in range(size):
            conn.execute(_WRITE, self._invoice())
        if self._rng.random() < 0.05:  # lets higher ids commit first
            self._run.is_over.wait(self._rng.expovariate(5))
        if self._rng.random() < 0.1:
            conn.rollback()
            self.rolled_back += size
        else:
            conn.commit()
            self.committed += size

    def _invoice(self):
        number = next(self._run.numbers)
        payload = f'{{"invoice": {number}}}' if number % INVALID_EVERY else "{"
        return {"number": number, "tenant": self._rng.choice(self._tenants), "payload": payload}


def soak(count, seed, folder, *, report=lambda _: None):
    """Commit ``count`` business rows under faults, and account for them.

    The servers' data and all logs stay in ``folder``, which PostgreSQL's system user must reach.
    """
    keys, endpoint_keys = Keyring.generate_key_setting(), Keyring.generate_key_setting()
    rng = random.Random(seed)
    with ExitStack() as stack:
        (folder / "servers").mkdir(mode=0o711)
        ours = stack.enter_context(new_server(folder / "servers" / "fencepost", CONFIGURATION))
        migrate(ours.url(), "public")
        url, receiver = stack.enter_context(flaky_receiver(folder, seed))
        run = Run(ours, environ_of(ours.url(), keys, endpoint_keys, folder))
        tenants = min(TENANTS, max(12, count // 100))
        endpoints = [Endpoint(f"t{n}", is_ordered=n % 5 == 0) for n in range(tenants)]
        _subscribe(run, endpoints, url, Keyring.parse(endpoint_keys))
        sources = {
            name: stack.enter_context(ServerPair(folder / "servers" / name, CONFIGURATION))
            for name in KEEP_SECONDS
        }
        for name, server in sources.items():
            _add_source(run, name, server)
        for name, server in ({"fencepost": ours} | sources).items():
            run.troubles[name] = stack.enter_context(_troubles(run, name, server, folder, rng))
        writers = _writers(run, sources, [each.tenant for each in endpoints], rng)
        for random_faults in run.troubles.values():
            random_faults.begin()
        arrivals = Arrivals(stack.enter_context((folder / "requests").open("rb")))
        _play(run, writers, count, arrivals)
        report("all are committed")
        _crash_all(run)
        receiver.send(signal.SIGUSR1)
        _wait_until_done(run, sources)
        report("all are delivered")
        return _account(run, sources, writers, endpoints, folder / "requests")


def _subscribe(run, endpoints, url, keyring):
    with run.connect() as conn:
        for each in endpoints:
            conn.execute("INSERT INTO webhook_tenants (id) VALUES (%s)", (each.tenant,))
            subscribe(
                conn, keyring, url + each.path, name=each.tenant, tenant=each.tenant,
                event_types=["*"], event_type_patterns=["%"], max_attempts=50,
                ordered=each.is_ordered,
            )  # fmt: skip


def _add_source(run, name, server):
    with Application(server.superuser_url()) as app:
        app.conn.execute(_INVOICES)
        app.add_relay_login()
    url = server.url_of_both("outbox_relay")
    added = run.command("source", "add", name, url, "--keep-seconds", str(KEEP_SECONDS[name]))
    assert added.returncode == 0, added.stdout


def _troubles(run, name, server, folder, rng):
    (logs := folder / name).mkdir()
    seed = rng.getrandbits(32)
    environ = run.environ if server is run.server else None
    return RandomFaults(environ, server, logs, seed=seed, first=FIRST_FAULTS[name], pause=PAUSE)


def _writers(run, sources, tenants, rng):
    pairs = list(sources.values()) * WRITERS
    rng.shuffle(tenants)
    return [
        Writer(run, pair, tenants[n :: len(pairs)], random.Random(rng.getrandbits(32)))
        for n, pair in enumerate(pairs)
    ]


def _play(run, writers, count, arrivals):
    def has_room():
        return sum(writer.committed for writer in writers) - arrivals.count() < AHEAD

    with ThreadPoolExecutor(len(writers)) as threads:
        shares = [len(range(n, count, len(writers))) for n in range(len(writers))]
        writing = [
            threads.submit(writer.write, share, has_room)
            for writer, share in zip(writers, shares, strict=True)
        ]
        try:
            wait(writing, return_when=FIRST_EXCEPTION)
        finally:
            run.is_over.set()
        for each in writing:
            each.result()


def _crash_all(run):
    """End the random faults with a simultaneous crash of all servers."""
    for random_faults in run.troubles.values():
        random_faults.end()
    with ThreadPoolExecutor(len(run.troubles)) as threads:
        list(threads.map(lambda random_faults: random_faults.inject(CRASH), run.troubles.values()))


def _wait_until_done(run, sources):
    for server in sources.values():
        with Application(server.superuser_url(), create=False) as app:
            run.until(lambda app=app: app.count() == 0)
    with run.connect() as conn:
        wait_until_done(conn)


def _read_invoices(sources):
    """Return the event id of each business row, by its number and tenant."""
    invoices = {}
    for server in sources.values():
        with psycopg.connect(server.superuser_url()) as conn:
            found = conn.execute("SELECT number, tenant, event_id::text FROM invoices")
            invoices |= {(number, tenant): id_ for number, tenant, id_ in found}
    return invoices


def count_early_requests(endpoints, events, requests):
    """Count the requests to ordered endpoints that came before an earlier event was accepted."""
    due, requests_to = defaultdict(list), defaultdict(list)
    for (_, tenant), id_ in sorted(events.items()):
        due[tenant].append(id_)
    for _, event, _, _, status, path in requests:
        requests_to[path].append((event, status))
    early = 0
    for endpoint in (each for each in endpoints if each.is_ordered):
        ids = due[endpoint.tenant]
        places, accepted, head = {id_: place for place, id_ in enumerate(ids)}, set(), 0
        for event, status in requests_to[endpoint.path]:
            early += places.get(event, 0) > head
            if status == "204":
                accepted.add(event)
            while head < len(ids) and ids[head] in accepted:
                head += 1
    return early


def _account(run, sources, writers, endpoints, log):
    requests = [tuple(map(sys.intern, line.split())) for line in log.read_text().splitlines()]
    with run.connect() as conn:

        def ids(rows, *params):
            return {id_ for (id_,) in conn.execute(f"SELECT id::text FROM {rows}", params)}

        own = ids(
            "webhook_events WHERE event_type = ANY (%s) AND idempotency_key IS NULL", OWN_TYPES
        )
        events = ids("webhook_events") - own
        refused = ids("webhook_source_refusals")
        ((expired,),) = conn.execute(
            "SELECT count(*) FROM webhook_delivery_attempts WHERE state = 'LEASE_EXPIRED'"
        )
        wire = broken_on_the_wire(conn, (request[:4] for request in requests))
    invoices = _read_invoices(sources)
    valid = {key: id_ for key, id_ in invoices.items() if key[0] % INVALID_EVERY}
    expected = set(valid.values())
    invalid = set(invoices.values()) - expected
    effects = {request[1] for request in requests if request[4] == "204"} - own
    verified = run.command("verify", "--all")
    rows = {
        "business rows with a valid event": len(valid),
        "events": len(events),
        "effects at the receiver": len(effects),
        "business rows with invalid JSON": len(invalid),
        "rows refused and kept": len(refused),
        "rows rolled back": sum(writer.rolled_back for writer in writers),
        "requests that the receiver saw again": len(requests) - len({r[0] for r in requests}),
        "leases of deliveries that expired": expired,
        **dict(sorted(sum((t.done for t in run.troubles.values()), Counter()).items())),
    }
    must_be_none = {
        "rows without an event": len(expected - events),
        "events without a row": len(events - expected),
        "rows without an effect": len(expected - effects),
        "effects without a row": len(effects - expected),
        "rows refused wrongly, or not kept": len(refused ^ invalid),
        "requests out of order": count_early_requests(endpoints, valid, requests),
        "rules of the wire that do not hold": len(wire),
        "exit status of `fencepost verify --all`": verified.returncode,
    }
    faults = [name for name, count in must_be_none.items() if count]
    faults += [f"{rule}: {at[:3]}" for rule, at in wire.items()]
    if verified.returncode:
        faults.append(verified.stdout)
    return Account(tuple((rows | must_be_none).items()), tuple(faults))


if __name__ == "__main__":
    sys.exit(main(soak, __doc__))
