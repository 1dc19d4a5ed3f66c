"""Fencepost behind a real PgBouncer in transaction mode."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from django.db import connection as django_connection  # type: ignore[import-untyped]
from django.db import transaction as django_transaction
from psycopg import Connection, sql
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from conftest import MakeSettings
from fencepost import apublish, publish
from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db as models
from fencepost.encryption.keyring import Keyring
from fencepost.errors import SchemaError, SettingsError
from fencepost.operations.checks.database import check_listen_notify
from fencepost.producer import Producer
from fencepost.receiver import Inbox
from fencepost.store.connections import DatabaseRole, confine_to_tenant, connect, views_of
from fencepost.store.installation.migration import migrate
from fencepost.store.sending import fanout
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import NotifyListener
from fencepost.worker.worker import Worker
from support import libraries
from support.factories import stop_time, subscribe
from support.fan_outs import TENANTS
from support.invariants import check
from support.postgres import Pooler, pooling
from support.receiver import Receiver
from support.records import Records
from support.waiting import eventually
from support.workers import WorkerThread

MakeLogin = Callable[..., str]


@pytest.fixture
def pooler(db_url: str) -> Iterator[Pooler]:
    """Two connections to the server for each login, however many clients it has."""
    with pooling(db_url, connections=2) as running:
        yield running


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def bare_login(db: Connection[Any]) -> Iterator[MakeLogin]:
    """Create logins without grants or settings, and drop them after the test."""
    made: list[sql.Identifier] = []

    def make(role: DatabaseRole) -> str:
        name = f"{db.info.dbname}_{role}"
        made.append(sql.Identifier(name))
        db.execute(sql.SQL("CREATE ROLE {} LOGIN").format(made[-1]))
        return name

    yield make
    for name in made:
        db.execute(
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE usename = %s",
            (name.as_string(db).strip('"'),),
        )
        db.execute(sql.SQL("DROP ROLE {}").format(name))


@pytest.fixture
def login(pooler: Pooler, db: Connection[Any], bare_login: MakeLogin) -> MakeLogin:
    """Create logins, and configure them with the SQL that ``connect`` suggests in its error."""

    def make(role: DatabaseRole) -> str:
        name = bare_login(role)
        with pytest.raises(SettingsError) as refusal:
            connect(pooler.url(name), role=role)
        for statement in statements(refusal.value):
            db.execute(statement.encode())
        pooler.reconnect()
        return name

    return make


def statements(refusal: SettingsError) -> list[str]:
    listed = re.search(r"administrator: (.*); and let the pooler RECONNECT$", str(refusal))
    assert listed is not None, refusal
    return listed[1].split("; ")


LEFT_BEHIND = """
SELECT 'setting ' || name FROM pg_settings
 WHERE source = 'session'  -- but what the pooler itself sets for each client
   AND name NOT IN ('application_name', 'client_encoding', 'DateStyle', 'TimeZone')
UNION ALL SELECT 'listens on ' || c FROM pg_listening_channels() c
UNION ALL SELECT 'prepared ' || name FROM pg_prepared_statements
UNION ALL SELECT 'cursor ' || name FROM pg_cursors WHERE name <> ''
UNION ALL SELECT 'lock' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
UNION ALL SELECT 'scratch ' || relname FROM pg_class WHERE relnamespace = pg_my_temp_schema()
"""


def left_behind(pooler: Pooler, login: str) -> list[str]:
    """List the session state that is left on a login's two server connections."""
    first, second = (psycopg.connect(pooler.url(login), prepare_threshold=None) for _ in range(2))
    with first, second:
        pids = {conn.execute("SELECT pg_backend_pid()").fetchone() for conn in (first, second)}
        assert len(pids) == 2
        return [row[0] for conn in (first, second) for row in conn.execute(LEFT_BEHIND)]


