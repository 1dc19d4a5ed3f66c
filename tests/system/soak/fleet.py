"""Deliver tenants' events over three nodes under random faults: ``make soak-fleet``.

Each node suffers the faults of ``single.py``. Meanwhile an operator moves tenants, and adds, edits
and removes endpoints, often while their node lags or has lost its slot. Losses, order and
disobeyed edits are judged from what producers and the operator were told, and the receiver saw.
"""

import itertools
import math
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

import psycopg

from fencepost.dashboard.app import create_app
from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, WrongNodeError
from fencepost.health.alerts import AlertKind
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.settings import Settings
from fencepost.shapes import NOT_IN_FORCE
from fencepost.store import fleet
from fencepost.store.access import identities
from fencepost.store.configuration.tenants import create_tenant
from fencepost.store.connections import connect
from support.dashboard import Api
from support.factories import subscribe
from support.fleet import Servers, make_template
from support.invariants import broken_on_the_wire
from support.random_faults import ABSENCE, CRASH, CUT, FREEZE, KILL, RandomFaults, environ_of
from support.waiting import eventually
from system.soak.single import BATCH, Account, flaky_receiver, main, wait_for_room, wait_until_done

FIRST_FAULTS = {"a": (CRASH, KILL), "b": (ABSENCE, CUT), "c": (FREEZE, CRASH)}
"""The nodes, with the faults that even the shortest run has."""
CONFIGURATION = {
    "fsync": "on",
    "full_page_writes": "on",
    "shared_buffers": "512MB",
    "max_wal_size": "512MB",  # recovery replays up to this much
}
TENANTS = 1000
AHEAD = 5000
"""How many events and deliveries may wait on a node."""
MIN_SECONDS = 10
"""Publishing takes at least this long, so that it meets the first faults."""
PAUSE = 15
"""The most seconds between two faults of a node, or two rounds of the operator."""
PATIENCE = 300
OWN_TYPES = [
    *(kind.event_type for kind in AlertKind),
    "fencepost.endpoint.failing",
    "fencepost.endpoint.paused",
]
"""The alerts and notices that workers publish. No other event may lack an acknowledgement."""
EDITED = {"edited-on-b": "b", "edited-on-c": "c"}
"""The tenants for which only the operator publishes, right after each edit, and their nodes."""
_GIVEN_UP = "deliveries given up by a removal or a filter"
_MAKING_UP = "SELECT FROM webhook_late_subscriptions WHERE last_id IS NOT NULL"
OUTAGES = (psycopg.OperationalError, DatabaseUnavailableError)


class Endpoint(NamedTuple):
    """A subscription, which must get its tenant's events from number ``since`` on.

    Events are numbered before they are published. ``ends`` has the paths that the subscription no
    longer sends to, each with a number that was drawn after the edit's answer. ``path`` is None
    once it takes no events, which also gives up those that were still on their way.
    """

    id: object
    tenant: str
    is_ordered: bool
    path: str | None
    since: int = 0
    ends: tuple[tuple[str, int], ...] = ()


