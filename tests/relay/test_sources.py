"""A source's required privileges, the relay's load on it, and its reported status."""

import socket
import uuid
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from fencepost.health.alerts import AlertKind, find_source_breaches
from fencepost.relay.sources import SourceSettings, SourceState
from fencepost.store.relay.outbox import MAX_BATCH_ROWS, outbox_table_ddl
from fencepost.store.relay.visits import visit_sources
from fencepost.worker.relay import source as source_module
from support.factories import pass_time
from support.postgres import pooling
from support.waiting import eventually

SESSIONS = (
    "SELECT array_agg(state) FROM pg_stat_activity"
    " WHERE application_name ^@ 'fencepost relay' AND datname = current_database()"
)


@pytest.fixture
def admin(server, app):
    with psycopg.connect(server.superuser_url(app.conn.info.dbname), autocommit=True) as conn:
        yield conn


@pytest.fixture
def login(admin):
    """The name of a login without rights."""
    name = f"relay_{uuid.uuid4().hex}"
    admin.execute(f"CREATE ROLE {name} LOGIN")
    yield name
    admin.execute(f"DROP OWNED BY {name}; DROP ROLE {name}")


def problem_of(ours, relay):
    relay()
    ours.report(relay)
    return ours.source().problem


def test_relay_reports_the_grant_that_its_login_needs(app, ours, admin, login):
    ours.add(app.url.replace("//fencepost@", f"//{login}@"))
    id_ = app.insert()
    relay = ours.relay()
    admin.execute(problem_of(ours, relay).split("`")[1])
    assert problem_of(ours, relay) is None
    assert (ours.event_ids(), app.count()) == ([id_], 0)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ("DROP TABLE fencepost_outbox", "it has no table public.fencepost_outbox"),
        ("ALTER TABLE fencepost_outbox DROP refs", "lacks the columns refs"),
        (
            "ALTER TABLE fencepost_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
            "row-level security",
        ),
    ],
)
def test_table_that_becomes_unreadable_is_reported_with_the_cause(app, ours, relay, change, said):
    app.conn.execute(change)
    ours.tidy(relay)
    assert said in problem_of(ours, relay)
    assert ours.source().state is SourceState.FAILING


def test_a_source_that_is_down_is_explained_without_its_password(ours, tmp_path):
    ours.add(f"postgresql://relay:hunter2@/billing?host={tmp_path}")
    problem = problem_of(ours, ours.relay())
    assert problem.startswith("it cannot be reached: ")
    assert "hunter2" not in problem + ours.source().address


def test_locked_table_is_reported_and_no_session_stays_blocked(app, ours, admin, monkeypatch):
    monkeypatch.setattr(source_module, "STATEMENT_TIMEOUT_SECONDS", 0.2)
    ours.add(app.url)
    relay = ours.relay()
    with app.conn.transaction():
        app.conn.execute("LOCK fencepost_outbox")
        assert "its table is locked" in problem_of(ours, relay)
        eventually(lambda: admin.execute(SESSIONS).fetchone() == (None,))
    assert problem_of(ours, relay) is None


def test_the_table_may_be_in_another_schema(app, ours):
    app.conn.execute("DROP TABLE fencepost_outbox; CREATE SCHEMA shop; SET search_path = shop")
    app.conn.execute(outbox_table_ddl("shop"))
    id_ = app.insert()
    ours.add(app.url, schema="shop")
    ours.drain(ours.relay())
    assert ours.event_ids() == [id_]


def test_an_idle_relay_has_one_connection_no_transaction_and_writes_nothing(app, ours, admin):
    ours.add(app.url, keep_seconds=600)
    relay = ours.relay()
    app.insert()
    ours.drain(relay)
    admin.execute(
        "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''written''; END';"
        "CREATE TRIGGER no BEFORE UPDATE OR DELETE ON fencepost_outbox"
        " FOR EACH ROW EXECUTE FUNCTION no()"
    )
    ours.tidy(relay)
    assert relay.current_status().problem is None
    assert admin.execute(SESSIONS).fetchone() == (["idle"],)


