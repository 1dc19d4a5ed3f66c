"""Bulk replays, backfills and discards: drafted with exact counts, started, then run in batches.

Functions that write need the caller's transaction, and add their audit log entries to it. Functions
that look up a bulk action by id raise NotFoundError if it does not exist.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Any, Final, Literal, LiteralString, TypeVar, cast
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row, tuple_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import (
    FILTER_PARAMETERS,
    DeliveryFilter,
    format_time_bound,
    parse_time_bound,
)
from fencepost.deliveries.holds import FIRST_REVISION
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.states import State
from fencepost.deliveries.unsent import UnsentScope, is_of_unsent
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.events import glob_to_sql_like
from fencepost.ids import uuid7_timestamp
from fencepost.models import (
    MAX_REPLAY_RATE_PER_SECOND,
    BulkAction,
    Discard,
    Replay,
    Subscription,
    SubscriptionReplayProgress,
)
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.health.account_conditions import passed_by_fragments
from fencepost.store.history.audit import (
    require_transaction,
    validate_action_reason,
    write_audit_entry,
)
from fencepost.store.history.deliveries import count_deliveries_up_to_cap, discard_sql_params
from fencepost.store.lists import (
    fetch_column,
    fetch_page,
    fetch_value,
    filter_to_sql,
    force_index_order,
    read_database_time,
    resolve_relative_times,
)
from fencepost.store.queries import load_named_statements
from fencepost.store.sending import refused_rows, unsent

_SQL = load_named_statements("sending/bulk.sql")
_DELIVERY_HISTORY_SQL = load_named_statements("history/deliveries.sql")
_PAGING_SQL_FILE = load_named_statements("lists.sql")

DRAFT_LIFETIME: Final = timedelta(minutes=15)

MAX_REFUSALS_PER_ACTION: Final = 10_000
"""The most deliveries that a bulk action skips after database errors, before the action fails."""

MAX_REPLAY_PARTS_LISTED: Final = 20
"""How many parts (one per subscription) of a replay are listed. A replay may have thousands."""

MAX_REPLAY_BATCH_SIZE: Final = 2000
"""The most deliveries in a replay's batch. That takes about 80 ms, which a pause must wait for."""

DISCARD_BATCH_SIZE: Final = 500
OUTCOMES_PER_BATCH: Final = 50_000

BACKFILL_EVENTS_PER_BATCH: Final = 1000
"""How many events one batch of a backfill scans for missing deliveries."""

FAILED_SINCE_FILTER_KEY: Final = "failed_since"
MISSED_SINCE_FILTER_KEY: Final = "missed_since"
"""Keys of bulk actions' stored filters only. ``MISSED_SINCE_FILTER_KEY`` marks a backfill."""
_PASSED_BY_FILTER_KEY: Final = "passed_by"
_IS_MISDATED: Final = _SQL.is_event_misdated.format(
    misdated_events_query=_SQL.misdated_events_query
)
_PASSED_BY_REVISION: Final = "0108"
_PASSED_BY_FRAGMENTS: Final = passed_by_fragments("%(drafted_patterns)s::text[]")

AUTO_PAUSE_SAMPLE_SIZE: Final = 50
AUTO_PAUSE_MAX_FAILURES: Final = 40
"""A replay pauses itself when more than this many attempts in its latest sample have failed."""

PauseResumeOrCancel = Literal["pause", "resume", "cancel"]
"""What an operator can do to a bulk action. Only replays can be paused and resumed."""

STATE_CHANGE_BY_COMMAND: Final[
    Mapping[PauseResumeOrCancel, tuple[list[str], Mapping[str, object]]]
] = {
    "pause": (["RUNNING"], {"state": "PAUSED"}),
    # Resuming clears the "recent" attempt outcomes, so old failures cannot pause the replay again.
    "resume": (["PAUSED"], {"state": "RUNNING", "paused_reason": None, "recent": []}),
    "cancel": (["DRAFT", "RUNNING", "PAUSED"], {"state": "CANCELLED"}),
}
"""For pause, resume and cancel: the states that allow it, and the column values that it sets."""

ActionT = TypeVar("ActionT", bound=BulkAction)


@cache
def action_columns_sql(kind: type[BulkAction], table: str | None = None) -> sql.Composed:
    """Return the SELECT list for a replay or discard, optionally qualified by a table name."""
    qualifier = () if table is None else (table,)
    column = partial(sql.Identifier, *qualifier)
    mask_unless_own = partial(
        sql.SQL(_SQL.column_masked_unless_own).format,
        id=column("id"),
        started_at=column("started_at"),
    )
    masked_columns = {
        "failure": sql.SQL(_SQL.masked_failure_column).format(column("failure")),
        "reason": mask_unless_own(column=column("reason"), other=None, name=sql.SQL("reason")),
        "started_by": mask_unless_own(
            column=column("started_by"), other="an operator", name=sql.SQL("started_by")
        ),
    }
    names = (each.name for each in fields(kind) if each.name != "portions")
    return sql.SQL(", ").join(masked_columns.get(name, column(name)) for name in names)


def get_bulk_action(conn: Connection[Any], kind: type[ActionT], id_: UUID) -> ActionT:
    """Return a bulk action."""
    return _query_action_or_raise(conn, kind, id_, _SQL.get_bulk_action)


def get_actions(
    conn: Connection[Any], kind: type[ActionT], ids: Sequence[UUID]
) -> Sequence[ActionT]:
    """Return the bulk actions with these ids, leaving out ids that do not exist."""
    return _query_actions(conn, kind, _SQL.get_actions, {"ids": list(ids)})


def list_running_actions(
    conn: Connection[Any], kind: type[ActionT], maximum: int
) -> Sequence[ActionT]:
    """List the bulk actions that are running or have paused themselves, the oldest first."""
    is_stuck = sql.SQL(_SQL.is_paused_automatically if kind.thing == "replay" else "false")
    return _query_actions(
        conn,
        kind,
        _SQL.list_running_actions,
        {"maximum": maximum},
        is_paused_automatically=is_stuck,
    )


