"""Which connection ``publish`` and ``Inbox`` join when an application has several."""

import asyncio
import re
import time
from contextlib import ExitStack
from datetime import timedelta
from unittest import mock

import psycopg
import pytest
import sqlalchemy
from django import db as django_db
from django.apps import apps
from django.db.transaction import atomic, set_rollback
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import event, insert, select, text
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    scoped_session,
    sessionmaker,
)

from fencepost import NotInTransactionError, apublish, publish, testing
from fencepost.producer import Producer
from fencepost.receiver import Inbox
from support import libraries

HEADERS = {"webhook-id": "1"}
ADVICE = r"session\.connection\(bind_arguments="
REPEATS = 12  # a session commits its connections in no fixed order


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int | None]


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)


class RoutingSession(Session):
    """The router of SQLAlchemy's manual: flushes and DML go to the writer."""

    def get_bind(self, _mapper=None, clause=None, **_):
        return self.info["writer" if self.is_write(clause) else "reader"]

    def is_write(self, clause):
        return self._flushing or isinstance(clause, sqlalchemy.UpdateBase)


class FlushRoutingSession(RoutingSession):
    def is_write(self, _clause):
        return self._flushing


class SelectRoutingSession(RoutingSession):
    def is_write(self, clause):
        return not isinstance(clause, sqlalchemy.Select)


class ManualRoutingSession(RoutingSession):
    def is_write(self, _clause):
        return self.info.get("is_writing")


@pytest.fixture
def url(db_url):
    with psycopg.connect(db_url) as conn:
        conn.execute(Inbox.ddl)
        conn.execute("""
            CREATE TABLE orders (id serial PRIMARY KEY, number int UNIQUE INITIALLY DEFERRED);
            CREATE TABLE notes (id serial PRIMARY KEY)""")
    return db_url


@pytest.fixture
def producer(keyring):
    """A producer with a stopped clock, so that its caches do not expire."""
    return Producer(keyring, clock=mock.Mock(return_value=time.time_ns()))


@pytest.fixture
def send(producer):
    return lambda connection: publish(connection, "a.b", {}, producer=producer)


@pytest.fixture
def committed(url):
    """Count the committed orders, events and rows of the inbox."""
    tables = ("orders", "webhook_events", "webhook_inbox")
    query = "SELECT " + ", ".join(f"(SELECT count(*) FROM {name})" for name in tables)
    with psycopg.connect(url, autocommit=True) as conn:
        yield lambda: conn.execute(query).fetchone()


@pytest.fixture
def new_engine(url):
    with ExitStack() as stack:

        def make(driver="psycopg", **options):
            engine = sqlalchemy.create_engine(libraries.engine_url(url, driver), **options)
            stack.callback(engine.dispose)
            return engine

        yield make


@pytest.fixture
def read_only(new_engine):
    return new_engine(connect_args={"options": "-c default_transaction_read_only=on"})


def before_the_change(session, join):
    join(session)
    session.add_all([Order(number=1), Order(number=1)])


def before_the_flush(session, join):
    session.add_all([Order(number=1), Order(number=1)])
    join(session)


def after_the_flush(session, join):
    session.add_all([Order(number=1), Order(number=1)])
    session.flush()
    join(session)


MOMENTS = [before_the_change, before_the_flush, after_the_flush]


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("kind", [RoutingSession, FlushRoutingSession])
def test_failed_commit_of_a_routing_session_leaves_no_event_or_inbox_row(
    new_engine, send, committed, kind, moment
):
    def join(session):
        assert Inbox(session).once(HEADERS)
        send(session)

    engines = {"writer": new_engine(), "reader": new_engine()}
    session = scoped_session(sessionmaker(class_=kind, info=engines))
    for _ in range(REPEATS):
        session.scalars(select(Order)).all()
        moment(session, join)
        with pytest.raises(IntegrityError):
            session.commit()
        session.remove()
    assert committed() == (0, 0, 0)


@pytest.mark.parametrize("kind", [RoutingSession, SelectRoutingSession])
def test_row_locked_on_the_reader_does_not_draw_the_event_there(new_engine, send, committed, kind):
    with kind(info={"writer": new_engine(), "reader": new_engine()}) as session:
        session.add(Note())
        session.commit()
        for _ in range(REPEATS):
            session.scalars(select(Note).with_for_update()).one()
            session.scalar(select(sqlalchemy.func.nextval("orders_id_seq")))
            before_the_change(session, send)
            with pytest.raises(IntegrityError):
                session.commit()
            session.close()
    assert committed() == (0, 0, 0)


