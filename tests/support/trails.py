"""Scripted and random delivery trails, for testing timelines and statistics."""

import json
import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any
from uuid import UUID, uuid4

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.deliveries.explanation import SendingConditions
from fencepost.deliveries.states import FINISHED, TRANSITIONS, Cause, Fact, State
from fencepost.deliveries.timeline import (
    PagePlaceInTrail,
    Timeline,
    WaitReason,
    build_timeline,
    split_time_between_rows,
)
from fencepost.models import Delivery, ErrorClass, FencedWrite, Subscription, TrailRow
from fencepost.stats.figures import TimeWindow
from fencepost.store.history.deliveries import read_trail

ORIGIN = datetime(2026, 11, 30, 16, 53, 20, 1000, tzinfo=UTC)
DELIVERY_ID = UUID("01940000-0000-7000-8000-000000000001")


def at(ms: float) -> datetime:
    return ORIGIN + timedelta(milliseconds=ms)


class Trail:
    """Writes rows as the store does: seq without gaps, times in milliseconds from the first."""

    def __init__(self) -> None:
        self.rows: list[TrailRow] = []

    def add(
        self,
        ms: float,
        state: str,
        worker: str | None = None,
        token: int = 0,
        *,
        status: int | None = None,
        said: str | None = None,
        **detail: object,
    ) -> Trail:
        row = TrailRow(
            seq=len(self.rows) + 1,
            state=state,
            created_at=at(ms),
            worker_id=worker,
            fencing_token=token,
            http_status_code=status,
            latency_ms=None,
            error_message=said,
            detail=detail or None,
        )
        self.rows.append(row)
        return self

    def build(self, now: float, *fenced: FencedWrite, is_paused: bool = False) -> Timeline:
        return build_timeline(
            self.rows,
            delivery=delivery(self.rows),
            fenced=fenced,
            now=at(now),
            is_paused=is_paused,
        )

    def part(self, first: int, last: int, *, attempts: int, now: float = 10**9) -> Timeline:
        """Build from only the rows ``first`` to ``last``."""
        rows = self.rows[first - 1 : last]
        excerpt = PagePlaceInTrail(ORIGIN, attempts, is_last=last == len(self.rows))
        return build_timeline(
            rows, delivery=delivery(self.rows), fenced=(), now=at(now), excerpt=excerpt
        )


def delivery(
    rows: list[TrailRow], next_attempt_at: datetime | None = None, **more: Any
) -> Delivery:
    states = [State(row.state) for row in rows if row.state in set(State)]
    attempts = states.count(State.ATTEMPTED)
    found = Delivery(
        id=DELIVERY_ID,
        event_id=DELIVERY_ID,
        event_type="invoice.paid",
        subscription_id=DELIVERY_ID,
        current_state=states[-1],
        seq=len(rows),
        attempt_count=attempts,
        max_attempts=5,
        budget_start=0,
        next_attempt_at=next_attempt_at,
        worker_id=None,
        fencing_token=0,
        lease_expires_at=None,
        last_status=None,
        last_error=None,
        dead_reason=None,
        dead_at=None,
        discarded_at=None,
        replay_id=None,
        created_at=ORIGIN,
        updated_at=ORIGIN,
    )
    return replace(found, **more)


def late(ms: float, worker: str, token: int, would_write: str = "DELIVERED") -> FencedWrite:
    return FencedWrite(DELIVERY_ID, worker, token, would_write, at(ms), None)


def taken_in() -> Trail:
    return Trail().add(0, "RECEIVED", "web-1").add(12, "ENCRYPTED")


def failed_once(*, delay_ms: int = 15_000, status: int = 503) -> Trail:
    """Attempt 1 fails after 100 ms, at 130 ms."""
    trail = taken_in().add(20, "LEASED", "a", 1, waited_for="worker").add(30, "ATTEMPTED", "a", 1)
    trail.add(130, "FAILED", "a", 1, status=status, **{"class": f"http_{status // 100}xx"})
    due = at(130 + delay_ms).isoformat()
    return trail.add(130, "RETRIED", "a", 1, delay_ms=delay_ms, due_at=due)


def fenced_out() -> Trail:
    """Attempt 1 loses its lease mid-request, and attempt 2 succeeds."""
    trail = taken_in().add(380, "LEASED", "a1", 41).add(391, "ATTEMPTED", "a1", 41)
    trail.add(30_380, "LEASE_EXPIRED", "a1", 41)
    trail.add(30_380, "RETRIED", "b2", 41, delay_ms=0)
    trail.add(30_900, "LEASED", "b2", 42).add(30_910, "ATTEMPTED", "b2", 42)
    return trail.add(31_420, "DELIVERED", "b2", 42, status=200)