def list_non_draft_actions(
    conn: Connection[Any],
    kind: type[ActionT],
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[ActionT]:
    """List the bulk actions of a kind, the newest first, without drafts."""
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_non_draft_actions),
        {},
        row_factory=class_row(kind),
        position=lambda row: KeysetPosition(row.id),
        limit=limit,
        after=after,
        before=before,
        parts={"columns": action_columns_sql(kind), "table": _action_table_identifier(kind)},
    )


def lock_action(conn: Connection[Any], kind: type[ActionT], id_: UUID) -> ActionT:
    """Return a bulk action, locked against changes and batches until the transaction ends."""
    require_transaction(conn)
    return _query_action_or_raise(conn, kind, id_, _SQL.lock_action)


def draft_action(
    conn: Connection[Any],
    kind: type[ActionT],
    statement: LiteralString,
    scope: DeliveryFilter,
    *,
    actor: str,
    reason: str | None,
    failed_since: datetime | None = None,
    original: UUID | None = None,
    portion_of: UUID | None = None,
    **terms: object,
) -> ActionT:
    """Count the deliveries in ``scope`` and store a draft, without changing any of them.

    A scope without ``state`` means the DLQ. ``reason`` may be left until the start, and ``terms``
    are extra parameters for ``statement``. ``original`` is the replay that a redraft comes from.
    With ``portion_of``, the draft is this node's portion of that action; see
    ``store_counts_per_node``.
    """
    require_transaction(conn)
    _check_workers_support_filter(conn, scope)
    scope = _strip_plaintext_reference(
        conn, resolve_relative_times(conn, scope.with_dlq_as_default_state())
    )
    period: list[str] = []
    if failed_since:
        period = format_time_bound(failed_since) + format_time_bound(scope.until)
    conditions, params = _filter_and_period_to_sql(scope, period)
    if original is not None:
        conditions = sql.SQL(_SQL.is_unchanged_since_original_draft).format(conditions=conditions)
    period_filter = {FAILED_SINCE_FILTER_KEY: period} if period else {}
    params |= {
        "filter": Jsonb(scope.to_json() | period_filter),
        "reason": validate_action_reason(reason),
        "actor": actor,
        "original": original,
        **terms,
    }
    return _store_draft(conn, kind, statement, params, portion_of, conditions=conditions)


def _check_workers_support_filter(conn: Connection[Any], scope: DeliveryFilter) -> None:
    for name in scope.to_params():
        required_revision = FILTER_PARAMETERS[name].since
        if required_revision and _is_any_worker_older(conn, required_revision):
            raise ConflictError(
                f"A worker that is still running does not know the filter {name}."
                " Select by subscription and time until all workers are upgraded."
            )


def _is_any_worker_older(conn: Connection[Any], revision: str) -> bool:
    oldest = fetch_value(conn, _SQL.read_oldest_worker_revision)
    return bool(oldest and oldest < revision)


def _store_draft(
    conn: Connection[Any],
    kind: type[ActionT],
    statement: LiteralString,
    params: Mapping[str, Any],
    portion_of: UUID | None,
    **parts: sql.Composable,
) -> ActionT:
    lifetime = DRAFT_LIFETIME if portion_of is None else timedelta(0)
    params = {**params, "portion_of": portion_of, "life": lifetime}
    (action,) = _query_actions(conn, kind, statement, params, **parts)
    if portion_of is None:
        audit_action(conn, action, "draft", actor=params["actor"], affected=0)
    else:
        _check_tenant_not_moving(conn, action)
    return action


def _filter_and_period_to_sql(
    scope: DeliveryFilter, period: Sequence[str]
) -> tuple[sql.Composed, dict[str, Any]]:
    """Return the SQL conditions for a scope, and for the ``period`` in which deliveries failed.

    ``period`` is a start and an optional end. With an end, ``scope.until`` limits when the event
    was published. A draft stored by version 0.3.0 has no end, and ``scope.until`` keeps its usual
    meaning, so that the replay sends no more than the draft counted.
    """
    if not period:
        return filter_to_sql(scope)
    since, *end = map(datetime.fromisoformat, period)
    delivery_filter = replace(scope, until=None) if end else scope
    conditions, params = filter_to_sql(delivery_filter)
    conditions = sql.SQL(_SQL.failed_since_condition).format(conditions=conditions)
    if end:
        conditions = sql.SQL(_SQL.published_before_condition).format(conditions=conditions)
    return conditions, params | {FAILED_SINCE_FILTER_KEY: since, "published_before": scope.until}


def read_time_in_stored_filter(
    stored_filter: Mapping[str, list[str]], name: str
) -> datetime | None:
    """Return a time from a bulk action's filter."""
    return datetime.fromisoformat(stored_filter[name][0]) if name in stored_filter else None


def parse_past_time(conn: Connection[Any], name: str, text: str) -> datetime:
    """Parse a timestamp or a relative time, or raise InvalidInputError if it is in the future."""
    now = read_database_time(conn)
    bound = parse_time_bound(name, text)
    if isinstance(bound, timedelta):
        return now - bound
    if bound is None or bound > now:
        raise InvalidInputError(name, f"{name} must not be in the future")
    return bound


def _strip_plaintext_reference(conn: Connection[Any], scope: DeliveryFilter) -> DeliveryFilter:
    """Drop the search text ``q`` unless it matches an id or an idempotency key.

    Otherwise the text may be a reference, which a draft must not store in plaintext.
    """
    if scope.q is None:
        return scope
    by_text = replace(scope, ref_hash=())
    # The zero UUID is a hash that matches no reference.
    by_hash = replace(scope, q=None, ref_hash=scope.ref_hash or (UUID(int=0),))
    if not count_deliveries_up_to_cap(conn, by_text, 0):
        return by_hash
    return scope if count_deliveries_up_to_cap(conn, by_hash, 0) else by_text


def _delivery_filter_of(action: BulkAction) -> DeliveryFilter:
    """Return a bulk action's filter, limited to its tenant because workers see all tenants."""
    scope = DeliveryFilter.from_json(
        {name: values for name, values in action.filter.items() if name != FAILED_SINCE_FILTER_KEY}
    )
    return scope if action.tenant is None else replace(scope, tenant=(action.tenant,))


