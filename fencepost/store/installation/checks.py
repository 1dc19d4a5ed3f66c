"""Database health checks, mostly for ``fencepost doctor``."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection

from fencepost.models import (
    CERTIFICATE_WARNING_PERIOD,
)
from fencepost.store.installation import bloat
from fencepost.store.installation.objects import list_table_names
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_one, fetch_value
from fencepost.text import escape_to_one_line

_SQL = load_named_statements("installation/checks.sql")

MAX_DEAD_TUPLES: Final = 50_000
"""The number of dead rows tolerated in a table of any size."""
MAX_INDEX_BLOAT_BYTES: Final = 64 * 1024**2
"""The bytes of bloat tolerated in an index of any size."""
MAX_RETAINED_WAL_BYTES: Final = 1024**3
"""The bytes of WAL that a replication slot may retain while its standby restarts."""
SHARED_SCHEMA_ADVICE: Final = (
    "exclude its tables, in Alembic with fencepost.alembic.without_fencepost"
    " (docs/guides/production.md)"
)


@dataclass(frozen=True, slots=True)
class PostgresServerInfo:
    """The server's version, clock (Unix time) and durability settings."""

    version: int
    clock: float
    fsync: str
    autovacuum: str


@dataclass(frozen=True, slots=True)
class SealedEndpointUrl:
    """A subscription's encrypted URL."""

    id: UUID
    name: str
    endpoint_sealed: bytes = field(repr=False)


def read_postgres_server_info(conn: Connection[Any]) -> PostgresServerInfo:
    """Return the server's version, clock and durability settings."""
    return cast(
        "PostgresServerInfo", fetch_one(conn, PostgresServerInfo, _SQL.read_postgres_server_info)
    )


def list_disabled_triggers(conn: Connection[Any]) -> list[str]:
    """List the triggers on deliveries and the trail that were disabled or weakened."""
    return fetch_column(conn, _SQL.list_disabled_triggers)


def list_missing_guards(conn: Connection[Any]) -> list[str]:
    """Return the guards of deliveries and their trail that have been dropped."""
    return fetch_column(conn, _SQL.list_missing_guards)


def count_subscriptions_without_secret(conn: Connection[Any]) -> int:
    """Count what a restore leaves if the tables existed, since their guards then refuse rows."""
    return int(fetch_value(conn, _SQL.count_subscriptions_without_secret) or 0)


def is_any_worker_alive(conn: Connection[Any]) -> bool:
    """Return whether any worker has a recent heartbeat. This also works when bound to a tenant."""
    return bool(fetch_value(conn, _SQL.is_any_worker_alive))


def can_check_transactions(conn: Connection[Any]) -> bool:
    """Return False if the schema is missing, too old or without its grants."""
    return bool(fetch_value(conn, _SQL.can_check_transactions))


def can_see_all_transactions(conn: Connection[Any]) -> bool:
    """Return whether this role can see when other roles' transactions began."""
    return bool(fetch_value(conn, _SQL.can_see_all_transactions))


def oldest_transaction_age(conn: Connection[Any]) -> float:
    """Return the oldest transaction's age in seconds. See also ``can_see_all_transactions``."""
    return cast("float", fetch_value(conn, _SQL.oldest_transaction_age))


def read_sealed_endpoint_urls(
    conn: Connection[Any], *, maximum: int = 1000
) -> list[SealedEndpointUrl]:
    """Read the sealed URLs of subscriptions that were not removed."""
    return fetch_all(
        conn, SealedEndpointUrl, _SQL.read_sealed_endpoint_urls, {"maximum": maximum}, binary=True
    )


def list_waiting_payload_key_ids(conn: Connection[Any], *, maximum: int = 1000) -> list[str]:
    """List the encryption keys that the payloads of a sample of the waiting deliveries need."""
    return fetch_column(conn, _SQL.list_waiting_payload_key_ids, {"maximum": maximum})


# Bloat, replication and connectivity


@dataclass(frozen=True, slots=True)
class UnderVacuumedTable:
    """A table that vacuum is not keeping up with."""

    name: str
    dead: int
    live: int


