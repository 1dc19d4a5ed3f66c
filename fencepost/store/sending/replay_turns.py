"""A worker's turn at a replay: it counts outcomes, and tops up each subscription's part.

A part's deliveries pass through ``webhook_replay_queue``. They are listed there, handed over to the
claims as the endpoint has room, and removed once they have had an attempt. Those that a stopped
part has handed over in vain are withdrawn. Each statement serves all the parts that are due.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

import msgspec
from psycopg import Connection, sql

from fencepost.deliveries.probes import PROBE_INTERVAL
from fencepost.deliveries.replay_pacing import (
    AUTO_PAUSE_SAMPLE_SIZE,
    RECHECK_INTERVAL,
    Part,
    measure_reserve,
)
from fencepost.models import Replay
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_one, fetch_value
from fencepost.store.sending import bulk, replays
from fencepost.store.sending.backfills import run_backfill_batch
from fencepost.store.sending.bulk_batches import run_statement_skipping_refused

_SQL = load_named_statements("sending/replay_turns.sql")
_DELIVERY_HISTORY_SQL = load_named_statements("history/deliveries.sql")

MAX_DELIVERIES_PER_TURN: Final = 2000
"""How many deliveries a turn lists, and hands over. A pause must wait for it, about 0.1 s."""
MAX_DUE_PARTS_PER_TURN: Final = 500
_MAX_OUTCOMES_PER_TURN: Final = 50_000
_MAX_DROPPED_PER_TURN: Final = 50_000

_SAVED_FIELDS: Final = (
    "subscription_id", "listed", "requeued", "skipped", "sending", "delivered", "failed",
    "passed_on", "is_listed", "is_in_order", "recent", "paused_reason", "waits_for", "successes",
    "pace", "measured_seconds", "measured_at", "rate_used_until",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Turn:
    """What a turn has done."""

    replay: Replay
    paused: Mapping[UUID, str] = field(default_factory=dict)  # the reason for each subscription
    has_released: bool = False  # whether claims may find deliveries that they could not before
    has_more_now: bool = False
    reserve: float = math.inf  # see measure_reserve


def has_replay_work(conn: Connection[Any]) -> bool:
    """Return whether any replay needs turns, now or soon."""
    return bool(fetch_value(conn, _SQL.has_replay_work))


def lock_due_replay(conn: Connection[Any], after: UUID | None = None) -> Replay | None:
    """Lock and return the next replay that is due or has outcomes, and is not locked already."""
    query = sql.SQL(_SQL.lock_due_replay).format(columns=bulk.action_columns_sql(Replay, "r"))
    return fetch_one(conn, Replay, query, {"after": after or UUID(int=0)})


def run_turn(
    conn: Connection[Any], replay: Replay, *, worker_id: str, limit: int | None = None
) -> Turn:
    """Take a turn at a locked replay, in any state. It hands over at most ``limit`` deliveries."""
    conn.execute(_SQL.prefer_indexes)
    is_running = replay.state == "RUNNING"
    parts = _take_due_parts(conn, replay)
    paused = {}
    if is_running:
        for part in parts:
            part.measure()
        paused = _pause_failing_parts(conn, replay, parts, worker_id=worker_id)
        _top_up(conn, replay, parts, limit or MAX_DELIVERIES_PER_TURN)
        for part in parts:
            part.waits_for = None if part.paused_reason else part.find_wait()
    saved = _save(conn, replay, parts)
    # This comes last, so that it sees every delivery whose outcome the turn has taken.
    if saved.paused_parts or saved.state not in {"RUNNING", "DONE"}:
        conn.execute(_SQL.withdraw_stopped, {"replay_id": replay.id})
    return Turn(
        saved,
        paused,
        has_released=any(part.handed_over or part.is_in_order for part in parts),
        has_more_now=any(part.has_more_now for part in parts),
        reserve=measure_reserve(parts),
    )


def _take_due_parts(conn: Connection[Any], replay: Replay) -> Sequence[Part]:
    params = {
        "replay_id": replay.id,
        "is_running": replay.state == "RUNNING",
        "outcomes": _MAX_OUTCOMES_PER_TURN,
        "parts": MAX_DUE_PARTS_PER_TURN,
        "recent": AUTO_PAUSE_SAMPLE_SIZE,
        "failures": Replay.max_failures,
        "claims_rest": PROBE_INTERVAL,
    }
    return fetch_all(conn, Part, _SQL.take_due_parts, params)


def _pause_failing_parts(
    conn: Connection[Any], replay: Replay, parts: Sequence[Part], *, worker_id: str
) -> dict[UUID, str]:
    paused = {}
    for part in parts:
        if part.paused_reason is None and (reason := part.find_reason_to_pause()):
            part.paused_reason = paused[part.subscription_id] = reason
            part.has_more_now = True  # the next turn counts what this one withdraws
            write_audit_entry(
                conn,
                actor=f"worker {worker_id}",
                action="replay.pause",
                target=str(replay.id),
                params={"reason": reason, "subscription_id": str(part.subscription_id)},
            )
    return paused


def _top_up(conn: Connection[Any], replay: Replay, parts: Sequence[Part], limit: int) -> None:
    """Give each part that may send what its endpoint has room for."""
    rooms = []
    left = limit
    for part in (part for part in parts if part.may_send):
        room = part.count_room(replay.rate_per_second)
        if replay.is_backfill and not part.is_in_order:
            room -= part.on_hold  # a backfill cannot pass over the types that are on hold
        part.has_more_now = room > left
        if min(room, left) > 0:
            rooms.append((part, min(room, left)))
            left -= min(room, left)
    if replay.is_backfill:
        for part, room in rooms:
            if not part.queued:
                run_backfill_batch(conn, replay, part, room)
    else:
        replays.list_into_queue(conn, replay, _parts_to_list(parts, rooms), limit)
        for part in _parts_to_list(parts, rooms):
            part.has_more_now = True
    # In order, any delivery that a replay has not listed yet may be the first.
    ready = [
        (part, room)
        for part, room in rooms
        if part.queued and (part.is_listed or replay.is_backfill or not part.is_in_order)
    ]
    if ready:
        _hand_over(conn, replay, ready)


def _parts_to_list(parts: Sequence[Part], rooms: Sequence[tuple[Part, int]]) -> list[Part]:
    """Return the parts whose queue may lack what they should hand over next."""
    short = {part.subscription_id for part, room in rooms if part.queued < room or part.has_hold}
    return [
        part
        for part in parts
        if part.may_send
        and not part.is_listed
        and (part.is_in_order or part.subscription_id in short)
    ]


def _hand_over(conn: Connection[Any], replay: Replay, rooms: Sequence[tuple[Part, int]]) -> None:
    parts = {part.subscription_id: part for part, _ in rooms}
    params = {
        "replay_id": replay.id,
        "subs": list(parts),
        "rooms": [room for _, room in rooms],
        "are_in_order": [part.is_in_order for part in parts.values()],
        "actor": replay.started_by,
        "reason": replay.reason,
    }
    counts = run_statement_skipping_refused(
        conn,
        replay,
        _SQL.hand_over,
        params,
        select_sql=sql.SQL(_SQL.deliveries_to_hand_over_ctes),
        update_sql=sql.SQL(_DELIVERY_HISTORY_SQL.replay_ctes).format(guard=sql.SQL("true")),
    )
    if counts is None:  # deliveries were set aside, so the next try gets further
        for part in parts.values():
            part.has_more_now = True
    for subscription_id, handed_over, dropped in counts or ():
        part = parts[subscription_id]
        part.record_handover(handed_over, replay.rate_per_second)
        part.skipped += dropped
        part.has_more_now |= dropped > 0
    if stale := [id_ for id_, handed_over, dropped in counts or () if dropped and not handed_over]:
        ahead = {"subs": stale, "looks": max(1, MAX_DELIVERIES_PER_TURN // len(stale))}
        for subscription_id, dropped in conn.execute(_SQL.drop_changed, params | ahead):
            parts[subscription_id].skipped += dropped


def _save(conn: Connection[Any], replay: Replay, parts: Sequence[Part]) -> Replay:
    """Write the parts, and then the replay's counters and state, which follow from them."""
    is_ended = replay.state in {"CANCELLED", "FAILED"}
    rows = [
        {name: getattr(part, name) for name in _SAVED_FIELDS} | {"next_batch_at": part.next_look_at}
        for part in parts
    ]
    new_failures = [id_ for part in parts for id_ in part.new_failures]
    first_failures = list(dict.fromkeys([*replay.first_failures, *new_failures]))
    params = {
        "replay_id": replay.id,
        "parts": msgspec.json.encode(rows).decode(),
        "is_running": replay.state == "RUNNING",
        "is_ended": is_ended,
        "is_backfill": replay.is_backfill,
        "limit": _MAX_DROPPED_PER_TURN,
        "delivered": sum(part.new_delivered for part in parts),
        "failed": sum(part.new_failed for part in parts),
        "passed_on": sum(part.new_passed_on for part in parts),
        "first_failures": first_failures[: Replay.max_failures],
        "interval": RECHECK_INTERVAL,
    }
    if parts:
        conn.execute(_SQL.save_parts, params)
    dropped = conn.execute(_SQL.drop_queued, params).rowcount if is_ended else 0
    params["has_queued"] = dropped == _MAX_DROPPED_PER_TURN
    (saved,) = bulk.query_actions(conn, Replay, _SQL.save_replay, params)
    return saved