def start_action(
    conn: Connection[Any],
    kind: type[ActionT],
    id_: UUID,
    *,
    actor: str,
    reason: str | None = None,
    confirm: int | None = None,
    cleared: Sequence[str] = (),
    whole: ActionT | None = None,
    **terms: object,
) -> ActionT:
    """Start a drafted bulk action. Starting it again with the same values does nothing.

    ``reason`` and the columns in ``terms`` override the draft's values unless they are None.
    The columns in ``cleared`` are set to NULL. In a fleet, ``whole`` is the action summed over all
    nodes, and the draft is this node's portion of it.

    Raises:
        ConflictError: the draft is expired, cancelled or empty, or was started with other values.
        InvalidInputError: there is no reason, or ``confirm`` differs from the eligible count.
    """
    terms["reason"] = validate_action_reason(reason)
    action = lock_action(conn, kind, id_)
    overrides: dict[str, Any] = {name: each for name, each in terms.items() if each is not None}
    overrides |= dict.fromkeys(cleared)
    requested_action = replace(action, **overrides)
    whole = whole or action
    if confirm is not None and confirm != whole.eligible:
        raise InvalidInputError("confirm", f"confirm must be {whole.eligible}, the eligible count")
    if action.state != "DRAFT":
        if requested_action != action or action.state == "CANCELLED":
            raise ConflictError(
                f"{_action_kind_and_id(action)} is {action.state}; draft a new one."
            )
        return action
    if min(action.expires_at, whole.expires_at) <= read_database_time(conn):
        raise ConflictError(f"The draft {id_} has expired; draft a new one, with new counts.")
    if is_of_unsent(action):
        _check_workers_know_unsent(conn)
    elif not action.eligible:
        raise ConflictError(
            f"The draft {id_} has nothing to {kind.thing}: of {whole.matched} deliveries that"
            " match its filter none is eligible."
        )
    if requested_action.reason is None:
        raise InvalidInputError("reason", f"reason is required: say why you {kind.thing} these")
    _check_tenant_not_moving(conn, action)
    started = _update_action(
        conn, action, _SQL.start_action, {"state": "RUNNING", **overrides}, actor=actor
    )
    # Fill in started_by and reason: queries hide both from a tenant until the start is in its audit
    # log, and that entry is not written yet.
    started = replace(started, started_by=actor, reason=requested_action.reason)
    audited_action = replace(
        started, filter=whole.filter, eligible=whole.eligible, nodes=whole.nodes
    )
    audit_action(conn, audited_action, "start", actor=actor, affected=whole.eligible)
    return started


def pause_resume_or_cancel(
    conn: Connection[Any], kind: type[ActionT], id_: UUID, verb: PauseResumeOrCancel, *, actor: str
) -> ActionT:
    """Pause, resume or cancel a bulk action from its next batch on. This is idempotent.

    Raises:
        ConflictError: the action's state does not allow the change.
    """
    from_states, values = STATE_CHANGE_BY_COMMAND[verb]
    action = lock_action(conn, kind, id_)
    if action.state == values["state"]:
        return action
    updated_action = _update_action(
        conn, action, _SQL.pause_resume_or_cancel, values, from_states=from_states
    )
    audit_action(conn, updated_action, verb, actor=actor, affected=updated_action.remaining)
    return updated_action


def unchanged_since_draft_sql(kind: type[BulkAction]) -> sql.Composed:
    """Return the SQL condition that a delivery has not changed state since the draft was made.

    The statement that embeds it must have the parameter ``replay_id`` or ``discard_id``.
    """
    return sql.SQL(_SQL.is_unchanged_since_draft).format(
        table=_action_table_identifier(kind), id=sql.Placeholder(f"{kind.thing}_id")
    )


def run_batch_skipping_refused(
    conn: Connection[Any],
    action: ActionT,
    statement: LiteralString,
    params: Mapping[str, object],
    *,
    select_sql: sql.Composable,
    update_sql: sql.Composable,
) -> ActionT:
    """Run a batch of a locked bulk action. If some deliveries make the batch fail, set them aside.

    A delivery that the database refuses counts as skipped. A locked one is retried once it is free.
    The two keyword arguments are the parts of ``statement`` that select and update the deliveries.

    Raises:
        ConflictError: the action is no longer running.
        psycopg.Error: the batch failed, and no delivery is to blame.
    """
    query = sql.SQL(statement).format(
        columns=action_columns_sql(type(action), "r"),
        picked_ctes=select_sql,
        transition_ctes=update_sql,
    )
    try:
        with conn.transaction(), conn.cursor(row_factory=class_row(type(action))) as cur:
            updated_action = cur.execute(query, params).fetchone()
            if updated_action is None:
                raise ConflictError(f"{_action_kind_and_id(action)} is not running any more.")
            return updated_action
    except psycopg.errors.QueryCanceled:
        raise
    except psycopg.Error as error:
        if refused_rows.is_server_or_network_error(conn, error):
            raise
        if not _skip_locked_or_refused_rows(conn, action, params, select_sql, update_sql):
            raise
    return action


def _skip_locked_or_refused_rows(
    conn: Connection[Any],
    action: BulkAction,
    params: Mapping[str, object],
    select_sql: sql.Composable,
    update_sql: sql.Composable,
) -> bool:
    """Record the locked and refused deliveries of a batch, and return whether there are any."""
    trial = sql.SQL(_SQL.try_transitions).format(transition_ctes=update_sql)
    with conn.transaction(force_rollback=True), conn.cursor(row_factory=scalar_row) as cur:
        skipped_count = (
            cur.execute(_SQL.count_refused_rows_of_action, {"id": action.id}).fetchone() or 0
        )
        if skipped_count >= MAX_REFUSALS_PER_ACTION:
            return False
        refused_rows.set_short_lock_timeout(conn)
        ids = cur.execute(
            sql.SQL(_SQL.read_picked_delivery_ids).format(picked_ctes=select_sql), params
        ).fetchall()
        unlocked_ids = cur.execute(_SQL.try_lock_deliveries, {"ids": ids}).fetchall()
        _, failed = refused_rows.write_batch_bisecting(
            conn,
            unlocked_ids,
            lambda part: cur.execute(trial, {**params, "ids": list(part)}).fetchall(),
        )
    locked_ids = list(set(ids) - set(unlocked_ids))
    errors = {id_: error for id_, error in failed if not refused_rows.is_transient_error(error)}
    errors |= dict.fromkeys(locked_ids, psycopg.Error("locked by another session"))
    refused_rows.record_database_refusals(
        conn, cast("refused_rows.WriteStepName", action.thing), errors
    )
    conn.execute(
        _SQL.skip_rows_in_action,
        {"id": action.id, "step": action.thing, "ids": list(errors), "locked": locked_ids},
    )
    return bool(errors)


