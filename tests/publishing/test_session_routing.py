"""With several SQLAlchemy or Django connections, ``publish`` joins the writing one or raises."""

import asyncio
import time
from contextlib import ExitStack, contextmanager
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

        async def change(*orders, also=None):
            try:
                await session.scalars(select(Order))
                assert await Inbox(session).aonce(HEADERS)
                await apublish(session, "a.b", {}, producer=producer)
                assert len(await testing.apublished(session, producer=producer)) == 1
                session.add_all(orders)
                await session.execute(text(also or "SELECT 1"))  # text goes to the reader
                await session.commit()
            finally:
                await session.remove()

        for _ in range(REPEATS // 2):
            with pytest.raises(IntegrityError):
                await change(Order(number=1), Order(number=1))
            with pytest.raises(NotInTransactionError, match=ADVICE):
                await change(Order(), also="INSERT INTO orders DEFAULT VALUES")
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


@pytest.mark.parametrize("is_flushed", [False, True])
def test_session_with_two_writers_is_rejected_with_advice(two_binds, send, committed, is_flushed):
    two_binds.add_all([Order(), Note()])
    if is_flushed:
        two_binds.flush()
    for call in (send, lambda session: Inbox(session).once(HEADERS)):
        with pytest.raises(NotInTransactionError, match=ADVICE):
            call(two_binds)
    engine = two_binds.get_bind(Order.__mapper__, instance=Order())
    send(two_binds.connection(bind_arguments={"bind": engine}))
    two_binds.commit()
    assert committed() == (1, 1, 0)


def test_a_later_write_through_another_connection_commits_nothing(two_binds, send, committed):
    for _ in range(REPEATS):
        two_binds.add(Note())
        send(two_binds)
        two_binds.add(Order())
        with pytest.raises(NotInTransactionError, match=f"nothing was committed.*{ADVICE}"):
            two_binds.commit()
        two_binds.close()
        # The pools' connections carry nothing over to their next commit.
        assert two_binds.scalars(select(Note)).all() == two_binds.scalars(select(Order)).all() == []
        two_binds.commit()
    two_binds.add_all([Order(), Note()])
    two_binds.commit()
    assert committed() == (1, 0, 0)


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


def test_a_model_that_was_flushed_in_autocommit_is_refused(new_engine, send, committed):
    binds = {Order: new_engine(isolation_level="AUTOCOMMIT")}
    with Session(bind=new_engine(), binds=binds) as session:
        order = Order()
        session.add(order)
        session.flush()
        with pytest.raises(NotInTransactionError, match="AUTOCOMMIT"):
            send(session)
    assert committed() == (1, 0, 0)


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


def test_sqlite_bind_may_be_read_but_not_written_when_publishing(new_engine, send, committed):
    sqlite = sqlalchemy.create_engine("sqlite://")
    Note.__table__.create(sqlite)
    with Session(new_engine(), binds={Note: sqlite}) as session:
        session.scalars(select(Note)).all()
        after_the_flush_of_one(session, send)
        session.commit()
        session.add(Note())
        with pytest.raises(NotInTransactionError, match=ADVICE):
            after_the_flush_of_one(session, send)
    sqlite.dispose()
    assert committed() == (1, 1, 0)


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


def test_lost_reader_connection_fails_the_commit_and_leaves_no_event(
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
                    session.commit()
    assert committed() == (0, 0, 0)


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


@contextmanager
def django_with(url, driver="psycopg", **alias_by_model):
    """Give Django the aliases default and other, and a router for models of these names."""
    router = mock.Mock(db_for_write=alias_by_model.get)
    settings = django_db.connections
    with (
        libraries.django_at(url, driver),
        mock.patch.dict(settings.settings, other=settings.settings["default"]),
        mock.patch.object(django_db.router, "routers", [router] if alias_by_model else []),
        mock.patch.object(apps, "get_models", return_value=list(alias_by_model)),
    ):
        try:
            yield
        finally:
            settings["other"].close()
            del settings["other"]


def add_order(alias):
    with django_db.connections[alias].cursor() as cursor:
        cursor.execute("INSERT INTO orders DEFAULT VALUES")


@pytest.mark.parametrize(
    ("routes", "transactions", "written"),
    [
        ({"order": "other"}, ["default"], []),
        ({"order": "other"}, ["default"], ["default"]),
        ({"order": "other"}, ["other"], ["other"]),
        ({"order": "other", "note": "default"}, ["default"], []),
        ({"order": "other", "note": "default"}, ["other", "default"], ["default"]),
        ({}, ["other", "default"], ["other"]),
    ],
)
def test_djangos_default_connection_is_refused_if_the_change_may_be_elsewhere(
    url, send, routes, transactions, written
):
    with django_with(url, **routes), ExitStack() as stack:
        for alias in transactions:
            stack.enter_context(atomic(using=alias))
        for alias in written:
            add_order(alias)
        for call in (send, lambda connection: Inbox(connection).once(HEADERS)):
            with pytest.raises(NotInTransactionError, match=r"connections\[alias\]"):
                call(django_db.connection)


def test_django_publishes_when_the_writing_alias_is_unambiguous(url, send, committed):
    with django_with(url, order="default"), atomic(using="other"), atomic():  # other is a replica
        send(django_db.connection)
    with django_with(url, order="default", note="other"), atomic():
        add_order("default")
        send(django_db.connection)
    with django_with(url, order="other"):
        with pytest.raises(NotInTransactionError, match='using="other"'):
            send(django_db.connections["other"])
        with atomic(using="other"):
            send(django_db.connections["other"])
    assert committed() == (1, 3, 0)


def run_in_django(transactions, steps, join):
    """Run steps in transactions on these aliases. A step is "join", or an alias to write to."""
    with ExitStack() as stack:
        for alias in transactions:
            stack.enter_context(atomic(using=alias))
        for step in steps:
            if step == "join":
                join(django_db.connection)
            else:
                add_order(step)


BOTH_NESTINGS = [["default", "other"], ["other", "default"]]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("transactions", BOTH_NESTINGS)
def test_django_commits_nothing_if_the_change_follows_in_another_transaction(
    url, producer, committed, transactions, driver
):
    def join(connection):
        assert Inbox(connection).once(HEADERS)
        for options in ({}, {"tenant": "acme", "refs": {"order": 1}}):
            publish(connection, "a.b", {}, idempotency_key="k", producer=producer, **options)

    with django_with(url, driver):
        with pytest.raises(NotInTransactionError, match=r'connections\["other"\]'):
            run_in_django(transactions, ["join", "other"], join)
        assert committed() == (0, 0, 0)
        run_in_django(transactions, ["other"], join)
        for connection in django_db.connections.all():
            assert not connection.execute_wrappers
            assert "commit" not in vars(connection)
    assert committed() == (1, 0, 0)


@pytest.mark.parametrize(("outer", "inner"), BOTH_NESTINGS)
def test_catching_djangos_commit_error_commits_neither_event_nor_change(
    url, send, committed, outer, inner
):
    with django_with(url), atomic(using=outer), pytest.raises(NotInTransactionError):
        run_in_django([inner], ["join", "other"], send)
    assert committed() == (0, 0, 0)


@pytest.mark.parametrize("transactions", [[], ["other"]])
def test_django_warns_of_a_change_that_has_committed_elsewhere(
    url, send, committed, caplog, transactions
):
    with django_with(url), atomic():
        send(django_db.connection)
        run_in_django(transactions, ["other"], send)
    assert 'connections["other"]' in caplog.text
    assert committed() == (1, 1, 0)


@pytest.mark.parametrize("transactions", [["default"], *BOTH_NESTINGS])
def test_django_allows_additional_writes_to_another_alias(
    url, send, committed, caplog, transactions
):
    with django_with(url):
        run_in_django(transactions, ["default", "join", "other"], send)
        run_in_django(transactions, ["join", "other", "default"], send)
        run_in_django(transactions, ["join"], send)
        run_in_django(
            transactions, ["join", "other"], lambda _: send(django_db.connections["default"])
        )
    assert "connections[" not in caplog.text
    assert committed() == (5, 4, 0)


def test_django_may_write_elsewhere_once_the_event_is_rolled_back(url, send, committed):
    with django_with(url), atomic(using="other"), atomic():
        with atomic():
            send(django_db.connection)
            set_rollback(True)
        add_order("other")
    assert committed() == (1, 0, 0)


def test_djangos_own_execute_wrappers_end_with_their_block(url, send):
    wrapper = mock.Mock()
    with django_with(url), atomic():
        other = django_db.connections["other"]
        with other.execute_wrapper(wrapper):
            send(django_db.connection)
        assert wrapper not in other.execute_wrappers


def test_django_commits_no_event_after_its_change_was_rolled_back_elsewhere(url, send, committed):
    def view():
        with atomic(), atomic(using="other"):
            run_in_django([], ["join", "other"], send)
            set_rollback(True, using="other")

    with django_with(url), pytest.raises(NotInTransactionError):
        view()
    assert committed() == (0, 0, 0)


def test_django_asks_the_other_database_whether_it_has_changed(url, send, committed):
    def view(statement):
        with atomic(using="other"), atomic(), django_db.connections["other"].cursor() as cursor:
            send(django_db.connection)
            cursor.execute(statement)

    with django_with(url):
        view("DELETE FROM orders")
        with pytest.raises(NotInTransactionError):
            view("WITH o AS (INSERT INTO orders DEFAULT VALUES) SELECT")
    assert committed() == (0, 1, 0)


@pytest.mark.parametrize("other", ["SQLite", "the default connection"])
def test_django_publishes_with_an_unwritten_sqlite_or_duplicate_alias(
    url, send, committed, other, tmp_path
):
    with django_with(url):
        connections = django_db.connections
        if other == "SQLite":
            sqlite = {
                "ENGINE": "django.db.backends.sqlite3",
                "NAME": tmp_path / "db",
                "OPTIONS": {},
            }
            connections.settings["other"] = connections.settings["default"] | sqlite
        else:
            connections["other"] = connections["default"]
        run_in_django(["other", "default"], ["default", "join"], send)
    assert committed() == (1, 1, 0)