def circumstances(now: float, **more: Any) -> SendingConditions:
    """A running worker and an active subscription without limits."""
    of_subscription = {
        name: more.pop(name) for name in list(more) if name in Subscription.__dataclass_fields__
    }
    subscription = Subscription(
        id=DELIVERY_ID,
        name="orders",
        endpoint_origin="https://e.test",
        endpoint_masked="https://e.test/***",
        header_names=(),
        backoff_base_seconds=15.0,
        backoff_cap_seconds=3600.0,
        state="active",
        paused_reason=None,
        created_at=ORIGIN,
        removed_at=None,
    )
    found = SendingConditions(
        now=at(now),
        subscription=replace(subscription, **of_subscription),
        is_erased=False,
        workers=1,
        last_beat=at(now - 500),
        behind=None,
    )
    return replace(found, **more)


# Random trails and their expected statistics

_CLOSED_UNSENT = frozenset({Fact.DISCARDED, Fact.WITHDRAWN})
_ENDS_BY_FAILURE = frozenset({Cause.RETRY, Cause.EXHAUST, Cause.REJECT, Cause.REFUSE})


@dataclass(slots=True)
class Walker:
    """A delivery that makes random legal transitions."""

    id: UUID
    at: datetime
    chance: random.Random
    state: State = State.RECEIVED
    seq: int = 0
    attempts: int = 0

    def step(self) -> list[tuple[Any, ...]]:
        """Make one transition and return its trail rows, with values in ``COLUMNS`` order."""
        if self.seq == 0:
            return [self._row(State.RECEIVED, {})]
        cause = self.chance.choice([c for (origin, c) in TRANSITIONS if origin is self.state])
        move = TRANSITIONS[self.state, cause]
        self.at += timedelta(microseconds=int(10 ** self.chance.uniform(0, 11)))
        self.state = move.to
        self.attempts += cause is Cause.ATTEMPT
        restored = {"restored": True} if Fact.WITHDRAWN in move.rows else {}
        return [self._row(row, self._detail(row, cause) | restored) for row in move.rows]

    def _row(self, state: State | Fact, detail: dict[str, Any]) -> tuple[Any, ...]:
        self.seq += 1
        return self.id, self.seq, str(state), json.dumps(detail) if detail else None, self.at

    def _detail(self, state: State | Fact, cause: Cause) -> dict[str, Any]:
        if state is State.LEASED:
            return {"waited_for": self.chance.choice(list(WaitReason))}
        if state is State.ATTEMPTED:
            return {"attempt": self.attempts}
        if state is State.RETRIED:
            delay = timedelta(milliseconds=self.chance.choice([0, 0, 5, 30_000, 10**7]))
            return {"due_at": (self.at + delay).isoformat()}
        if state is Fact.FAILED and cause in _ENDS_BY_FAILURE:
            return {"class": self.chance.choice(list(ErrorClass))}
        if state is State.DLQ:
            return {"reason": "crash_loop" if cause is Cause.ABANDON else "whatever"}
        return {}


def insert(conn: Connection[Any], rows: Iterable[tuple[Any, ...]]) -> None:
    """Insert trail rows unchanged."""
    with conn.cursor() as cur:
        cur.executemany(
            "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail, created_at)"
            " VALUES (%s, %s, %s, %s, %s)",
            rows,
        )


@dataclass
class ExpectedStats:
    """Expected statistics, computed from each pair of trail rows.

    ``durations`` are in milliseconds. Waits are also listed under ``waiting_<reason>``.
    """

    durations: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    counts: Counter[str] = field(default_factory=Counter)
    dead: Counter[str] = field(default_factory=Counter)

    def add(self, trail: Sequence[TrailRow], within: TimeWindow | None = None) -> None:
        """Count a trail, or the rows of it that were written in a window."""
        is_replay = False  # of the attempt that is under way, or else of the next
        for before, after in pairwise(trail):
            was_replay = is_replay
            is_replay = _is_replay(after) or (is_replay and before.state != State.ATTEMPTED)
            is_replay &= after.state != Fact.WITHDRAWN
            if within and not within.since <= after.created_at < within.until:
                continue
            is_tried = any(map(_is_counted_outcome, trail[: after.seq - 1]))
            self._count(before, after, is_replay=was_replay, is_tried=is_tried)
            self._divide(before, after)
            finishes = after.state in FINISHED and before.state not in _CLOSED_UNSENT
            if finishes and not any(map(_is_replay, trail[: after.seq])):
                took = after.created_at - trail[0].created_at
                self.durations["total"].append(took / timedelta(milliseconds=1))

    def nearest_rank(self, kind: str, share: float) -> float:
        """Return the exact percentile."""
        durations = sorted(self.durations[kind])
        return durations[math.ceil(share * len(durations)) - 1]

    def _count(self, before: TrailRow, after: TrailRow, *, is_replay: bool, is_tried: bool) -> None:
        if before.state == Fact.WITHDRAWN:
            return
        if after.state == Fact.FAILED and not _is_counted_outcome(after):
            return
        self.counts["received"] += after.state == State.ENCRYPTED
        self.counts["attempts"] += after.state == State.ATTEMPTED
        self.counts["replayed"] += is_replay and before.state == State.ATTEMPTED
        for fact in (Fact.FAILED, Fact.DISCARDED):
            self.counts[fact.lower()] += after.state == fact
        self.counts["lease_expiries"] += after.state == Fact.LEASE_EXPIRED
        self.counts["delivered"] += after.state == State.DELIVERED
        if before.state == State.ATTEMPTED and not is_replay:
            is_first = (before.detail or {})["attempt"] == 1 or not is_tried
            self.counts["ended"] += 1
            self.counts["retries"] += not is_first
            self.counts["first_delivered"] += is_first and after.state == State.DELIVERED
        if after.state == State.DLQ and before.state != Fact.DISCARDED:
            said = (before.detail or {}).get("class") or (after.detail or {})["reason"]
            self.counts["dead"] += 1
            self.dead[str(said)] += 1

    def _divide(self, before: TrailRow, after: TrailRow) -> None:
        if before.state in set(Fact):
            return
        due = (before.detail or {}).get("due_at")
        waited_for = (after.detail or {}).get("waited_for")
        for span in split_time_between_rows(
            State(before.state),
            begin=before.created_at,
            end=after.created_at,
            due=None if due is None else datetime.fromisoformat(str(due)),
            waited_for=None if waited_for is None else str(waited_for),
        ):
            took = (span.end - span.begin) / timedelta(milliseconds=1)
            self.durations[span.kind].append(took)
            if span.kind in {"waiting", "held"} and waited_for is not None:
                self.durations[f"waiting_{waited_for}"].append(took)