def mark_action_failed(conn: Connection[Any], action: BulkAction, failure: str) -> None:
    """Mark a running bulk action as FAILED."""
    query = sql.SQL(_SQL.mark_action_failed).format(table=_action_table_identifier(type(action)))
    conn.execute(query, {"id": action.id, "failure": failure})


def _query_action_or_raise(
    conn: Connection[Any], kind: type[ActionT], id_: UUID, statement: LiteralString
) -> ActionT:
    for action in _query_actions(conn, kind, statement, {"id": id_}):
        return action
    raise NotFoundError(f"There is no {kind.thing} {id_}.")


def _update_action(
    conn: Connection[Any],
    action: ActionT,
    statement: LiteralString,
    values: Mapping[str, object],
    **params: object,
) -> ActionT:
    assignments = sql.SQL(", ").join(
        sql.SQL("{} = {}").format(sql.Identifier(name), sql.Placeholder(name)) for name in values
    )
    params |= {"id": action.id, **values}
    for updated_action in _query_actions(conn, type(action), statement, params, values=assignments):
        return updated_action
    raise wrong_action_state_error(action)


def wrong_action_state_error(action: BulkAction) -> ConflictError:
    """Return the error for a start, pause, resume or cancel that the action's state forbids."""
    state = "still a draft" if action.state == "DRAFT" else action.state.lower()
    advice = " Start a new one for the rest." if action.state == "CANCELLED" else ""
    return ConflictError(f"Nothing was changed, because this {action.thing} is {state}.{advice}")


def _query_actions(
    conn: Connection[Any],
    kind: type[ActionT],
    statement: LiteralString,
    params: Mapping[str, object],
    **parts: sql.Composable,
) -> Sequence[ActionT]:
    query = sql.SQL(statement).format(
        table=_action_table_identifier(kind), columns=action_columns_sql(kind), **parts
    )
    with conn.cursor(row_factory=class_row(kind)) as cur:
        return cur.execute(query, params).fetchall()


def _action_table_identifier(kind: type[BulkAction]) -> sql.Identifier:
    return sql.Identifier(f"webhook_{kind.thing}s")


def _action_kind_and_id(action: BulkAction) -> str:
    return f"{action.thing.capitalize()} {action.id}"


def audit_action(
    conn: Connection[Any],
    action: BulkAction,
    verb: str,
    *,
    actor: str,
    affected: int,
    nodes: Sequence[str] = (),
) -> None:
    """Add an audit log entry. ``nodes`` defaults to every node that has eligible deliveries."""
    params = {"filter": action.filter, "reason": action.reason, **action.kind_specific_options}
    if action.nodes and action.tenant is None:  # hide node names from tenants' audit logs
        params["nodes"] = list(nodes) or sorted(name for name, n in action.nodes.items() if n)
        if action.nodes_left_out_of_draft:
            params["nodes_left_out"] = action.nodes_left_out_of_draft
    write_audit_entry(
        conn,
        actor=actor,
        action=f"{action.thing}.{verb}",
        target=str(action.id),
        params={**params, "eligible": action.eligible},
        affected=affected,
    )


# Drafting and starting replays


@dataclass(frozen=True, slots=True)
class ReplayPartsSummary:
    """Summary of a replay's parts, of which there is one per subscription.

    Attributes:
        count: the number of parts. A part that spans several nodes counts as this node's fraction.
        largest: the most eligible deliveries in any part.
        longest: the most deliveries left to requeue in any part, which determines the end time.
    """

    count: float
    largest: int
    longest: int


def draft_replay(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool = False,
    actor: str,
    failed_since: datetime | None = None,
    portion_of: UUID | None = None,
) -> Replay:
    """Draft a replay. ``rate`` is per second and subscription; None means full speed.

    A delivery is eligible if its state allows a replay, its subscription and payload still exist,
    and it is not already waiting to be replayed. Discarded ones need ``discarded=1`` in the scope.
    The order is by time of entering the DLQ, or else of creation. ``failed_since`` selects the dead
    letters and waiting retries whose last failure is that recent, however old they are.

    Raises:
        InvalidInputError: the reason or the rate is invalid.
    """
    if failed_since is not None:
        scope = replace(scope, state=(State.DLQ, State.RETRIED), discarded=False)
    return draft_action(
        conn,
        Replay,
        _SQL.draft_replay,
        scope,
        actor=actor,
        reason=reason,
        failed_since=failed_since,
        portion_of=portion_of,
        rate=validate_replay_rate(rate),
        is_newest_first=newest_first,
        with_discarded=bool(scope.discarded),
    )


def redraft_replay(
    conn: Connection[Any],
    replay_id: UUID,
    *,
    actor: str,
    without_delivered: bool = False,
    portion_of: UUID | None = None,
) -> Replay:
    """Draft what a stopped or unstarted replay has not requeued yet, with the same settings.

    The new draft keeps the original's snapshot. That excludes every delivery that was requeued,
    even if it failed again, and every delivery that began to match later. The exception is
    ``without_delivered`` on a first draft that never started: it takes a new snapshot, so that a
    retry that has failed in the meantime is still included.

    Raises:
        ConflictError: the replay is running, paused or done.
    """
    original = get_bulk_action(conn, Replay, replay_id)
    check_can_redraft(original)
    if MISSED_SINCE_FILTER_KEY in original.filter:
        return redraft_backfill(conn, original, actor=actor, portion_of=portion_of)
    scope = _delivery_filter_of(original)
    if without_delivered and State.DELIVERED in scope.state:
        states: tuple[State, ...] = tuple(
            state for state in scope.state if state is not State.DELIVERED
        )
        # Removing DELIVERED must not change how the filter is read: a replay with no states, or the
        # DLQ alone, selects dead letters by when they died. So pad the list with RECEIVED, a state
        # that no delivery stays in.
        is_ambiguous = states in ((), (State.DLQ,))
        if is_ambiguous:
            states = (State.RECEIVED, *states)
        scope = replace(scope, state=states)
    is_first_draft = original.started_at is None and not is_redraft(original)
    needs_new_snapshot = without_delivered and is_first_draft
    return draft_action(
        conn,
        Replay,
        _SQL.draft_replay,
        scope,
        actor=actor,
        reason=original.reason,
        failed_since=read_time_in_stored_filter(original.filter, FAILED_SINCE_FILTER_KEY),
        original=None if needs_new_snapshot else original.id,
        portion_of=portion_of,
        rate=original.rate_per_second,
        is_newest_first=original.is_newest_first,
        with_discarded=bool(scope.discarded),
    )


