"""Loads the columns of a SQLModel row that a flush or a commit has expired.

SQLAlchemy is not a dependency, so it is taken from ``sys.modules``.
"""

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


def load_expired_columns(row: Any, fields: set[str]) -> None:  # noqa: ANN401
    """Load the fields that a commit or a flush has expired, and warn of other expired ones.

    Raises ValueError if the whole row has expired and cannot be loaded.
    """
    state = row._sa_instance_state  # noqa: SLF001
    if not _expired(state) & fields:
        return
    if state.expired:
        _load_committed_row(row, state, fields)
    elif _was_flushed(state) and _can_load(state):
        _load_flushed_row(row, state, fields - _deferred_columns(state))
    if missing := _expired(state) & fields:
        log.warning(
            "A %s is published without %s, which have expired. To send them, refresh them first.",
            type(row).__name__, ", ".join(sorted(missing)),
        )  # fmt: skip


def _load_committed_row(row: Any, state: Any, fields: set[str]) -> None:  # noqa: ANN401
    """Read every column as the application would, so that ``raiseload`` is obeyed."""
    refusal = ValueError(
        f"a {type(row).__name__} has expired columns that cannot be loaded here,"
        " so refresh it in its session"
    )
    if not _can_load(state):
        raise refusal
    try:
        for name in _expired(state) & fields:
            getattr(row, name)
        if names := state.unloaded & fields:  # loading flushes, which can expire more
            state.session.refresh(row, names)
    except sys.modules["sqlalchemy"].exc.SQLAlchemyError as error:
        raise refusal from error


def _load_flushed_row(row: Any, state: Any, fields: set[str]) -> None:  # noqa: ANN401
    """Load without a flush, which could fail on an object that is not yet complete."""
    errors = sys.modules["sqlalchemy"].exc
    # InternalError means that the row's transaction had already failed.
    with state.session.no_autoflush, suppress(errors.InvalidRequestError, errors.InternalError):
        if names := _expired(state) & fields:
            state.session.refresh(row, names)


def _expired(state: Any) -> set[str]:  # noqa: ANN401
    """A column that has been set again is still listed, and a refresh would undo that change."""
    return set(state.expired_attributes - state.dict.keys())


def _was_flushed(state: Any) -> bool:  # noqa: ANN401
    """Return whether this transaction wrote the row. Columns that a query lacked expire too."""
    session = state.session
    transaction = session and (session.get_nested_transaction() or session.get_transaction())
    while transaction:
        if any(state in getattr(transaction, flushed, ()) for flushed in ("_new", "_dirty")):
            return True
        transaction = transaction.parent
    return False


def _can_load(state: Any) -> bool:  # noqa: ANN401
    """An asynchronous session can query only inside a greenlet."""
    is_awaited = not state.async_session or sys.modules["greenlet"].getcurrent().parent is not None
    return bool(state.persistent and is_awaited)


def _deferred_columns(state: Any) -> set[str]:  # noqa: ANN401
    """Return the columns that the model defers, or that ``defer`` or ``load_only`` left out.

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
    by_query = (name for name in columns if is_deferred.get(name, by_default))
    by_model = (each.key for each in state.mapper.column_attrs if each.deferred)
    return {*state.callables, *by_query, *by_model}
