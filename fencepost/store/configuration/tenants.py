"""Tenants: their settings, pauses and removal.

A tenant exists once it has an event, a subscription, a token or a setting; any other id raises
NotFoundError. Every change needs a transaction and writes to the audit log in it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

import psycopg
from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.access.identities import MAX_PORTAL_DISPLAY_NAME_LENGTH
from fencepost.catalogue.entries import check_feature_flag_name
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.events import check_tenant_id
from fencepost.models import (
    MAX_PORTAL_CONTACTS,
    MAX_ROWS_COUNTED,
    MAX_TENANT_CONTACTS,
    MAX_TENANT_ENDPOINTS,
    MAX_TENANT_FEATURES,
    UNEXPLAINED_PAUSE_REASON,
    Tenant,
    TenantHealthStats,
)
from fencepost.store.access import identities
from fencepost.store.access.logins import PortalGuest
from fencepost.store.configuration.tenant_ids import refuse_new_id_with_spaces
from fencepost.store.history.audit import (
    require_transaction,
    validate_action_reason,
    write_audit_entry,
)
from fencepost.store.lists import fetch_page
from fencepost.store.queries import load_named_statements
from fencepost.store.relay import refusals
from fencepost.store.rows import fetch_all, fetch_one, fetch_value
from fencepost.store.sending import replay_changes
from fencepost.store.sending.refused_rows import is_transient_error
from fencepost.store.statistics.backlog import BacklogCounts, read_backlog
from fencepost.subscriptions.spec import parse_tenant_limits
from fencepost.text import check_email_address, check_single_line_text

_SQL = load_named_statements("configuration/tenants.sql")

ERASE_BATCH_SIZE: Final = 500


def validate_tenant_settings(settings: Mapping[str, object]) -> dict[str, Any]:
    """Validate those of a tenant's name, limits, contacts and features that are given."""
    list_rules = {
        "contacts": (check_email_address, MAX_TENANT_CONTACTS),
        "features": (check_feature_flag_name, MAX_TENANT_FEATURES),
        "remove_portal_contacts": (check_email_address, MAX_PORTAL_CONTACTS),
    }
    checked: dict[str, Any] = parse_tenant_limits(
        {k: v for k, v in settings.items() if k not in {"name", "max_endpoints", *list_rules}}
    )
    if "name" in settings:
        checked["name"] = _check_tenant_name(settings["name"])
    if "max_endpoints" in settings:
        checked["max_endpoints"] = _check_max_endpoints(settings["max_endpoints"])
    for name in list_rules.keys() & settings.keys():
        check, maximum = list_rules[name]
        values = settings[name] or []
        if not isinstance(values, list | tuple) or len(values) > maximum:
            raise InvalidInputError(name, f"{name} must be a list of at most {maximum}")
        checked[name] = sorted({check(each, field=name) for each in values})
    return checked


def _check_tenant_name(name: object) -> str | None:
    if name in (None, ""):
        return None
    return check_single_line_text(name, field="name", max_length=MAX_PORTAL_DISPLAY_NAME_LENGTH)


def _check_max_endpoints(count: object) -> int | None:
    if count is None or (type(count) is int and 0 <= count <= MAX_TENANT_ENDPOINTS):
        return count
    raise InvalidInputError(
        "max_endpoints", f"max_endpoints must be a whole number from 0 to {MAX_TENANT_ENDPOINTS}"
    )


def get_tenant(conn: Connection[Any], tenant: str) -> Tenant:
    """Return a tenant, even if it was removed."""
    record = fetch_one(conn, Tenant, _SQL.get_tenant, {"id": check_tenant_id(tenant)})
    if record is None:
        raise NotFoundError(f"There is no tenant {tenant!r}.")
    return record


def get_tenants(conn: Connection[Any], ids: Sequence[str]) -> Sequence[Tenant]:
    """Return tenants that are known to exist."""
    return fetch_all(conn, Tenant, _SQL.get_tenants, {"ids": list(ids)})


def list_tenants(
    conn: Connection[Any],
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
    with_removed: bool = False,
) -> Page[Tenant]:
    """List tenants by id."""
    nearest, beyond = ("least", ">") if before is None else ("greatest", "<")
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_tenants),
        {"with_removed": with_removed},
        row_factory=class_row(Tenant),
        position=lambda row: KeysetPosition(row.id),
        limit=limit,
        after=after,
        before=before,
        is_oldest_first=True,
        parts={"nearest": sql.SQL(nearest), "beyond": sql.SQL(beyond)},
    )


