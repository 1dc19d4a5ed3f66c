"""Simulates stepped workers, receivers and faults on a clock that the test controls.

The database, statements and steps are real. ``Witness`` checks each request as it is sent, and
``Simulation.check`` checks the other invariants. ``people`` adds operators and
customers who use the dashboard, and ``judge`` checks what it tells them.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final, Literal, Protocol, get_args
from unittest.mock import patch
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, DatabaseUnavailableError
from fencepost.models import AttemptResult, Discard, OutgoingRequest, Replay
from fencepost.receiver import verify
from fencepost.settings import Settings
from fencepost.store.configuration import rewrapping, subscriptions
from fencepost.store.configuration.subscriptions import revoke_old_secrets, rotate_signing_secret
from fencepost.store.connections import connect
from fencepost.store.history import deliveries
from fencepost.store.publishing import compression
from fencepost.store.sending import bulk, fanout, holds
from fencepost.store.sending.discards import draft_discard
from fencepost.store.sending.replays import draft_replay
from fencepost.worker.jobs.deferrals import ReviewDeferralsStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import describe, schedule_of, subscribe
from support.fan_outs import TENANTS, skip_outbox_ids
from support.invariants import check
from support.payloads import invoice
from support.receiver import Received
from support.workers import SteppedWorker

Fault = Literal["away", "lost", "crash"]
FAULTS: Final[tuple[Fault, ...]] = get_args(Fault)
"""How a statement fails: it never reaches the database, its result is lost, or its worker dies
right after the commit."""

STATEMENTS: Final = {
    "heartbeat": "fencepost.worker.sending.heartbeat.renew_leases",
    "reaper": "fencepost.worker.sending.heartbeat.reclaim_expired_leases",
    "fanout": "fencepost.worker.sending.fanout.fanout.fan_out",
    "claim": "fencepost.worker.sending.claim.claim_due_deliveries",
    "attempt": "fencepost.worker.sending.start.record_attempt_starts",
    "settle": "fencepost.worker.sending.settle.record_lease_outcomes",
    "successor": "fencepost.worker.sending.claim.record_successes_and_lease_successors",
}
"""The function to patch for each statement. ``attempt`` runs within the claim step."""

_DUE_WORK: Final = """
SELECT 'outbox', count(*) FROM webhook_tenant_outbox HAVING count(*) > 0
UNION ALL
SELECT 'discards', sum(discarded) FROM webhook_discards WHERE state = 'RUNNING' HAVING count(*) > 0
UNION ALL
SELECT 'replays', sum(requeued + skipped + sending) FROM webhook_replays
 WHERE next_batch_at IS NOT NULL HAVING count(*) > 0
UNION ALL
SELECT 'deliveries', sum(hashtext(d.id::text || d.seq))
  FROM webhook_deliveries d JOIN webhook_subscriptions s ON s.id = d.subscription_id
 WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
   AND (s.removed_at IS NOT NULL
        OR d.next_attempt_at <= fencepost_now() + '0.1 s'
           AND (s.state = 'active' OR d.event_type LIKE 'fencepost.test%')
           AND (SELECT t.paused_reason FROM webhook_tenants t WHERE t.id = s.tenant) IS NULL)
HAVING count(*) > 0
"""

PAYLOAD_SIZES: Final = 30, 5000, 30, 20_000
"""Too small to compress, large enough, and so large that it needs a worker's byte budget."""

LEASE: Final = 30.0
DEADLINES: Final = 15.0, 90.0
"""Request deadlines, alternating by worker. The second exceeds a lease, so it needs heartbeats."""


class MakeSettings(Protocol):
    def __call__(self, database_url: str | None = None, **settings: object) -> Settings: ...


class CrashError(BaseException):
    """Simulates a worker's death. It is a BaseException so that the worker cannot handle it."""


