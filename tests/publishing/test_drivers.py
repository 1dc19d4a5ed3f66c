"""Driver-specific publishing. ``test_publish_libraries.py`` tests what all drivers share."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack, closing
from datetime import timedelta
from unittest.mock import Mock
from uuid import UUID, uuid4

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from django.db import connection as django_connection
from psycopg2.extras import RealDictCursor
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from fencepost import (
    InvalidInputError,
    NotInTransactionError,
    apublish,
    connections,
    publish,
    testing,
)
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.receiver import Inbox
from support import libraries

AWKWARD = 'Kä\'se \\ "{a,b}" %s $1'
BATCH = [
    NewEvent("a.b", b"[1]", idempotency_key="NULL", tenant=AWKWARD, refs={"order": "7"}),
    NewEvent("a.b", b"\0\\", content_type="application/octet-stream"),
]


@pytest.fixture
def producer(keyring):
    return Producer(keyring)


def committed(url):
    with psycopg.connect(url) as conn:
        return conn.execute("SELECT count(*) FROM webhook_events").fetchone()[0]


def use_everything(conn, producer):
    """Call each synchronous function that takes an application's connection."""
    results = publish_event_batch(conn, [*BATCH, BATCH[0]], producer=producer)
    assert [result.duplicate for result in results] == [False, False, True]
    publish_event_batch(conn, BATCH[1:], producer=producer)
    with pytest.raises(InvalidInputError, match="event 1001: subscription"):
        publish_event_batch(
            conn, [*BATCH * 500, NewEvent("a", b"1", subscription=uuid4())], producer=producer
        )
    (event,) = testing.published(conn, tenant=AWKWARD, producer=producer)
    assert (event.payload, event.tenant, event.refs) == ([1], AWKWARD, {"order": "7"})
    assert testing.published(conn, producer=producer).count(("a.b", b"\0\\")) == 2
    inbox = Inbox(conn, endpoint=AWKWARD)
    assert inbox.once({"webhook-id": "1"})
    assert [inbox.purge(timedelta(days=days)) for days in (1, 0)] == [0, 1]
    assert committed(connections.connection_string(conn)) == 0


@pytest.fixture
def url(db_url):
    with psycopg.connect(db_url) as conn:
        conn.execute(Inbox.ddl)
    return db_url


@pytest.mark.parametrize("driver", [psycopg, psycopg2], ids=lambda driver: driver.__name__)
def test_cursors_and_connection_proxies_are_accepted_as_connections(url, producer, driver):
    with closing(driver.connect(url)) as conn, conn.cursor() as cursor:
        use_everything(cursor, producer)
    with ExitStack() as stack:
        engine = sqlalchemy.create_engine(libraries.engine_url(url, driver.__name__))
        stack.callback(engine.dispose)
        for connect in (engine.connect, engine.raw_connection, lambda: Session(engine)):
            with closing(connect()) as conn:
                use_everything(conn, producer)
    with libraries.through_django(url, driver.__name__), django_connection.cursor() as cursor:
        use_everything(cursor, producer)


def test_publish_keeps_the_pending_results_of_the_callers_cursor(url, producer):
    with closing(psycopg2.connect(url)) as conn, conn.cursor(cursor_factory=RealDictCursor) as cur:
        cur.execute("SELECT 7 AS invoice")
        publish(cur, "a.b", {}, producer=producer)
        assert cur.fetchall() == [{"invoice": 7}]


def test_psycopg2_in_autocommit_has_a_transaction_only_inside_with(url, producer):
    with closing(psycopg2.connect(url)) as conn:
        conn.autocommit = True
        with pytest.raises(NotInTransactionError, match="with conn:"):
            publish(conn, "a.b", {}, producer=producer)
        with conn:
            publish(conn, "a.b", {}, producer=producer)
            assert committed(url) == 0
    assert committed(url) == 1


def test_publish_as_first_statement_begins_the_sqlalchemy_asyncpg_transaction(url, producer):
    async def attempt():
        engine = create_async_engine(libraries.engine_url(url, "asyncpg"))
        session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        await apublish(session, "a.b", {}, producer=producer)
        await session.remove()
        async with engine.connect() as conn:
            await apublish(conn, "a.b", {}, producer=producer)
            await conn.rollback()
            await conn.run_sync(use_everything, producer)
        await engine.dispose()

    asyncio.run(attempt())
    assert committed(url) == 0


class ByName(asyncpg.Record):
    def __iter__(self):
        return iter(self.keys())


def test_asyncpg_connection_with_custom_codecs_and_record_class_works(url, producer):
    async def set_codecs(conn):
        unusable = Mock(side_effect=AssertionError)
        for name in ("uuid", "json", "jsonb", "interval"):
            await conn.set_type_codec(name, schema="pg_catalog", encoder=unusable, decoder=unusable)
        await conn.set_type_codec("int8", schema="pg_catalog", encoder=unusable, decoder=str)

    async def attempt():
        async with (
            asyncpg.create_pool(url, min_size=1, init=set_codecs, record_class=ByName) as pool,
            pool.acquire() as conn,
        ):
            with pytest.raises(TypeError, match="not a pool"):
                await apublish(pool, "a.b", {}, producer=producer)
            with pytest.raises(TypeError, match="await apublish"):
                publish(conn, "a.b", {}, producer=producer)
            with pytest.raises(NotInTransactionError, match=r"async with conn\.transaction"):
                await apublish(conn, "a.b", {}, producer=producer)
            async with conn.transaction():
                with pytest.raises(InvalidInputError, match="subscription"):
                    await apublish(conn, "a.b", {}, subscription=uuid4(), producer=producer)
                assert type(await apublish(conn, "a.b", [1], producer=producer)) is UUID
                assert await Inbox(conn).aonce({"webhook-id": "1"})
                assert await Inbox(conn).apurge(timedelta(0)) == 1
            assert await testing.apublished(conn, producer=producer) == [("a.b", [1])]
            assert committed(connections.connection_string(conn)) == 1

    asyncio.run(attempt())


def test_apublish_on_a_django_connection_suggests_sync_to_async(url, producer):
    with libraries.django_at(url), pytest.raises(TypeError, match="sync_to_async"):
        asyncio.run(apublish(django_connection, "a.b", {}, producer=producer))


@pytest.mark.slow
def test_no_library_is_imported_that_the_application_does_not_use():
    code = "import sys, fencepost.testing, fencepost.receiver.inbox; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"asyncpg", "psycopg2", "django", "sqlalchemy", "alembic", "urllib3"} & set(imported)
