"""What bulk replays, backfills and discards share: reading, drafting, starting and stopping.

Functions that write need the caller's transaction, and add their audit log entries to it. Functions
that look up a bulk action by id raise NotFoundError if it does not exist.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Any, Final, Literal, LiteralString
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import DeliveryFilter, format_time_bound, parse_time_bound
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.unsent import is_of_unsent
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.models import MAX_REPLAY_RATE_PER_SECOND, BulkAction
from fencepost.store.history.audit import (
    require_transaction,
    validate_action_reason,
    write_audit_entry,
)
from fencepost.store.history.deliveries import count_deliveries_up_to_cap, resume_retries
from fencepost.store.lists import fetch_page, filter_to_sql, resolve_relative_times
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, read_database_time

_SQL = load_named_statements("sending/bulk.sql")

DRAFT_LIFETIME: Final = timedelta(minutes=15)

FAILED_SINCE_FILTER_KEY: Final = "failed_since"
MISSED_SINCE_FILTER_KEY: Final = "missed_since"
"""Keys of bulk actions' stored filters only. ``MISSED_SINCE_FILTER_KEY`` marks a backfill."""

PauseResumeOrCancel = Literal["pause", "resume", "cancel"]
"""What an operator can do to a bulk action. Only replays can be paused and resumed."""

_STATE_CHANGE_BY_COMMAND: Final[
    Mapping[PauseResumeOrCancel, tuple[list[str], Mapping[str, object]]]
] = {
    "pause": (["RUNNING", "PAUSED"], {"state": "PAUSED", "paused_reason": None}),
    "resume": (
        ["PAUSED", "RUNNING"],
        {"state": "RUNNING", "paused_reason": None, "paused_parts": 0, "waits_for": None},
    ),
    "cancel": (["DRAFT", "RUNNING", "PAUSED"], {"state": "CANCELLED"}),
}
"""For pause, resume and cancel: the states that allow it, and the column values that it sets."""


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
    names = (each.name for each in fields(kind))
    return sql.SQL(", ").join(masked_columns.get(name, column(name)) for name in names)


def get_bulk_action[ActionT: BulkAction](
    conn: Connection[Any], kind: type[ActionT], id_: UUID
) -> ActionT:
    """Return a bulk action."""
    return _query_action_or_raise(conn, kind, id_, _SQL.get_bulk_action)


def get_actions[ActionT: BulkAction](
    conn: Connection[Any], kind: type[ActionT], ids: Sequence[UUID]
) -> Sequence[ActionT]:
    """Return the bulk actions with these ids, leaving out ids that do not exist."""
    return query_actions(conn, kind, _SQL.get_actions, {"ids": list(ids)})


def list_running_actions[ActionT: BulkAction](
    conn: Connection[Any], kind: type[ActionT], maximum: int
) -> Sequence[ActionT]:
    """List the bulk actions that are running, oldest first, then paused replays, newest first."""
    return query_actions(
        conn,
        kind,
        _SQL.list_running_actions,
        {"maximum": maximum},
        with_paused=sql.SQL("true" if kind.thing == "replay" else "false"),
    )


def list_non_draft_actions[ActionT: BulkAction](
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
        parts={"columns": action_columns_sql(kind), "table": action_table_identifier(kind)},
    )


def lock_action[ActionT: BulkAction](
    conn: Connection[Any], kind: type[ActionT], id_: UUID
) -> ActionT:
    """Return a bulk action, locked against changes and batches until the transaction ends."""
    require_transaction(conn)
    return _query_action_or_raise(conn, kind, id_, _SQL.lock_action)