class Simulation:
    """Stepped workers on a database of their own. Every action commits immediately.

    Args:
        url: the URL of a migrated, empty database.
        settings: builds the workers' settings.
        endpoint_keyring: the workers' keyring for endpoints.
        subscriptions: the options of each initial subscription.
        make_worker: called like ``SteppedWorker``.
        workers: how many there are.
        seed: decides the retries' delays.
    """

    def __init__(
        self,
        url: str,
        settings: MakeSettings,
        endpoint_keyring: Keyring,
        subscriptions: Sequence[dict[str, object]] = ({"max_attempts": 2}, {"ordered": True}),
        make_worker: Callable[..., SteppedWorker] = SteppedWorker,
        *,
        workers: int = 2,
        seed: int = 2026,
    ) -> None:
        self._make_worker = make_worker
        self.endpoint_keyring = endpoint_keyring
        self.url, self._settings = url, settings
        self._rng = random.Random(seed)
        self.root = connect(url, role="owner")
        self.people = connect(url, role="dashboard")
        # Start in the future, because the reaper waits for one lease after PostgreSQL starts.
        midnight = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
        self._start = midnight + timedelta(days=2)
        self._seconds = 0.0
        self.root.execute("CREATE TABLE world_clock (at timestamptz)")
        self.root.execute("GRANT SELECT ON world_clock TO PUBLIC")
        self.root.execute("INSERT INTO world_clock VALUES (%s)", (self._start,))
        self.root.execute(
            "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
            " AS 'SELECT at FROM world_clock'"
        )
        self.keys = [Keyring.generate_key_setting(), Keyring.generate_key_setting()]
        self.witness = Witness(self.root, lambda: self.now)
        self.has_had_hold = False
        self.has_enforced_schema = False
        self._links: list[ReconnectingDbConnection] = []
        self._stalled: SteppedWorker | None = None
        self._drains_next = False
        self._turns: Counter[str] = Counter()
        for terms in subscriptions:
            self.subscribe(**terms)
        self.workers = [self._worker() for _ in range(workers)]

    def close(self) -> None:
        """Close all connections, and stop the workers' evaluators."""
        for worker in self.workers:
            worker.close()
        for link in self._links:
            link.close()
        self.people.close()
        self.root.close()

    def subscribe(self, **terms: object) -> None:
        """Add a subscription to everything that is published from now on."""
        self.wait(0.001)
        columns = {"backoff_base_seconds": 15, "backoff_cap_seconds": 3600}
        columns |= schedule_of(terms) | terms
        id_, secret = subscribe(self.root, self.endpoint_keyring, "http://127.0.0.1/", **columns)
        self.witness.secrets[id_].append(secret)
        self.witness.tenants[id_] = terms.get("tenant")

    # time

    @property
    def now(self) -> datetime:
        return self._start + timedelta(seconds=self._seconds)

    def wait(self, seconds: float) -> None:
        """Let time pass, for the database and for every process."""
        self._seconds += seconds
        self.root.execute("UPDATE world_clock SET at = %s", (self.now,))

    # producers and receivers

    def publish(self, count: int, tenant: str | None = None) -> None:
        """Publish events, whose payloads differ in size, and now and then switch compression."""
        self.wait(0.001)
        for _ in range(count):
            number = len(self.witness.payloads)
            if number % 5 == 4:
                compression.save_choice(self.root, compress=not compression.read_choice(self.root))
            payload = invoice(PAYLOAD_SIZES[number % len(PAYLOAD_SIZES)], number)
            publishing = "SELECT webhook_publish('a.b', %s, tenant => %s::text)"
            row = self.root.execute(publishing, (payload, tenant)).fetchone()
            assert row is not None
            self.witness.payloads[row[0]] = payload
            self.witness.owe(row[0], tenant)

    def answer(self, which: int, reply: AttemptResult) -> bool:
        """Respond to one open request. Return False if there is none."""
        there = [
            (worker.transport, lease) for worker in self.workers for lease in worker.transport.open
        ]
        if there:
            transport, lease = there[which % len(there)]
            transport.answer(lease, reply)
        return bool(there)

    # workers

    def _worker(self) -> SteppedWorker:
        number = len(self._links)
        name = f"w{number}"
        self._links.append(ReconnectingDbConnection(self.url, name=name))
        with self._links[-1].borrow() as conn:  # plan each statement once, as claims always do
            conn.execute("SET plan_cache_mode = force_generic_plan")
            conn.prepare_threshold = 0
            conn.prepared_max = None
        # Only the first worker is given these, so that the others must follow the installation.
        lacking = {"retention_days": None, "alert_emails": None} if number else {}
        worker = self._make_worker(
            self._settings(
                self.url,
                keys=",".join(self.keys),
                lease_seconds=LEASE,
                deadline_seconds=DEADLINES[number % 2],
                **lacking,
            ),
            self._links[-1],
            name=name,
            clock=lambda: self._seconds,
            rng=self._rng,
            on_request=lambda request: self.witness.see(worker.worker_id, request),
            follows_choices=True,
        )
        return worker

    def work(self, worker: SteppedWorker) -> None:
        """Run each of a worker's sending steps once. After a hold, review the deferrals too."""
        if self.has_had_hold:
            ReviewDeferralsStep(worker.link, on_due=lambda: None, clock=lambda: self._seconds)()
        for name in ("heartbeat", "reaper", "fanout", "background", "claim", "settle"):
            worker.steps[name]()
        if self.has_enforced_schema:
            while worker.steps["slow_lane"]() == 0:
                pass
            worker.steps["claim"]()
            worker.steps["settle"]()

    def beat(self) -> None:
        """Run the workers' heartbeats, then reclaim expired leases."""
        for worker in self.workers:
            worker.steps["heartbeat"]()
        self._next_worker().steps["reaper"]()

    def start_requests(self) -> SteppedWorker:
        """Let the next worker start all the requests that it can, and return it."""
        worker = self._next_worker()
        if self.has_events_to_fan_out:
            worker.steps["fanout"]()
        worker.steps["claim"]()
        self._start_leased(worker)
        return worker

    def _start_leased(self, worker: SteppedWorker) -> None:
        while worker.in_flight.slots_used > len(worker.transport.open):
            for name in ("quick_lane", "slow_lane", "claim", "settle"):
                worker.steps[name]()

    def finish_requests(
        self, worker: SteppedWorker, reply: Callable[[OutgoingRequest], AttemptResult]
    ) -> None:
        """Answer a worker's requests and those of their successors, and write the outcomes."""
        while not worker.in_flight.wait_until_no_leases(0):
            self._start_leased(worker)
            self.wait(0.002)
            for lease, (request, _) in list(worker.transport.open.items()):
                worker.transport.answer(lease, reply(request))
            worker.steps["settle"]()

    def send_all_that_is_due(self, reply: Callable[[OutgoingRequest], AttemptResult]) -> bool:
        """Run the workers in turn until nothing more is sent. Return whether any did work."""
        has_moved = False
        idle_turns = 0
        while idle_turns < 3 and (work := self._due_work()):
            if idle_turns:  # a limit or the pace of a replay may be in the way
                self.wait(0.6)
                work = self._due_work()
            if "discards" in work:
                self.run_jobs("background")
            if "replays" in work:
                self.feed_replays()
            worker = self.start_requests()
            started = bool(worker.transport.open)
            self.finish_requests(worker, reply)
            self.wait(0.002)
            idle_turns = 0 if started or self._due_work() != work else idle_turns + 1
            has_moved |= not idle_turns
        return has_moved

    def _due_work(self) -> dict[str, object]:
        """Return what waits for a worker, in a form that changes with any progress."""
        return dict(self.root.execute(_DUE_WORK).fetchall())

    @property
    def has_events_to_fan_out(self) -> bool:
        return bool(self.root.execute("SELECT FROM webhook_tenant_outbox LIMIT 1").rowcount)

    def run_jobs(self, name: str) -> None:
        """Let the next worker run its due jobs: those of ``background`` or of ``upkeep``."""
        steps = self._next_worker(name).steps
        for thread in ("upkeep", "alerts") if name == "upkeep" else (name,):
            while steps[thread]() == 0:
                pass

    def roll_up(self) -> None:
        """Let the next worker bring the statistics up to date, if they are due."""
        job = self._next_worker("statistics").jobs["statistics"]
        while job.run() == 0:
            pass

    def feed_replays(self) -> None:
        """Let the next worker hand over what the replays may send now, and send nothing."""
        job = self._next_worker("replays").jobs["replays"]
        while job.run() == 0:
            pass

    def finish_bulk_actions(self) -> None:
        """Let the workers carry out the discards and feed the replays, and send nothing."""
        if "replays" in self._due_work():
            self.feed_replays()
        self.finish_discards()

    def finish_discards(self) -> None:
        while "discards" in self._due_work():
            self.wait(1)
            self.run_jobs("background")

    @contextmanager
    def workers_on_call(self) -> Iterator[None]:
        """Let the workers act whenever a request of the dashboard waits for them."""
        with patch("fencepost.operations.bulk.threading") as threading:
            threading.Event().wait = lambda _: self.finish_discards()
            yield

    def _next_worker(self, name: str = "") -> SteppedWorker:
        self._turns[name] += 1
        return self.workers[self._turns[name] % len(self.workers)]

    def fail(self, who: int, name: str, fault: Fault) -> bool:
        """Run a worker's steps once, and inject ``fault`` into the statement ``name``.

        Returns:
            Whether the worker reached that statement.
        """
        self._give_work(who, name)

        def meet(execute: Callable[[], Any]) -> Any:
            if fault == "away":
                raise psycopg.OperationalError("the server is away")
            execute()
            if fault == "lost":
                raise psycopg.OperationalError("the answer was lost")
            raise CrashError

        return self._meet(who, name, meet)

    def stall(self, who: int, name: str, meanwhile: Callable[[], object]) -> bool:
        """Run a worker's steps once, and call ``meanwhile`` right after the statement ``name``.

        Returns:
            Whether the worker reached that statement.
        """
        self._give_work(who, name)

        def meet(execute: Callable[[], Any]) -> Any:
            found = execute()
            meanwhile()
            return found

        worker = self._stalled = self.workers[who]
        self._drains_next = False
        happened = self._meet(who, name, meet)
        self._stalled = None
        if self._drains_next:
            self.drain(worker)
        return happened

    def _give_work(self, who: int, name: str) -> None:
        if name == "fanout":
            self.publish(1)
        elif name == "claim" or (name == "attempt" and who):  # the fan-out's attempts fail too
            self.workers[who].fan_out_without_room()
        elif name == "settle":
            self.answer(0, AttemptResult(200))
        elif name == "successor":
            self.publish(2)
            worker = self.workers[who]
            self.work(worker)
            for lease in list(worker.transport.open):
                worker.transport.answer(lease, AttemptResult(200))

    def _meet(self, who: int, name: str, meet: Callable[[Callable[[], Any]], Any]) -> bool:
        worker, statement = self.workers[who], STATEMENTS[name]
        real, pending = resolve_name(statement), [name]

        def execute(*args: object, **options: object) -> Any:
            if not pending:
                return real(*args, **options)
            pending.clear()
            return meet(partial(real, *args, **options))

        with patch(statement, execute), suppress(DatabaseUnavailableError):
            try:
                self.work(worker)
            except CrashError:
                self.crash(worker)
        return not pending

    def crash(self, worker: SteppedWorker) -> None:
        """Kill a worker and start a replacement, unless it has been replaced already."""
        worker.link.close()
        worker.close()
        if worker in self.workers:
            self.workers[self.workers.index(worker)] = self._worker()

    def restart_workers(self, **settings: object) -> None:
        """Replace every worker by one that has these settings."""
        self._settings = partial(self._settings, **settings)
        for worker in list(self.workers):
            self.drain(worker)
        self.beat()

    def drain(self, worker: SteppedWorker) -> None:
        """Shut a worker down gracefully, with a 200 for each open request, and replace it.

        As in a real worker, a step that has begun finishes first.
        """
        if worker is self._stalled:
            worker.stop_claiming()
            self._drains_next = True
            return
        worker.begin_to_drain()
        for lease in list(worker.transport.open):
            worker.transport.answer(lease, AttemptResult(200))
        while not worker.in_flight.wait_until_no_leases(0):
            worker.steps["settle"]()
        worker.say_goodbye()
        self.crash(worker)

    # checks

    def check(self) -> None:
        """Fail if an invariant is violated."""
        self.witness.check_holds()
        assert self.witness.wrong == []
        check(self.root, self.witness.requests)

    def told(self) -> Counter[str]:
        """Count trail rows by state, fenced writes by kind, and dead letters by reason."""
        rows = self.root.execute(
            "SELECT state, count(*) FROM webhook_delivery_attempts GROUP BY 1"
            " UNION ALL SELECT 'refused: ' || would_write, count(*) FROM webhook_fenced_writes"
            " GROUP BY 1 UNION ALL SELECT 'dead: ' || split_part(detail ->> 'reason', ':', 1),"
            " count(*) FROM webhook_delivery_attempts WHERE state = 'DLQ' GROUP BY 1"
        ).fetchall()
        return Counter(dict(rows))

    def calm_down(self) -> None:
        """Respond with 200 and run the workers until every delivery is finished.

        Fails if a delivery, a replay or an event in the outbox is stuck.
        """
        while self.witness.holds:
            do(self, release, 0)
        left: list[Any] = []
        for _ in range(30):
            # Resume in every round: a 410 that is recorded late pauses its subscription.
            self.root.execute(
                "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL"
            )
            for worker in self.workers:
                self.work(worker)
            while any(self.answer(0, AttemptResult(200)) for _ in range(4)):
                for worker in self.workers:
                    worker.steps["settle"]()
                    worker.steps["claim"]()
            self.send_all_that_is_due(lambda _: AttemptResult(200))
            left = self.root.execute(
                "SELECT id, current_state, next_attempt_at FROM webhook_deliveries"
                " WHERE next_attempt_at IS NOT NULL UNION ALL"
                " SELECT event_id, 'in the outbox', created_at FROM webhook_tenant_outbox UNION ALL"
                " SELECT id, 'a replay', started_at FROM webhook_replays WHERE state = 'RUNNING'"
            ).fetchall()
            if not left:
                self.witness.check_nothing_is_owed()
                return
            self.wait(3600)
        raise AssertionError(f"these are left for ever: {left}")


