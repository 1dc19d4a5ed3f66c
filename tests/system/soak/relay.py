"""Relay two applications' rows under random faults: ``make soak-relay``.

Each application has a primary and a standby, where Fencepost's login has rights on the outbox table
alone. Their transactions overlap, and some roll back. Workers are killed and frozen, every primary
drops connections and crashes, and each application switches over to its standby. The business rows
that were committed are then compared with the events, and with what the receiver accepted.
"""

import itertools
import random
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress

import psycopg
from system.soak.fleet import (
    CONFIGURATION,
    MIN_SECONDS,
    PATIENCE,
    Operator,
    Run,
    judge_arrivals,
    read_nodes,
)

from fencepost.encryption.keyring import Keyring
from support.random_faults import ABSENCE, CRASH, CUT, FREEZE, KILL, SWITCHOVER, RandomFaults
from support.relay import Application
from support.servers import Servers, make_template
from support.switchover import ServerPair
from system.soak.single import Account, flaky_receiver, main, wait_until_done

KEEP_SECONDS = {"billing": 0, "shipping": 5}
"""The sources, and how long each keeps its relayed rows."""
FIRST_FAULTS = {
    "a": (KILL, CRASH, FREEZE),
    "b": (CRASH,),
    "c": (CRASH,),
    "billing": (CRASH, SWITCHOVER, CUT),
    "shipping": (SWITCHOVER, CUT, ABSENCE),
}
WRITERS = 3
"""Writers per source. Each has its own tenants, whose rows thus commit one after another."""
TENANTS = 240
AHEAD = 10_000
"""How many rows the applications may be ahead of the receiver."""
PAUSE = 15
"""The most seconds between two faults of a server, or two moves."""
INVALID_EVERY = 1000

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
                    if left < count / 4:  # even a short run writes after a move and a switchover
                        self._run.has_moved.wait(PATIENCE)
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


