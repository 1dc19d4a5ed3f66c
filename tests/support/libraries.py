"""Publishing and inbox calls through each supported database library.

As a program, ``libraries.py NAME`` publishes one event to ``DATABASE_URL`` without committing,
prints "published" and waits to be killed.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from typing import Any
from unittest import mock
from uuid import UUID

import asyncpg
import django  # type: ignore[import-untyped]
import psycopg
import psycopg2
import psycopg2.extras
import sqlalchemy
from django.conf import settings as django_settings  # type: ignore[import-untyped]
from django.db import connection as django_connection  # type: ignore[import-untyped]
from django.db import connections as django_connections
from django.db import transaction as django_transaction
from psycopg.types.json import Jsonb
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from fencepost import apublish, publish
from fencepost.receiver import Inbox
from fencepost.receiver.signatures import Headers


@dataclass(frozen=True, slots=True)
class Transaction:
    """An open transaction in one library. It commits on exit, or rolls back on an error."""

    publish: Callable[..., UUID]
    """A synchronous ``publish`` bound to this connection."""
    execute: Callable[[str], object]
    """Runs a statement in the same transaction."""
    once: Callable[..., bool]
    """A synchronous ``Inbox(connection).once``. ``endpoint`` is passed to the inbox."""


Library = Callable[[str], AbstractContextManager[Transaction]]


@contextmanager
def through_sql(url: str) -> Iterator[Transaction]:
    """Publish an unencrypted payload with the SQL function, as other languages do."""

    def call(
        event_type: str,
        payload: bytes,
        *,
        content_type: str = "application/json",
        idempotency_key: str | None = None,
        **more: object,
    ) -> UUID:
        address = more.get("tenant"), Jsonb(more.get("refs")), more.get("subscription")
        row = conn.execute(
            "SELECT webhook_publish(%s, %s, %s, %s, tenant => %s, refs => %s, subscription => %s)",
            (event_type, payload, content_type, idempotency_key, *address),
        ).fetchone()
        assert row is not None
        return UUID(str(row[0]))

    with psycopg.connect(url) as conn:
        yield Transaction(call, lambda text: conn.execute(text.encode()), partial(_once, conn))


@contextmanager
def through_psycopg(url: str) -> Iterator[Transaction]:
    with psycopg.connect(url) as conn:
        yield Transaction(
            partial(publish, conn), lambda text: conn.execute(text.encode()), partial(_once, conn)
        )


@contextmanager
def through_psycopg_in_autocommit(url: str) -> Iterator[Transaction]:
    with psycopg.connect(url, autocommit=True) as conn, conn.transaction():
        yield Transaction(
            partial(publish, conn), lambda text: conn.execute(text.encode()), partial(_once, conn)
        )


@contextmanager
def through_async_psycopg(url: str) -> Iterator[Transaction]:
    with asyncio.Runner() as runner:
        conn = runner.run(psycopg.AsyncConnection.connect(url))
        try:
            yield _awaited(runner, conn, lambda text: conn.execute(text.encode()))
            runner.run(conn.commit())
        finally:
            runner.run(conn.close())


@contextmanager
def through_psycopg2(url: str) -> Iterator[Transaction]:
    conn = psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor)
    with closing(conn), conn, conn.cursor() as cursor:
        yield Transaction(partial(publish, conn), cursor.execute, partial(_once, conn))


@contextmanager
def through_asyncpg(url: str) -> Iterator[Transaction]:
    with asyncio.Runner() as runner:
        conn = runner.run(asyncpg.connect(url))
        try:
            transaction = conn.transaction()
            runner.run(transaction.start())
            yield _awaited(runner, conn, conn.execute)
            runner.run(transaction.commit())
        finally:
            runner.run(conn.close())


@contextmanager
def through_session(url: str, driver: str = "psycopg") -> Iterator[Transaction]:
    with _engine(url, driver) as engine, Session(engine) as session, session.begin():
        yield _of_session(session)


@contextmanager
def through_scoped_session(url: str) -> Iterator[Transaction]:
    """Use a scoped session, like Flask-SQLAlchemy's ``db.session``."""
    with _engine(url) as engine:
        session = scoped_session(sessionmaker(engine))
        try:
            yield _of_session(session)
            session.commit()
        finally:
            session.remove()


@contextmanager
def through_sqlalchemy_connection(url: str) -> Iterator[Transaction]:
    with _engine(url) as engine, engine.begin() as conn:
        yield _of_session(conn)


@contextmanager
def through_async_session(url: str, driver: str = "psycopg") -> Iterator[Transaction]:
    with asyncio.Runner() as runner:
        engine = create_async_engine(engine_url(url, driver))
        session = AsyncSession(engine)
        try:
            yield _awaited(runner, session, lambda text: session.execute(sqlalchemy.text(text)))
            runner.run(session.commit())
        finally:
            runner.run(session.close())
            runner.run(engine.dispose())