@pytest.mark.programs
@pytest.mark.parametrize("role", ["worker", "dashboard", "producer"])
def test_unconfigured_login_works_after_the_sql_in_its_error(
    role: DatabaseRole, pooler: Pooler, login: MakeLogin
) -> None:
    name = login(role)
    with connect(pooler.url(name), role=role) as conn:
        found = conn.execute(
            "SELECT current_user::text, current_schema()::text, current_setting('jit'),"
            " current_setting('statement_timeout'), to_regclass('webhook_events') IS NOT NULL"
        ).fetchone()
        assert found == (f"fencepost_{role}", "public", "off", "15s", True)
    assert left_behind(pooler, name) == []


Act = Callable[[Callable[[Any], Any]], object]
"""Calls a step with a connection, in a transaction of its own."""


@contextmanager
def of_psycopg(url: str) -> Iterator[Act]:
    with psycopg.connect(url, autocommit=True) as conn:

        def act(step: Callable[[Any], object]) -> None:
            with conn.transaction():
                step(conn)

        yield act


@contextmanager
def of_async_psycopg(url: str) -> Iterator[Act]:
    async def act(step: Callable[[Any], Awaitable[object]]) -> None:
        async with conn.transaction():
            await step(conn)

    with asyncio.Runner() as runner:
        conn = runner.run(psycopg.AsyncConnection.connect(url, autocommit=True))
        yield lambda step: runner.run(act(step))
        runner.run(conn.close())


@contextmanager
def of_sqlalchemy(url: str) -> Iterator[Act]:
    engine = sqlalchemy.create_engine(libraries.engine_url(url), pool_size=1)

    def act(step: Callable[[Any], object]) -> None:
        with Session(engine) as session, session.begin():
            step(session)

    yield act
    engine.dispose()


@contextmanager
def of_async_sqlalchemy(url: str, driver: str = "psycopg", **options: object) -> Iterator[Act]:
    engine = create_async_engine(
        libraries.engine_url(url, driver), pool_size=1, connect_args=options
    )

    async def act(step: Callable[[Any], Awaitable[object]]) -> None:
        async with AsyncSession(engine) as session, session.begin():
            await step(session)

    with asyncio.Runner() as runner:
        yield lambda step: runner.run(act(step))
        runner.run(engine.dispose())


@contextmanager
def of_psycopg2(url: str) -> Iterator[Act]:
    def act(step: Callable[[Any], object]) -> None:
        with conn:
            step(conn)

    with closing(psycopg2.connect(url)) as conn:
        yield act


# On asyncpg, an application needs these options for its own statements.


@contextmanager
def of_asyncpg(url: str) -> Iterator[Act]:
    async def act(step: Callable[[Any], Awaitable[object]]) -> None:
        async with conn.transaction():
            await step(conn)

    with asyncio.Runner() as runner:
        conn = runner.run(asyncpg.connect(url, statement_cache_size=0))
        yield lambda step: runner.run(act(step))
        runner.run(conn.close())


def of_sqlalchemy_on_asyncpg(url: str) -> AbstractContextManager[Act]:
    return of_async_sqlalchemy(
        url,
        "asyncpg",
        statement_cache_size=0,
        prepared_statement_cache_size=0,
        prepared_statement_name_func=lambda: "",
    )


@contextmanager
def of_django(url: str) -> Iterator[Act]:
    # Django prepares nothing by itself; these options are how an application asks for it.
    with libraries.django_at(url, prepare_threshold=5, server_side_binding=True):

        def act(step: Callable[[Any], object]) -> None:
            with django_transaction.atomic():
                step(django_connection)

        yield act