def check_can_redraft(replay: Replay) -> None:
    """Raise ConflictError unless a replay can be redrafted."""
    if replay.state not in ("DRAFT", "CANCELLED", "FAILED"):
        raise ConflictError(
            f"{_action_kind_and_id(replay)} is {replay.state}; only a stopped replay can be"
            " continued."
        )


def is_redraft(action: BulkAction) -> bool:
    """Return whether a replay is a redraft, which copies its original's snapshot and created_at."""
    if action.nodes:  # in a fleet, the id's time and created_at may come from different clocks
        return action.expires_at - action.created_at > DRAFT_LIFETIME
    return action.created_at < uuid7_timestamp(action.id)


def list_replay_parts(
    conn: Connection[Any], replay_id: UUID, *, limit: int = MAX_REPLAY_PARTS_LISTED
) -> Sequence[SubscriptionReplayProgress]:
    """List a replay's parts, largest first."""
    with conn.cursor(row_factory=class_row(SubscriptionReplayProgress)) as cur:
        return cur.execute(_SQL.list_replay_parts, {"id": replay_id, "limit": limit}).fetchall()


def summarize_replay_parts(conn: Connection[Any], replay_id: UUID) -> ReplayPartsSummary:
    """Return the number and size of a replay's parts."""
    with conn.cursor(row_factory=class_row(ReplayPartsSummary)) as cur:
        summary = cur.execute(_SQL.summarize_replay_parts, {"id": replay_id}).fetchone()
        return summary or ReplayPartsSummary(0, 0, 0)


def start_replay(
    conn: Connection[Any],
    replay_id: UUID,
    *,
    actor: str,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool | None = None,
    confirm: int | None = None,
    is_unlimited: bool = False,
    whole: Replay | None = None,
) -> Replay:
    """Start a drafted replay, optionally with another order, another rate or no rate limit."""
    if newest_first and MISSED_SINCE_FILTER_KEY in get_bulk_action(conn, Replay, replay_id).filter:
        raise InvalidInputError("order", "order must be oldest_first for a backfill")
    return start_action(
        conn,
        Replay,
        replay_id,
        actor=actor,
        reason=reason,
        confirm=confirm,
        whole=whole,
        cleared=["rate_per_second"] if is_unlimited else [],
        rate_per_second=validate_replay_rate(rate),
        is_newest_first=newest_first,
    )


def validate_replay_rate(rate: object) -> float | None:
    """Validate an optional replay rate."""
    if rate is None:
        return None
    if isinstance(rate, bool) or not isinstance(rate, int | float):
        raise InvalidInputError("rate_per_second", "rate_per_second must be a number")
    if not (math.isfinite(rate) and 0 < rate <= MAX_REPLAY_RATE_PER_SECOND):
        raise InvalidInputError(
            "rate_per_second",
            f"rate_per_second must be above 0 and at most {MAX_REPLAY_RATE_PER_SECOND:.0f}",
        )
    return float(rate)


# Running replays


@dataclass(frozen=True, slots=True)
class ReplayPollResult:
    """When the next replay batch is due, and whether replays' counters need updating."""

    due_in: float | None  # seconds until the next batch, or None if no replay is running
    has_outcomes: bool  # update_replay_counters has outcomes of replayed deliveries to count


@dataclass(frozen=True, slots=True)
class _ReplayPartCursor:
    subscription_id: UUID
    last_at: datetime | None
    last_id: UUID | None
    fraction: float


def read_pending_replay_work(conn: Connection[Any]) -> ReplayPollResult:
    """Return when the next replay batch is due, and whether replays' counters need updating."""
    with conn.cursor(row_factory=class_row(ReplayPollResult)) as cur:
        return cur.execute(_SQL.read_pending_replay_work).fetchone() or ReplayPollResult(
            None, has_outcomes=False
        )


def has_live_traffic(conn: Connection[Any]) -> bool:
    """Return whether an event was published in the last seconds."""
    return bool(fetch_value(conn, _SQL.has_live_traffic))


def lock_due_replay(conn: Connection[Any]) -> Replay | None:
    """Lock and return the most overdue running replay that is not locked already."""
    query = sql.SQL(_SQL.lock_due_replay).format(columns=action_columns_sql(Replay, "r"))
    with conn.cursor(row_factory=class_row(Replay)) as cur:
        return cur.execute(query).fetchone()


