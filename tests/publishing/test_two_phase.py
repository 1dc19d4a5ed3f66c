"""SQLAlchemy sessions with ``twophase=True``, on a server that allows prepared transactions."""

import asyncio
import tempfile
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from fencepost import NotInTransactionError, apublish, publish, testing
from fencepost.local.postgres import EmbeddedServer
from fencepost.producer import Producer
from fencepost.receiver import Inbox
from fencepost.store.installation.migration import migrate
from support import libraries

pytestmark = [pytest.mark.slow, pytest.mark.versions]

ADVICE = r"session\.connection\(bind_arguments="


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int | None]


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture(scope="module")
def url():
    configuration = {"fsync": "off", "max_prepared_transactions": "20"}
    with (
        tempfile.TemporaryDirectory() as folder,
        EmbeddedServer(Path(folder) / "home", configuration=configuration) as server,
    ):
        migrate(server.url(), "public")
        with psycopg.connect(server.url()) as conn:
            conn.execute(Inbox.ddl)
            conn.execute("""
                CREATE TABLE orders (id serial PRIMARY KEY, number int UNIQUE INITIALLY DEFERRED);
                CREATE TABLE notes (id serial PRIMARY KEY)""")
        yield server.url()


@pytest.fixture
def producer(keyring):
    return Producer(keyring)


@pytest.fixture
def committed(url):
    """Count the orders and events that this test has committed."""
    query = "SELECT (SELECT count(*) FROM orders) - %s, (SELECT count(*) FROM webhook_events) - %s"
    with psycopg.connect(url, autocommit=True) as conn:
        conn.execute("DELETE FROM webhook_inbox")
        before = conn.execute(query, (0, 0)).fetchone()
        yield lambda: conn.execute(query, before).fetchone()
        assert not conn.tpc_recover()


@pytest.fixture(params=["psycopg", "psycopg2"])
def new_engine(request, url):
    with ExitStack() as stack:

        def make(**options):
            engine = sqlalchemy.create_engine(libraries.engine_url(url, request.param), **options)
            stack.callback(engine.dispose)
            return engine

        yield make


@pytest.fixture(params=["one engine", "binds and a default", "binds"])
def session(request, new_engine):
    options = {
        "one engine": {"bind": new_engine()},
        "binds and a default": {"bind": new_engine(), "binds": {Order: new_engine()}},
        "binds": {"binds": {Order: new_engine(), Note: new_engine()}},
    }
    with Session(twophase=True, **options[request.param]) as session:
        yield session


def test_the_event_commits_with_every_connection_or_not_at_all(session, producer, committed):
    for end, count in ((session.rollback, 0), (session.commit, 1)):
        session.add(Order())
        assert Inbox(session).once({"webhook-id": "1"})
        session.add(Note())
        publish(session, "a.b", {}, producer=producer)
        assert testing.published(session, producer=producer)
        session.prepare()
        assert committed() == (0, 0)
        end()
        assert committed() == (count, count)


def test_failed_prepare_rolls_back_the_event(session, producer, committed):
    session.add(Note())
    publish(session, "a.b", {}, producer=producer)
    session.add_all([Order(number=1), Order(number=1)])
    with pytest.raises(sqlalchemy.exc.DBAPIError):
        session.commit()
    session.close()
    assert committed() == (0, 0)


def test_the_default_engine_is_used_wherever_the_change_is(new_engine, producer, committed):
    default = new_engine()
    with Session(default, binds={Order: new_engine()}, twophase=True) as session:
        session.add_all([Order(), Note()])
        event_id = publish(session, "a.b", {}, producer=producer)
        assert event_id in session.scalars(sqlalchemy.text("SELECT id FROM webhook_events")).all()
        session.commit()
    assert committed() == (1, 1)


def test_read_only_default_engine_is_rejected_with_advice(new_engine, producer):
    read_only = new_engine(connect_args={"options": "-c default_transaction_read_only=on"})
    with (
        Session(read_only, binds={Order: new_engine()}, twophase=True) as session,
        pytest.raises(NotInTransactionError, match=ADVICE),
    ):
        publish(session, "a.b", {}, producer=producer)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_async_session_commits_in_two_phases(url, producer, committed, driver):
    async def change():
        orders, notes = (create_async_engine(libraries.engine_url(url, driver)) for _ in range(2))
        async with AsyncSession(binds={Order: orders, Note: notes}, twophase=True) as session:
            for end in (session.rollback, session.commit):
                session.add(Order())
                await apublish(session, "a.b", {}, producer=producer)
                session.add(Note())
                await end()
        await orders.dispose()
        await notes.dispose()

    asyncio.run(change())
    assert committed() == (1, 1)