# Operators' actions in a ``Simulation``. ``which`` selects the delivery or subscription.

Act = Callable[[Simulation, int], object]


def do(simulation: Simulation, act: Act, which: int) -> bool:
    """Run an action. Return False if it conflicts with the current state or has no target."""
    with suppress(ConflictError, ZeroDivisionError), simulation.people.transaction():
        act(simulation, which)
        return True
    return False


def replay(simulation: Simulation, which: int) -> None:
    deliveries.replay_delivery(simulation.people, _delivery(simulation, which), actor="dana")


def discard(simulation: Simulation, which: int) -> None:
    deliveries.discard_delivery(simulation.people, _delivery(simulation, which), actor="dana")


def replay_many(simulation: Simulation, which: int) -> None:
    states = (State.DLQ, State.RETRIED, State.DELIVERED)[: 1 + which % 3]
    draft = draft_replay(simulation.people, DeliveryFilter(state=states), reason="x", actor="dana")
    bulk.start_action(simulation.people, Replay, draft.id, actor="dana")


def steer_replay(simulation: Simulation, which: int) -> None:
    """Pause, resume or cancel the latest replay that has not ended."""
    id_ = _one_of(
        simulation,
        0,
        "SELECT id FROM webhook_replays WHERE state IN ('RUNNING', 'PAUSED') ORDER BY id DESC",
    )
    verb = ("pause", "resume", "cancel")[which % 3]
    bulk.pause_resume_or_cancel(simulation.people, Replay, id_, verb, actor="dana")


