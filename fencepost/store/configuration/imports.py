"""Stores the ids that imported subscriptions had in another sender."""

from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.store.history.audit import log_single_object_action
from fencepost.store.queries import load_named_statements

_SQL = load_named_statements("configuration/imports.sql")


def read_import_ids(conn: Connection[Any]) -> dict[UUID, list[str]]:
    """Return the ids of each imported subscription. They are empty if its table had none."""
    return dict(conn.execute(_SQL.read_import_ids).fetchall())


def save_import_ids(conn: Connection[Any], id_: UUID, ids: list[str], *, actor: str) -> None:
    """Mark a subscription as imported. Nothing that is sent depends on this."""
    conn.execute(_SQL.save_import_ids, {"id": id_, "ids": ids})
    log_single_object_action(conn, actor, "subscription.import", id_, {})
