"""Reads everything that a configuration file can describe, and locks out a concurrent ``apply``."""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.catalogue.entries import EventType
from fencepost.models import Subscription
from fencepost.store.configuration.event_types import (
    get_event_types_by_name,
    list_event_type_summaries,
)
from fencepost.store.configuration.subscriptions import list_subscriptions
from fencepost.store.history.audit import require_transaction
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL = load_named_statements("configuration/snapshot.sql")


def take_config_apply_lock(conn: Connection[Any]) -> None:
    """Take the lock that serializes ``fencepost apply``, until this transaction ends."""
    require_transaction(conn)
    conn.execute(_SQL.raise_timeouts)
    conn.execute(_SQL.take_config_apply_lock)


def read_all_subscriptions(
    conn: Connection[Any],
    *,
    tenant: str | None = None,
    with_removed: bool = False,
    metadata: Mapping[str, str] | None = None,
) -> list[Subscription]:
    """Return all subscriptions, or all of one tenant's, newest first."""
    subs: list[Subscription] = []
    after = None
    while True:
        page = list_subscriptions(
            conn,
            limit=200,
            after=after,
            tenant=tenant,
            with_removed=with_removed,
            metadata=metadata,
        )
        subs += page.rows
        if (after := page.next) is None:
            return subs


def read_all_event_types(conn: Connection[Any]) -> list[EventType]:
    """Return all types in the catalogue, with all fields, sorted by name."""
    return get_event_types_by_name(conn, (each.name for each in list_event_type_summaries(conn)))


def read_all_tenant_settings(conn: Connection[Any]) -> dict[str, dict[str, Any]]:
    """Return the name, limits, contacts, features and pause of the tenants that have any."""
    rows = conn.cursor(row_factory=dict_row).execute(_SQL.read_all_tenant_settings)
    return {row.pop("id"): row for row in rows}


def read_removed_tenant_ids(conn: Connection[Any]) -> set[str]:
    """Return the ids of removed tenants."""
    return {id_ for (id_,) in conn.execute(_SQL.read_removed_tenant_ids)}


def read_removed_managed_ids(conn: Connection[Any], ids: list[str]) -> set[str]:
    """Return those of these ids that belong to managed subscriptions which were removed."""
    return set(fetch_column(conn, _SQL.read_removed_managed_ids, {"ids": ids}))


def list_rotating_ids(conn: Connection[Any], tenant: str | None) -> list[UUID]:
    """Return the ids of the subscriptions, or of one tenant's, with a valid old secret."""
    return [id_ for (id_,) in conn.execute(_SQL.list_rotating_ids, {"tenant": tenant})]


def list_tenants_with_portal_contacts(conn: Connection[Any], tenant: str | None) -> list[str]:
    """Return the ids of the tenants, or of this one, whose people have asked for e-mail."""
    rows = conn.execute(_SQL.list_tenants_with_portal_contacts, {"tenant": tenant})
    return [id_ for (id_,) in rows]


def count_unsent_deliveries(
    conn: Connection[Any], ids: list[UUID], maximum: int | None = None
) -> dict[UUID, tuple[int, int]]:
    """Return how many deliveries of each subscription wait, and how many are dead letters."""
    rows = conn.execute(_SQL.count_unsent_deliveries, {"ids": ids, "maximum": maximum})
    return {id_: (waiting, dead) for id_, waiting, dead in rows}