def discard_many(simulation: Simulation, which: int) -> None:
    states = (State.DLQ, State.RETRIED)[: 1 + which % 2]
    draft = draft_discard(simulation.people, DeliveryFilter(state=states), reason="x", actor="dana")
    bulk.start_action(simulation.people, Discard, draft.id, actor="dana")


def pause(simulation: Simulation, which: int) -> None:
    subscriptions.pause_subscription(
        simulation.people, _subscription(simulation, which), actor="dana"
    )


def resume(simulation: Simulation, which: int) -> None:
    subscriptions.resume_subscription(
        simulation.people, _subscription(simulation, which), actor="dana"
    )


def hold(simulation: Simulation, which: int) -> None:
    """Hold everything, or the one type that is published."""
    started = holds.add_hold(simulation.people, [("*", "a.*")[which % 2]], "x", actor="dana")
    assert holds.confirm_holds(simulation.people)
    simulation.has_had_hold = True
    simulation.witness.see_hold(started.id)


def release(simulation: Simulation, which: int) -> None:
    standing = sorted(holds.list_holds(simulation.people), key=lambda each: each.event_types)
    released = holds.release_hold(simulation.people, standing[which % len(standing)], actor="dana")
    simulation.witness.see_release(released.id)


def remove(simulation: Simulation, which: int) -> None:
    subscriptions.remove_subscription(
        simulation.people, _subscription(simulation, which), actor="dana"
    )
    simulation.subscribe(max_in_flight=1 + which)