@dataclass(frozen=True, slots=True)
class StalledSlot:
    """A replication slot that keeps too much WAL."""

    name: str
    bytes: int


@dataclass(frozen=True, slots=True)
class StandbyReplicationStatus:
    """The server's role, ``synchronous_standby_names`` and number of connected standbys."""

    is_standby: bool
    is_read_only: bool
    waits_for: str
    standbys: int


@dataclass(frozen=True, slots=True)
class DeliveriesByNetworkError:
    """How many deliveries had one network error (None for a response), and one subscription."""

    error: str | None
    deliveries: int
    subscription: str
    latest_at: datetime
    is_blocked_for_tenants: bool


def list_tenant_ip_url_origins(conn: Connection[Any]) -> list[str]:
    """Return the origins of tenants' endpoints whose host may be an IP address or loopback."""
    return [origin for (origin,) in conn.execute(_SQL.list_tenant_ip_url_origins)]


def list_expiring_certificates(
    conn: Connection[Any],
) -> list[tuple[str, str | None, datetime, bool]]:
    """List certificates that need a warning, as (subscription, tenant, expiry, has expired)."""
    params = {"warning": CERTIFICATE_WARNING_PERIOD}
    return conn.execute(_SQL.list_expiring_certificates, params).fetchall()


def list_non_fencepost_tables(conn: Connection[Any]) -> list[str]:
    """Return the names of up to three tables in our schema that are not ours."""
    return [name for (name,) in conn.execute(_SQL.list_non_fencepost_tables)]


def describe_shared_schema(conn: Connection[Any]) -> str | None:
    """Return a warning if the application's migrations may drop our tables."""
    others = list_non_fencepost_tables(conn)
    if not others or fetch_value(conn, _SQL.is_migrated_by_django):
        return None
    return (
        f"is shared with other tables ({escape_to_one_line(', '.join(others))}):"
        " the application's generated migrations may drop Fencepost's"
    )


def list_under_vacuumed_tables(conn: Connection[Any]) -> list[UnderVacuumedTable]:
    """List tables whose dead rows exceed half the live rows plus ``MAX_DEAD_TUPLES``."""
    params = {"maximum": MAX_DEAD_TUPLES, "ours": list_table_names()}
    return fetch_all(conn, UnderVacuumedTable, _SQL.list_under_vacuumed_tables, params)


def list_bloated_indexes(conn: Connection[Any]) -> list[bloat.BloatedIndex]:
    """List indexes over five times the size of their entries, plus ``MAX_INDEX_BLOAT_BYTES``."""
    return bloat.list_bloated_indexes(conn, factor=5, slack=MAX_INDEX_BLOAT_BYTES)


def read_standby_status(conn: Connection[Any]) -> StandbyReplicationStatus:
    """Return whether this server is a standby, and whether commits wait for one."""
    return cast(
        "StandbyReplicationStatus",
        fetch_one(conn, StandbyReplicationStatus, _SQL.read_standby_status),
    )


def list_stalled_slots(conn: Connection[Any]) -> list[StalledSlot]:
    """List inactive replication slots that retain over ``MAX_RETAINED_WAL_BYTES``."""
    return fetch_all(
        conn, StalledSlot, _SQL.list_stalled_slots, {"maximum": MAX_RETAINED_WAL_BYTES}
    )


def count_by_network_error(conn: Connection[Any]) -> list[DeliveriesByNetworkError]:
    """Group the last hour's deliveries by network error, most frequent first."""
    return fetch_all(conn, DeliveriesByNetworkError, _SQL.count_by_network_error)


def read_wal_position(primary: Connection[Any]) -> str:
    """Return a WAL position that covers everything committed so far."""
    return cast("str", fetch_value(primary, _SQL.read_wal_position))


def has_standby_replayed_to(standby: Connection[Any], position: str) -> bool:
    """Return whether a standby has replayed up to a position. Always False once promoted."""
    return bool(fetch_value(standby, _SQL.has_standby_replayed_to, {"position": position}))
