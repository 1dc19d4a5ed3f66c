"""Makes users, subscriptions and deliveries in any state, by running a worker's steps."""

import base64
import json
import random
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from ipaddress import ip_network
from typing import Any
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.access.passwords import hash_password
from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.models import ErrorClass, Lease, Subscription
from fencepost.stats.figures import (
    BUCKETS_PER_DURATION_KIND,
    COUNTER_ID_BY_DLQ_REASON,
    DurationKind,
)
from fencepost.stats.histograms import bucket_of_duration
from fencepost.store.access import identities, logins
from fencepost.store.configuration import subscriptions
from fencepost.store.history import deliveries
from fencepost.store.schema_version import head_revision
from fencepost.store.sending.leases import (
    FreeWorkerCapacity,
    claim_due_deliveries,
    reclaim_expired_leases,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.spec import parse_subscription_spec
from support import factories
from support.transitions import take_turns

PASSWORD = "correct horse battery staple"
_PASSWORD_HASH = hash_password(PASSWORD)
_LOOPBACK = (ip_network("127.0.0.0/8"),)
RULES = EndpointEgressRules(allow_http=True, allow_networks=_LOOPBACK, tenant_networks=_LOOPBACK)
_LEASE = timedelta(seconds=30)
_OUTCOMES = {
    200: Cause.SUCCEED,
    **dict.fromkeys((429, 503), Cause.RETRY),
    **dict.fromkeys((301, 404, 410), Cause.REJECT),
}


@contextmanager
def planned_once(conn: Connection[Any]) -> Iterator[None]:
    """Keep the plans of this block's statements, as a worker does: a claim's takes 20 ms."""
    ((mode,),) = conn.execute("SHOW plan_cache_mode")
    threshold = conn.prepare_threshold
    conn.execute("SET plan_cache_mode = force_generic_plan")
    conn.prepare_threshold = 0
    yield
    conn.prepare_threshold = threshold
    conn.execute(f"SET plan_cache_mode = {mode}")


class Records:
    """Creates users, subscriptions and deliveries, committing each immediately.

    ``url`` is a superuser's. The keyrings must match the dashboard under test. Without ``keyring``,
    payloads cannot be decrypted.
    """

    def __init__(self, url: str, endpoint_keyring: Keyring, keyring: Keyring | None = None) -> None:
        self.conn: Connection[Any] = psycopg.connect(url, autocommit=True)
        self.url = url
        self._endpoint_keyring = endpoint_keyring
        self._keyring = keyring

    def close(self) -> None:
        """Close the connection."""
        self.conn.close()

    def user(self, name: str = "dana", role: str = "operator") -> str:
        """Add a user with the password ``PASSWORD`` and return a session cookie."""
        with self.conn.transaction():
            added = identities.add_user(
                self.conn, name, password_hash=_PASSWORD_HASH, role=role, actor="test"
            )
            return logins.open_session(self.conn, added.id)

    def link(self, name: str = "root", role: str = "admin") -> str:
        """Create a single-use login link."""
        with self.conn.transaction():
            added = identities.add_user(
                self.conn, name, password_hash=_PASSWORD_HASH, role=role, actor="test"
            )
            return logins.make_login_link_token(self.conn, added.id)

    def token(self, role: str = "viewer", *, scopes: Collection[str] = (), **more: Any) -> str:
        """Create an API token, optionally for one ``tenant``."""
        with self.conn.transaction():
            return identities.create_token(
                self.conn, f"ci {role}", role=role, scopes=scopes or None, actor="test", **more
            )[1]

    def subscription(self, name: str = "orders", **fields: Any) -> Subscription:
        """Add a real subscription."""
        spec = parse_subscription_spec(
            {"name": name, "url": "https://hooks.example.test/in", **fields}, RULES
        )
        with self.conn.transaction():
            return subscriptions.add_subscription(
                self.conn, self._endpoint_keyring, spec, actor="test"
            )[0]

    def deliveries(self, subscription_id: UUID, count: int = 1, **more: Any) -> list[UUID]:
        """Add pending deliveries, each with its own event and sealed payload."""
        ids = factories.make_deliveries(self.conn, subscription_id, count, **more)
        self.conn.execute(
            """
            WITH made AS (
                INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node,
                                            sealed_by, tenant)
                SELECT event_id, event_type, 'application/json', 2, 'web-1', 'fan-out', tenant
                  FROM webhook_deliveries WHERE id = ANY(%(ids)s)
                ON CONFLICT DO NOTHING
                RETURNING id)
            INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT id, 'k', '' FROM made
            """,
            {"ids": ids},
        )
        return ids

    def give_payload(self, delivery_id: UUID, payload: bytes) -> None:
        """Attach a decryptable payload to a delivery's event."""
        assert self._keyring is not None
        row = self.conn.execute(
            "SELECT e.id, e.event_type, e.content_type FROM webhook_events e"
            " JOIN webhook_deliveries d ON d.event_id = e.id WHERE d.id = %s",
            (delivery_id,),
        ).fetchone()
        assert row is not None
        key_id, sealed = self._keyring.seal_payload(
            payload, event_id=row[0], event_type=row[1], content_type=row[2]
        )
        self.conn.execute(
            "WITH e AS (UPDATE webhook_events SET payload_bytes = %(size)s WHERE id = %(event)s)"
            " UPDATE webhook_payloads SET key_id = %(key)s, sealed = %(sealed)s"
            " WHERE event_id = %(event)s",
            {"event": row[0], "key": key_id, "sealed": sealed, "size": len(payload)},
        )

    def answer(
        self, delivery_id: UUID, attempt: int, body: bytes, *, status: int = 503, **headers: str
    ) -> None:
        """Store the response to an attempt. Write ``_`` for ``-`` in header names."""
        kept = {
            "status": status,
            "headers": [["Server", "x"], *((n.replace("_", "-"), v) for n, v in headers.items())],
            "body": base64.b64encode(body).decode(),
            "is_truncated": True,
        }
        sealed = self._endpoint_keyring.seal_with_context(
            json.dumps(kept).encode(), context=("response", str(delivery_id), str(attempt))
        )
        self.conn.execute(
            "INSERT INTO webhook_responses (delivery_id, attempt, sealed) VALUES (%s, %s, %s)"
            " ON CONFLICT (delivery_id, attempt) DO UPDATE SET sealed = excluded.sealed",
            (delivery_id, attempt, sealed),
        )

    def claim(self, delivery_id: UUID, worker: str = "worker-a") -> Lease:
        """Claim one delivery, and nothing else."""
        self.conn.execute(
            "UPDATE webhook_deliveries SET next_attempt_at = fencepost_now() - interval '1 s'"
            " WHERE id = %s",
            (delivery_id,),
        )
        with planned_once(self.conn):
            (lease,) = self._claim([delivery_id], worker)
        return lease

    def _claim(self, ids: list[UUID], worker: str) -> list[Lease]:
        slots = 5 * len(ids)  # of which replays get a fifth
        room = FreeWorkerCapacity(slots=slots, share=slots)
        has_tenants = self.value("SELECT EXISTS (SELECT FROM webhook_tenants)")
        with self._others_locked(ids):
            claims = claim_due_deliveries(
                self.conn, worker_id=worker, lease=_LEASE, room=room, has_tenants=has_tenants
            ).claimed
        assert len(claims) == len(ids)
        return [claimed.lease for claimed in claims]

    @contextmanager
    def _others_locked(self, ids: list[UUID]) -> Iterator[None]:
        """Lock the other unfinished deliveries, so that a claim skips them."""
        others = (
            "SELECT FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL AND id <> ALL(%s)"
        )
        with ExitStack() as stack:
            if self.value(f"SELECT EXISTS ({others})", ids):
                blocker = stack.enter_context(psycopg.connect(self.url))
                blocker.execute(f"{others} FOR UPDATE", (ids,))
            yield

    def attempt(self, lease: Lease) -> None:
        """Record the start of an attempt."""
        record_attempt_starts(
            self.conn,
            [(lease, "https://hooks.example.test/in", 1)],
            worker_id=lease.worker_id,
            lease=_LEASE,
        )

    def settle(self, lease: Lease, status: int, *, delay: float = 15) -> bool:
        """Record an outcome. Return False if fencing refused it."""
        cause = _OUTCOMES[status]
        (row,) = record_lease_outcomes(
            self.conn,
            [
                LeaseOutcome(
                    lease,
                    State.ATTEMPTED,
                    cause,
                    status=status,
                    latency_ms=105,
                    delay=timedelta(seconds=delay) if cause is Cause.RETRY else None,
                    error=_error(status),
                    reason="not_retryable" if cause is Cause.REJECT else None,
                    pauses=status == 410,
                )
            ],
            worker_id=lease.worker_id,
        )
        return row.settled

    def send(self, delivery_id: UUID, status: int, worker: str = "worker-a") -> None:
        """Run one complete attempt."""
        lease = self.claim(delivery_id, worker)
        self.attempt(lease)
        self.settle(lease, status)

    def expire(self, delivery_id: UUID, reaper: str = "worker-b") -> None:
        """Expire the lease and reap it."""
        self.conn.execute(
            "UPDATE webhook_deliveries SET lease_expires_at = fencepost_now() - interval '1 s'"
            " WHERE id = %s",
            (delivery_id,),
        )
        reclaim_expired_leases(self.conn, worker_id=reaper)

    def dead(self, subscription_id: UUID, count: int) -> list[UUID]:
        """Add a batch of dead letters, each with one rejected attempt."""
        ids = self.deliveries(subscription_id, count)
        leases = self._claim(ids, "worker-a")
        with self.conn.transaction():
            record_attempt_starts(
                self.conn,
                [(lease, "https://hooks.example.test/in", 1) for lease in leases],
                worker_id="worker-a",
                lease=_LEASE,
            )
            record_lease_outcomes(
                self.conn,
                [
                    LeaseOutcome(
                        lease, State.ATTEMPTED, Cause.REJECT, status=404, latency_ms=9,
                        error=ErrorClass.HTTP_4XX, reason="not_retryable",
                    )
                    for lease in leases
                ],
                worker_id="worker-a",
            )  # fmt: skip
        return ids

    def send_again(self, delivery_id: UUID) -> None:
        """Replay a delivery as an operator."""
        with self.conn.transaction():
            deliveries.replay_delivery(self.conn, delivery_id, actor="test")

    def discard(self, delivery_id: UUID) -> None:
        """Discard a delivery as an operator."""
        with self.conn.transaction():
            deliveries.discard_delivery(self.conn, delivery_id, actor="test")

    def requeue(self) -> None:
        """Give replays their turns, which count outcomes and hand over what is due."""
        take_turns(self.conn)

    def beat(self, worker: str = "worker-a") -> None:
        """Record a worker's heartbeat."""
        self.conn.execute(
            "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency,"
            " revision) VALUES (%s, 'node', '1', 'requests', 64, %s)"
            " ON CONFLICT (worker_id) DO UPDATE SET beat_at = fencepost_now()",
            (worker, head_revision()),
        )

    def value(self, query: str, *params: object) -> Any:
        """Read one value."""
        row = self.conn.execute(query, params).fetchone()
        return None if row is None else row[0]


def _error(status: int) -> ErrorClass | None:
    return {5: ErrorClass.HTTP_5XX, 4: ErrorClass.HTTP_4XX, 3: ErrorClass.REDIRECT}.get(
        status // 100
    )


# Per-minute statistics, as the worker's rollup writes them

_NAMES = (
    "received", "attempts", "ended", "retries", "delivered", "first_delivered", "failed",
    "lease_expiries", "dead", "replayed", "discarded", "fenced",
)  # fmt: skip
_TYPICAL = {
    DurationKind.INGEST: 9,
    DurationKind.WAITING_WORKER: 40,
    DurationKind.PREPARING: 6,
    DurationKind.IN_FLIGHT: 118,
    DurationKind.TOTAL: 260,
}
"""Median durations in milliseconds."""


def add_minute(
    records: Records, sub: UUID, at: datetime, *, cells: dict[int, int] | None = None, **counts: int
) -> None:
    """Insert one minute of statistics for a subscription and for the total."""
    places = ", ".join(["%s"] * (len(_NAMES) + 5))
    for whose in (sub, ALL_SUBSCRIPTIONS_ID):
        records.conn.execute(
            f"INSERT INTO webhook_rollups VALUES ({places}) ON CONFLICT DO NOTHING",
            (
                whose, 1, at.replace(second=0, microsecond=0), *(counts.get(n, 0) for n in _NAMES),
                list(cells or {}), list((cells or {}).values()),
            ),
        )  # fmt: skip


def add_hour(records: Records, sub: UUID) -> None:
    """Insert a busy hour that ended two minutes ago and includes a one-minute outage."""
    now: datetime = records.value("SELECT fencepost_now()")
    chance = random.Random(60)
    for minute in range(2, 60):
        ended = chance.randrange(180, 260)
        failed = ended // 3 if 20 <= minute < 28 else ended // 50
        dead = failed // 12
        cells = Counter({COUNTER_ID_BY_DLQ_REASON[ErrorClass.HTTP_5XX]: dead} if dead else {})
        for measure, middle in _TYPICAL.items():
            for _ in range(40):
                took = middle * chance.lognormvariate(0, 0.7)
                cells[measure * BUCKETS_PER_DURATION_KIND + bucket_of_duration(took)] += ended // 40
        add_minute(
            records, sub, now - timedelta(minutes=minute), cells=dict(cells),
            received=ended, attempts=ended, ended=ended, retries=failed, failed=failed, dead=dead,
            delivered=ended - failed, first_delivered=ended - failed - failed // 2,
        )  # fmt: skip
