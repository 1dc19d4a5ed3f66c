"""The dashboard's connection pools, transactions and read replica."""

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, Final

import psycopg
from flask import Flask, g, has_request_context, request
from psycopg import Connection
from sqlalchemy import event
from sqlalchemy.engine import Connection as SQLAlchemyConnection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolExhaustedError

from fencepost.dashboard.db.budget import BudgetedPool, PoolOpener
from fencepost.dashboard.db.models import db
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.settings import Settings
from fencepost.store import connections
from fencepost.store.connection_budget import MAX_DASHBOARD_CONNECTIONS
from fencepost.store.encodings import unstorable_text_error
from fencepost.store.installation import checks
from fencepost.store.schema_version import check_schema_compatible

log = logging.getLogger(__name__)

REPLICA_BIND_NAME: Final = "replica"  # Flask-SQLAlchemy's bind key for the read replica's pool
_TENANT_ENVIRON_KEY: Final = "fencepost.tenant"
DATABASE_DOWN_MESSAGE: Final = "The database cannot be reached right now."
# A page's query is cancelled after this long, so that it cannot tie up a connection.
_DEFAULT_STATEMENT_TIMEOUT: Final = timedelta(seconds=2)
_MISSING_SCHEMA_OBJECT_ERRORS: Final = (
    psycopg.errors.UndefinedTable,
    psycopg.errors.UndefinedColumn,
    psycopg.errors.UndefinedFunction,
    psycopg.errors.UndefinedObject,
)
DEFAULT_QUERY_TIMEOUT: Final = f"{_DEFAULT_STATEMENT_TIMEOUT.seconds} s"
SLOW_QUERY_TIMEOUT: Final = "5 s"  # for one-off queries, such as a replay's exact count
_CATCH_UP_TIMEOUT_SECONDS: Final = 0.5
_REPLICA_POLL_INTERVAL_SECONDS: Final = 0.01
# After the read replica was down, lagging or promoted, reads use the primary for this long.
_SKIP_BAD_REPLICA_SECONDS: Final = 30


class StatementTimeoutError(DatabaseUnavailableError):
    """A query was cancelled by the statement timeout."""


def is_operator_request() -> bool:
    """Return whether this request has an authorized caller who is not bound to a tenant."""
    if not has_request_context() or _TENANT_ENVIRON_KEY in request.environ:
        return False
    return "actor" in g and g.actor.tenant is None


def init_app(app: Flask, settings: Settings) -> None:
    """Configure the pool. No connection is opened here: gunicorn forks after this."""
    if settings.database_url is None:
        raise DatabaseUnavailableError("There is no database yet; `fencepost up` starts one.")
    app.config["SQLALCHEMY_DATABASE_URI"] = "postgresql+psycopg://"
    app.config["SQLALCHEMY_ENGINE_OPTIONS"] = _pool_options(settings.database_url, settings)
    if settings.replica_url is not None:
        replica_pool = _pool_options(settings.replica_url, settings)
        app.config["SQLALCHEMY_BINDS"] = {
            REPLICA_BIND_NAME: {"url": "postgresql+psycopg://"} | replica_pool
        }
    db.init_app(app)

    def confine_to_request_tenant(conn: SQLAlchemyConnection) -> None:
        if has_request_context() and _TENANT_ENVIRON_KEY in request.environ:
            tenant = request.environ[_TENANT_ENVIRON_KEY]
            connections.confine_to_tenant(unwrap_psycopg_connection(conn), tenant)

    with app.app_context():
        for engine in db.engines.values():
            event.listen(engine, "begin", confine_to_request_tenant)


def bind_request_to_tenant(tenant: str) -> None:
    """Confine every further transaction of this request to a tenant's rows, in every pool."""
    db.session.close()
    # Keep the tenant in the WSGI environment, which lasts through a streamed response, unlike g.
    request.environ[_TENANT_ENVIRON_KEY] = tenant


def _open_autocommit_connection(url: str, settings: Settings) -> Connection[Any]:
    """Open an autocommit connection with the dashboard's role and limits."""
    return connections.connect(
        url,
        role="dashboard",
        schema=settings.schema,
        name="fencepost web",
        statement_limit=_DEFAULT_STATEMENT_TIMEOUT,
    )


def _pool_options(url: str, settings: Settings) -> dict[str, Any]:
    open_ = partial(_open_autocommit_connection, url, settings)
    return {
        "creator": PoolOpener(open_, settings.connection_limit),
        "poolclass": BudgetedPool,
        "pool_size": MAX_DASHBOARD_CONNECTIONS,  # each is opened on first use
        "max_overflow": 0,
        "pool_timeout": 10,
        "pool_pre_ping": True,  # replace dead connections, so a database restart fails no request
        "pool_recycle": 1800,
    }


