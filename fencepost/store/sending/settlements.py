"""Recording how each lease ends, and which deliveries wait for a missing encryption key."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import args_row, scalar_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.states import Cause, Fact, State, move
from fencepost.models import MAX_ROWS_SAMPLED, ErrorClass, Lease, MissingEncryptionKeyBacklog
from fencepost.store import queries
from fencepost.store.configuration.subscriptions import with_automatic_stop
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bool_array,
    encode_bytea_array,
    encode_float_array,
    encode_jsonb_array,
    encode_text_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
)
from fencepost.store.rows import fetch_all
from fencepost.store.sending.gone import GoneEndpoint
from fencepost.store.sending.refused_rows import write_batch_bisecting
from fencepost.subscriptions.states import ChangeCause

_SQL = queries.load_named_statements("sending/settlements.sql")
_SETTLE_MANY = with_automatic_stop(_SQL.record_lease_outcomes, ChangeCause.GONE)
_PAUSE_GONE = with_automatic_stop(_SQL.pause_gone_subscriptions, ChangeCause.GONE)

_CAUSES_THAT_END_ATTEMPT = frozenset(
    {Cause.SUCCEED, Cause.RETRY, Cause.EXHAUST, Cause.REJECT, Cause.REFUSE}
)
_PLAIN_SUCCESS_FIELD_VALUES: Final = (State.ATTEMPTED, Cause.SUCCEED, None, None)

_MAX_MISSING_KEYS_LISTED: Final = 5
_MISSING_KEY_RECORD_TTL: Final = timedelta(hours=1)
"""How long to keep the record that a delivery's key is missing. Workers retry much sooner."""


@dataclass(slots=True)  # not frozen: one is built per delivery, and frozen ones are slow to build
class LeaseOutcome:
    """How a lease ends: with an attempt's outcome, or without a request.

    Attributes:
        state: the state that the holder expects, LEASED or ATTEMPTED.
        cause: SUCCEED, RETRY, EXHAUST or REJECT after a request. REFUSE, FILTER or RELEASE if no
            request was sent.
        delay: time until the delivery is due again, for RETRY and RELEASE only.
        detail: JSON stored with the outcome in the trail.
        response: the encrypted response, if it is to be stored.
        is_ours: the failure was local, so the attempt does not count.
        pauses: the response pauses the subscription.
        removes: the managed subscription that the response removes. It uses no attempt.
        was_aborted: the lease was lost while the request was open, and no response arrived.
        postponed_seconds: how long a success waited for a larger batch. Its trail row is dated
            back by that, so that the wait does not count as the receiver's time.
    """

    lease: Lease
    state: State
    cause: Cause
    delay: timedelta | None = None
    status: int | None = None
    latency_ms: int | None = None
    error: ErrorClass | None = None
    message: str | None = None
    detail: Mapping[str, object] = field(default_factory=dict)
    reason: str | None = None
    response: bytes | None = None
    is_ours: bool = False
    pauses: bool = False
    was_aborted: bool = False
    postponed_seconds: float = 0.0
    removes: GoneEndpoint | None = None


@dataclass(slots=True)
class OutcomeWriteResult:
    """The result of recording a LeaseOutcome. With no flag set, an earlier try had recorded it.

    Attributes:
        locked: another session has locked the row, so the write must be retried.
        fenced: the lease was lost, and the write was recorded as fenced.
        still_to_pause: a subscription for ``pause_after_410_gone``. This write could not pause it,
            because it was locked or already paused.
    """

    id: UUID
    token: int
    settled: bool = True
    locked: bool = False
    fenced: bool = False
    paused: bool = False
    still_to_pause: UUID | None = None


def record_lease_outcomes(
    conn: Connection[Any], settlements: Sequence[LeaseOutcome], *, worker_id: str
) -> list[OutcomeWriteResult]:
    """Record how each lease ends. Each write succeeds only if its lease is still held.

    State and trail are written by one idempotent statement that skips locked rows. A lost lease
    only adds a fenced write. Pass each lease at most once; batches of 100 to 400 are cheapest.
    """
    if not settlements or not all(map(is_plain_success, settlements)):
        return _write_lease_outcomes(conn, settlements, worker_id)
    leases = [item.lease for item in settlements]
    params = plain_success_params(settlements, worker_id)
    (written_indexes,) = fetch_all_with_raw_cursor(
        conn, _SQL.record_plain_successes, params, scalar_row
    )
    results = [OutcomeWriteResult(lease.delivery_id, lease.fencing_token) for lease in leases]
    if len(written_indexes) < len(leases):
        written = {leases[n] for n in written_indexes}
        missed = {n: item for n, item in enumerate(settlements) if item.lease not in written}
        missed_results = _write_lease_outcomes(conn, [*missed.values()], worker_id)
        for n, row in zip(missed, missed_results, strict=True):
            results[n] = row
    return results


def release_unused_leases(conn: Connection[Any], *, worker_id: str) -> None:
    """Release what the database says that a stopping worker has leased, but not attempted.

    The worker does not know of these leases if the reply to their claim was lost.
    """
    rows = conn.execute(_SQL.list_unused_leases, {"worker_id": worker_id})
    releases = [
        LeaseOutcome(Lease(*row), State.LEASED, Cause.RELEASE, timedelta(), reason="draining")
        for row in rows
    ]
    if releases:
        record_lease_outcomes(conn, releases, worker_id=worker_id)