@pytest.mark.parametrize(
    ("kind", "statement"),
    [
        (RoutingSession, text("INSERT INTO orders DEFAULT VALUES")),
        (Session, select(Note).with_for_update()),
    ],
)
def test_event_joins_a_raw_write_on_the_reader_and_a_lock_on_a_models_bind(
    new_engine, read_only, send, committed, kind, statement
):
    engine = new_engine()
    with Session(engine) as session, session.begin():
        session.add(Note())
    with kind(
        read_only, binds={Note: engine}, info={"writer": read_only, "reader": engine}
    ) as session:
        session.execute(statement)
        send(session)
        session.commit()
    assert committed()[1] == 1


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_routing_session_never_writes_to_its_read_only_engine(
    new_engine, read_only, send, committed, producer, driver
):
    with RoutingSession(info={"writer": new_engine(driver), "reader": read_only}) as session:
        for _ in range(2):
            session.scalars(select(Order)).all()
            send(session)
            session.execute(insert(Order))
            session.commit()
        assert Inbox(session).once(HEADERS)
        assert Inbox(session).purge(timedelta(0)) == 1
        send(session)
        assert len(testing.published(session, producer=producer)) == 3
    assert committed() == (2, 2, 0)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_async_routing_session_joins_its_writer(url, producer, committed, driver):
    async def attempt():
        writer, reader = (create_async_engine(libraries.engine_url(url, driver)) for _ in range(2))
        engines = {"writer": writer.sync_engine, "reader": reader.sync_engine}
        maker = async_sessionmaker(sync_session_class=RoutingSession, info=engines)
        session = async_scoped_session(maker, asyncio.current_task)

        async def change(*orders):
            try:
                await session.scalars(select(Order))
                assert await Inbox(session).aonce(HEADERS)
                await apublish(session, "a.b", {}, producer=producer)
                assert len(await testing.apublished(session, producer=producer)) == 1
                session.add_all(orders)
                await session.commit()
            finally:
                await session.remove()

        for _ in range(REPEATS // 2):
            with pytest.raises(IntegrityError):
                await change(Order(number=1), Order(number=1))
        await change(Order())
        await writer.dispose()
        await reader.dispose()

    asyncio.run(attempt())
    assert committed() == (1, 1, 1)


@pytest.mark.parametrize("moment", MOMENTS)
def test_binds_to_one_engine_need_no_default(new_engine, send, committed, moment):
    engine = new_engine()
    with Session(binds={Order: engine, Note: engine}) as session:
        moment(session, send)
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        send(session)
        session.commit()
    assert committed() == (0, 1, 0)


@pytest.fixture(params=["binds", "binds and a default", "flask", "shards"])
def two_binds(request, url, new_engine):
    """A session with one engine for orders, which is not its default, and one for notes."""
    if request.param == "flask":
        app = Flask(__name__)
        app.config["SQLALCHEMY_BINDS"] = dict.fromkeys((None, "orders"), libraries.engine_url(url))
        flask_db = SQLAlchemy(app)
        metadata = sqlalchemy.MetaData(info={"bind_key": "orders"})
        with app.app_context(), mock.patch.object(Order.__table__, "metadata", metadata):
            yield flask_db.session
            flask_db.session.remove()
            for engine in flask_db.engines.values():
                engine.dispose()
        return
    orders, notes = new_engine(), new_engine()
    if request.param == "shards":
        session = ShardedSession(
            shards={"orders": orders, "notes": notes},
            shard_chooser=lambda _mapper, instance, **_: instance.__tablename__,
            identity_chooser=lambda *_, **__: ["orders", "notes"],
            execute_chooser=lambda context: [context.bind_mapper.class_.__tablename__],
        )
    elif request.param == "binds":
        session = Session(binds={Order: orders, Note: notes})
    else:
        session = Session(notes, binds={Order: orders})
    with session:
        yield session


@pytest.mark.parametrize("moment", [before_the_flush, after_the_flush])
def test_event_uses_the_connection_of_the_changed_model(two_binds, send, committed, moment):
    for _ in range(REPEATS):
        two_binds.scalars(select(Note)).all()
        moment(two_binds, send)
        with pytest.raises(IntegrityError):
            two_binds.commit()
        two_binds.close()
    two_binds.add(Order())
    send(two_binds)
    two_binds.scalars(select(Note)).all()
    two_binds.commit()
    assert committed() == (1, 1, 0)


def warnings_in(caplog):
    return [record for record in caplog.records if re.search(ADVICE, record.getMessage())]


@pytest.mark.parametrize("is_flushed", [False, True])
def test_session_with_two_writers_uses_its_default_engine_and_warns_once(
    new_engine, send, committed, caplog, is_flushed
):
    with Session(new_engine(), binds={Note: new_engine()}) as session:
        for _ in range(REPEATS):
            session.add_all([Note(), Order(number=1), Order(number=1)])
            if is_flushed:
                session.flush()
            assert Inbox(session).once(HEADERS)
            send(session)
            with pytest.raises(IntegrityError):
                session.commit()
            session.close()
        session.add_all([Order(), Note()])
        send(session)
        session.commit()
    assert committed() == (1, 1, 0)
    assert len(warnings_in(caplog)) == 1


def test_session_may_write_through_another_connection_after_publishing(
    two_binds, send, committed, caplog
):
    two_binds.add(Order())
    send(two_binds)
    two_binds.add(Note())
    two_binds.commit()
    assert committed() == (1, 1, 0)
    assert not warnings_in(caplog)


def test_session_that_has_not_written_yet_warns(new_engine, send, caplog):
    with Session(new_engine(), binds={Note: new_engine()}) as session:
        session.scalars(select(Order)).all()
        send(session)
    assert len(warnings_in(caplog)) == 1


@pytest.fixture(params=["PostgreSQL", "SQLite", "autocommit"])
def audit(request, fresh_database, new_engine):
    """An engine for notes that cannot carry an event."""
    with fresh_database("template0") as url:
        engine = {
            "PostgreSQL": lambda: sqlalchemy.create_engine(libraries.engine_url(url)),
            "SQLite": lambda: sqlalchemy.create_engine("sqlite://"),
            "autocommit": lambda: new_engine(isolation_level="AUTOCOMMIT"),
        }[request.param]()
        Note.__table__.create(engine, checkfirst=True)
        with engine.begin() as conn:  # a name that applications use too
            conn.execute(text("CREATE TABLE IF NOT EXISTS webhook_events (id int)"))
        yield engine
        engine.dispose()


@pytest.mark.parametrize("has_default", [True, False])
def test_writer_that_cannot_carry_the_event_is_passed_over(
    new_engine, audit, send, committed, caplog, has_default
):
    with Session(
        audit if has_default else None, binds={Order: new_engine(), Note: audit}
    ) as session:
        session.add_all([Order(), Note()])
        session.flush()
        assert Inbox(session).once(HEADERS)
        send(session)
        session.commit()
    assert committed() == (1, 1, 1)
    assert not warnings_in(caplog)


def test_default_engine_is_used_if_no_writer_can_carry_the_event(
    new_engine, audit, send, committed
):
    with Session(new_engine(), binds={Note: audit}) as session:
        session.add(Note())
        session.flush()
        send(session)
        session.add(Order())
        session.commit()
    assert committed() == (1, 1, 0)


def test_router_that_knows_only_its_own_tables_has_its_plain_default(new_engine, send, committed):
    engine = new_engine()

    class ByTable(Session):
        def get_bind(self, _mapper=None, clause=None, **_):
            return engine if clause is None else {"orders": engine}[clause.table.name]

    with ByTable() as session:
        send(session)
        session.commit()
    assert committed() == (0, 1, 0)


def test_reader_is_no_default_for_a_router_that_needs_a_model_for_writes(new_engine, send):
    writer, reader = new_engine(), new_engine()

    class ByModel(Session):
        def get_bind(self, mapper=None, **_):
            return {Order: writer}[mapper.class_] if self._flushing else reader

    with ByModel() as session, pytest.raises(NotInTransactionError, match=ADVICE):
        send(session)


def test_session_without_a_default_engine_or_a_change_is_rejected(new_engine, send):
    with (
        Session(binds={Order: new_engine(), Note: new_engine()}) as session,
        pytest.raises(NotInTransactionError, match=f"no default engine.*{ADVICE}"),
    ):
        send(session)


def test_manual_router_is_rejected_until_the_session_has_written(
    new_engine, read_only, send, committed
):
    with ManualRoutingSession(info={"writer": new_engine(), "reader": read_only}) as session:
        with pytest.raises(NotInTransactionError, match=f"read-only.*{ADVICE}"):
            send(session)
        session.rollback()
        with mock.patch.dict(session.info, is_writing=True):
            session.execute(insert(Order))
        send(session)
        session.commit()
    assert committed() == (1, 1, 0)


def test_event_uses_the_engine_that_a_write_statement_was_bound_to(
    new_engine, read_only, send, committed
):
    with Session(read_only) as session:
        session.execute(insert(Order.__table__), bind_arguments={"bind": new_engine()})
        send(session)
        session.commit()
    assert committed() == (1, 1, 0)


def test_a_writer_in_autocommit_is_refused(new_engine, send):
    engines = {"writer": new_engine(isolation_level="AUTOCOMMIT"), "reader": new_engine()}
    with (
        RoutingSession(info=engines) as session,
        pytest.raises(NotInTransactionError, match="AUTOCOMMIT"),
    ):
        after_the_flush_of_one(session, send)


def after_the_flush_of_one(session, join):
    session.add(Order())
    session.flush()
    join(session)


def test_savepoint_rollback_discards_only_its_own_event(new_engine, read_only, send, committed):
    with RoutingSession(info={"writer": new_engine(), "reader": read_only}) as session:
        session.scalars(select(Order)).all()
        send(session)
        savepoint = session.begin_nested()
        send(session)
        savepoint.rollback()
        session.commit()
    assert committed() == (0, 1, 0)


@pytest.mark.parametrize("hook", ["before_flush", "after_flush", "before_commit"])
def test_sqlalchemy_event_listener_can_publish(new_engine, read_only, send, committed, hook):
    with RoutingSession(info={"writer": new_engine(), "reader": read_only}) as session:
        event.listen(session, hook, lambda *_: send(session))
        session.scalars(select(Order)).all()
        session.add(Order())
        session.commit()
    assert committed() == (1, 1, 0)


def test_lost_reader_connection_never_separates_an_event_from_its_change(
    url, new_engine, send, committed
):
    engines = {"writer": new_engine(), "reader": new_engine()}
    with psycopg.connect(url, autocommit=True) as conn:
        for _ in range(REPEATS // 2):
            with RoutingSession(info=engines) as session:
                reader = session.scalar(text("SELECT pg_backend_pid()"))
                after_the_flush_of_one(session, send)
                conn.execute("SELECT pg_terminate_backend(%s, 5000)", [reader])
                with pytest.raises(OperationalError):
                    session.commit()  # which may have committed the writer already
            orders, events, _ = committed()
            assert events == orders


@pytest.mark.parametrize("kind", [Session, RoutingSession])
def test_publish_on_a_single_engine_session_runs_one_statement(new_engine, send, kind):
    engine = new_engine()
    statements = []
    with kind(engine, info={"writer": engine, "reader": engine}) as session:
        send(session)  # fills the producer's caches
        session.commit()
        session.scalars(select(Order)).all()
        event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
        send(session)
        session.commit()
    assert len(statements) == 1


@pytest.fixture(params=["psycopg", "psycopg2"])
def aliases(request, url):
    """Django's connections default and other, with a router that sends one app to other."""
    router = mock.Mock(db_for_write={"order": "default", "note": "other"}.get)
    connections = django_db.connections
    with (
        libraries.django_at(url, request.param),
        mock.patch.dict(connections.settings, other=connections.settings["default"]),
        mock.patch.object(django_db.router, "routers", [router]),
        mock.patch.object(apps, "get_models", return_value=["order", "note"]),
    ):
        yield connections
        connections["other"].close()
        del connections["other"]


def test_django_commits_the_event_whatever_is_written_elsewhere(aliases, send, committed):
    with atomic(using="other"), atomic():
        assert Inbox(django_db.connection).once(HEADERS)
        send(django_db.connection)
        with aliases["other"].cursor() as cursor:
            cursor.execute("INSERT INTO orders DEFAULT VALUES")
        send(django_db.connection)
    assert committed() == (1, 2, 1)


def test_djangos_event_follows_the_transaction_of_the_given_alias(aliases, send, committed):
    with atomic(), pytest.raises(NotInTransactionError, match='using="other"'):
        send(aliases["other"])
    for rolled_back, events in (("other", 0), ("default", 1)):
        with atomic(), atomic(using="other"):
            send(aliases["other"])
            set_rollback(True, using=rolled_back)
        assert committed() == (0, events, 0)