def search_tenants(
    conn: Connection[Any], text: str, *, first: Sequence[str] = (), limit: int
) -> Sequence[Tenant]:
    """Return the tenants with ``text`` in their id or name: those in ``first``, then by name."""
    params = {"text": text, "first": list(first), "limit": limit}
    return fetch_all(conn, Tenant, _SQL.search_tenants, params)


def read_health_and_erasure(
    conn: Connection[Any], tenant: Tenant, backlog: BacklogCounts | None = None
) -> TenantHealthStats:
    """Return a tenant's endpoint health and erasure progress. Pass ``backlog`` if already read."""
    params = {"id": tenant.id, "maximum": MAX_ROWS_COUNTED + 1}
    ((endpoints, failing_since, last_success_at),) = conn.execute(_SQL.read_tenant_health, params)
    backlog = backlog or read_backlog(conn, tenant=tenant.id)
    to_erase = fetch_value(conn, _SQL.count_events_to_erase, params) if tenant.removed_at else None
    unfinished = min(backlog.unfinished, MAX_ROWS_COUNTED + 1)
    return TenantHealthStats(
        endpoints, unfinished, backlog.dead, failing_since, last_success_at, to_erase
    )


def create_tenant(
    conn: Connection[Any], tenant: str, limits: Mapping[str, object], *, actor: str
) -> Tenant:
    """Create a tenant with these limits, or update or restore it if it exists or was removed.

    Raises ConflictError if its removal has not yet found all the events to erase, because that
    search would also find its new events.
    """
    limits = validate_tenant_settings(limits)
    refuse_new_id_with_spaces(conn, check_tenant_id(tenant))
    current = _register_and_lock_tenant(conn, check_tenant_id(tenant))
    if current.removed_at is not None:
        if fetch_value(conn, _SQL.is_erasure_scan_running, {"id": tenant}):
            raise ConflictError(f"Workers are still erasing tenant {tenant!r}. Try again later.")
        conn.execute(_SQL.restore_removed_tenant, {"id": tenant})
    _save_tenant_settings(conn, current, limits)
    return _audit_and_reload_tenant(conn, "create", tenant, actor, limits)


def update_tenant(
    conn: Connection[Any], tenant: str, limits: Mapping[str, object], *, actor: str
) -> Tenant:
    """Change a tenant's name, limits, contacts or features, creating it if needed.

    A value of None clears that setting.
    """
    limits = validate_tenant_settings(limits)
    if limits:  # an empty change must not create the tenant
        refuse_new_id_with_spaces(conn, check_tenant_id(tenant))
        _register_and_lock_tenant(conn, check_tenant_id(tenant))
    _save_tenant_settings(conn, lock_unremoved_tenant(conn, tenant), limits)
    return _audit_and_reload_tenant(conn, "update", tenant, actor, limits)


def set_portal_contact(
    conn: Connection[Any], guest: PortalGuest, *, is_wanted: bool, actor: str
) -> None:
    """Start or stop the e-mail to the address in a guest's link.

    Raises ConflictError if the tenant has too many portal contacts.
    """
    params = {"guest": guest.id, "is_wanted": is_wanted, "maximum": MAX_PORTAL_CONTACTS}
    if not fetch_value(conn, _SQL.set_portal_contact, params):
        raise ConflictError(
            f"{MAX_PORTAL_CONTACTS} people of your team get this mail already, which is the limit."
        )
    asked = {"wanted": is_wanted}
    write_audit_entry(
        conn, actor=actor, action="tenant.mail", target=guest.tenant, params=asked, affected=1
    )


def is_tenant_paused(conn: Connection[Any], id_: str | None) -> bool:
    """Return whether a subscription's tenant is paused. It may have none, or ``*``."""
    return bool(fetch_value(conn, _SQL.read_is_tenant_paused, {"id": id_}))


def pause_tenant(
    conn: Connection[Any], tenant: str, *, reason: str | None = None, actor: str
) -> Tenant:
    """Hold a tenant's own deliveries until it is resumed. Does nothing if already paused."""
    # The tenant sees the reason, so the default does not name the operator.
    why = validate_action_reason(reason) or UNEXPLAINED_PAUSE_REASON
    current = lock_unremoved_tenant(conn, tenant)
    if current.paused_reason is not None:
        return current
    conn.execute(_SQL.pause_tenant, {"id": tenant, "reason": why})
    return _audit_and_reload_tenant(conn, "pause", tenant, actor, {"reason": why})