def add_under_fast_clock(simulation: Simulation, which: int) -> None:
    """Add a subscription while the clock is a month fast. A worker may then notice, or not."""
    month = timedelta(days=30).total_seconds()
    simulation.wait(month)
    simulation.subscribe()
    simulation.wait(-month)
    if which % 2:
        fanout.correct_future_times(simulation.root)


def publish_mismatch(simulation: Simulation, which: int) -> None:
    """Publish a payload that its schema refuses, which no witness expects, and a valid one."""
    simulation.wait(0.001)
    describe(simulation.root, "a.checked", schema={"type": "integer"}, validation="refuse")
    simulation.has_enforced_schema = True
    publishing = "SELECT webhook_publish('a.checked', %s)"
    valid = str(which).encode()
    simulation.root.execute(publishing, (b'"text"',))
    ((event_id,),) = simulation.root.execute(publishing, (valid,))
    simulation.witness.payloads[event_id] = valid
    simulation.witness.owe(event_id, None)


def burst(simulation: Simulation, which: int) -> None:
    """Make the workers share the buckets, with an ordered subscription for one tenant or all."""
    simulation.subscribe(tenant=(*TENANTS, "*")[which % 3], ordered=True)
    for tenant in (*TENANTS, None, *TENANTS):
        simulation.publish(1, tenant)
        skip_outbox_ids(simulation.root, 100)