def plain_success_params(settlements: Sequence[LeaseOutcome], worker_id: str) -> dict[str, object]:
    """Return the parameters of ``success_ctes``."""
    leases = [item.lease for item in settlements]
    return {
        "worker_id": worker_id,
        "numbers": encode_bigint_array(range(len(leases))),
        "ids": encode_uuid_array([lease.delivery_id for lease in leases]),
        "tokens": encode_bigint_array([lease.fencing_token for lease in leases]),
        "statuses": encode_bigint_array([item.status for item in settlements]),
        "latencies": encode_bigint_array([item.latency_ms for item in settlements]),
        "postponed": encode_float_array([item.postponed_seconds for item in settlements]),
        "details": Jsonb([item.detail for item in settlements], queries.to_json_bytes),
    }


def is_plain_success(outcome: LeaseOutcome) -> bool:
    """Return whether an outcome is a success with neither a response nor a message to store."""
    return (
        outcome.state,
        outcome.cause,
        outcome.response,
        outcome.message,
    ) == _PLAIN_SUCCESS_FIELD_VALUES


def _write_lease_outcomes(
    conn: Connection[Any], settlements: Sequence[LeaseOutcome], worker_id: str
) -> list[OutcomeWriteResult]:
    params = {
        "worker_id": worker_id,
        "ids": encode_uuid_array(item.lease.delivery_id for item in settlements),
        "tokens": encode_bigint_array(item.lease.fencing_token for item in settlements),
        **_transition_params(settlements),
        **_attempt_result_sql_params(settlements),
    }
    rows = fetch_all_with_raw_cursor(conn, _SETTLE_MANY, params, args_row(OutcomeWriteResult))
    by_lease = {(row.id, row.token): row for row in rows}
    return [by_lease[item.lease.delivery_id, item.lease.fencing_token] for item in settlements]


def _transition_params(settlements: Sequence[LeaseOutcome]) -> dict[str, object]:
    """Return the arrays that say where each delivery moves, and when it is due again."""
    transitions = [move(item.state, item.cause) for item in settlements]
    first_rows = (transition.rows[0] for transition in transitions)
    delays = (None if item.delay is None else item.delay.total_seconds() for item in settlements)
    intended_writes = (
        "heartbeat" if item.was_aborted else transition.to
        for item, transition in zip(settlements, transitions, strict=True)
    )
    return {
        "from_states": encode_text_array(item.state for item in settlements),
        "to_states": encode_text_array(transition.to for transition in transitions),
        "facts": encode_text_array(row if isinstance(row, Fact) else None for row in first_rows),
        "is_outcomes": encode_bool_array(
            item.cause in _CAUSES_THAT_END_ATTEMPT for item in settlements
        ),
        "delays": encode_float_array(delays),
        "postponed": encode_float_array(item.postponed_seconds for item in settlements),
        "refunds": encode_bigint_array(item.is_ours or bool(item.removes) for item in settlements),
        "pauses": encode_bool_array(item.pauses for item in settlements),
        "notes": encode_text_array(intended_writes),
    }


def _attempt_result_sql_params(settlements: Sequence[LeaseOutcome]) -> dict[str, object]:
    """Return the arrays that say what each attempt got, or why none was made."""
    return {
        "statuses": encode_bigint_array(item.status for item in settlements),
        "latencies": encode_bigint_array(item.latency_ms for item in settlements),
        "errors": encode_text_array(item.error for item in settlements),
        "messages": encode_text_array(item.message for item in settlements),
        "details": encode_jsonb_array(_trail_row_detail(item) for item in settlements),
        "reasons": encode_text_array(item.reason for item in settlements),
        "responses": encode_bytea_array(item.response for item in settlements),
    }


def _trail_row_detail(outcome: LeaseOutcome) -> Mapping[str, object]:
    detail: dict[str, object] = {}
    if outcome.error is not None:
        detail["class"] = detail["code"] = outcome.error
    if outcome.cause is Cause.RELEASE:
        detail["reason"] = outcome.reason
    return {**detail, **outcome.detail} if detail else outcome.detail


def pause_after_410_gone(
    conn: Connection[Any], ids: Collection[UUID], *, worker_id: str
) -> set[UUID]:
    """Pause subscriptions that returned 410 Gone. Return the ids that a lock kept from pausing."""
    with conn.cursor(row_factory=scalar_row) as cur:
        rows = cur.execute(_PAUSE_GONE, {"worker_id": worker_id, "ids": list(ids)})
        return set(rows.fetchall())


def record_missing_encryption_keys(conn: Connection[Any], reasons: Mapping[UUID, str]) -> None:
    """Record, for each delivery that could not be sent, which encryption key is missing."""

    def write_batch(ids: Sequence[UUID]) -> Sequence[UUID]:
        conn.execute(
            _SQL.record_missing_encryption_keys,
            {"ids": list(ids), "whys": [reasons[id_] for id_ in ids]},
        )
        return ids

    # Skip any row that the database refuses to write: the delivery's trail also names the missing
    # encryption key.
    write_batch_bisecting(conn, list(reasons), write_batch)


def read_missing_encryption_keys(conn: Connection[Any]) -> Sequence[MissingEncryptionKeyBacklog]:
    """Return the few missing keys that block the most deliveries."""
    return fetch_all(
        conn,
        MissingEncryptionKeyBacklog,
        _SQL.read_missing_encryption_keys,
        {"maximum": MAX_ROWS_SAMPLED + 1, "few": _MAX_MISSING_KEYS_LISTED},
    )


def prune_missing_key_records(conn: Connection[Any]) -> bool:
    """Delete a batch of old missing-key records, whose deliveries were sent or discarded."""
    return delete_batch(conn, _SQL.prune_missing_key_records, after=_MISSING_KEY_RECORD_TTL)
