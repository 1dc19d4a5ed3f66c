"""Extracts PostgreSQL's error from the exceptions of the supported libraries."""

from typing import Any, NamedTuple

from fencepost.errors import WrongNodeError


class PostgresErrorFields(NamedTuple):
    """The fields of PostgreSQL's error message."""

    sqlstate: str
    message: str
    detail: str | None
    context: str | None
    """PostgreSQL's CONTEXT: set if the error arose in a function or in reading a parameter."""


def extract_postgres_error(error: BaseException) -> PostgresErrorFields | None:
    """Return the PostgreSQL error inside a driver's, SQLAlchemy's or Django's exception, if any."""
    cause: Any = error
    while cause is not None:
        diag: Any = getattr(cause, "diag", None)  # psycopg and psycopg2 keep the fields in .diag
        if getattr(diag, "sqlstate", None):
            return PostgresErrorFields(
                diag.sqlstate, diag.message_primary, diag.message_detail, diag.context
            )
        if hasattr(cause, "sqlstate") and hasattr(cause, "context"):  # an asyncpg exception
            return PostgresErrorFields(cause.sqlstate, cause.message, cause.detail, cause.context)
        cause = getattr(cause, "orig", None) or cause.__cause__
    return None


def as_wrong_node_error(error: BaseException) -> WrongNodeError | None:
    """Return a WrongNodeError if a fleet node refused a write that belongs on another node."""
    postgres_error = extract_postgres_error(error)
    if postgres_error is None or postgres_error.sqlstate != "WN001":
        return None
    return WrongNodeError(postgres_error.detail or "", postgres_error.message)