def rotate(simulation: Simulation, which: int) -> None:
    id_ = _subscription(simulation, which)
    _, secret = rotate_signing_secret(
        simulation.people, simulation.endpoint_keyring, id_, actor="dana"
    )
    simulation.witness.secrets[id_].append(secret)


def revoke(simulation: Simulation, which: int) -> None:
    revoke_old_secrets(simulation.people, _subscription(simulation, which), actor="dana")


def change_keys(simulation: Simulation, which: int) -> None:
    """Make the other key the sealing key, and rewrap the payloads with it."""
    del which
    simulation.keys.reverse()
    ring = Keyring.parse(",".join(simulation.keys))
    (payloads, *_) = rewrapping.REWRAPPABLE_DATA_KINDS
    for _ in rewrapping.rewrap_in_batches(simulation.root, ring, payloads):
        pass


def restart(simulation: Simulation, which: int) -> None:
    simulation.drain(simulation.workers[which % 2])


def kill(simulation: Simulation, which: int) -> None:
    simulation.crash(simulation.workers[which % 2])


ACTS: Final[Sequence[Act]] = (
    *[replay] * 4, *[discard] * 2, *[replay_many] * 3, *[discard_many] * 2, pause, resume, resume,
    remove, rotate, revoke, change_keys, restart, kill, hold, release, release,
    add_under_fast_clock, publish_mismatch, *[steer_replay] * 3, burst,
)  # fmt: skip


def _delivery(simulation: Simulation, which: int) -> UUID:
    return _one_of(simulation, which, "SELECT id FROM webhook_deliveries ORDER BY position, id")


def _subscription(simulation: Simulation, which: int) -> UUID:
    return _one_of(
        simulation,
        which,
        "SELECT id FROM webhook_subscriptions WHERE removed_at IS NULL ORDER BY created_at, name",
    )


def _one_of(simulation: Simulation, which: int, query: str) -> UUID:
    found: list[tuple[Any, ...]] = simulation.people.execute(query.encode()).fetchall()
    return UUID(str(found[which % len(found)][0]))


# Checking requests


