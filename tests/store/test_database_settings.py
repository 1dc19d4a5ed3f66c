"""Migrating, publishing and delivering work with unusual database settings and encodings."""

from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest
from psycopg import sql
from psycopg.rows import dict_row

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish, publish_event_batch
from fencepost.receiver import Inbox
from fencepost.store import queries
from fencepost.store.connections import connect
from fencepost.store.installation.migration import migrate
from fencepost.store.schema_version import head_revision
from fencepost.testing import published
from fencepost.worker.worker import Worker
from support import libraries
from support.commands import Commands
from support.factories import subscribe
from support.postgres import unusual_strings
from support.receiver import Answer, Receiver, in_turn
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

UNUSUAL = {
    "array_nulls": "off",
    "backslash_quote": "off",
    "bytea_output": "escape",
    "DateStyle": "SQL, DMY",
    "IntervalStyle": "sql_standard",
    "TimeZone": "Asia/Kolkata",
    "extra_float_digits": "-15",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
    "default_transaction_isolation": "repeatable read",
    "default_transaction_deferrable": "on",
    "row_security": "off",
    "xmloption": "document",
    "search_path": "pg_catalog",
    "gin_fuzzy_search_limit": "1",
    "plan_cache_mode": "force_generic_plan",
}
"""What an administrator may have set for other programs."""


@pytest.fixture
def unusual_url(db_url: str, superuser_url: str) -> str:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        strings = {"standard_conforming_strings": unusual_strings(conn)}
        for name, value in (UNUSUAL | strings).items():
            conn.execute(
                sql.SQL("ALTER DATABASE {} SET {} = {}").format(
                    sql.Identifier(conn.info.dbname), sql.Identifier(name), sql.Literal(value)
                )
            )
    return db_url


def test_a_payload_arrives_whole_from_every_producer(
    unusual_url: str, settings: MakeSettings, endpoint_keyring: Keyring
) -> None:
    producer = Producer.of(settings(unusual_url))
    payload = rb'{"path":"C:\\temp"}'
    with (
        Receiver() as receiver,
        WorkerThread(Worker(settings(unusual_url))),
        connect(unusual_url, role="owner") as owner,
    ):
        subscribe(owner, endpoint_keyring, receiver.url, event_type_patterns=[r"file\_moved"])
        for n, library in enumerate(libraries.LIBRARIES.values()):
            with library(unusual_url) as transaction:
                transaction.execute("SET LOCAL search_path = public")
                transaction.publish(
                    "file_moved", payload, producer=producer, idempotency_key=f"k{n}"
                )
        with connect(unusual_url, role="producer") as ours, ours.transaction():
            events = [NewEvent("file_moved", payload), NewEvent("file_moved", payload)]
            publish_event_batch(ours, events, producer=producer)
        requests = receiver.wait_for(len(libraries.LIBRARIES) + 2)
    assert {request.body for request in requests} == {payload}


def test_floats_are_not_rounded_by_extra_float_digits(unusual_url):
    with connect(unusual_url, role="worker") as conn:
        assert conn.execute("SELECT 1234.5::float8").fetchone() == (1234.5,)


@pytest.fixture
def empty_url(server, request):
    """An unmigrated database with the unusual settings, in the encoding given as parameter."""
    name = f"test_{uuid4().hex}"
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
        conn.execute(
            f"CREATE DATABASE {name} TEMPLATE template0 OWNER fencepost"
            f" ENCODING '{getattr(request, 'param', 'UTF8')}' LOCALE 'C' LOCALE_PROVIDER libc"
        )
        for setting, value in UNUSUAL.items():
            conn.execute(f"ALTER DATABASE {name} SET {setting} = '{value}'")
        yield server.url().replace("/fencepost?", f"/{name}?")
        conn.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize("empty_url", ["SQL_ASCII", "LATIN1"], indirect=True)