@pytest.mark.programs
@pytest.mark.parametrize(
    "library",
    [
        of_psycopg,
        of_async_psycopg,
        of_sqlalchemy,
        of_async_sqlalchemy,
        of_django,
        of_psycopg2,
        of_asyncpg,
        of_sqlalchemy_on_asyncpg,
    ],
)
def test_publish_and_inbox_work_through_the_pooler_with_every_library(
    library: Callable[[str], AbstractContextManager[Act]],
    pooler: Pooler,
    db: Connection[Any],
    login: MakeLogin,
    settings: MakeSettings,
) -> None:
    name = login("producer")
    db.execute(Inbox.ddl)
    db.execute("GRANT ALL ON webhook_inbox TO fencepost_producer")
    producer = Producer.of(settings(pooler.url(name)))
    headers = {"webhook-id": "msg_1"}

    def step(conn: Any) -> None:
        publish(conn, "a.b", [], producer=producer)
        Inbox(conn).once(headers)

    async def async_step(conn: Any) -> None:
        await apublish(conn, "a.b", [], producer=producer)
        await Inbox(conn).aonce(headers)

    with (
        psycopg.connect(pooler.url(name), prepare_threshold=None) as other,
        library(pooler.url(name)) as act,
    ):
        for n in range(12):
            if n % 2:  # the other client has one of the two connections: this one gets another
                other.execute("SELECT")
            act(async_step if "async" in library.__name__ else step)
            other.commit()
    assert db.execute("SELECT count(*) FROM webhook_events").fetchone() == (12,)
    assert db.execute("SELECT requests FROM webhook_inbox").fetchone() == (12,)
    assert left_behind(pooler, name) == []


@pytest.mark.programs
def test_tenant_confinement_ends_with_the_transaction(pooler: Pooler, login: MakeLogin) -> None:
    who = "SELECT current_user::text, current_schema()::text, fencepost_tenant()"
    with connect(pooler.url(login("dashboard")), role="dashboard") as conn:
        with conn.transaction():
            confine_to_tenant(conn, "acme")
            assert conn.execute(who).fetchone() == ("fencepost_tenant", views_of("public"), "acme")
        assert conn.execute(who).fetchone() == ("fencepost_dashboard", "public", None)


@pytest.mark.programs
def test_rejected_login_leaves_no_session_state(pooler: Pooler, bare_login: MakeLogin) -> None:
    name = bare_login("worker")
    with pytest.raises(SettingsError):
        connect(pooler.url(name), role="worker")
    assert left_behind(pooler, name) == []


@pytest.mark.programs
def test_worker_login_is_rejected_for_the_dashboard(pooler: Pooler, login: MakeLogin) -> None:
    name = login("worker")
    with pytest.raises(SettingsError, match="fencepost_dashboard") as refusal:
        connect(pooler.url(name), role="dashboard")
    assert "jit" not in str(refusal.value)  # only the missing settings are named


@pytest.mark.programs
def test_custom_schema_must_be_in_the_logins_search_path(
    pooler: Pooler, db: Connection[Any], login: MakeLogin
) -> None:
    name = login("worker")
    with pytest.raises(SettingsError) as refusal:
        connect(pooler.url(name), role="worker", schema="of, its own")
    for statement in statements(refusal.value):
        db.execute(statement.encode())
    pooler.reconnect()
    with connect(pooler.url(name), role="worker", schema="of, its own") as conn:
        assert conn.execute("SHOW search_path").fetchone() == ('"of, its own", pg_temp',)


@pytest.mark.programs
def test_pooled_login_may_change_statement_timeout_but_not_disable_it(
    pooler: Pooler, db: Connection[Any], login: MakeLogin
) -> None:
    name = login("dashboard")
    change = sql.SQL("ALTER ROLE {} IN DATABASE {} SET statement_timeout = {}")
    database = sql.Identifier(db.info.dbname)
    for setting in ("2s", "0"):
        db.execute(change.format(sql.Identifier(name), database, sql.Literal(setting)))
        pooler.reconnect()
        if setting == "0":
            with pytest.raises(SettingsError, match="statement_timeout"):
                connect(pooler.url(name), role="dashboard")
        else:
            connect(pooler.url(name), role="dashboard").close()


def test_direct_connection_keeps_prepared_statements_enabled(db_url: str) -> None:
    with connect(db_url, role="worker") as conn:
        assert conn.prepare_threshold is not None


@pytest.mark.programs
def test_migrating_through_the_pooler_is_rejected(pooler: Pooler, db_url: str) -> None:
    name = str(psycopg.conninfo.conninfo_to_dict(db_url)["user"])
    with pytest.raises(SchemaError, match="own address"):
        migrate(pooler.url(name))
    assert left_behind(pooler, name) == []


