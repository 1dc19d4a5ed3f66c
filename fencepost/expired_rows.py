"""Loads the columns of a SQLModel row that a flush or a commit has expired.

SQLAlchemy is not a dependency, so it is taken from ``sys.modules``.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

log = logging.getLogger(__name__)


async def encode_where_rows_load(encode: Callable[[], bytes]) -> bytes:
    """Call ``encode`` so that it can load the rows of an asynchronous session."""
    if {"sqlmodel", "sqlalchemy.ext.asyncio", "greenlet"} <= sys.modules.keys():
        return cast("bytes", await sys.modules["sqlalchemy"].util.greenlet_spawn(encode))
    return encode()


def load_expired_columns(row: Any, expired: set[str]) -> None:  # noqa: ANN401
    """Load what the row's query has not left out, and warn of what stays missing.

    Raises ValueError if the whole row has expired and cannot be loaded.
    """
    state = row._sa_instance_state  # noqa: SLF001
    is_whole_row = state.expired
    # Receivers rely on every column of a row that a synchronous session has committed.
    takes_all = is_whole_row and not state.async_session
    names = expired if takes_all else expired - _left_out_by_query(state)
    if names and _can_load(state):
        with (
            suppress(sys.modules["sqlalchemy"].exc.InvalidRequestError),
            state.session.no_autoflush,
        ):
            state.session.refresh(row, names)
    if is_whole_row and names - vars(row).keys():
        raise ValueError(
            f"a {type(row).__name__} has expired columns that cannot be loaded here,"
            " so refresh it in its session"
        )
    if missing := expired - vars(row).keys():
        log.warning(
            "A %s is published without %s, which have expired. To send them, refresh them first.",
            type(row).__name__, ", ".join(sorted(missing)),
        )  # fmt: skip


def _can_load(state: Any) -> bool:  # noqa: ANN401
    """An asynchronous session can query only inside a greenlet."""
    is_awaited = not state.async_session or sys.modules["greenlet"].getcurrent().parent is not None
    return bool(state.persistent and is_awaited)


def _left_out_by_query(state: Any) -> set[str]:  # noqa: ANN401
    """Return the columns that ``defer`` or ``load_only`` left out. A row forgets that on expiry."""
    is_deferred: dict[str, bool] = {}
    for option in state.load_options:
        for rule in getattr(option, "context", None) or (option,):
            strategy = dict(getattr(rule, "strategy", None) or ())
            if "deferred" not in strategy:
                continue
            *owners, column = rule.path[:]
            if not owners or state.mapper.isa(owners[-1].mapper):
                is_deferred[getattr(column, "key", "*")] = strategy["deferred"]
    by_default = is_deferred.get("*", False)
    columns = (name for name, it in state.mapper.columns.items() if not it.primary_key)
    return {name for name in columns if is_deferred.get(name, by_default)}