class Witness:
    """Compares every request with the database, and records violations in ``wrong``.

    Args:
        conn: an autocommit connection that no worker uses, so it sees only committed rows.
        now: the database's time.
    """

    def __init__(self, conn: Connection[Any], now: Callable[[], datetime]) -> None:
        self._conn, self._now = conn, now
        self.secrets: defaultdict[UUID, list[str]] = defaultdict(list)
        """Every signing secret that each subscription has had."""
        self.tenants: dict[UUID, object] = {}
        """The tenant of each subscription that has one."""
        self.payloads: dict[UUID, bytes] = {}
        """What was published, by event."""
        self.owed: set[tuple[UUID, UUID]] = set()
        """Each event, with each subscription from before it that has had no request for it."""
        self.requests: list[Received] = []
        self.holds: dict[UUID, int] = {}
        """For each standing hold, how many attempts had been recorded when it began."""
        self.wrong: list[str] = []

    def owe(self, event_id: UUID, tenant: str | None) -> None:
        """Expect an event at each subscription of its tenant."""
        takers = [id_ for id_ in self.secrets if self.tenants.get(id_) in (tenant, "*")]
        self.owed |= {(event_id, id_) for id_ in takers}

    def see_hold(self, id_: UUID) -> None:
        self.holds.setdefault(id_, self._count_attempts())

    def see_release(self, id_: UUID) -> None:
        self.check_holds()
        del self.holds[id_]

    def check_holds(self) -> None:
        """A request may still leave during a hold, but only if its attempt was recorded before."""
        if self.holds and self._count_attempts() > min(self.holds.values()):
            self.wrong.append("an attempt was recorded during a hold")

    def check_nothing_is_owed(self) -> None:
        """An event may stay unsent only as a dead letter, or if its subscription is removed."""
        excused = self._conn.execute(
            "SELECT event_id, subscription_id FROM webhook_deliveries WHERE current_state = 'DLQ'"
            " UNION ALL SELECT e.id, s.id FROM webhook_events e, webhook_subscriptions s"
            " WHERE s.removed_at IS NOT NULL"
        )
        assert self.owed - set(excused) == set()

    def _count_attempts(self) -> int:
        return self._conn.execute(
            "SELECT FROM webhook_delivery_attempts WHERE state = 'ATTEMPTED'"
        ).rowcount

    def see(self, worker_id: str, request: OutgoingRequest) -> None:
        """Record and check a request as a worker sends it."""
        now = self._now().timestamp()
        self.requests.append(Received(now, "POST", request.url, request.headers, request.body))
        try:
            self._judge(worker_id, request, now)
        except Exception as error:  # noqa: BLE001 - if raised, the worker would catch it
            self.wrong.append(f"{error!r}: {request}")

    def _judge(self, worker_id: str, request: OutgoingRequest, now: float) -> None:
        headers, lease = dict(request.headers), request.lease
        event_id, attempt = UUID(headers["webhook-id"]), int(headers["Fencepost-Attempt"])
        found = self._conn.execute(
            "SELECT subscription_id, position, current_state, worker_id, fencing_token,"
            " attempt_count, event_id FROM webhook_deliveries WHERE id = %s",
            (lease.delivery_id,),
        ).fetchone()
        assert found is not None
        assert found[2:] == ("ATTEMPTED", worker_id, lease.fencing_token, attempt, event_id)
        if not headers["Fencepost-Event-Type"].startswith("fencepost."):
            assert request.body == self.payloads[event_id]
        verify(request.body, headers, self.secrets[found[0]], now=now)
        self.owed.discard((event_id, found[0]))
        if "Fencepost-Test" in headers:
            return
        overtaken = self._conn.execute(
            "SELECT d.id FROM webhook_deliveries d"
            " JOIN webhook_subscriptions s ON s.id = d.subscription_id AND s.ordered"
            " WHERE s.id = %s AND d.position < %s AND d.next_attempt_at IS NOT NULL AND d.lane = 0"
            " AND d.event_type NOT LIKE 'fencepost.test%%'",
            found[:2],
        ).fetchall()
        assert overtaken == []
        left_in_outbox = self._conn.execute(
            "SELECT o.event_id, s.id FROM webhook_tenant_outbox o, webhook_subscriptions s"
            " WHERE s.id = %s AND s.ordered AND o.id < %s",
            found[:2],
        )
        assert self.owed.isdisjoint(left_in_outbox)