@pytest.mark.programs
def test_notify_listener_does_not_listen_through_the_pooler(
    pooler: Pooler, login: MakeLogin
) -> None:
    name = login("worker")
    link, notifier = (
        ReconnectingDbConnection(pooler.url(name), name=part) for part in ("bell", "ringer")
    )
    bell = NotifyListener(link, notifier, on_notify=lambda: None, clock=lambda: 0.0)
    assert bell.wait_for_notification(1) == 1
    assert bell.wait_for_notification(1) == 1
    assert not bell.is_notify_working
    assert left_behind(pooler, name) == []
    link.close()
    notifier.close()


@pytest.mark.programs
def test_doctor_warns_that_notify_does_not_work_through_the_pooler(
    pooler: Pooler, db_url: str, login: MakeLogin
) -> None:
    with connect(pooler.url(login("dashboard")), role="dashboard") as conn:
        (found,) = check_listen_notify(conn)
        assert (found.level, found.subject) == ("warning", "doorbell")
    with connect(db_url, role="dashboard") as conn:
        assert list(check_listen_notify(conn)) == []


@pytest.mark.programs
@pytest.mark.slow
def test_worker_dashboard_and_producers_work_and_leave_no_session_state(
    pooler: Pooler,
    db: Connection[Any],
    superuser_url: str,
    login: MakeLogin,
    settings: MakeSettings,
    endpoint_keyring: Keyring,
) -> None:
    """They run concurrently, each with more clients than server connections."""
    names = {role: login(role) for role in ("worker", "dashboard", "producer")}
    records = Records(superuser_url, endpoint_keyring)
    app = create_app(settings(pooler.url(names["dashboard"])), streams=3)
    worker = Worker(settings(pooler.url(names["worker"]), lease_seconds=2))
    producer = Producer.of(settings(pooler.url(names["producer"])))
    with (
        Receiver() as receiver,
        WorkerThread(worker),
        psycopg.connect(pooler.url(names["producer"])) as one,
        psycopg.connect(pooler.url(names["producer"]), prepare_threshold=None) as other,
    ):
        subscribe(db, endpoint_keyring, receiver.url)
        viewer = app.test_client()
        viewer.set_cookie("fencepost_session", records.user("v", "viewer"))
        for n in range(20):
            with one.transaction(), other.transaction():
                publish(one, "a.b", {"n": n}, producer=producer)
                other.execute("SELECT webhook_publish('a.b', '{}')")
            assert viewer.get("/overview").status_code == 200
            assert viewer.get("/deliveries").status_code == 200
        eventually(
            lambda: (
                db.execute(
                    "SELECT count(*) FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
                ).fetchone()
                == (40,)
            )
        )
        assert not fanout.poll_outbox(db).is_marked  # no worker can LISTEN through the pooler
    for role, name in names.items():
        assert left_behind(pooler, name) == [], role
    check(db)
    app.extensions["fencepost"].hub.stop_and_wait()
    with app.app_context():
        models.engine.dispose()
    records.close()


@pytest.mark.programs
def test_workers_share_the_buckets_through_the_pooler(pooler, db, login):
    name = login("worker")
    stop_time(db, datetime.now(UTC))
    events = [
        db.execute("SELECT webhook_publish('a.b', '{}', tenant => %s::text)", [each]).fetchone()
        for each in TENANTS
    ]
    db.execute(
        "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency, revision)"
        " SELECT id, 'n', 'v', 't', 1, '9999' FROM unnest(ARRAY['a', 'b']) id"
    )
    with connect(pooler.url(name), role="worker") as conn:
        join = partial(fanout.join_sharing, conn, duration=timedelta(hours=1))
        join("a")
        batches = [fanout.read_outbox(conn, 9, share=join(id_)) for id_ in "ba"]
        assert sorted((row.event_id,) for (row,) in batches) == sorted(events)
        for (row,) in batches:
            sealed = fanout.NewlySealedPayload("k", b"sealed", None)
            assert fanout.fan_out(conn, [(row, sealed)], worker_id="w").outcome == "done"
    assert left_behind(pooler, name) == []