class Run:
    """What producers and the operator share."""

    def __init__(self, servers, receiver_url, keys, endpoint_keys, folder):
        self.servers = servers
        self.receiver_url = receiver_url
        self.producer = Producer(Keyring.parse(keys))
        self.endpoint_keyring = Keyring.parse(endpoint_keys)
        self.environs = {
            node.name: environ_of(node.url, keys, endpoint_keys, folder) for node in servers
        }
        self.numbers = itertools.count(1)
        self.endpoints = {}  # by id
        self.troubles = {}  # by node
        self.has_moved = threading.Event()
        self.is_over = threading.Event()

    def new_path(self, tenant):
        return f"/{tenant}/{next(self.numbers)}"

    def subscribe(self, conn, tenant, **terms):
        path = self.new_path(tenant)
        id_, _ = subscribe(
            conn, self.endpoint_keyring, self.receiver_url + path, name=path[1:].replace("/", "-"),
            tenant=tenant, event_types=["*"], event_type_patterns=["%"], max_attempts=50, **terms,
        )  # fmt: skip
        self.endpoints[str(id_)] = Endpoint(str(id_), tenant, terms.get("ordered", False), path)

    def until(self, condition):
        """Wait for a condition, unless a fault could not be undone, such as by a restart."""

        def holds():
            for random_faults in self.troubles.values():
                random_faults.check()
            return condition() or threading.Event().wait(0.1)

        return eventually(holds, within=PATIENCE)

    def despite_outages(self, action, *args):
        """Retry an action until its databases are reachable, and return its result."""

        def attempt():
            with suppress(*OUTAGES):
                return [action(*args)]

        return self.until(attempt)[0]

    def command(self, *arguments, **environ):
        """Run ``fencepost`` on the owner."""
        argv = [sys.executable, "-P", "-m", "fencepost", *arguments]
        return subprocess.run(
            argv, env=self.environs["a"] | environ, check=False, text=True,
            timeout=10 * PATIENCE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip


class Shop:
    """Publishes for the tenants that begin on one node, and follows them when they move."""

    def __init__(self, run, node, tenants, rng):
        self.acknowledged = {}  # event ids, by number and tenant
        self.rolled_back = set()
        self.done = Counter()
        self.changed_ids = 0
        self._run = run
        self._node = node
        self._homes = dict.fromkeys(tenants, node)
        self._rng = rng
        self._conns = {}

    def publish(self, count):
        """Publish ``count`` events. Roll back some more, and repeat some of long ago."""
        rng, tenants, batches, began = self._rng, list(self._homes), [], time.monotonic()
        try:
            while (left := count - len(self.acknowledged)) > 0:
                due = began + MIN_SECONDS * (1 - left / count)
                if self._run.is_over.wait(due - time.monotonic()):
                    return
                if left < count / 4:  # even a short run publishes after a move
                    self._run.has_moved.wait(PATIENCE)
                if len(batches) % 10 == 0:
                    self._run.despite_outages(lambda: wait_for_room(self._conn(self._node), AHEAD))
                batch = [
                    (next(self._run.numbers), rng.choice(tenants)) for _ in range(min(left, BATCH))
                ]
                if rng.random() < 0.1:
                    self._send(batch, commits=False)
                    continue
                self._send(batch)
                batches.append(batch)
                if rng.random() < 0.1:
                    self._send(rng.choice(batches))
        finally:
            self.close()

    def publish_now(self, tenant):
        """Publish a few events for one tenant."""
        self._send([(next(self._run.numbers), tenant) for _ in range(3)])

    def close(self):
        for conn in self._conns.values():
            conn.close()

    def _conn(self, node):
        if node not in self._conns or self._conns[node].closed:
            self._conns[node] = psycopg.connect(self._run.servers.nodes[node].url)
        return self._conns[node]

    def _send(self, batch, *, commits=True):
        """Use one transaction for each node. A refusal names no tenant, so it halves the batch."""
        for node, events in _grouped(batch, lambda event: self._homes[event[1]]).items():
            if self._try(node, events, commits):
                continue
            if len(events) > 1:
                self._send(events[: len(events) // 2], commits=commits)
                self._send(events[len(events) // 2 :], commits=commits)
            else:
                self._follow(events[0], commits)

    def _follow(self, event, commits):
        self._run.until(lambda: self._try(self._homes[event[1]], [event], commits))

    def _try(self, node, events, commits):
        try:
            ids = self._run.despite_outages(self._transaction, node, events, commits)
        except WrongNodeError as error:
            if len(events) == 1:
                self.done["redirects that producers followed"] += error.node != node
                self._homes[events[0][1]] = error.node
            return False
        if not commits:
            self.rolled_back.update(ids)
            return True
        for event, id_ in zip(events, ids, strict=True):
            self.done["events published again with their key"] += event in self.acknowledged
            self.changed_ids += self.acknowledged.setdefault(event, id_) != id_
        return True

    def _transaction(self, node, events, commits):
        new = [
            NewEvent("order.placed", b'{"order": %d}' % n, idempotency_key=str(n), tenant=tenant)
            for n, tenant in events
        ]
        with (conn := self._conn(node)).transaction(force_rollback=not commits):
            return [
                str(id_) for id_, _ in publish_event_batch(conn, new, producer=self._run.producer)
            ]


class Operator:
    """Moves tenants, and adds, edits and removes endpoints through the API."""

    def __init__(self, run, homes, api, rng):
        self.done = Counter()
        self.faults = []
        self.shops = {node: Shop(run, node, [tenant], rng) for tenant, node in EDITED.items()}
        self._run = run
        self._homes = dict(homes)
        self._api = api
        self._rng = rng

    def work(self):
        """Move tenants and edit endpoints until the run is over, and at least once."""
        self._run.is_over.wait(1)
        troubles = itertools.cycle((self._lagging, self._without_slot, nullcontext))
        for random_faults in troubles:
            try:
                self.move()
            finally:
                self._run.has_moved.set()
            quiet, node = self._rng.choice(list(EDITED.items()))
            busy = [tenant for tenant, home in self._homes.items() if home == node]
            with random_faults(node):
                for tenant in (quiet, *self._rng.sample(busy, min(1, len(busy)))):
                    self._edit_endpoints(tenant)
                self._run.is_over.wait(self._rng.uniform(0, PAUSE / 3))
            self._tune()
            if self._run.is_over.wait(self._rng.uniform(0, PAUSE)):
                break
        for shop in self.shops.values():
            shop.close()

    def move(self):
        """Move some tenants, one of them with an ordered subscription."""
        to = self._rng.choice(list(FIRST_FAULTS))
        others = [e for e in self._run.endpoints.values() if self._homes.get(e.tenant, to) != to]
        chosen = [self._rng.choice([each for each in others if each.is_ordered] or others)]
        tenants = sorted({each.tenant for each in chosen + self._rng.sample(others, 3)})
        self._repeat("tenant", "move", *tenants, "--to", to)
        self._homes |= dict.fromkeys(tenants, to)
        self.done["tenants moved"] += len(tenants)

    def _repeat(self, *arguments, **environ):
        """Run a command until it succeeds."""

        def succeeds():
            done = self._run.command(*arguments, **environ)
            name = " ".join(arguments[:2])
            self.done[f"runs of `{name}` that had to be repeated"] += bool(done.returncode)
            if "Traceback" in done.stdout:
                self.faults.append(f"{name}: {done.stdout[-1500:]}")
            assert time.monotonic() < until, done.stdout
            return done.returncode == 0

        until = time.monotonic() + PATIENCE / 2
        self._run.until(succeeds)

    @contextmanager
    def _lagging(self, node):
        self._set_copying(node, "DISABLE")
        self.done["times that a node lagged during edits"] += 1
        yield
        self._set_copying(node, "ENABLE")

    @contextmanager
    def _without_slot(self, node):
        def has_dropped():
            with suppress(psycopg.errors.ObjectInUse), _as_superuser(self._run.servers.a) as conn:
                return conn.execute(
                    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
                    " WHERE slot_name = %s",
                    (slot,),
                )

        slot = self._set_copying(node, "DISABLE")
        self._run.until(lambda: self._run.despite_outages(has_dropped))
        self.done["times that a node had lost its slot during edits"] += 1
        yield
        url, owner = (self._run.servers.nodes[name].superuser_url for name in (node, "a"))
        self._repeat("node", "join", node, url, FENCEPOST_DATABASE_URL=owner)

    def _set_copying(self, node, how):
        def alter():
            with _as_superuser(self._run.servers.nodes[node]) as conn:
                ((name,),) = conn.execute("SELECT subname FROM pg_subscription")
                conn.execute(f"ALTER SUBSCRIPTION {name} {how}")
                return name

        return self._run.despite_outages(alter)

    def _edit_endpoints(self, tenant):
        """Add two endpoints. One stays, at another URL. The other stops getting events."""
        kept = self._add(tenant, ordered=self._rng.random() < 0.5)
        path = self._run.new_path(tenant)
        number = self._edit(kept, "PATCH", {"url": self._run.receiver_url + path})
        self._note(kept._replace(path=path, ends=((kept.path, number),)), "given another URL")
        ended = self._add(tenant)
        what, *edit = self._rng.choice([
            ("removed", "DELETE", None),
            ("given other event types", "PATCH", {"event_types": ["other"]}),
            ("given a false filter", "PATCH", {"filter": "false"}),
        ])  # fmt: skip
        number = self._edit(ended, *edit)
        self._note(ended._replace(path=None, ends=((ended.path, number),)), what)

    def _add(self, tenant, *, ordered=False):
        path = self._run.new_path(tenant)
        fields = {
            "name": path[1:].replace("/", "-"), "url": self._run.receiver_url + path,
            "tenant": tenant, "ordered": ordered, "max_attempts": 50, "backoff_base_seconds": 0.1,
            "backoff_cap_seconds": 0.1,
        }  # fmt: skip
        answer = None

        def find():
            with _connect(self._run.servers.a) as conn:
                query = "SELECT id::text FROM webhook_subscriptions WHERE name = %(name)s"
                return conn.execute(query, fields).fetchone()

        def exists():  # also after a 503, if only the commit's confirmation was lost
            nonlocal answer
            answer = self._api.call("POST", "/subscriptions", json=fields)
            assert answer.status_code in {201, 503}, answer.text
            return self._run.despite_outages(find)

        added = Endpoint(*self._run.until(exists), tenant, ordered, path)
        added = added._replace(since=self._once_in_force(added, answer))
        self._note(added, "added")
        return added

    def _edit(self, endpoint, method, fields):
        answer = self._call(method, f"/subscriptions/{endpoint.id}", fields)
        return self._once_in_force(endpoint, answer)

    def _once_in_force(self, endpoint, answer):
        """Return a number below those of all events that must obey an edit."""
        if NOT_IN_FORCE in answer.headers or answer.status_code >= 300:
            self.done["edits that were not in force when answered"] += 1
            # Any edit of the tenant tells its node all that it lacks. A removal cannot be repeated.
            other = next(e for e in self._run.endpoints.values() if e.tenant == endpoint.tenant)
            path = f"/subscriptions/{other.id}/rotate-secret"
            self._run.until(lambda: NOT_IN_FORCE not in self._call("POST", path).headers)
        return next(self._run.numbers)

    def _note(self, endpoint, what):
        self._run.endpoints[endpoint.id] = endpoint
        self.done[f"endpoints {what}"] += 1
        if node := EDITED.get(endpoint.tenant):
            self.shops[node].publish_now(endpoint.tenant)

    def _tune(self):
        """Pause a subscription, change its limit and its secret, and resume it."""
        chosen = self._rng.choice([each for each in self._run.endpoints.values() if each.path])
        limit = "rate_limit_per_second" if chosen.is_ordered else "max_in_flight"
        for method, action, fields in (
            ("POST", "/pause", None),
            ("PATCH", "", {limit: self._rng.randint(10, 20)}),
            ("POST", "/rotate-secret", None),
            ("POST", "/resume", None),
        ):
            self._call(method, f"/subscriptions/{chosen.id}{action}", fields)
        self.done["endpoints paused, limited and resumed"] += 1

    def _call(self, method, path, fields=None):
        """Repeat a request while it gets a 503. A removal whose answer was lost then gets a 404."""

        def answered():
            answer = self._api.call(method, path, json=fields)
            return answer.status_code != 503 and [answer]

        (answer,) = self._run.until(answered)
        assert answer.status_code < 300 or (method, answer.status_code) == ("DELETE", 404), (
            answer.text
        )
        return answer


@contextmanager
def _dashboard(run):
    """Yield a client of the API, which runs in this process."""
    with _connect(run.servers.a, "dashboard") as conn, conn.transaction():
        _, token = identities.create_token(conn, "soak", role="admin", actor="soak")
    app = create_app(Settings.load(run.environs["a"] | {"FENCEPOST_SECRET_KEY": "soak" * 16}))
    try:
        yield Api(app.test_client(), {"admin": token})
    finally:
        app.extensions["fencepost"].hub.stop_and_wait()
        app.extensions["fencepost_pools"].dispose()


def _as_superuser(node):
    return psycopg.connect(node.superuser_url, autocommit=True)


def _connect(node, role="owner"):
    return connect(node.url, role=role, schema="public", name="soak")


def _catch_up(servers):
    with _connect(servers.a) as conn:
        mark = fleet.write_replication_mark(conn)
    for node in servers:
        with _connect(node) as conn:
            assert fleet.wait_for_replication(conn, mark, seconds=PATIENCE), (
                f"node {node.name} is behind"
            )


def _grouped(items, key):
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


def soak(count, seed, folder, *, report=lambda _: None, niceness=0):
    """Make at least ``count`` deliveries under faults, and account for them.

    The servers' data and all logs stay in ``folder``, which PostgreSQL's system user must reach.
    All but the receiver runs at ``niceness``. It stands for servers with processors of their own:
    with only a fair share of two cores, it finishes no TLS handshake before its client gives up.
    """
    keys, endpoint_keys = Keyring.generate_key_setting(), Keyring.generate_key_setting()
    with ExitStack() as stack:
        url, receiver = stack.enter_context(flaky_receiver(folder, seed))
        os.nice(niceness)
        template = make_template(folder / "servers" / "template")
        keyrings = map(Keyring.parse, (keys, endpoint_keys))
        servers = stack.enter_context(Servers(template, keyrings, keep_in=folder / "servers"))
        (folder / "keys.env").write_text(
            f"FENCEPOST_KEYS={keys}\nFENCEPOST_ENDPOINT_KEYS={endpoint_keys}\n"
        )
        for name in FIRST_FAULTS:
            servers.start(name, **CONFIGURATION)
        servers.join("b", "c")
        run = Run(servers, url, keys, endpoint_keys, folder)
        homes = _add_tenants(run, min(TENANTS, max(12, count // 50)))
        rng, troubles, shops = random.Random(seed), run.troubles, []
        for name, first in FIRST_FAULTS.items():
            (logs := folder / name).mkdir()
            server, its_seed = servers.nodes[name].server, rng.getrandbits(32)
            troubles[name] = stack.enter_context(
                RandomFaults(
                    run.environs[name], server, logs, seed=its_seed, first=first, pause=PAUSE
                )
            )
            tenants = [tenant for tenant, home in homes.items() if home == name]
            shops.append(Shop(run, name, tenants, random.Random(its_seed)))
        operator = Operator(run, homes, stack.enter_context(_dashboard(run)), rng)
        for random_faults in troubles.values():
            random_faults.begin()
        report("the fleet is running")
        _play(run, shops, operator, math.ceil(count / 2 / len(shops)))
        report("all are published")
        for random_faults in troubles.values():
            random_faults.end()
        receiver.send(signal.SIGUSR1)
        _catch_up(servers)
        for node in servers:
            with _connect(node) as conn:
                eventually(lambda c=conn: not c.execute(_MAKING_UP).rowcount, within=PATIENCE)
                wait_until_done(conn)
        report("all are delivered")
        return _account(
            run, [*shops, *operator.shops.values()], operator, troubles, folder / "requests"
        )


def _add_tenants(run, count):
    """Add two endpoints for each tenant. One in ten is ordered, and one in ten limited."""
    homes = {f"t{n}": node for n, node in zip(range(count), itertools.cycle(FIRST_FAULTS))}
    special = [{"ordered": True}, {"max_in_flight": 2, "rate_limit_per_second": 20}, {}, {}, {}]
    with _connect(run.servers.a, "dashboard") as conn, conn.transaction():
        for (tenant, node), terms in zip((homes | EDITED).items(), itertools.cycle(special)):
            create_tenant(conn, tenant, {}, node=node, actor="soak")
            run.subscribe(conn, tenant)
            run.subscribe(conn, tenant, **terms)
    _catch_up(run.servers)
    return homes


def _play(run, shops, operator, events_each):
    with ThreadPoolExecutor(len(shops) + 1) as threads:
        operating = threads.submit(operator.work)
        operating.add_done_callback(lambda _: run.is_over.set())  # early only if it fails
        publishing = [threads.submit(shop.publish, events_each) for shop in shops]
        try:
            wait(publishing, return_when=FIRST_EXCEPTION)
        finally:
            run.is_over.set()
        for each in (operating, *publishing):
            each.result()


def judge_arrivals(endpoints, acknowledged, requests):
    """Count the deliveries that were never accepted, and the requests that were early or unwanted.

    A request to an ordered endpoint is early while an earlier event has not been accepted there.
    One is unwanted if its event was published after an edit had taken its path away.
    """
    of_tenant = _grouped(sorted(acknowledged), lambda event: event[1])
    numbers = {id_: number for (number, _), id_ in acknowledged.items()}
    whose = {path: e.id for e in endpoints for path in (e.path, *dict(e.ends))}
    requests_of = _grouped(requests, lambda request: whose[request[5]])
    lost = early = unwanted = 0
    for endpoint in endpoints:
        events = of_tenant[endpoint.tenant] if endpoint.path else ()
        due = [acknowledged[event] for event in events if event[0] >= endpoint.since]
        places, accepted, head = {id_: place for place, id_ in enumerate(due)}, set(), 0
        for _, event, _, _, status, path in requests_of[endpoint.id]:
            early += endpoint.is_ordered and places.get(event, 0) > head
            unwanted += numbers.get(event, 0) > dict(endpoint.ends).get(path, math.inf)
            if status == "204":
                accepted.add(event)
            while head < len(due) and due[head] in accepted:
                head += 1
        lost += len(places.keys() - accepted)
    return lost, early, unwanted


def _account(run, shops, operator, troubles, log):
    with ThreadPoolExecutor(1) as threads:
        verifying = threads.submit(run.command, "verify", "--all")
        with log.open() as lines:
            requests = [tuple(map(sys.intern, line.split())) for line in lines]
        stored, events, own, rows, wire = read_nodes(run, requests)
        verified = verifying.result()
    acknowledged = {event: id_ for shop in shops for event, id_ in shop.acknowledged.items()}
    rolled_back = set().union(*(shop.rolled_back for shop in shops))
    known = events.keys() | ({request[1] for request in requests} - own)
    lost, early, unwanted = judge_arrivals(run.endpoints.values(), acknowledged, requests)
    rows = {
        "tenants": len({endpoint.tenant for endpoint in run.endpoints.values()}),
        "events acknowledged to their producer": len(acknowledged),
        "events rolled back by their producer": len(rolled_back),
        **rows,
        "requests that the receiver saw again": len(requests) - len({r[0] for r in requests}),
        **dict(sorted(sum((t.done for t in troubles.values()), Counter()).items())),
        "crashes of the owner, of both kinds": sum(troubles["a"].done[f] for f in (CRASH, ABSENCE)),
        **operator.done,
        **sum((shop.done for shop in shops), Counter()),
    }
    must_be_none = {
        "acknowledged events on no node": len(set(acknowledged.values()) - events.keys()),
        "deliveries lost: the receiver never accepted them": lost,
        "deliveries that did not reach DELIVERED": len(stored)
        - rows["deliveries DELIVERED"]
        - rows[_GIVEN_UP],
        "requests that disobeyed an edit whose answer came before their event": unwanted,
        "rolled back events that were stored or sent": len(known & rolled_back),
        "other events that nobody acknowledged": len(
            known - rolled_back - set(acknowledged.values())
        ),
        "keys that returned another event the second time": sum(s.changed_ids for s in shops),
        "events and deliveries on two nodes": sum(
            each.total() - len(each) for each in (events, stored)
        ),
        "requests for a delivery that is on no node": sum(r[0] not in stored for r in requests),
        "requests out of order": early,
        "duplicates that the trail does not explain": sum(
            len(at) for rule, at in wire.items() if ", explained:" in rule
        ),
        "rules of the wire that do not hold": len(wire),
        "exit status of `fencepost verify --all` for the fleet": verified.returncode,
    }
    faults = [name for name, count in must_be_none.items() if count]
    faults += [f"{rule}: {at[:3]}" for rule, at in wire.items()] + operator.faults
    if verified.returncode:
        faults.append(verified.stdout)
    return Account(tuple((rows | must_be_none).items()), tuple(faults))


def read_nodes(run, requests):
    """Return the ids of deliveries, events and our own events, totals, and broken wire rules."""
    stored, events, own, totals, wire = Counter(), Counter(), set(), Counter(), {}
    ended = [endpoint.id for endpoint in run.endpoints.values() if not endpoint.path]
    is_own = "(event_type = ANY (%(own)s) AND idempotency_key IS NULL)"
    params = {"own": OWN_TYPES, "ended": ended}
    for node in run.servers:
        with _as_superuser(node) as conn:
            here = {id_ for (id_,) in conn.execute("SELECT id::text FROM webhook_deliveries")}
            stored.update(here)
            published = f"SELECT id::text FROM webhook_events WHERE NOT {is_own}"
            events.update(id_ for (id_,) in conn.execute(published, params))
            for name, rows in {
                "deliveries DELIVERED": "webhook_deliveries WHERE current_state = 'DELIVERED'",
                _GIVEN_UP: "webhook_deliveries WHERE subscription_id = ANY (%(ended)s::uuid[])"
                " AND (dead_reason = 'subscription_removed' OR discarded_at IS NOT NULL)",
                "leases that expired": "webhook_delivery_attempts WHERE state = 'LEASE_EXPIRED'",
                "late writes that fencing refused": "webhook_fenced_writes",
            }.items():
                totals[name] += conn.execute(f"SELECT count(*) FROM {rows}", params).fetchone()[0]
            ours = f"SELECT id::text, event_type FROM webhook_events WHERE {is_own}"
            for id_, event_type in conn.execute(ours, params):
                own.add(id_)
                totals[f"events {event_type}"] += 1
            found = broken_on_the_wire(conn, (r[:4] for r in requests if r[0] in here))
            wire |= {f"node {node.name}, {rule}": at for rule, at in found.items()}
    return stored, events, own, totals, wire


if __name__ == "__main__":
    sys.exit(main(partial(soak, niceness=15), __doc__))
