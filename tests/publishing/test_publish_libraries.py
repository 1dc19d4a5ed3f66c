"""With every supported library, an event exists exactly when its transaction commits."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest
import sqlalchemy
from django.db import connection as django_connection  # type: ignore[import-untyped]
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from fencepost import (
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    NotInTransactionError,
    SettingsError,
    apublish,
    publish,
)
from fencepost.encryption.keyring import Keyring
from fencepost.events import check_event_type_globs, glob_to_sql_like
from fencepost.producer import Producer, _producer_of_this_process
from support import libraries
from support.factories import report_worker, subscribe
from support.postgres import unusual_strings
from support.programs import Program
from support.receiver import Receiver

Environ = Callable[..., dict[str, str]]
HOSTILE = (
    (b'{"b":1,  "a":1.10}\n', "application/json"),
    ('{"a":"é","b":"\\u00e9"}'.encode(), "application/json"),
    (b'{"a":"\\/"}', "application/json"),
    (b"9007199254740993", "application/json"),
    (b'{"a":1,"a":2}', "application/json"),
    (b"[]", "application/json"),
    (bytes(range(256)), "application/octet-stream"),
    (b'"%s %(a)s %%"', "application/json"),
    (b"", "text/plain"),
)


@pytest.fixture
def url(db_url: str, environ: Environ, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A database with a table of the producer's own; this process's settings point at it."""
    for name, value in environ(db_url).items():
        monkeypatch.setenv(name, value)
    with psycopg.connect(db_url) as conn:
        conn.execute("CREATE TABLE orders (id text PRIMARY KEY)")
    _producer_of_this_process.cache_clear()
    yield db_url
    _producer_of_this_process.cache_clear()


@pytest.fixture(params=libraries.LIBRARIES)
def library(request: pytest.FixtureRequest) -> libraries.Library:
    return libraries.LIBRARIES[request.param]