def current_request_connection() -> Connection[Any]:
    """Return the psycopg connection of this request's session, sharing its transaction.

    Never call ``conn.transaction()`` on it, which would commit behind the session's back.
    """
    with translating_db_errors():
        return unwrap_psycopg_connection(db.session.connection())


def unwrap_psycopg_connection(conn: SQLAlchemyConnection) -> Connection[Any]:
    """Unwrap a SQLAlchemy connection."""
    raw = conn.connection.driver_connection
    if not isinstance(raw, Connection):
        raise TypeError("the driver is not psycopg")
    return raw


@contextmanager
def request_transaction(
    *, timeout: str | None = None, conn: Connection[Any] | None = None
) -> Iterator[Connection[Any]]:
    """Yield this request's connection, then commit, or roll back on an exception.

    ``timeout`` overrides ``statement_timeout``. Pass ``ReplicaReadRouter.connection()`` to use the
    standby.
    """
    conn = conn or current_request_connection()
    with translating_db_errors(timeout or DEFAULT_QUERY_TIMEOUT):
        try:
            if timeout is not None:
                conn.execute("SELECT set_config('statement_timeout', %s, true)", (timeout,))
            yield conn
            db.session.commit()
        except BaseException:
            db.session.rollback()
            raise


@contextmanager
def translating_db_errors(timeout: str = DEFAULT_QUERY_TIMEOUT) -> Iterator[None]:
    """Re-raise the driver's timeouts and outages as our own errors."""
    try:
        yield
    except (psycopg.Error, DBAPIError, PoolExhaustedError) as error:
        translated = translate_db_error(error, timeout)
        if translated is None:
            raise
        raise translated from error


def explain_missing_migration(error: Exception) -> Exception:
    """Replace an "undefined object" error with a schema error if migrations are missing."""
    cause = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(cause, _MISSING_SCHEMA_OBJECT_ERRORS):
        db.session.rollback()
        try:
            check_schema_compatible(current_request_connection())
        except FencepostError as explanation:
            return explanation
    return error


def translate_db_error(
    error: Exception, timeout: str = DEFAULT_QUERY_TIMEOUT
) -> FencepostError | None:
    """Translate a timeout, an outage or unstorable text. Return None for anything else."""
    if isinstance(error, PoolExhaustedError):
        return DatabaseUnavailableError("Timed out waiting for a database connection.")
    cause = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(cause, DatabaseUnavailableError):
        return cause
    if isinstance(cause, psycopg.errors.QueryCanceled):
        return StatementTimeoutError(
            f"Took longer than {timeout}. Narrow the time range or pick a subscription."
        )
    if isinstance(cause, psycopg.Error) and connections.is_database_outage(cause):
        return DatabaseUnavailableError(DATABASE_DOWN_MESSAGE)
    return unstorable_text_error(cause)


class ReplicaReadRouter:
    """Routes slow reads to a standby, if one is configured and has caught up."""

    def __init__(self, *, is_set: bool) -> None:
        self._skip_until = 0.0 if is_set else math.inf

    def connection(self) -> Connection[Any]:
        """Return a connection, in this request's session, that sees everything committed so far.

        Falls back to the primary if the standby is down or does not catch up in half a second.
        """
        if time.monotonic() < self._skip_until:
            return current_request_connection()
        try:
            with translating_db_errors():
                position = checks.read_wal_position(current_request_connection())
                engine = db.engines[REPLICA_BIND_NAME]
                standby = unwrap_psycopg_connection(
                    db.session.connection(bind_arguments={"bind": engine})
                )
                if _wait_for_replica_catch_up(standby, position):
                    return standby
            reason = "it is behind or is not a standby"
        except (FencepostError, DBAPIError, psycopg.Error) as error:
            reason = " ".join(str(error).split())
        db.session.rollback()
        self._skip_until = time.monotonic() + _SKIP_BAD_REPLICA_SECONDS
        log.warning("replica.rests seconds=%d reason=%s", _SKIP_BAD_REPLICA_SECONDS, reason)
        return current_request_connection()


def _wait_for_replica_catch_up(conn: Connection[Any], position: str) -> bool:
    until = time.monotonic() + _CATCH_UP_TIMEOUT_SECONDS
    while not checks.has_standby_replayed_to(conn, position):
        if time.monotonic() > until:
            return False
        threading.Event().wait(_REPLICA_POLL_INTERVAL_SECONDS)
    return True
