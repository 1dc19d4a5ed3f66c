"""The event catalogue. Every change needs a transaction and writes to the audit log in it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from psycopg import Connection
from psycopg.rows import class_row

from fencepost.catalogue import EventType
from fencepost.errors import NotFoundError
from fencepost.events import EVENT_TYPE, MAX_EVENT_TYPE
from fencepost.store.queries import load, texts

_SQL = load("event_types.sql")


def list_event_types(conn: Connection[Any]) -> list[EventType]:
    """List the described types, without schemas and examples, by group. Ungrouped ones are last."""
    return conn.cursor(row_factory=class_row(EventType)).execute(_SQL.list_event_types).fetchall()


def get_event_types(conn: Connection[Any], names: Iterable[str]) -> list[EventType]:
    """Return those of these types that are described, in full and by name."""
    params = {"names": texts(name for name in names if re.fullmatch(EVENT_TYPE, name))}
    cursor = conn.cursor(row_factory=class_row(EventType))
    return cursor.execute(_SQL.get_event_types, params).fetchall()


def get_event_type(conn: Connection[Any], name: str) -> EventType:
    """Return a described type, or raise NotFoundError."""
    found = get_event_types(conn, [name])
    if not found:
        raise NotFoundError(f"The catalogue has no event type {name[:MAX_EVENT_TYPE]!r}.")
    return found[0]