def test_backlog_and_lag_are_reported(app, ours, records):
    app.insert_many(MAX_BATCH_ROWS + 50)
    old = datetime.now(UTC) - timedelta(minutes=10)
    app.conn.execute("UPDATE fencepost_outbox SET published_at = %s", (old,))
    assert ours.add(app.url).state is SourceState.UNREAD
    relay = ours.relay()
    relay()
    ours.report(relay)
    source = ours.source()
    assert (source.state, source.backlog, round(source.lag_seconds / 60)) == ("behind", 50, 10)
    ours.drain(relay)
    ours.report(relay)
    source = ours.source()
    assert (source.state, source.backlog, source.lag_seconds) == ("relaying", 0, 0)
    pass_time(records.conn, 2 * 3600)
    source = ours.source()
    assert (source.state, round(source.lag_seconds / 3600), source.is_lagging) == (
        "unread",
        2,
        True,
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_analysed_empty", [False, True])
def test_backlog_is_read_in_linear_time_during_a_long_transaction(
    app, ours, admin, is_analysed_empty, monkeypatch
):
    monkeypatch.setattr(type(ours.clock), "__call__", lambda clock: clock.skipped)
    rows = 60 * MAX_BATCH_ROWS
    if is_analysed_empty:
        app.insert_many(200)
        app.conn.execute("DELETE FROM fencepost_outbox")
        app.conn.execute("VACUUM ANALYZE fencepost_outbox")
    with psycopg.connect(app.url) as long:
        app.insert(on=long)
        app.insert_many(rows)
        ours.add(app.url)
        relay = ours.relay()
        while not relay():
            ours.clock.skipped += 0.2
        relay.close()
        eventually(lambda: admin.execute(SESSIONS).fetchone() == (None,))
        ((entries, scanned),) = admin.execute(
            "SELECT i.idx_tup_read, t.seq_tup_read"
            "  FROM pg_stat_user_indexes i JOIN pg_stat_user_tables t USING (relid)"
        )
    assert len(ours.event_ids()) == rows
    assert scanned <= 400  # the preparation above
    assert entries < 30 * rows  # about 21 for each row, and 76 if every read began at the start


@pytest.mark.programs
def test_relay_leaks_no_session_setting_through_pgbouncer(app, ours):
    with pooling(app.url, connections=1) as pooler:
        ours.add(pooler.url("fencepost"))
        relay = ours.relay()
        app.insert_many(MAX_BATCH_ROWS + 1)
        ours.drain(relay)
        with psycopg.connect(pooler.url("fencepost")) as other:
            assert other.execute("SHOW enable_seqscan").fetchone() == ("on",)
        relay.close()
    assert (len(ours.event_ids()), app.count()) == (MAX_BATCH_ROWS + 1, 0)


def test_a_failure_does_not_hide_that_no_worker_is_left(app, ours, relay):
    app.conn.execute("DROP TABLE fencepost_outbox")
    ours.tidy(relay)
    ours.report(relay, lease=timedelta(hours=-1))
    assert ours.source().status_in_words.startswith("no worker reads it; the last one reported")
    assert ours.source().advice.startswith("start a worker")


def test_a_command_does_not_wait_for_a_source_that_hangs():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://127.0.0.1:{silent.getsockname()[1]}/shop"
        found = visit_sources([SourceSettings(name="shop", url=url)], pytest.fail, seconds=0.1)
    assert str(found["shop"]) == "it has not answered for 0.1 s"


def test_source_can_be_alerted_as_both_failing_and_behind(app, ours):
    source = replace(ours.add(app.url), reported_lag=600, problem="it is too slow")
    kinds = {each.kind for each in find_source_breaches(source)}
    assert kinds == {AlertKind.SOURCE_FAILING, AlertKind.SOURCE_BEHIND}