def test_a_database_of_another_encoding_is_migrated_and_delivers(empty_url, environ, settings):
    fencepost = Commands(environ, empty_url)
    fencepost.run("migrate")
    fencepost.run("event-type", "import", "-", stdin="- {name: a, group: Käse, example: 🧀}")
    assert fencepost.json("event-type", "show", "a")["example"] == "🧀"
    with connect(empty_url, role="owner") as owner:
        is_latin = owner.info.parameter_status("server_encoding") == "LATIN1"
    fencepost.run("event-type", "edit", "a", "--group=🧀", status=2 if is_latin else 0)
    payload = '{"name":"Käse 🧀"}'.encode()
    with (
        Receiver(in_turn(Answer(500, body=payload * 99), Answer(204))) as receiver,
        WorkerThread(Worker(settings(empty_url))),
        connect(empty_url, role="owner") as owner,
    ):
        url = f"{receiver.url}/hooks?token=secret"
        fencepost.run("subscription", "add", "Käse", url, "--backoff-base-seconds", "0.1")
        eventually(lambda: owner.execute("SELECT 1 FROM webhook_workers").fetchone())
        for library in (
            libraries.through_psycopg,
            libraries.through_async_psycopg,
            libraries.through_django,
            libraries.through_psycopg2,
            libraries.through_asyncpg,
        ):
            with library(empty_url) as transaction:
                producer = Producer.of(settings(empty_url))
                transaction.publish("a.b", payload, producer=producer, idempotency_key="once")
        assert [request.body for request in receiver.wait_for(2)] == [payload, payload]
        assert owner.execute("SELECT %s", [queries.encode_jsonb_array(["Käse"])]).fetchone() == (
            ["Käse"],
        )
    assert fencepost.json("subscription", "show", "Käse")["name"] == "Käse"


@pytest.mark.parametrize("empty_url", ["LATIN1"], indirect=True)
def test_every_library_refuses_a_tenant_that_the_encoding_lacks(empty_url, keyring):
    migrate(empty_url)
    producer = Producer(keyring)
    for name in sorted(libraries.LIBRARIES.keys() - {"sql"}):
        with libraries.LIBRARIES[name](empty_url) as transaction:
            transaction.publish("a.b", {}, tenant="Käse", producer=producer)
        with (
            pytest.raises(InvalidInputError, match="encoding"),
            libraries.LIBRARIES[name](empty_url) as transaction,
        ):
            transaction.publish("a.b", {}, tenant="🧀", producer=producer)


def test_all_ddl_runs_with_our_settings_and_without_citus_propagation(empty_url, server):
    name = psycopg.conninfo.conninfo_to_dict(empty_url)["dbname"]
    with psycopg.connect(server.superuser_url(name), autocommit=True) as conn:
        conn.execute(f"ALTER DATABASE {name} SET statement_timeout = '1min'")
        conn.execute("""
            CREATE TABLE public.seen (propagation text, strings text, timeout text);
            CREATE FUNCTION public.see() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
            AS $$ BEGIN INSERT INTO public.seen VALUES (
                current_setting('citus.enable_ddl_propagation', true),
                current_setting('standard_conforming_strings'),
                current_setting('statement_timeout')); END $$;
            CREATE EVENT TRIGGER see ON ddl_command_end EXECUTE FUNCTION public.see()""")
        assert migrate(empty_url, "webhooks") == head_revision()
        seen = conn.execute("SELECT DISTINCT * FROM public.seen").fetchall()
    assert seen == [("off", "on", "0")]


@pytest.mark.parametrize(
    ("encoding", "cursor"), [("SQL_ASCII", psycopg.ClientCursor), ("LATIN1", psycopg.RawCursor)]
)
def test_publish_and_inbox_work_with_other_encodings_and_cursor_classes(
    unusual_url, settings, encoding, cursor
):
    producer, payload = Producer.of(settings(unusual_url)), {"path": "C:\\é😀"}
    with WorkerThread(Worker(settings(unusual_url))), connect(unusual_url, role="owner") as owner:
        eventually(lambda: owner.execute("SELECT FROM webhook_worker_keys()").rowcount)
    with psycopg.connect(
        unusual_url, client_encoding=encoding, row_factory=dict_row, cursor_factory=cursor
    ) as conn:
        for _ in range(2):
            publish(conn, "a", payload, producer=producer, idempotency_key="k\\'")
        publish_event_batch(conn, [NewEvent("b", b"1")] * 2, producer=producer)
        assert published(conn, producer=producer) == [("a", payload), ("b", 1), ("b", 1)]
        conn.execute("SET search_path = public")
        conn.execute(Inbox.ddl)
        inbox = Inbox(conn, endpoint="注文\\")
        assert [inbox.once({"webhook-id": "e1"}) for _ in range(2)] == [True, False]
        assert [inbox.purge(timedelta(hours=hours)) for hours in (25, -1)] == [0, 1]
