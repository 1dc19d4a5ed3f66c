"""Extracts PostgreSQL's error from the exceptions of the supported libraries."""

from typing import Any, NamedTuple


class PostgresErrorFields(NamedTuple):
    """The fields of PostgreSQL's error message."""

    sqlstate: str
    context: str | None
    """PostgreSQL's CONTEXT: set if the error arose in a function or in reading a parameter."""


def extract_postgres_error(error: BaseException) -> PostgresErrorFields | None:
    """Return the PostgreSQL error inside a driver's, SQLAlchemy's or Django's exception, if any."""
    cause: Any = error
    while cause is not None:
        diag: Any = getattr(cause, "diag", None)  # psycopg and psycopg2 keep the fields in .diag
        if getattr(diag, "sqlstate", None):
            return PostgresErrorFields(diag.sqlstate, diag.context)
        if hasattr(cause, "sqlstate") and hasattr(cause, "context"):  # an asyncpg exception
            return PostgresErrorFields(cause.sqlstate, cause.context)
        cause = getattr(cause, "orig", None) or cause.__cause__
    return None
