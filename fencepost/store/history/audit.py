"""The audit log of operator actions, including refused ones."""

from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.pq import TransactionStatus
from psycopg.rows import class_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import AuditLogFilter, AuditOutcome, parse_uuid_or_none
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.errors import NotInTransactionError
from fencepost.models import AuditEntry
from fencepost.store.lists import fetch_page
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value
from fencepost.text import MAX_AUDIT_REASON_LENGTH, check_single_line_text

_SQL = load_named_statements("history/audit.sql")


@dataclass(frozen=True, slots=True)
class RequestIdAndAddress:
    """The HTTP request behind an action. Both fields are None on the command line."""

    request_id: str | None = None
    address: str | None = None


NO_HTTP_REQUEST: Final = RequestIdAndAddress()
CURRENT_HTTP_REQUEST: Final = ContextVar("origin", default=NO_HTTP_REQUEST)
"""The server sets this for each request, so callers of ``write_audit_entry`` need not pass it."""


def validate_action_reason(reason: object | None) -> str | None:
    """Validate the optional one-line reason given for an action, or raise InvalidInputError."""
    if reason is None or (isinstance(reason, str) and not reason.strip()):
        return None
    return check_single_line_text(reason, field="reason", max_length=MAX_AUDIT_REASON_LENGTH)


def require_transaction(conn: Connection[Any]) -> None:
    """Raise NotInTransactionError if each statement would commit separately."""
    if conn.autocommit and conn.info.transaction_status == TransactionStatus.IDLE:
        raise NotInTransactionError("This change must run in a transaction; begin one first.")


def write_audit_entry(
    conn: Connection[Any],
    *,
    actor: str,
    action: str,
    target: str,
    params: Mapping[str, object] | None = None,
    affected: int | None = None,
    outcome: AuditOutcome = "done",
    tenant: str | None = None,
) -> None:
    """Add an entry to the audit log.

    Store functions log their own changes. Code that refuses an action must log the refusal itself,
    in a transaction that commits.

    Args:
        conn: the caller commits.
        actor: such as ``user dana``, ``token ci`` or ``cli root``.
        action: such as ``delivery.replay``.
        target: the id of the affected object, or ``-`` for several.
        params: the request's parameters, which must not contain secrets.
        affected: the number of objects changed.
        outcome: ``done``, ``denied`` (by role) or ``refused`` (by the object's state).
        tenant: the actor's tenant, if the transaction is not bound to it.
    """
    if params and action.startswith("tenant."):
        params = _without_personal_data(params)
    entry = {
        "actor": actor,
        "action": action,
        "target": target,
        "params": None if params is None else Jsonb(dict(params)),
        "affected": affected,
        "outcome": outcome,
        "tenant": tenant,
    }
    conn.execute(_SQL.write_audit_entry, entry | asdict(CURRENT_HTTP_REQUEST.get()))


def _without_personal_data(params: Mapping[str, object]) -> dict[str, object]:
    """Leave out a tenant's name and count its addresses, because entries outlast both."""
    logged = dict(params)
    for key in ("contacts", "remove_portal_contacts"):
        if isinstance(addresses := params.get(key), list | tuple):
            logged[key] = len(addresses)
    if "name" in params:
        logged["name"] = "set" if params["name"] else "cleared"
    return logged


def log_single_object_action(
    conn: Connection[Any], actor: str, action: str, target: UUID, params: Mapping[str, object]
) -> None:
    """Log a successful change to one object."""
    write_audit_entry(
        conn, actor=actor, action=action, target=str(target), params=params, affected=1
    )


def read_replay_rate_limit_wait(
    conn: Connection[Any], tenant: str, maximum: int
) -> timedelta | None:
    """Return how long the tenant must wait, if it has over ``maximum`` replays in the last hour.

    Call this after logging a replay and before committing. It takes a lock, so that concurrent
    replays are counted one after another.
    """
    conn.execute(_SQL.lock_replay_rate_limit, {"tenant": tenant})
    return fetch_value(
        conn, _SQL.read_replay_rate_limit_wait, {"tenant": tenant, "maximum": maximum}
    )


def list_actions(
    conn: Connection[Any],
    scope: AuditLogFilter | None = None,
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[AuditEntry]:
    """List audit log entries, newest first. See ``fetch_page`` for the paging arguments."""
    scope = scope or AuditLogFilter()
    is_id = parse_uuid_or_none(scope.target or "") is not None
    conditions = {
        _SQL.actor_condition: scope.actor,
        _SQL.action_condition: scope.action,
        _SQL.target_condition if is_id else _SQL.named_target_condition: scope.target,
        _SQL.outcome_condition: scope.outcome,
        _SQL.since_condition: scope.since,
        _SQL.until_condition: scope.until,
    }
    active_conditions = [
        _SQL.no_condition,
        *(each for each, value in conditions.items() if value is not None),
    ]
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_actions),
        asdict(scope)
        | _since_or_until_params("since", scope.since)
        | _since_or_until_params("until", scope.until),
        row_factory=class_row(AuditEntry),
        position=lambda row: KeysetPosition(row.id),
        limit=limit,
        after=after,
        before=before,
        parts={"conditions": sql.SQL(" AND ").join(map(sql.SQL, active_conditions))},
    )


def _since_or_until_params(name: str, bound: datetime | timedelta | None) -> dict[str, object]:
    """Return the query parameters for an absolute or relative time bound."""
    if isinstance(bound, timedelta):
        return {f"{name}_at": None, f"{name}_ago": bound}
    return {f"{name}_at": bound, f"{name}_ago": None}