def soak(count, seed, folder, *, fleet=False, report=lambda _: None):
    """Commit ``count`` business rows under faults, and account for them.

    The servers' data and all logs stay in ``folder``, which PostgreSQL's system user must reach.
    """
    keys = Keyring.generate_key_setting(), Keyring.generate_key_setting()
    rng = random.Random(seed)
    with ExitStack() as stack:
        template = make_template(folder / "servers" / "template")
        keyrings = [Keyring.parse(each) for each in keys]
        nodes = stack.enter_context(Servers(template, keyrings, keep_in=folder / "servers"))
        for name in "abc" if fleet else "a":
            nodes.start(name, **CONFIGURATION)
        if fleet:
            nodes.join("b", "c")
        url, receiver = stack.enter_context(flaky_receiver(folder, seed))
        run = Run(nodes, url, *keys, folder)
        homes = _add_tenants(run, min(TENANTS, max(12, count // 100)))
        sources = {
            name: stack.enter_context(ServerPair(folder / "servers" / name, CONFIGURATION))
            for name in KEEP_SECONDS
        }
        for name, server in sources.items():
            _add_source(run, name, server)
        for name, server in ({node.name: node.server for node in nodes} | sources).items():
            run.troubles[name] = stack.enter_context(_troubles(run, name, server, folder, rng))
        writers = _writers(run, sources, list(homes), rng)
        operator = Operator(run, homes, None, rng)
        for random_faults in run.troubles.values():
            random_faults.begin()
        arrivals = Arrivals(stack.enter_context((folder / "requests").open("rb")))
        _play(run, writers, operator if fleet else None, count, arrivals)
        report("all are committed")
        _crash_all(run)
        receiver.send(signal.SIGUSR1)
        _wait_until_done(run, sources)
        report("all are delivered")
        return _account(run, sources, writers, operator, folder / "requests")


def _add_tenants(run, count):
    """Add one endpoint for each tenant. One in five is ordered."""
    names = itertools.cycle(run.servers.nodes)
    homes = {f"t{n}": next(names) for n in range(count)}
    for n, (tenant, node) in enumerate(homes.items()):
        node_if_fleet = node if run.servers.joined else None
        insert = "INSERT INTO webhook_tenants (id, node) VALUES (%s, %s)"
        run.servers.a.rows(insert, tenant, node_if_fleet)
        run.subscribe(run.servers.a.records.conn, tenant, ordered=n % 5 == 0)
    if run.servers.joined:
        run.servers.catch_up()
    for node in run.servers:
        node.close()  # its connection would not survive a crash
    return homes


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
    environ = run.environs.get(name)
    return RandomFaults(environ, server, logs, seed=seed, first=FIRST_FAULTS[name], pause=PAUSE)


def _writers(run, sources, tenants, rng):
    pairs = list(sources.values()) * WRITERS
    rng.shuffle(tenants)
    return [
        Writer(run, pair, tenants[n :: len(pairs)], random.Random(rng.getrandbits(32)))
        for n, pair in enumerate(pairs)
    ]


def _play(run, writers, operator, count, arrivals):
    def has_room():
        return sum(writer.committed for writer in writers) - arrivals.count() < AHEAD

    def move_tenants():
        pause = 1 if operator else None
        while pause and not run.is_over.wait(pause):
            operator.move()
            run.has_moved.set()
            pause = PAUSE

    with ThreadPoolExecutor(len(writers) + 1) as threads:
        moving = threads.submit(move_tenants)
        moving.add_done_callback(lambda _: run.has_moved.set())
        moving.add_done_callback(lambda moves: moves.exception() and run.is_over.set())
        shares = [len(range(n, count, len(writers))) for n in range(len(writers))]
        writing = [
            threads.submit(writer.write, share, has_room)
            for writer, share in zip(writers, shares, strict=True)
        ]
        try:
            wait(writing, return_when=FIRST_EXCEPTION)
        finally:
            run.is_over.set()
        for each in (moving, *writing):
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
    for node in run.servers:
        wait_until_done(node.records.conn)


def _read_invoices(sources):
    """Return the event id of each business row, by its number and tenant."""
    invoices = {}
    for server in sources.values():
        with psycopg.connect(server.superuser_url()) as conn:
            found = conn.execute("SELECT number, tenant, event_id::text FROM invoices")
            invoices |= {(number, tenant): id_ for number, tenant, id_ in found}
    return invoices


def _account(run, sources, writers, operator, log):
    requests = [tuple(map(sys.intern, line.split())) for line in log.read_text().splitlines()]
    _, events, own, totals, wire = read_nodes(run, requests)
    invoices = _read_invoices(sources)
    valid = {key: id_ for key, id_ in invoices.items() if key[0] % INVALID_EVERY}
    expected = set(valid.values())
    invalid = set(invoices.values()) - expected
    refused = {id_ for (id_,) in run.servers.a.rows("SELECT id::text FROM webhook_source_refusals")}
    effects = {request[1] for request in requests if request[4] == "204"} - own
    _, early, _ = judge_arrivals(run.endpoints.values(), valid, requests)
    verified = run.command("verify", "--all")
    rows = {
        "business rows with a valid event": len(valid),
        "events": events.total(),
        "effects at the receiver": len(effects),
        "business rows with invalid JSON": len(invalid),
        "rows refused and kept": len(refused),
        "rows rolled back": sum(writer.rolled_back for writer in writers),
        "requests that the receiver saw again": len(requests) - len({r[0] for r in requests}),
        "leases of deliveries that expired": totals["leases that expired"],
        **dict(sorted(sum((t.done for t in run.troubles.values()), Counter()).items())),
        **operator.done,
    }
    must_be_none = {
        "rows without an event": len(expected - events.keys()),
        "events without a row": len(events.keys() - expected),
        "events on two nodes": events.total() - len(events),
        "rows without an effect": len(expected - effects),
        "effects without a row": len(effects - expected),
        "rows refused wrongly, or not kept": len(refused ^ invalid),
        "requests out of order": early,
        "rules of the wire that do not hold": len(wire),
        "exit status of `fencepost verify --all`": verified.returncode,
    }
    faults = [name for name, count in must_be_none.items() if count]
    faults += [f"{rule}: {at[:3]}" for rule, at in wire.items()] + operator.faults
    if verified.returncode:
        faults.append(verified.stdout)
    return Account(tuple((rows | must_be_none).items()), tuple(faults))


if __name__ == "__main__":
    sys.exit(main(soak, __doc__, fleet="relay into three nodes, whose tenants move"))