def rows(url: str, statement: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(url) as conn:
        return conn.execute(statement.encode()).fetchall()


def payload_of(url: str, keyring: Keyring, event_id: UUID) -> bytes:
    with psycopg.connect(url) as conn:
        row = conn.execute(
            """SELECT e.event_type, e.content_type, e.payload_bytes, e.sealed_by,
                      o.payload, p.sealed
                 FROM webhook_events e
                 JOIN webhook_tenant_outbox o ON o.event_id = e.id
                 LEFT JOIN webhook_payloads p ON p.event_id = e.id
                WHERE e.id = %s""",
            (event_id,),
        ).fetchone()
    assert row is not None
    event_type, content_type, length, sealed_by, clear, sealed = row
    assert (sealed_by == "producer") == (clear is None) == (sealed is not None)
    payload: bytes = (
        clear
        if sealed is None
        else keyring.unseal_payload(
            sealed, event_id=event_id, content_type=content_type, event_type=event_type
        )
    )
    assert len(payload) == length
    return payload


def test_event_becomes_visible_when_its_transaction_commits(
    url: str, library: libraries.Library, keyring: Keyring
) -> None:
    with library(url) as transaction:
        transaction.execute("INSERT INTO orders VALUES ('order-1')")
        event_id = transaction.publish("order.paid", b'{"order":1}')
        assert rows(url, "SELECT FROM webhook_events") == []
    assert rows(url, "SELECT id, event_type FROM webhook_events") == [(event_id, "order.paid")]
    assert rows(url, "SELECT id FROM orders") == [("order-1",)]
    assert payload_of(url, keyring, event_id) == b'{"order":1}'
    assert event_id.version == 7


SEALING_LIBRARIES = sorted(libraries.LIBRARIES.keys() - {"sql"})


@pytest.mark.parametrize("library", SEALING_LIBRARIES, indirect=True)
def test_key_unknown_to_workers_raises_without_aborting_the_transaction(
    url: str, library: libraries.Library, keyring: Keyring
) -> None:
    namesake = f"{keyring.sealing_key_id}:{Keyring.generate_key_setting().partition(':')[2]}"
    with psycopg.connect(url) as conn:
        report_worker(conn, Keyring.parse(namesake))
    with library(url) as transaction:
        with pytest.raises(KeyUnavailableError, match="another key that is also called"):
            transaction.publish("order.paid", b"{}")
        transaction.execute("INSERT INTO orders VALUES ('order-1')")
    assert rows(url, "SELECT FROM webhook_events") == []
    assert rows(url, "SELECT id FROM orders") == [("order-1",)]


def test_new_key_is_not_used_until_workers_have_it(
    url: str, library: libraries.Library, keyring: Keyring, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new key is set everywhere at the same time, and the workers start last."""
    with psycopg.connect(url) as conn:
        report_worker(conn, keyring)
    monkeypatch.setenv(
        "FENCEPOST_KEYS", f"{Keyring.generate_key_setting()},{os.environ['FENCEPOST_KEYS']}"
    )
    with library(url) as transaction:
        event_id = transaction.publish("order.paid", b"{}")
    assert payload_of(url, keyring, event_id) == b"{}"


@pytest.mark.bad_input(32)
def test_rollback_leaves_no_event_payload_or_idempotency_key(
    url: str, library: libraries.Library
) -> None:
    def change_your_mind() -> None:
        with library(url) as transaction:
            transaction.execute("INSERT INTO orders VALUES ('order-1')")
            transaction.publish("order.paid", b'{"order":1}', idempotency_key="once")
            raise InterruptedError

    with pytest.raises(InterruptedError):
        change_your_mind()
    for table in ("events", "payloads", "tenant_outbox", "idempotency_keys"):
        assert rows(url, f"SELECT FROM webhook_{table}") == []
    assert rows(url, "SELECT FROM orders") == []


@pytest.mark.slow
@pytest.mark.parametrize("name", libraries.LIBRARIES)
def test_a_producer_killed_before_its_commit_publishes_nothing(url: str, name: str) -> None:
    with subprocess.Popen(
        [sys.executable, str(Path(libraries.__file__)), name],
        env={**os.environ, "DATABASE_URL": url},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"published\n"
        finally:
            process.kill()
    with psycopg.connect(url) as conn:
        # Waits until the server has noticed and given the killed transaction's locks back.
        conn.execute("LOCK TABLE orders, webhook_events IN ACCESS EXCLUSIVE MODE")
        assert conn.execute("SELECT FROM webhook_events").fetchall() == []
        assert conn.execute("SELECT FROM orders").fetchall() == []


def test_payload_bytes_are_stored_unchanged(
    url: str, library: libraries.Library, keyring: Keyring
) -> None:
    with library(url) as transaction:
        ids = [
            transaction.publish("order.paid", payload, content_type=content_type)
            for payload, content_type in HOSTILE
        ]
    assert [payload_of(url, keyring, id_) for id_ in ids] == [payload for payload, _ in HOSTILE]


def test_repeated_idempotency_key_returns_the_first_event_id(
    url: str, library: libraries.Library
) -> None:
    with library(url) as transaction:
        first = transaction.publish("order.paid", b"[1]", idempotency_key="order-1")
        assert transaction.publish("order.paid", b"[1]", idempotency_key="order-1") == first
    with library(url) as transaction:
        assert transaction.publish("order.paid", b"[1]", idempotency_key="order-1") == first
        assert transaction.publish("order.paid", b"[1]", idempotency_key="order-2") != first
    assert len(rows(url, "SELECT FROM webhook_tenant_outbox")) == 2


@pytest.mark.parametrize("name", sorted(libraries.LIBRARIES.keys() - {"sql"}))
def test_sealed_payload_is_never_stored_in_plaintext(url: str, name: str) -> None:
    with libraries.LIBRARIES[name](url) as transaction:
        transaction.publish("order.paid", {"marker": "c1ear-text"}, idempotency_key="k")
    for table in ("events", "payloads", "tenant_outbox", "idempotency_keys"):
        dump = str(rows(url, f"SELECT t::text FROM webhook_{table} t"))
        assert dump != "[]"
        assert "c1ear-text" not in dump
        assert b"c1ear-text".hex() not in dump


@pytest.mark.parametrize("name", sorted(libraries.LIBRARIES.keys() - {"sql"}))
def test_idempotency_conflict_raises_without_aborting_the_transaction(url: str, name: str) -> None:
    with libraries.LIBRARIES[name](url) as transaction:
        transaction.publish("order.paid", b"[1]", idempotency_key="order-1")
        for event_type, payload, content_type in (
            ("order.paid", b"[2]", "application/json"),
            ("order.void", b"[1]", "application/json"),
            ("order.paid", b"[1]", "text/plain"),
        ):
            with pytest.raises(IdempotencyConflictError):
                transaction.publish(
                    event_type, payload, content_type=content_type, idempotency_key="order-1"
                )
        transaction.execute("INSERT INTO orders VALUES ('order-1')")
    assert len(rows(url, "SELECT FROM webhook_events")) == 1
    assert len(rows(url, "SELECT FROM orders")) == 1


def test_psycopg_in_autocommit_is_rejected_outside_a_transaction(url: str) -> None:
    with psycopg.connect(url, autocommit=True) as conn:
        with pytest.raises(NotInTransactionError, match="autocommit"):
            publish(conn, "order.paid", {})
        with conn.pipeline(), conn.transaction():
            publish(conn, "order.paid", {})
        with pytest.raises(NotInTransactionError):
            publish(conn, "order.paid", {})
    assert len(rows(url, "SELECT FROM webhook_events")) == 1


def test_async_psycopg_in_autocommit_is_rejected_outside_a_transaction(url: str) -> None:
    async def attempt() -> None:
        async with await psycopg.AsyncConnection.connect(url, autocommit=True) as conn:
            with pytest.raises(NotInTransactionError, match="autocommit"):
                await apublish(conn, "order.paid", {})
            async with conn.transaction():
                await apublish(conn, "order.paid", {})

    asyncio.run(attempt())
    assert len(rows(url, "SELECT FROM webhook_events")) == 1


@pytest.mark.parametrize(
    ("driver", "async_driver"), [("psycopg", "psycopg"), ("psycopg2", "asyncpg")]
)
def test_sqlalchemy_in_autocommit_is_rejected(url, driver, async_driver):
    engine = sqlalchemy.create_engine(libraries.engine_url(url, driver))
    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    for bound in (autocommit.connect(), Session(autocommit)):
        with bound, pytest.raises(NotInTransactionError, match="AUTOCOMMIT"):
            publish(bound, "order.paid", {})
    with (
        Session(engine, autobegin=False) as session,
        pytest.raises(NotInTransactionError, match="begin"),
    ):
        publish(session, "order.paid", {})
    engine.dispose()

    async def attempt() -> None:
        async_engine = create_async_engine(
            libraries.engine_url(url, async_driver), isolation_level="AUTOCOMMIT"
        )
        async with async_engine.connect() as conn:
            with pytest.raises(NotInTransactionError, match="AUTOCOMMIT"):
                await apublish(conn, "order.paid", {})
        await async_engine.dispose()

    asyncio.run(attempt())
    assert rows(url, "SELECT FROM webhook_events") == []


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_django_in_autocommit_is_rejected_outside_atomic(url, driver):
    with libraries.django_at(url, driver):
        with pytest.raises(NotInTransactionError, match="atomic"):
            publish(django_connection, "order.paid", {})
        django_connection.set_autocommit(False)
        publish(django_connection, "order.paid", {})
        django_connection.commit()
    assert len(rows(url, "SELECT FROM webhook_events")) == 1


def test_values_become_compact_json(url: str, keyring: Keyring) -> None:
    with psycopg.connect(url) as conn:
        event_id = publish(conn, "order.paid", {"b": 1, "a": ["é", None]})
    assert payload_of(url, keyring, event_id) == '{"b":1,"a":["é",null]}'.encode()


def test_publish_works_with_custom_factories_and_session_settings(
    url: str, keyring: Keyring
) -> None:
    with psycopg.connect(url, row_factory=dict_row, cursor_factory=psycopg.RawCursor) as conn:
        conn.execute("SET search_path = pg_catalog")
        conn.execute(f"SET standard_conforming_strings = {unusual_strings(conn)}")
        event_id = publish(conn, "order.paid", b"[]", idempotency_key="k")
        assert publish(conn, "order.paid", b"[]", idempotency_key="k") == event_id
    assert payload_of(url, keyring, event_id) == b"[]"


def test_invalid_input_does_not_abort_the_transaction(url: str) -> None:
    with psycopg.connect(url) as conn:
        refusals: tuple[Callable[[], UUID], ...] = (
            lambda: publish(conn, "order..paid", {}),
            lambda: publish(conn, "order.paid", b"{"),
            lambda: publish(conn, "order.paid", b"x" * 262_145, content_type="text/plain"),
            lambda: publish(conn, "order.paid", {}, idempotency_key="a b"),
            lambda: publish(conn, "order.paid", {}, content_type="json"),
            lambda: publish(conn, "order.paid", {1, 2}),
        )
        for refused in refusals:
            with pytest.raises(InvalidInputError):
                refused()
        publish(conn, "order.paid", b"x" * 262_144, content_type="text/plain")
    assert rows(url, "SELECT payload_bytes FROM webhook_events") == [(262_144,)]


def test_unsupported_connection_raises_type_error(url: str) -> None:
    engine = sqlalchemy.create_engine("sqlite://")
    for other in (None, "postgresql://", object(), engine, engine.connect()):
        with pytest.raises(TypeError, match="psycopg"):
            publish(other, "order.paid", {})
    engine.dispose()

    async def attempt() -> None:
        async with await psycopg.AsyncConnection.connect(url) as conn:
            with pytest.raises(TypeError, match="await apublish"):
                publish(conn, "order.paid", {})
        with psycopg.connect(url) as sync, pytest.raises(TypeError, match="asynchronous"):
            await apublish(sync, "order.paid", {})

    asyncio.run(attempt())


def test_without_keys_nothing_is_published(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("FENCEPOST_KEYS")
    with psycopg.connect(url) as conn, pytest.raises(SettingsError, match="FENCEPOST_KEYS"):
        publish(conn, "order.paid", {})


def test_event_records_the_producers_node_name(url: str, keyring: Keyring) -> None:
    with psycopg.connect(url) as conn:
        publish(conn, "order.paid", {}, producer=Producer(keyring, node="shop-1"))
    assert rows(url, "SELECT node, content_type FROM webhook_events") == [
        ("shop-1", "application/json")
    ]


def test_idempotency_keys_still_match_after_a_key_rotation(url: str) -> None:
    fresh = Keyring.generate_key_setting()
    both = Keyring.parse(f"{fresh},{os.environ['FENCEPOST_KEYS']}")
    with psycopg.connect(url) as conn:
        first = publish(conn, "order.paid", b"[1]", idempotency_key="k")
        rotated = Producer(both)
        assert publish(conn, "order.paid", b"[1]", idempotency_key="k", producer=rotated) == first
        with pytest.raises(IdempotencyConflictError):
            publish(conn, "order.paid", b"[2]", idempotency_key="k", producer=rotated)
        # Without the old key, type, content type and length are all there is to compare.
        forgotten = Producer(Keyring.parse(fresh))
        assert publish(conn, "order.paid", b"[2]", idempotency_key="k", producer=forgotten) == first
        with pytest.raises(IdempotencyConflictError):
            publish(conn, "order.paid", b"[22]", idempotency_key="k", producer=forgotten)


@pytest.mark.slow
def test_idempotency_key_published_by_sql_also_applies_in_python(url: str) -> None:
    with psycopg.connect(url) as conn:
        row = conn.execute(
            "SELECT webhook_publish('order.paid', '[1]', idempotency_key => 'k')"
        ).fetchone()
        assert row is not None
        assert publish(conn, "order.paid", b"[1]", idempotency_key="k") == row[0]
        with pytest.raises(IdempotencyConflictError):
            publish(conn, "order.paid", b"[10]", idempotency_key="k")


@pytest.mark.parametrize("name", ["event_type", "content_type", "idempotency_key"])
def test_error_names_the_argument_that_is_not_a_string(url, name):
    arguments: dict[str, Any] = {"event_type": "a.b", "payload": {}, name: 7.5}
    with (
        psycopg.connect(url) as conn,
        pytest.raises(InvalidInputError, match=f"{name} must be a str"),
    ):
        publish(conn, **arguments)


@pytest.mark.slow
def test_a_worker_delivers_types_with_slashes_hyphens_and_colons(
    url, superuser_url, environ, endpoint_keyring, tmp_path
):
    names = {"orders/create", "pod-created", "customer:created"}
    globs = check_event_type_globs(
        ["orders/*", "pod-created", "*:created"], field="event_types", maximum=3
    )
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        Receiver() as receiver,
        Program(environ(url), tmp_path / "worker.log", name="worker"),
    ):
        subscribe(
            db,
            endpoint_keyring,
            receiver.url,
            event_types=list(globs),
            event_type_patterns=[glob_to_sql_like(glob) for glob in globs],
        )
        with psycopg.connect(url) as conn:
            for name in ("orders.create", *names):
                publish(conn, name, {})
        requests = receiver.wait_for(3, timeout=60)
    assert {request.header("Fencepost-Event-Type") for request in requests} == names
    assert rows(superuser_url, "SELECT count(*) FROM webhook_deliveries") == [(3,)]
