"""Deliveries that wait for a key which no worker has: why, how many, and since when."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row

from fencepost.records import Keyless
from fencepost.store.queries import load
from fencepost.store.refused import write_batch

_SQL = load("keyless.sql")

CAP: Final = 10_000
"""Where counting stops, as lists do: a number above it means "more"."""

_FEW: Final = 5
_MEMORY: Final = timedelta(hours=1)
"""Much longer than a worker waits before it tries again."""


def note_keyless(conn: Connection[Any], whys: Mapping[UUID, str]) -> None:
    """Note that deliveries were given back because a key is missing, and which."""

    def write(ids: Sequence[UUID]) -> Sequence[UUID]:
        conn.execute(_SQL.note_keyless, {"ids": list(ids), "whys": [whys[id_] for id_ in ids]})
        return ids

    # A refused note is dropped: the delivery's trail has the same reason.
    write_batch(conn, list(whys), write)


def read_keyless(conn: Connection[Any]) -> Sequence[Keyless]:
    """Read what waits, most first; a few reasons at most."""
    with conn.cursor(row_factory=class_row(Keyless)) as cur:
        return cur.execute(_SQL.read_keyless, {"most": CAP + 1, "few": _FEW}).fetchall()


def forget_keyless(conn: Connection[Any]) -> None:
    """Drop what was noted long ago: it has been sent, or was given up."""
    conn.execute(_SQL.forget_keyless, {"after": _MEMORY})