@contextmanager
def through_async_connection(url: str) -> Iterator[Transaction]:
    with asyncio.Runner() as runner:
        engine = create_async_engine(engine_url(url))
        conn = runner.run(_started(engine.connect()))
        try:
            yield _awaited(runner, conn, lambda text: conn.execute(sqlalchemy.text(text)))
            runner.run(conn.commit())
        finally:
            runner.run(conn.close())
            runner.run(engine.dispose())


@contextmanager
def through_django(url: str, driver: str = "psycopg") -> Iterator[Transaction]:
    with django_at(url, driver), django_transaction.atomic():
        yield Transaction(
            partial(publish, django_connection),
            _execute_in_django,
            partial(_once, django_connection),
        )


LIBRARIES: Mapping[str, Library] = {
    "sql": through_sql,
    "psycopg": through_psycopg,
    "psycopg in autocommit": through_psycopg_in_autocommit,
    "async psycopg": through_async_psycopg,
    "session": through_session,
    "scoped session": through_scoped_session,
    "sqlalchemy connection": through_sqlalchemy_connection,
    "async session": through_async_session,
    "async sqlalchemy connection": through_async_connection,
    "django": through_django,
    "psycopg2": through_psycopg2,
    "session on psycopg2": partial(through_session, driver="psycopg2"),
    "django on psycopg2": partial(through_django, driver="psycopg2"),
    "asyncpg": through_asyncpg,
    "async session on asyncpg": partial(through_async_session, driver="asyncpg"),
}


def engine_url(url: str, driver: str = "psycopg") -> sqlalchemy.URL:
    """Convert a libpq URL for SQLAlchemy."""
    return sqlalchemy.make_url(url).set(drivername=f"postgresql+{driver}")


@contextmanager
def _engine(url: str, driver: str = "psycopg") -> Iterator[sqlalchemy.Engine]:
    engine = sqlalchemy.create_engine(engine_url(url, driver))
    try:
        yield engine
    finally:
        engine.dispose()


@contextmanager
def django_at(url: str, driver: str = "psycopg", **options: object) -> Iterator[None]:
    """Point Django's default connection at a database, and close it afterwards."""
    if not django_settings.configured:
        django_settings.configure(
            USE_TZ=True, DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}}
        )
        django.setup()
    parts = psycopg.conninfo.conninfo_to_dict(url)
    django_connections.settings["default"].update(
        NAME=parts["dbname"],
        USER=parts["user"],
        HOST=parts["host"],
        PORT=parts.get("port", ""),
        OPTIONS=options,
    )
    if driver == "psycopg2":
        django_connections["default"] = _backend_on_psycopg2()(
            django_connections.settings["default"]
        )
    assert django_connection.Database.__name__ == driver
    try:
        yield
    finally:
        django_connections["default"].close()
        del django_connections["default"]


@cache
def _backend_on_psycopg2() -> Any:
    """Import a second copy of Django's backend, which takes psycopg2 only if psycopg is missing."""
    package = "django.db.backends.postgresql"
    import_module(f"{package}.base")
    with mock.patch.dict(sys.modules, psycopg=None):
        for name in [name for name in sys.modules if name.startswith(f"{package}.")]:
            del sys.modules[name]
        return import_module(f"{package}.base").DatabaseWrapper


def _of_session(session: Any) -> Transaction:
    """Wrap a Session, scoped_session or Connection."""
    return Transaction(
        partial(publish, session),
        lambda text: session.execute(sqlalchemy.text(text)),
        partial(_once, session),
    )


def _once(connection: Any, headers: Headers, **options: Any) -> bool:
    return Inbox(connection, **options).once(headers)


def _execute_in_django(text: str) -> None:
    with django_connection.cursor() as cursor:
        cursor.execute(text)


def _awaited(runner: asyncio.Runner, connection: Any, execute: Callable[[str], Any]) -> Transaction:
    def call(*args: Any, **options: Any) -> UUID:
        return runner.run(apublish(connection, *args, **options))

    def once(headers: Headers, **options: Any) -> bool:
        return runner.run(Inbox(connection, **options).aonce(headers))

    return Transaction(call, lambda text: runner.run(execute(text)), once)


async def _started(waiting: Any) -> Any:
    """Wrap an awaitable in a coroutine."""
    return await waiting


def _main(name: str) -> None:
    with LIBRARIES[name](os.environ["DATABASE_URL"]) as transaction:
        transaction.execute("INSERT INTO orders VALUES ('order-1')")
        transaction.publish("order.paid", b'{"order":1}')
        print("published", flush=True)  # the test waits for this
        sys.stdin.read()


if __name__ == "__main__":
    _main(sys.argv[1])