def draft_action[ActionT: BulkAction](
    conn: Connection[Any],
    kind: type[ActionT],
    statement: LiteralString,
    scope: DeliveryFilter,
    *,
    actor: str,
    reason: str | None,
    failed_since: datetime | None = None,
    original: UUID | None = None,
    **terms: object,
) -> ActionT:
    """Count the deliveries in ``scope`` and store a draft, without changing any of them.

    A scope without ``state`` means the DLQ. ``reason`` may be left until the start, and ``terms``
    are extra parameters for ``statement``. ``original`` is the replay that a redraft comes from.
    """
    require_transaction(conn)
    conn.execute(_SQL.lock_out_expiry)
    scope = _strip_plaintext_reference(
        conn, resolve_relative_times(conn, scope.with_dlq_as_default_state())
    )
    conditions, params = filter_and_period_to_sql(scope, failed_since)
    if original is not None:
        conditions = sql.SQL(_SQL.is_unchanged_since_original_draft).format(conditions=conditions)
    stored_filter = scope.to_json()
    if failed_since:
        period = format_time_bound(failed_since) + format_time_bound(scope.until)
        stored_filter |= {FAILED_SINCE_FILTER_KEY: period}
    params |= {
        "filter": Jsonb(stored_filter),
        "reason": validate_action_reason(reason),
        "actor": actor,
        "original": original,
        **terms,
    }
    return store_draft(conn, kind, statement, params, conditions=conditions)


def store_draft[ActionT: BulkAction](
    conn: Connection[Any],
    kind: type[ActionT],
    statement: LiteralString,
    params: Mapping[str, Any],
    **parts: sql.Composable,
) -> ActionT:
    """Run a statement that inserts a draft, and audit it."""
    (action,) = query_actions(conn, kind, statement, {**params, "life": DRAFT_LIFETIME}, **parts)
    _audit_action(conn, action, "draft", actor=params["actor"], affected=0)
    return action


def filter_and_period_to_sql(
    scope: DeliveryFilter, failed_since: datetime | None
) -> tuple[sql.Composed, dict[str, Any]]:
    """Return the SQL conditions for a scope, and for the period in which deliveries failed.

    With ``failed_since``, ``scope.until`` limits when the event was published.
    """
    if failed_since is None:
        return filter_to_sql(scope)
    conditions, params = filter_to_sql(replace(scope, until=None))
    conditions = sql.SQL(_SQL.failed_since_condition).format(conditions=conditions)
    if scope.until is not None:
        conditions = sql.SQL(_SQL.published_before_condition).format(conditions=conditions)
    return conditions, params | {"failed_since": failed_since, "published_before": scope.until}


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


def delivery_filter_of(action: BulkAction) -> DeliveryFilter:
    """Return a bulk action's filter, limited to its tenant because workers see all tenants."""
    scope = DeliveryFilter.from_json(
        {name: values for name, values in action.filter.items() if name != FAILED_SINCE_FILTER_KEY}
    )
    return scope if action.tenant is None else replace(scope, tenant=(action.tenant,))


def start_action[ActionT: BulkAction](
    conn: Connection[Any],
    kind: type[ActionT],
    id_: UUID,
    *,
    actor: str,
    reason: str | None = None,
    confirm: int | None = None,
    cleared: Sequence[str] = (),
    **terms: object,
) -> ActionT:
    """Start a drafted bulk action. Starting it again with the same values does nothing.

    ``reason`` and the columns in ``terms`` override the draft's values unless they are None.
    The columns in ``cleared`` are set to NULL.

    Raises:
        ConflictError: the draft is expired, cancelled or empty, or was started with other values.
        InvalidInputError: there is no reason, or ``confirm`` differs from the eligible count.
    """
    terms["reason"] = validate_action_reason(reason)
    action = lock_action(conn, kind, id_)
    overrides: dict[str, Any] = {name: each for name, each in terms.items() if each is not None}
    overrides |= dict.fromkeys(cleared)
    requested_action = replace(action, **overrides)
    if confirm is not None and confirm != action.eligible:
        raise InvalidInputError("confirm", f"confirm must be {action.eligible}, the eligible count")
    if action.state != "DRAFT":
        if requested_action != action or action.state == "CANCELLED":
            raise ConflictError(f"{action_kind_and_id(action)} is {action.state}; draft a new one.")
        return action
    if action.expires_at <= read_database_time(conn):
        raise ConflictError(f"The draft {id_} has expired; draft a new one, with new counts.")
    if not (action.eligible or is_of_unsent(action)):
        raise ConflictError(
            f"The draft {id_} has nothing to {kind.thing}: of {action.matched} deliveries that"
            " match its filter none is eligible."
        )
    if requested_action.reason is None:
        raise InvalidInputError("reason", f"reason is required: say why you {kind.thing} these")
    started = _update_action(
        conn, action, _SQL.start_action, {"state": "RUNNING", **overrides}, actor=actor
    )
    # Fill in started_by and reason: queries hide both from a tenant until the start is in its audit
    # log, and that entry is not written yet.
    started = replace(started, started_by=actor, reason=requested_action.reason)
    _audit_action(conn, started, "start", actor=actor, affected=started.eligible)
    return started