def _is_replay(row: TrailRow) -> bool:
    return row.state == Fact.REPLAYED and not row.is_brought_forward


def _is_counted_outcome(row: TrailRow) -> bool:
    if row.state == Fact.FAILED:
        return (row.detail or {}).get("class") != "local_error"
    return row.state in {Fact.LEASE_EXPIRED, State.DELIVERED}


def expected_stats(conn: Connection[Any], ids: Iterable[UUID]) -> ExpectedStats:
    """Compute the expected statistics from the deliveries' stored trails."""
    stats = ExpectedStats()
    for id_ in ids:
        stats.add(read_trail(conn, id_))
    return stats


# Storing scripted trails, for tests of long or rare histories

_GUARD = "TRIGGER webhook_deliveries_legal_start"


def write(
    conn: Connection[Any],
    subscription_id: UUID,
    trail: Trail,
    *,
    begins: datetime,
    **columns: object,
) -> UUID:
    """Insert a delivery with an existing trail and an empty payload, and return its id.

    ``conn`` must be a superuser's, to disable the guard that forbids this. ``begins`` is the time
    of the first row. ``columns`` sets delivery columns that the trail does not determine.
    """
    known = delivery(trail.rows)
    found = asdict(known) | {
        "id": conn.execute("SELECT fencepost_uuid7(fencepost_now())").fetchone()[0],  # type: ignore[index]
        "event_id": uuid4(),
        "subscription_id": subscription_id,
        "fencing_token": max(row.fencing_token or 0 for row in trail.rows),
        "next_attempt_at": None if known.current_state in FINISHED else begins,
        "created_at": begins,
        "updated_at": begins,
        **columns,
    }
    del found["waited_for"], found["last_request_at"]  # these are computed
    with conn.transaction(), conn.cursor() as cur:
        cur.execute(
            "WITH e AS (INSERT INTO webhook_events (id, event_type, content_type, payload_bytes,"
            " node, sealed_by) VALUES (%(event_id)s, %(event_type)s, 'application/json', 2,"
            " 'web-1', 'fan-out') RETURNING id)"
            " INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT id, 'k', '' FROM e",
            found,
        )
        cur.execute(f"ALTER TABLE webhook_deliveries DISABLE {_GUARD}")
        places = ", ".join(f"%({name})s" for name in found)
        cur.execute(f"INSERT INTO webhook_deliveries ({', '.join(found)}) VALUES ({places})", found)
        cur.execute(f"ALTER TABLE webhook_deliveries ENABLE ALWAYS {_GUARD}")
        shift = begins - ORIGIN
        cur.executemany(
            "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id,"
            " fencing_token, http_status_code, latency_ms, error_message, detail, created_at)"
            " VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s)",
            [
                (
                    found["id"], row.seq, row.state, row.worker_id, row.fencing_token,
                    row.http_status_code, row.latency_ms, row.error_message,
                    None if row.detail is None else Jsonb(_shifted(row.detail, shift)),
                    row.created_at + shift,
                )
                for row in trail.rows
            ],
        )  # fmt: skip
    id_: UUID = found["id"]
    return id_


def _shifted(detail: Any, shift: timedelta) -> dict[str, object]:
    moved = dict(detail)
    if "due_at" in moved:
        moved["due_at"] = (datetime.fromisoformat(moved["due_at"]) + shift).isoformat()
    return moved


def refuse(
    conn: Connection[Any], delivery_id: UUID, worker: str, token: int, at: datetime,
    would_write: str = "DELIVERED",
) -> None:  # fmt: skip
    """Record a fenced write at that time."""
    conn.execute(
        "INSERT INTO webhook_fenced_writes (delivery_id, worker_id, fencing_token, would_write,"
        " noted_at) VALUES (%s, %s, %s, %s, %s)",
        (delivery_id, worker, token, would_write, at),
    )