def run_replay_batch(
    conn: Connection[Any],
    replay: Replay,
    limit: int | None = None,
    *,
    maximum: int = MAX_REPLAY_BATCH_SIZE,
) -> Replay:
    """Requeue one subscription's next batch, in the transaction of ``lock_due_replay``.

    Deliveries that changed state since the draft or can no longer be sent are skipped. Returns the
    updated replay, which is unchanged if no part is due or ``run_batch_skipping_refused`` set
    deliveries aside.
    """
    with conn.cursor(row_factory=class_row(_ReplayPartCursor)) as cur:
        part = cur.execute(_SQL.read_next_due_replay_part, {"replay_id": replay.id}).fetchone()
    if part is None:
        return replay
    limit = limit or min(maximum, _replay_batch_size(replay, part))
    if MISSED_SINCE_FILTER_KEY in replay.filter:
        return _run_backfill_batch(conn, replay, part, limit)
    part_params = {"replay_id": replay.id, "subscription_id": part.subscription_id}
    if conn.execute(_SQL.restart_replay_scan, part_params).rowcount:
        part = replace(part, last_at=None, last_id=None)
    scope = _delivery_filter_of(replay)
    period = replay.filter.get(FAILED_SINCE_FILTER_KEY, ())
    conditions, params = _filter_and_period_to_sql(scope, period)
    # If the replay is limited to deliveries that failed in a period, bound the scan by all its
    # conditions. It can then use the indexes of failed deliveries, instead of reading everything
    # that was delivered.
    scan_conditions = conditions if period else filter_to_sql(_filter_for_index_scan(scope))[0]
    guard = unchanged_since_draft_sql(Replay)
    select_sql = sql.SQL(_SQL.deliveries_to_replay_ctes).format(
        conditions=conditions,
        scan_conditions=scan_conditions,
        keyset=sql.SQL(_keyset_condition(replay, part, scope)),
        order=sql.SQL(_order_by_sql(replay, scope)),
        guard=guard,
    )
    params |= {
        **part_params,
        "key_at": part.last_at,
        "key_id": part.last_id,
        "actor": replay.started_by,
        "reason": replay.reason,
        "with_discarded": bool(scope.discarded),
        "limit": limit,
        "looks": max(limit, MAX_REPLAY_BATCH_SIZE),
    }
    update_sql = sql.SQL(_DELIVERY_HISTORY_SQL.replay_ctes).format(guard=guard)
    statement = f"{_SQL.run_replay_batch}\n{_SQL.update_replay_progress}"
    return run_batch_skipping_refused(
        conn, replay, statement, params, select_sql=select_sql, update_sql=update_sql
    )


def _replay_batch_size(replay: Replay, part: _ReplayPartCursor) -> int:
    """Return the size of a replay's batch: about a second's worth of deliveries at its rate."""
    if replay.rate_per_second is None:
        return MAX_REPLAY_BATCH_SIZE
    return max(1, min(MAX_REPLAY_BATCH_SIZE, int(replay.rate_per_second * part.fraction)))


def _filter_for_index_scan(scope: DeliveryFilter) -> DeliveryFilter:
    """Return the part of a scope that bounds the index scan. The rest is checked row by row."""
    scope = scope.without_unindexable_bounds()
    states = scope.state if scope.is_sorted_by_dlq_time else ()
    return replace(
        DeliveryFilter(), id=scope.id, state=states, since=scope.since, until=scope.until
    )


def _keyset_condition(replay: Replay, part: _ReplayPartCursor, scope: DeliveryFilter) -> str:
    if part.last_id is None:
        return _PAGING_SQL_FILE.first_page_keyset
    if scope.is_sorted_by_dlq_time:
        return (
            _PAGING_SQL_FILE.dlq_older_keyset
            if replay.is_newest_first
            else _PAGING_SQL_FILE.dlq_newer_keyset
        )
    return (
        _PAGING_SQL_FILE.older_keyset if replay.is_newest_first else _PAGING_SQL_FILE.newer_keyset
    )


def _order_by_sql(replay: Replay, scope: DeliveryFilter) -> str:
    if scope.is_sorted_by_dlq_time:
        if replay.is_newest_first:
            return _PAGING_SQL_FILE.dlq_newest_first_order
        return _PAGING_SQL_FILE.dlq_oldest_first_order
    return (
        _PAGING_SQL_FILE.newest_first_order
        if replay.is_newest_first
        else _PAGING_SQL_FILE.oldest_first_order
    )


def update_replay_counters(conn: Connection[Any]) -> None:
    """Add replayed deliveries' outcomes, which a trigger collects, to their replays' counters."""
    conn.execute(
        _SQL.update_replay_counters,
        {
            "recent": AUTO_PAUSE_SAMPLE_SIZE,
            "shown": Replay.max_failures,
            "limit": OUTCOMES_PER_BATCH,
        },
    )


def pause_failing_replays(conn: Connection[Any], *, worker_id: str) -> list[tuple[UUID, str]]:
    """Pause replays whose recent attempts mostly failed. Return their ids and the reasons."""
    params = {
        "recent": AUTO_PAUSE_SAMPLE_SIZE,
        "maximum": AUTO_PAUSE_MAX_FAILURES,
        "worker_id": worker_id,
    }
    with conn.cursor(row_factory=tuple_row) as cur:
        rows = cur.execute(_SQL.pause_failing_replays, params).fetchall()
    return [(UUID(id_), reason) for id_, reason in rows]


# Backfills


def draft_backfill(
    conn: Connection[Any],
    subscription_id: UUID,
    since: datetime,
    until: datetime | None = None,
    *,
    types_while_off: Sequence[str] = (),
    reason: str | None = None,
    rate: float | None = None,
    actor: str,
    portion_of: UUID | None = None,
) -> Replay:
    """Draft a replay of the events that a subscription would get today but has no delivery for.

    With ``types_while_off``, it sends what passed the subscription by while it had those event
    types. That includes alerts, and events that were addressed to it.
    """
    sub = get_subscription(conn, subscription_id)
    if until is not None and until < since:
        raise InvalidInputError("until", "the end of the period is before its start")
    stored_filter = {
        "sub": [str(sub.id)],
        "type": list(types_while_off or sub.event_types),
        MISSED_SINCE_FILTER_KEY: format_time_bound(since),
        "to": format_time_bound(until or read_database_time(conn)),
    }
    if types_while_off:
        stored_filter[_PASSED_BY_FILTER_KEY] = ["1"]
    return _store_backfill_draft(
        conn, sub, stored_filter, reason, rate, actor=actor, portion_of=portion_of
    )


def redraft_backfill(
    conn: Connection[Any], original: Replay, *, actor: str, portion_of: UUID | None = None
) -> Replay:
    """Draft a backfill of what an earlier one has not sent, with its period, reason and rate."""
    sub = get_subscription(conn, UUID(original.filter["sub"][0]))
    return _store_backfill_draft(
        conn,
        sub,
        original.filter,
        original.reason,
        original.rate_per_second,
        actor=actor,
        portion_of=portion_of,
    )