def pause_resume_or_cancel[ActionT: BulkAction](
    conn: Connection[Any], kind: type[ActionT], id_: UUID, verb: PauseResumeOrCancel, *, actor: str
) -> ActionT:
    """Pause, resume or cancel a bulk action from its next batch on. This is idempotent.

    A stopped replay withdraws its unsent deliveries and its retries (``webhook_follow_replay``).
    One that has paused itself keeps its retries until a person pauses it too. Resuming sends both,
    and also restarts the parts that have paused themselves.

    Raises:
        ConflictError: the action's state does not allow the change.
    """
    from_states, values = _STATE_CHANGE_BY_COMMAND[verb]
    action = lock_action(conn, kind, id_)
    if all(getattr(action, name) == values[name] for name in values.keys() - {"waits_for"}):
        return action
    if verb == "resume" and action.state in from_states:
        conn.execute(_SQL.resume_replay_parts, {"id": id_})
        resume_retries(conn, [id_], actor=actor, reason=action.reason, replay_id=id_)
    updated_action = _update_action(
        conn, action, _SQL.pause_resume_or_cancel, values, from_states=from_states
    )
    _audit_action(conn, updated_action, verb, actor=actor, affected=updated_action.remaining)
    return updated_action


def _query_action_or_raise[ActionT: BulkAction](
    conn: Connection[Any], kind: type[ActionT], id_: UUID, statement: LiteralString
) -> ActionT:
    for action in query_actions(conn, kind, statement, {"id": id_}):
        return action
    raise NotFoundError(f"There is no {kind.thing} {id_}.")


def _update_action[ActionT: BulkAction](
    conn: Connection[Any],
    action: ActionT,
    statement: LiteralString,
    values: Mapping[str, object],
    **params: object,
) -> ActionT:
    """Set the columns in ``values``, or raise ConflictError if the action's state forbids it."""
    assignments = sql.SQL(", ").join(
        sql.SQL("{} = {}").format(sql.Identifier(name), sql.Placeholder(name)) for name in values
    )
    params |= {"id": action.id, **values}
    for updated_action in query_actions(conn, type(action), statement, params, values=assignments):
        return updated_action
    state = "still a draft" if action.state == "DRAFT" else action.state.lower()
    advice = " Start a new one for the rest." if action.state == "CANCELLED" else ""
    raise ConflictError(f"Nothing was changed, because this {action.thing} is {state}.{advice}")


def query_actions[ActionT: BulkAction](
    conn: Connection[Any],
    kind: type[ActionT],
    statement: LiteralString,
    params: Mapping[str, object],
    **parts: sql.Composable,
) -> Sequence[ActionT]:
    """Run a statement with the ``{table}`` and ``{columns}`` of a kind of bulk action."""
    query = sql.SQL(statement).format(
        table=action_table_identifier(kind), columns=action_columns_sql(kind), **parts
    )
    return fetch_all(conn, kind, query, params)


def action_table_identifier(kind: type[BulkAction]) -> sql.Identifier:
    """Return the table of replays or of discards."""
    return sql.Identifier(f"webhook_{kind.thing}s")


def action_kind_and_id(action: BulkAction) -> str:
    """Name a bulk action at the start of a sentence."""
    return f"{action.thing.capitalize()} {action.id}"


def _audit_action(
    conn: Connection[Any], action: BulkAction, verb: str, *, actor: str, affected: int
) -> None:
    params = {"filter": action.filter, "reason": action.reason, **action.kind_specific_options}
    write_audit_entry(
        conn,
        actor=actor,
        action=f"{action.thing}.{verb}",
        target=str(action.id),
        params={**params, "eligible": action.eligible},
        affected=affected,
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
