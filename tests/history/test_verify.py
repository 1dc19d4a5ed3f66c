"""The rules of ``verify`` pass on a valid history, and each detects deliberate corruption."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from psycopg import Connection

from fencepost.deliveries.states import Cause, State
from fencepost.models import ErrorClass
from fencepost.store.history.deliveries import discard_delivery, replay_delivery
from fencepost.store.history.verify import INVARIANT_RULES
from fencepost.store.sending.leases import (
    FreeWorkerCapacity,
    claim_due_deliveries,
    reclaim_expired_leases,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support.factories import fan_out, make_subscription, pass_time, publish
from support.invariants import RULES_OF_THE_WIRE, broken, check
from support.receiver import Received

LEASE = timedelta(seconds=30)


@dataclass(frozen=True)
class History:
    """Deliveries to one subscription, and the requests that its receiver got.

    ``well`` failed once, lost its lease once, and was delivered. ``dead`` entered the DLQ, was
    replayed, failed and was discarded. ``held`` and ``other`` are in flight, ``waiting`` is
    unclaimed, and one event is still in the outbox.
    """

    sub: UUID
    well: UUID
    dead: UUID
    held: UUID
    other: UUID
    waiting: UUID
    seen: list[Received]


@pytest.fixture
def db(superuser: Connection[Any]) -> Iterator[Connection[Any]]:
    """A connection with the triggers that reject invalid rows disabled."""
    with superuser.transaction(force_rollback=True):
        for table in ("webhook_deliveries", "webhook_delivery_attempts"):
            superuser.execute(f"ALTER TABLE {table} DISABLE TRIGGER USER")
        yield superuser


def attempt(db: Connection[Any]) -> tuple[list[Any], list[Received]]:
    """Claim the due deliveries and start their attempts. Return the leases and the requests."""
    room = FreeWorkerCapacity(slots=10, share=10)
    leases = [
        one.lease for one in claim_due_deliveries(db, worker_id="a", lease=LEASE, room=room).claimed
    ]
    rows = record_attempt_starts(db, [(one, "u", 1) for one in leases], worker_id="a", lease=LEASE)
    return leases, [
        received(db, one.delivery_id, rows[one.delivery_id].attempt_count, one.fencing_token)
        for one in leases
    ]


def send(db: Connection[Any], cause: Cause, **more: Any) -> list[Received]:
    leases, seen = attempt(db)
    record_lease_outcomes(
        db, [LeaseOutcome(one, State.ATTEMPTED, cause, **more) for one in leases], worker_id="a"
    )
    return seen


def received(db: Connection[Any], id_: UUID, attempt: int, token: int) -> Received:
    row = db.execute("SELECT event_id FROM webhook_deliveries WHERE id = %s", (id_,)).fetchone()
    assert row is not None
    headers = (
        ("Fencepost-Delivery", str(id_)),
        ("webhook-id", str(row[0])),
        ("Fencepost-Attempt", str(attempt)),
        ("Fencepost-Token", str(token)),
    )
    return Received(0.0, "POST", "/", headers, b"")


def meet(db: Connection[Any], count: int = 1) -> list[UUID]:
    """Publish events, fan them out, and return their deliveries."""
    events = publish(db, "invoice.paid", count)
    fan_out(db)
    rows = db.execute(
        "SELECT id FROM webhook_deliveries WHERE event_id = ANY(%s) ORDER BY id", (events,)
    ).fetchall()
    return [row[0] for row in rows]


@pytest.fixture
def history(db: Connection[Any]) -> History:
    sub = make_subscription(db)
    (well,) = meet(db)
    seen = send(db, Cause.RETRY, delay=timedelta(), error=ErrorClass.TIMEOUT)
    seen += attempt(db)[1]
    pass_time(db, 31)
    reclaim_expired_leases(db, worker_id="b")
    seen += send(db, Cause.SUCCEED, status=200)
    (dead,) = meet(db)
    seen += send(db, Cause.REJECT, status=404, error=ErrorClass.HTTP_4XX, reason="not_retryable")
    replay_delivery(db, dead, actor="dana")
    seen += send(db, Cause.EXHAUST, error=ErrorClass.TIMEOUT, reason="budget_spent")
    discard_delivery(db, dead, actor="dana")
    held, other = meet(db, 2)
    seen += attempt(db)[1]
    (waiting,) = meet(db)
    publish(db, "invoice.paid")
    return History(sub, well, dead, held, other, waiting, seen)


def names(found: dict[str, Any]) -> set[str]:
    return {name.partition(":")[0] for name in found}


def test_valid_history_violates_no_rule(db: Connection[Any], history: History) -> None:
    check(db, history.seen)


CORRUPTIONS = [
    ("gaps", "DELETE FROM webhook_delivery_attempts WHERE delivery_id = '{well}' AND seq = 4"),
    (
        "moves",
        """
        UPDATE webhook_delivery_attempts SET state = 'RELEASED'
         WHERE delivery_id = '{well}' AND state = 'FAILED'
        """,
    ),
    (
        "moves",
        """
        UPDATE webhook_delivery_attempts SET state = 'ATTEMPTED'
         WHERE delivery_id = '{well}' AND state = 'LEASED'
        """,
    ),
    ("newest", "UPDATE webhook_deliveries SET seq = seq + 1 WHERE id = '{well}'"),
    ("vanished", "DELETE FROM webhook_deliveries WHERE id = '{waiting}'"),
    ("tokens", "UPDATE webhook_deliveries SET fencing_token = 9 WHERE id = '{well}'"),
    (
        "tokens",
        """
        UPDATE webhook_delivery_attempts SET fencing_token = 1
         WHERE delivery_id = '{well}' AND seq > 6
        """,
    ),
    (
        "writers",
        """
        UPDATE webhook_delivery_attempts SET worker_id = 'b'
         WHERE delivery_id = '{well}' AND seq = 4
        """,
    ),
    (
        "writers",
        """
        UPDATE webhook_delivery_attempts SET worker_id = 'b'
         WHERE delivery_id = '{well}' AND state = 'DELIVERED'
        """,
    ),
    (
        "expiries",
        """
        UPDATE webhook_delivery_attempts SET created_at = created_at - interval '2 s'
         WHERE delivery_id = '{well}' AND state = 'LEASE_EXPIRED'
        """,
    ),
    (
        "early",
        """
        UPDATE webhook_delivery_attempts SET detail = detail || '{{"due_at": "9999-01-01"}}'
         WHERE delivery_id = '{well}' AND state = 'RETRIED'
        """,
    ),
    (
        "leases",
        """
        ALTER TABLE webhook_deliveries DROP CONSTRAINT held_has_lease;
        UPDATE webhook_deliveries SET worker_id = 'a' WHERE id = '{waiting}'
        """,
    ),
    ("attempts", "UPDATE webhook_deliveries SET attempt_count = 7 WHERE id = '{well}'"),
    ("budgets", "UPDATE webhook_deliveries SET max_attempts = 1 WHERE id = '{well}'"),
    ("deaths", "UPDATE webhook_deliveries SET dead_reason = 'x' WHERE id = '{dead}'"),
    ("payloads", "DELETE FROM webhook_payloads"),
    ("met", "DELETE FROM webhook_deliveries WHERE id = '{well}'"),
    (
        "once",
        """
        DROP INDEX webhook_deliveries_of_event;
        UPDATE webhook_deliveries d SET event_id = o.event_id
          FROM webhook_deliveries o WHERE o.id = '{dead}' AND d.id = '{well}'
        """,
    ),
    (
        "keys",
        """
        SELECT webhook_publish('a.b', '{{}}', idempotency_key => 'k');
        UPDATE webhook_idempotency_keys SET event_id = gen_random_uuid()
        """,
    ),
    (
        "stopped",
        """
        INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency, state)
        VALUES ('a', 'n', '1', 'native', 1, 'stopped')
        """,
    ),
    (
        "limits",
        """
        UPDATE webhook_subscriptions
           SET max_in_flight = 1, updated_at = fencepost_now() - interval '1 hour'
        """,
    ),
    (
        "limits",
        """
        UPDATE webhook_subscriptions
           SET ordered = true, updated_at = fencepost_now() - interval '1 hour'
        """,
    ),
    (
        "refused",
        """
        INSERT INTO webhook_fenced_writes (delivery_id, worker_id, fencing_token, would_write)
        VALUES ('{well}', 'a', 1, 'RETRIED')
        """,
    ),
    ("tenants", "UPDATE webhook_events SET tenant = 'acme'"),
    ("tenants", "UPDATE webhook_deliveries SET tenant = 'acme' WHERE id = '{well}'"),
    (
        "outbox",
        "DELETE FROM webhook_events WHERE id IN (SELECT event_id FROM webhook_tenant_outbox)",
    ),
    ("outbox", "UPDATE webhook_tenant_outbox SET payload = NULL"),
    (
        "sums",
        """
        INSERT INTO webhook_discards (id, state, filter, snapshot, matched, eligible, discarded,
               created_by, expires_at)
        VALUES (gen_random_uuid(), 'DONE', '{{}}', pg_current_snapshot(), 3, 3, 2, 'dana',
               fencepost_now())
        """,
    ),
    (
        "sums",
        """
        INSERT INTO webhook_replays (id, state, filter, snapshot, matched, eligible, requeued,
               created_by, expires_at)
        VALUES ('{well}', 'RUNNING', '{{}}', pg_current_snapshot(), 3, 3, 2, 'dana',
               fencepost_now());
        INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible, requeued)
        VALUES ('{well}', '{sub}', 3, 1)
        """,
    ),
]


@pytest.mark.parametrize(("rule", "corruption"), CORRUPTIONS)
def test_each_rule_detects_its_corruption(
    db: Connection[Any], history: History, rule: str, corruption: str
) -> None:
    db.execute(corruption.format(**vars(history)))
    assert rule in names(broken(db, history.seen))


def test_write_fenced_while_its_reissued_token_was_being_claimed_is_no_violation(db, history):
    db.execute(
        "INSERT INTO webhook_fenced_writes"
        " (delivery_id, worker_id, fencing_token, would_write, noted_at)"
        " SELECT delivery_id, worker_id, fencing_token, 'heartbeat', created_at"
        " FROM webhook_delivery_attempts WHERE delivery_id = %s AND state = 'LEASED'",
        [history.well],
    )
    check(db, history.seen)


def test_received_requests_that_contradict_the_trail_are_detected(
    db: Connection[Any], history: History
) -> None:
    well, dead, seen = history.well, history.dead, history.seen
    lies = {
        "intent": [*seen, received(db, well, 4, 4)],
        "single": [*seen, seen[0]],
        "received": [one for one in seen if one.header("fencepost-delivery") != str(well)],
        "explained": [*seen, *(received(db, dead, n % 2 + 1, n % 2 + 1) for n in range(3))],
        "same": [
            *seen[1:],
            Received(0.0, "POST", "/", (*seen[0].headers[:1], *seen[3].headers[1:]), b""),
        ],
    }
    for rule, requests in lies.items():
        assert rule in names(broken(db, requests)), rule
    assert lies.keys() == names(dict.fromkeys(RULES_OF_THE_WIRE))


def test_every_rule_has_a_corruption_case() -> None:
    assert {rule for rule, _ in CORRUPTIONS} == INVARIANT_RULES.keys()