def _store_backfill_draft(
    conn: Connection[Any],
    sub: Subscription,
    stored_filter: Mapping[str, list[str]],
    reason: str | None,
    rate: float | None,
    *,
    actor: str,
    portion_of: UUID | None,
) -> Replay:
    require_transaction(conn)
    params = _backfill_sql_params(sub, stored_filter) | {
        "filter": Jsonb(stored_filter),
        "reason": validate_action_reason(reason),
        "rate": validate_replay_rate(rate),
        "actor": actor,
    }
    events = {
        "wanted_events_query": _wanted_events_sql(stored_filter, _SQL.backfill_range_condition),
        "wanted_misdated_query": _wanted_events_sql(stored_filter, _IS_MISDATED),
    }
    if _PASSED_BY_FILTER_KEY in stored_filter:
        _check_old_workers_send_no_others(conn, events["wanted_events_query"], params)
    return _store_draft(conn, Replay, _SQL.draft_backfill, params, portion_of, **events)


def _check_old_workers_send_no_others(
    conn: Connection[Any], wanted: sql.Composable, params: Mapping[str, object]
) -> None:
    query = sql.SQL(_SQL.would_old_worker_send_other_events).format(
        plain_backfill_query=_wanted_events_sql({}, _SQL.backfill_range_condition),
        wanted_events_query=wanted,
        **_PASSED_BY_FRAGMENTS,
    )
    if _is_any_worker_older(conn, _PASSED_BY_REVISION) and fetch_value(conn, query, params):
        raise ConflictError(
            "Its other events are queued, but those that passed it by cannot be sent until the"
            " sender's upgrade is complete. Try again then."
        )


def _wanted_events_sql(stored_filter: Mapping[str, list[str]], id_range: str) -> sql.Composed:
    query = (
        _SQL.passed_by_events_query
        if _PASSED_BY_FILTER_KEY in stored_filter
        else _SQL.wanted_events_query
    )
    return sql.SQL(query).format(range_condition=sql.SQL(id_range), **_PASSED_BY_FRAGMENTS)


def _backfill_sql_params(
    sub: Subscription, stored_filter: Mapping[str, list[str]]
) -> dict[str, object]:
    return {
        "subscription_id": sub.id,
        "passed_by": sub.id,
        "tenant": sub.tenant,
        "patterns": [glob_to_sql_like(glob) for glob in sub.event_types],
        "drafted_patterns": [glob_to_sql_like(glob) for glob in stored_filter["type"]],
        "since": read_time_in_stored_filter(stored_filter, MISSED_SINCE_FILTER_KEY),
        "until": read_time_in_stored_filter(stored_filter, "to"),
    }


def _run_backfill_batch(
    conn: Connection[Any], replay: Replay, part: _ReplayPartCursor, limit: int
) -> Replay:
    """Create a backfill's next deliveries, up to the confirmed count. If locked out, postpone."""
    query = sql.SQL(f"{_SQL.run_backfill_batch}\n{_SQL.update_replay_progress}").format(
        range_condition=sql.SQL(_SQL.backfill_range_condition),
        misdated_events_query=sql.SQL(_SQL.misdated_events_query),
        wanted_events_query=_wanted_events_sql(replay.filter, _DELIVERY_HISTORY_SQL.no_condition),
        columns=action_columns_sql(Replay, "r"),
    )
    params: dict[str, object] = {
        "replay_id": replay.id,
        "subscription_id": part.subscription_id,
        "after": part.last_id or UUID(int=0),
        "drafted_at": replay.created_at,
        "remaining": replay.remaining,
        "limit": min(limit, replay.remaining),
        "looks": BACKFILL_EVENTS_PER_BATCH,
    }
    try:
        with conn.transaction(), conn.cursor(row_factory=class_row(Replay)) as cur:
            conn.execute(_SQL.lock_retention)
            conn.execute(_SQL.lock_discard_rules)
            conn.execute(_SQL.lock_backfill_subscription, params)
            sub = get_subscription(conn, part.subscription_id, with_removed=True)
            params |= _backfill_sql_params(sub, replay.filter)
            is_of_incident = _PASSED_BY_FILTER_KEY in replay.filter
            if is_of_incident and conn.execute(_SQL.is_any_event_awaiting_fan_out, params).rowcount:
                conn.execute(_SQL.postpone_backfill, params)
                return replay
            # Do not prepare the statement: the right index depends on the tenant.
            (updated_replay,) = cur.execute(query, params, prepare=False)
            return updated_replay
    except psycopg.errors.LockNotAvailable:
        conn.execute(_SQL.postpone_backfill, params)
        return replay


# Discards


def draft_discard(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    actor: str,
    portion_of: UUID | None = None,
) -> Discard:
    """Draft a discard. Deliveries are eligible unless leased, delivered or already discarded."""
    return draft_action(
        conn, Discard, _SQL.draft_discard, scope, actor=actor, reason=reason, portion_of=portion_of
    )


def draft_unsent_discard(
    conn: Connection[Any],
    scope: UnsentScope,
    *,
    in_sources: Mapping[str, int | None],
    reason: str | None = None,
    actor: str,
    portion_of: UUID | None = None,
) -> Discard:
    """Draft a discard of unsent events. Leased deliveries are eligible too."""
    require_transaction(conn)
    _check_workers_know_unsent(conn)
    params = scope.sql_params | {
        "filter": Jsonb(scope.to_json()),
        "in_sources": Jsonb(in_sources),
        "reason": validate_action_reason(reason),
        "actor": actor,
    }
    return _store_draft(conn, Discard, unsent.DRAFT_SQL, params, portion_of)


def _check_workers_know_unsent(conn: Connection[Any]) -> None:
    if _is_any_worker_older(conn, FIRST_REVISION):
        raise ConflictError(
            "A worker that is still running is too old to discard unsent events, and would send"
            " them. Stop or upgrade it first."
        )


