"""Acknowledged writes are on disk, even where ``synchronous_commit`` is off."""

import psycopg
import pytest
from psycopg import sql

from fencepost import publish
from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db as models
from fencepost.producer import Producer
from fencepost.store.access import identities
from fencepost.store.connections import configure_migration_session, connect, connect_without_role
from fencepost.store.installation.migration import migrate
from support.commands import Commands
from support.dashboard import Api
from support.postgres import pooling

URL = "http://127.0.0.1:9009/hook"
PUBLISH = "SELECT webhook_publish_json('a.b', '{}'::jsonb, tenant => %s)"


def setting(conn):
    return conn.execute("SHOW synchronous_commit").fetchone()[0]


def note_commits(conn, *tables):
    """Record the setting with which each write to these tables commits."""
    conn.execute(
        "CREATE TABLE commits (setting text);"
        " CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN"
        " INSERT INTO public.commits VALUES (current_setting('synchronous_commit')); RETURN NULL;"
        " END $$"
    )
    for table in tables:
        conn.execute(
            f"CREATE CONSTRAINT TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON {table}"
            " INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()"
        )
    return lambda: {row[0] for row in conn.execute("DELETE FROM commits RETURNING setting")}


@pytest.fixture
def off(records):
    name = sql.Identifier(records.conn.info.dbname)
    records.conn.execute(sql.SQL("ALTER DATABASE {} SET synchronous_commit = off").format(name))


@pytest.mark.usefixtures("off")
def test_fencepost_connections_turn_synchronous_commit_on(db_url):
    for role in ("owner", "worker", "dashboard", "producer"):
        with connect(db_url, role=role) as conn:
            assert setting(conn) == "on", role
    with connect_without_role(db_url) as conn:
        configure_migration_session(conn)
        assert setting(conn) == "on"


@pytest.mark.usefixtures("off")
def test_the_api_and_the_command_line_commit_durably(records, db_url, settings, environ):
    with records.conn.transaction():
        token = identities.create_token(records.conn, "ci", role="admin", actor="test")[1]
    commits = note_commits(records.conn, "webhook_events", "webhook_subscriptions")
    app = create_app(settings(db_url))
    api, fencepost = Api(app.test_client(), {"admin": token}), Commands(environ, db_url)
    for write in (
        api.subscribe,
        lambda: api.publish("a.b", b"{}"),
        lambda: fencepost.run("subscription", "add", "other", URL),
        lambda: fencepost.run("publish", "a.b", "--data", "{}"),
    ):
        write()
        assert commits() == {"on"}
    with app.app_context():
        models.engine.dispose()


@pytest.mark.parametrize(("given", "used"), [("off", "on"), ("local", "local")])
def test_publish_turns_synchronous_commit_on_only_for_its_transaction(given, used, conn, keyring):
    conn.execute(f"SET synchronous_commit = {given}")
    conn.commit()
    for write in (
        lambda: conn.execute(PUBLISH, (None,)),
        lambda: conn.execute(PUBLISH, ("acme",)),
        lambda: publish(conn, "a.b", {}, producer=Producer(keyring)),
        lambda: publish(conn, "a.b", {}, tenant="acme", producer=Producer(keyring)),
    ):
        assert setting(conn) == given
        write()
        assert setting(conn) == used
        conn.rollback()


def test_a_session_that_cannot_be_configured_still_commits_durably(conn):
    """This happens behind a pooler, or after the server is reloaded with the setting off."""
    for statement in (
        "UPDATE webhook_deliveries SET attempt_count = 1 WHERE false",
        "UPDATE webhook_deliveries SET last_status = 200 WHERE false",
        "INSERT INTO webhook_operator_actions (actor) SELECT 'nobody' WHERE false",
        "DELETE FROM webhook_sessions",
        "DELETE FROM webhook_tenant_sessions",
    ):
        conn.execute("SET LOCAL synchronous_commit = off")
        conn.execute(statement)
        assert setting(conn) == "on", statement


@pytest.mark.programs
@pytest.mark.usefixtures("off")
def test_publishing_through_a_pooler_is_durable_and_leaks_no_setting(records, db_url, keyring):
    commits = note_commits(records.conn, "webhook_events")
    with pooling(db_url, connections=1) as pooler, psycopg.connect(pooler.url("fencepost")) as conn:
        publish(conn, "a.b", {}, producer=Producer(keyring))
        conn.commit()
        assert commits() == {"on"}
        assert setting(conn) == "off"


@pytest.mark.slow
def test_published_events_survive_a_crash(servers):
    servers.start("b", synchronous_commit="off", wal_writer_delay="10s")
    migrate(servers.b.url)
    with psycopg.connect(servers.b.url, autocommit=True) as conn:
        for _ in range(20):
            conn.execute(PUBLISH, ("acme",))
    servers.b.crash()
    servers.b.start()
    assert servers.b.value("SELECT count(*) FROM webhook_events") == 20