def resume_tenant(conn: Connection[Any], tenant: str, *, actor: str) -> Tenant:
    """End a tenant's pause, if any. Subscriptions that were paused separately stay paused."""
    replay_changes.end_waits(conn)
    current = lock_unremoved_tenant(conn, tenant)
    if current.paused_reason is None:
        return current
    conn.execute(_SQL.resume_tenant, {"id": tenant})
    return _audit_and_reload_tenant(conn, "resume", tenant, actor, {})


def is_known_tenant(conn: Connection[Any], tenant: str) -> bool:
    """Return whether a tenant exists or has events."""
    return bool(fetch_value(conn, _SQL.is_known_tenant, {"id": tenant}))


def require_tenant_or_its_data(conn: Connection[Any], tenant: str) -> str:
    """Return a tenant's id. Raise NotFoundError unless it exists, or has events or refused rows."""
    id_ = check_tenant_id(tenant)
    if fetch_value(conn, _SQL.has_events_or_refused_rows, {"id": id_}):
        return id_
    try:
        return get_tenant(conn, id_).id
    except NotFoundError as error:
        if not fetch_value(conn, _SQL.has_sources):
            raise
        advice = "If its first rows still wait in a source, create it and then remove it."
        raise NotFoundError(f"{error} {advice}") from None


def remove_tenant(conn: Connection[Any], tenant: str, *, actor: str) -> Tenant:
    """End a tenant's access and bulk actions, erase its endpoints and refuse its later events.

    After the commit, ``erase_tenant_data_batch`` erases its events and deliveries. This is
    idempotent.
    """
    current = _register_and_lock_tenant(conn, require_tenant_or_its_data(conn, tenant))
    if current.removed_at is not None:
        return current
    params = {"id": tenant}
    endpoints = conn.execute(_SQL.erase_endpoints, params).rowcount
    conn.execute(_SQL.erase_secrets, params)
    for table in ("webhook_replays", "webhook_discards"):
        conn.execute(sql.SQL(_SQL.cancel_bulk_actions).format(table=sql.Identifier(table)), params)
    conn.execute(_SQL.remove_tenant, params)
    identities.end_tenant_access(conn, tenant)
    while refusals.erase_for_removed_tenants(conn):
        pass
    return _audit_and_reload_tenant(conn, "remove", tenant, actor, {"endpoints": endpoints})


def next_tenant_to_erase(conn: Connection[Any]) -> str | None:
    """Return a removed tenant that has data to erase now, or None."""
    return fetch_value(conn, _SQL.next_tenant_to_erase)


def erase_tenant_data_batch(
    conn: Connection[Any], tenant: str, *, maximum: int = ERASE_BATCH_SIZE
) -> bool:
    """Like ``erase_batch``, but leave a batch that times out to the workers."""
    try:
        return erase_batch(conn, tenant, maximum)
    except psycopg.errors.QueryCanceled:
        return False


def erase_batch(conn: Connection[Any], tenant: str, maximum: int) -> bool:
    """Discard and erase a batch of a removed tenant's data. Return whether more can be done now.

    An event is skipped for now while it is in the outbox, is being sent, or has an unfinished
    delivery to a subscription for every tenant (``*``).
    """
    try:
        with conn.transaction():
            return bool(fetch_value(conn, _SQL.erase_batch, {"id": tenant, "maximum": maximum}))
    except psycopg.errors.QueryCanceled:
        raise
    except psycopg.Error as error:
        if is_transient_error(error):
            return False
        raise


def _register_and_lock_tenant(conn: Connection[Any], tenant: str) -> Tenant:
    require_transaction(conn)
    conn.execute(_SQL.register_tenant, {"id": tenant})
    conn.execute(_SQL.lock_tenant, {"id": tenant})
    return get_tenant(conn, tenant)


def lock_unremoved_tenant(conn: Connection[Any], tenant: str) -> Tenant:
    """Lock and return a tenant. Raise ConflictError if it was removed."""
    current = _register_and_lock_tenant(conn, get_tenant(conn, tenant).id)
    if current.removed_at is not None:
        raise ConflictError(f"Tenant {tenant!r} was removed; create it again first.")
    return current


def _save_tenant_settings(
    conn: Connection[Any], current: Tenant, limits: Mapping[str, object]
) -> None:
    params = {**asdict(current), "remove_portal_contacts": [], **limits}
    params["is_name_fixed"] = bool(limits["name"]) if "name" in limits else None
    conn.execute(_SQL.save_tenant_settings, params)


def _audit_and_reload_tenant(
    conn: Connection[Any], verb: str, tenant: str, actor: str, params: Mapping[str, object]
) -> Tenant:
    write_audit_entry(
        conn, actor=actor, action=f"tenant.{verb}", target=tenant, params=params, affected=1
    )
    return get_tenant(conn, tenant)
