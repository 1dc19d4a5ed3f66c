"""Loads the columns of a SQLModel row that a flush or a commit has expired.

SQLAlchemy is not a dependency, so it is taken from ``sys.modules``.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, cast

log = logging.getLogger(__name__)


async def encode_where_rows_load(encode: Callable[[], bytes]) -> bytes:
    """Call ``encode`` so that it can load the rows of an asynchronous session."""
    if {"sqlmodel", "sqlalchemy.ext.asyncio", "greenlet"} <= sys.modules.keys():
        return cast("bytes", await sys.modules["sqlalchemy"].util.greenlet_spawn(encode))
    return encode()


def load_expired_columns(row: Any, fields: set[str]) -> None:  # noqa: ANN401
    """Load the expired fields that the row's query has not left out, and warn of the others.

    Raises ValueError if the whole row has expired and cannot be loaded.
    """
    state = row._sa_instance_state  # noqa: SLF001
    if not _expired(state) & fields:
        return
    is_whole_row = state.expired
    wanted = fields if is_whole_row else _changed_by_flush(state, fields)
    # Receivers rely on every column of a row that a synchronous session has committed.
    if state.async_session or not is_whole_row:
        wanted = wanted - _left_out_by_query(state)
    if _can_load(state):
        # A flush could fail on an object that the application has yet to complete.
        flushing = nullcontext() if is_whole_row else state.session.no_autoflush
        with flushing, suppress(sys.modules["sqlalchemy"].exc.InvalidRequestError):
            for _ in range(2):  # loading flushes, which can expire more
                if names := _expired(state) & wanted:
                    state.session.refresh(row, names)
    if is_whole_row and _expired(state) & wanted:
        raise ValueError(
            f"a {type(row).__name__} has expired columns that cannot be loaded here,"
            " so refresh it in its session"
        )
    if missing := _expired(state) & fields:
        log.warning(
            "A %s is published without %s, which have expired. To send them, refresh them first.",
            type(row).__name__, ", ".join(sorted(missing)),
        )  # fmt: skip


def _expired(state: Any) -> set[str]:  # noqa: ANN401
    """A column that has been set again is still listed, and a refresh would undo that change."""
    return set(state.expired_attributes - state.dict.keys())


def _changed_by_flush(state: Any, fields: set[str]) -> set[str]:  # noqa: ANN401
    """Return the fields that a flush may have set. Those that a query lacked are expired too."""
    session = state.session
    transaction = session and (session.get_nested_transaction() or session.get_transaction())
    while transaction:
        if any(state in getattr(transaction, flushed, ()) for flushed in ("_new", "_dirty")):
            return fields
        transaction = transaction.parent
    return fields & {
        name
        for name, column in state.mapper.columns.items()
        if getattr(column, "onupdate", None) or getattr(column, "server_onupdate", None)
    }


def _can_load(state: Any) -> bool:  # noqa: ANN401
    """An asynchronous session can query only inside a greenlet."""
    is_awaited = not state.async_session or sys.modules["greenlet"].getcurrent().parent is not None
    return bool(state.persistent and is_awaited)


def _left_out_by_query(state: Any) -> set[str]:  # noqa: ANN401
    """Return the columns that ``defer`` or ``load_only`` left out.

    ``callables`` has them until they expire, and ``load_options`` only of the row's first query.
    """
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
    return {*state.callables, *(name for name in columns if is_deferred.get(name, by_default))}