def is_any_discard_running(conn: Connection[Any]) -> bool:
    """Return whether any discard is running."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.is_any_discard_running).fetchone())


def lock_running_discard(conn: Connection[Any], after: UUID | None = None) -> Discard | None:
    """Lock and return the next running discard that is not locked, or else the oldest."""
    return next(
        iter(_query_actions(conn, Discard, _SQL.lock_running_discard, {"after": after})), None
    )


def run_discard_batch(
    conn: Connection[Any],
    discard: Discard,
    limit: int = DISCARD_BATCH_SIZE,
    *,
    looks: int | None = None,
) -> Discard:
    """Discard the next batch. Only a discard of unsent events takes what changed since the draft.

    Returns the updated discard, which is unchanged if only locked deliveries remain or
    ``run_batch_skipping_refused`` set some aside. ``looks`` limits how many deliveries are read to
    find those that match a list's filter.
    """
    conn.execute(_SQL.restart_discard_scan, {"discard_id": discard.id})
    if is_of_unsent(discard):
        force_index_order(conn)  # or each batch may sort the whole backlog
        statement = unsent.BATCH_SQL
        conditions: sql.Composable = sql.SQL(unsent.MATCHES_SQL)
        params = UnsentScope.of(discard).sql_params
        guard: sql.Composable = sql.SQL(_DELIVERY_HISTORY_SQL.no_condition)
    else:
        statement = _SQL.run_discard_batch
        conditions, params = filter_to_sql(_delivery_filter_of(discard))
        guard = unchanged_since_draft_sql(Discard)
        window = {"discard_id": discard.id, "looks": looks}
        params["edge"] = fetch_value(conn, _SQL.find_discard_scan_end, window) if looks else None
        if params["edge"]:
            conditions = sql.SQL(_SQL.up_to_scan_end_condition).format(conditions=conditions)
    select_sql = sql.SQL(_SQL.deliveries_to_discard_cte).format(conditions=conditions, guard=guard)
    update_sql = sql.SQL(_DELIVERY_HISTORY_SQL.discard_ctes).format(guard=guard)
    params |= {"discard_id": discard.id, "limit": limit}
    params |= discard_sql_params(discard.started_by, discard.reason)
    return run_batch_skipping_refused(
        conn, discard, statement, params, select_sql=select_sql, update_sql=update_sql
    )


# A node's portion of a bulk action in a fleet. The caller writes one audit log entry for all nodes.


def count_eligible_by_subscription(conn: Connection[Any], id_: UUID) -> Mapping[UUID, int]:
    """Return a replay's count of eligible deliveries by subscription. For a discard it is empty."""
    return dict(conn.execute(_SQL.count_eligible_by_subscription, {"id": id_}).fetchall())


def distinct_subscription_tenants(
    conn: Connection[Any], subs: Sequence[UUID]
) -> Sequence[str | None]:
    """Return the subscriptions' distinct tenants. None means deliveries may be on any node."""
    return fetch_column(conn, _SQL.list_distinct_subscription_tenants, {"subs": list(subs)})


def store_counts_per_node(
    conn: Connection[Any],
    portion: ActionT,
    nodes: Mapping[str, int | None],
    fractions: Mapping[UUID, float],
) -> ActionT:
    """Store each node's eligible count in this node's portion, which can then be started."""
    params = {"id": portion.id, "nodes": Jsonb(nodes), "life": DRAFT_LIFETIME}
    (updated_portion,) = _query_actions(conn, type(portion), _SQL.store_counts_per_node, params)
    if fractions:
        conn.execute(
            _SQL.set_replay_part_fractions,
            {"id": portion.id, "subs": list(fractions), "fractions": list(fractions.values())},
        )
    return updated_portion


def start_portion(conn: Connection[Any], started: BulkAction) -> bool:
    """Start this node's portion with the settings of ``started``, even if its draft has expired.

    Returns False if the portion is no longer a draft.
    """
    portion = lock_action(conn, type(started), started.id)
    if portion.state != "DRAFT":
        return False
    _check_tenant_not_moving(conn, portion)
    # The reason may be None, because a tenant cannot see that of an action an operator started.
    values: dict[str, object] = {"state": "RUNNING", "reason": started.reason or "resumed"}
    if isinstance(started, Replay):
        values["rate_per_second"] = started.rate_per_second
        values["is_newest_first"] = started.is_newest_first
    _update_action(conn, portion, _SQL.start_action, values, actor=started.started_by)
    return True


def change_portion_state(
    conn: Connection[Any], kind: type[BulkAction], id_: UUID, verb: PauseResumeOrCancel
) -> bool:
    """Pause, resume or cancel a portion. Return False if its state does not allow that."""
    from_states, values = STATE_CHANGE_BY_COMMAND[verb]
    portion = lock_action(conn, kind, id_)
    if portion.state not in from_states:
        return False
    _update_action(conn, portion, _SQL.pause_resume_or_cancel, values, from_states=from_states)
    return True


def expire_tenant_drafts(conn: Connection[Any], tenant: str) -> None:
    """Expire the drafts that may include a tenant's deliveries, as the tenant's move begins.

    Raises:
        ConflictError: a running or paused bulk action may include the tenant's deliveries.
    """
    require_transaction(conn)
    for kind in (Replay, Discard):
        covers = _action_affects_tenant_sql(kind, sql.Placeholder("tenant"))
        params = {"tenant": tenant}
        conn.execute(
            sql.SQL(_SQL.expire_tenant_drafts).format(
                table=_action_table_identifier(kind), action_affects_tenant=covers
            ),
            params,
        )
        for action in _query_actions(
            conn, kind, _SQL.find_unfinished_action_of_tenant, params, action_affects_tenant=covers
        ):
            raise ConflictError(
                f"{_action_kind_and_id(action)} is {action.state} and may include deliveries of"
                " this tenant; let it finish or cancel it, then move the tenant."
            )


def _check_tenant_not_moving(conn: Connection[Any], action: BulkAction) -> None:
    covers = _action_affects_tenant_sql(type(action), sql.Identifier("m", "tenant"))
    query = sql.SQL(_SQL.find_moving_tenant).format(
        table=_action_table_identifier(type(action)), action_affects_tenant=covers
    )
    if tenant := fetch_value(conn, query, {"id": action.id}):
        tenant_label = f"tenant {tenant}" if action.tenant is None else "this account"
        raise ConflictError(
            f"The deliveries of {tenant_label} are being moved; try again after that."
        )


def _action_affects_tenant_sql(kind: type[BulkAction], tenant: sql.Composable) -> sql.Composed:
    has_subscription = (
        _SQL.replay_has_subscription if kind is Replay else _SQL.discard_has_subscription
    )
    return sql.SQL(_SQL.action_affects_tenant).format(
        tenant=tenant, has_subscription=sql.SQL(has_subscription)
    )
