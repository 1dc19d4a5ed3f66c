"""A new installation has its own schema, and every program finds the one that is there."""

import os
from unittest.mock import patch

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from fencepost import publish, testing
from fencepost.errors import SettingsError
from fencepost.producer import Producer, _producer_of_this_process
from fencepost.store.connections import connect, schema_of
from fencepost.store.installation.migration import migrate
from fencepost.worker.worker import Worker
from support import libraries
from support.commands import Commands
from support.host_app import run
from support.receiver import Receiver
from support.workers import WorkerThread

INSTALLATIONS = "SELECT schemaname FROM pg_tables WHERE tablename = 'fencepost_schema_version'"


def pretend_installation(url, schema, *, is_for_tests=False):
    table = f"{schema}.fencepost_schema_version"
    run(url, f"CREATE SCHEMA IF NOT EXISTS {schema}; CREATE TABLE {table} ()")
    if is_for_tests:
        run(url, f"COMMENT ON TABLE {table} IS 'fencepost.testing'")


@pytest.mark.slow
def test_the_applications_alembic_proposes_nothing_for_a_new_installation(new_url):
    assert run(new_url, INSTALLATIONS) == ["webhooks"]
    with sa.create_engine(libraries.engine_url(new_url), poolclass=sa.NullPool).begin() as conn:
        assert compare_metadata(MigrationContext.configure(conn), sa.MetaData()) == []


@pytest.mark.slow
@pytest.mark.parametrize("schema", [None, "elsewhere"])
def test_programs_and_libraries_without_a_setting_use_the_installation_that_is_there(
    fresh_database, environ, settings, keyring, schema
):
    with fresh_database("template0", untouched=True) as url, Receiver() as receiver:
        migrate(url, schema)
        fencepost = Commands(environ, url)
        assert f"The schema {schema or 'webhooks'} is" in fencepost.run("migrate").stdout
        fencepost.run("subscription", "add", "shop", receiver.url)
        fencepost.run("publish", "a.b", "--data", "{}")
        names = sorted(libraries.LIBRARIES.keys() - {"sql"})
        for name in names:
            with libraries.LIBRARIES[name](url) as transaction:
                transaction.publish("a.b", {}, producer=Producer(keyring))
        with WorkerThread(Worker(settings(url))):
            receiver.wait_for(1 + len(names))
        assert run(url, INSTALLATIONS) == [schema or "webhooks"]


@pytest.mark.slow
def test_one_producer_finds_each_databases_schema_and_then_needs_one_statement(
    db_url, new_url, keyring
):
    producer = Producer(keyring, clock=lambda: 1_800_000_000 * 10**9)
    with psycopg.connect(db_url) as old, psycopg.connect(new_url) as new:
        for conn in (old, new):
            publish(conn, "a.b", {}, producer=producer)
        execute = psycopg.Cursor.execute
        with patch.object(psycopg.Cursor, "execute", autospec=True, side_effect=execute) as spy:
            for conn in (old, new):
                publish(conn, "a.b", {}, producer=producer)
        assert spy.call_count == 2
    assert run(db_url, "SELECT count(*) FROM public.webhook_events") == [2]
    assert run(new_url, "SELECT count(*) FROM webhooks.webhook_events") == [2]


@pytest.mark.parametrize(
    ("real", "for_tests", "found"),
    [
        ([], [], "webhooks"),
        ([], ["webhooks_test"], "webhooks"),
        ([], ["public"], "public"),
        (["hooks"], ["webhooks_test", "webhooks"], "hooks"),
        (["public", "staging"], [], "public"),
        (["webhooks", "staging"], [], "webhooks"),
    ],
)
def test_which_installation_is_found(empty_url, real, for_tests, found):
    for schema in (*real, *for_tests):
        pretend_installation(empty_url, schema, is_for_tests=schema in for_tests)
    with psycopg.connect(empty_url) as conn:
        conn.execute("CREATE TEMPORARY TABLE fencepost_schema_version ()")
        assert schema_of(conn) == found


def test_nothing_guesses_between_two_equal_installations(db_url, keyring):
    pretend_installation(db_url, "webhooks")
    with psycopg.connect(db_url) as conn:
        for use in (
            lambda: connect(db_url, role="worker"),
            lambda: migrate(db_url),
            lambda: publish(conn, "a.b", {}, producer=Producer(keyring)),
        ):
            with pytest.raises(SettingsError, match="set FENCEPOST_SCHEMA"):
                use()
        publish(conn, "a.b", {}, producer=Producer(keyring, "public"))


def test_a_wrong_setting_makes_no_second_installation(db_url, environ):
    refused = Commands(environ, db_url).run("migrate", schema="webhooks", status=1)
    assert "--another-installation" in refused.stderr
    assert run(db_url, "SELECT nspname FROM pg_namespace WHERE nspname ^@ 'webhooks'") == []


def test_an_applications_tests_use_the_installation_that_is_there(db_url):
    with patch.dict(os.environ), psycopg.connect(db_url) as conn:
        testing.install(conn)
    _producer_of_this_process.cache_clear()
    assert run(db_url, INSTALLATIONS) == ["public"]
