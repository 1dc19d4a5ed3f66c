"""Who subscribes to an event type, by its name or by a wildcard."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.store.queries import encode_text_array, load_named_statements
from fencepost.store.rows import fetch_all

_SQL = load_named_statements("configuration/subscribers.sql")


@dataclass(frozen=True, slots=True)
class Subscriber:
    """A subscription that takes an event type."""

    id: UUID
    name: str
    tenant: str | None
    state: str
    patterns: Sequence[str]  # those of its event types that match


def count_subscribers(conn: Connection[Any], names: Iterable[str]) -> Counter[str]:
    """Count the subscriptions of each type. Those of tenants to which it is closed stay out."""
    return Counter(dict(conn.execute(_SQL.count_subscribers, {"names": encode_text_array(names)})))


def list_subscribers(
    conn: Connection[Any], name: str, *, offset: int, limit: int
) -> Sequence[Subscriber]:
    """List what ``count_subscribers`` counts: the operator's own, and then by tenants' names."""
    params = {"name": name, "offset": offset, "limit": limit}
    return fetch_all(conn, Subscriber, _SQL.list_subscribers, params)
