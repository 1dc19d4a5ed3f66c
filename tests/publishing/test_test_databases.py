"""``fencepost.testing`` on an application's test database: strict mode and ``reset``."""

import os
from unittest import mock
from uuid import uuid4

import psycopg
import pytest
from django.db import connection, transaction
from django.test import TestCase as DjangoCase

from fencepost import NotInTransactionError, SettingsError, publish, testing
from fencepost.producer import _producer_of_this_process
from fencepost.receiver import Inbox
from fencepost.worker.worker import Worker
from support import libraries
from support.factories import subscribe
from support.receiver import Answer, Receiver, in_turn
from support.workers import WorkerThread

pytestmark = [pytest.mark.slow, pytest.mark.versions]

EVENT_TABLES = (
    "webhook_events", "webhook_payloads", "webhook_references", "webhook_reference_hashes",
    "webhook_filtered", "webhook_unchecked_events", "webhook_schema_findings", "webhook_bodies",
    "webhook_idempotency_keys", "webhook_erasures", "webhook_tenant_outbox",
    "webhook_deliveries", "webhook_delivery_attempts", "webhook_responses", "webhook_fenced_writes",
    "webhook_keyless_deliveries",
)  # fmt: skip


@pytest.fixture(autouse=True)
def environment_is_restored():
    with mock.patch.dict(os.environ):
        yield
    _producer_of_this_process.cache_clear()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_strict_mode_ignores_the_transaction_of_a_django_test_case(db_url, driver):
    with libraries.django_at(db_url, driver):
        testing.install(connection)
        atomics = DjangoCase._enter_atomics()  # noqa: SLF001 - as it does around each test
        publish(connection, "lax", {})
        testing.install(connection, strict=True)
        with pytest.raises(NotInTransactionError, match="TestCase"):
            publish(connection, "a.b", {})
        with pytest.raises(NotInTransactionError, match="TestCase"):
            Inbox(connection).once({"webhook-id": "1"})
        with transaction.atomic(savepoint=False):
            publish(connection, "atomic", {})
        assert testing.published(connection) == [("lax", {}), ("atomic", {})]
        DjangoCase._rollback_atomics(atomics)  # noqa: SLF001


def test_reset_deletes_only_events_keys_and_deliveries(db_url, settings, endpoint_keyring):
    guards = "SELECT oid, tgenabled FROM pg_trigger ORDER BY oid"
    with psycopg.connect(db_url) as conn, Receiver(in_turn(Answer(500))) as receiver:
        testing.install(conn)
        conn.execute("CREATE TABLE webhook_log AS SELECT 1 AS event_id")  # the application's
        subscribe(conn, endpoint_keyring, receiver.url)
        conn.execute("SELECT webhook_publish_json('a.b', '1')")
        conn.commit()
        worker = Worker(settings(db_url))
        for tenant in (None, "acme"):
            publish(conn, "a.b", 1, idempotency_key="k", tenant=tenant, refs={"order": "7"})
        conn.commit()
        with WorkerThread(worker):
            receiver.wait_for(1)
        conn.execute("DELETE FROM webhook_workers")  # its keys are not those of the tests
        conn.commit()
        before = conn.execute(guards).fetchall()
        conn.execute("SELECT FROM webhook_events, webhook_deliveries")  # holds locks on both tables

        testing.reset(conn)

        assert [table for table in EVENT_TABLES if conn.execute(f"TABLE {table}").fetchall()] == []
        for tenant in (None, "acme"):
            publish(conn, "a.b", 22, idempotency_key="k", tenant=tenant)
        assert testing.published(conn) == [("a.b", 22)] * 2
        assert conn.execute(guards).fetchall() == before
        assert conn.execute("SELECT FROM webhook_log, webhook_subscriptions").fetchall() == [()]


def test_reset_refuses_a_database_that_may_hold_real_events(server, db_url):
    name = f"latest_contest_{uuid4().hex}"
    with psycopg.connect(db_url) as conn:
        conn.execute("SELECT webhook_publish_json('a.b', '1')")
        source = conn.info.dbname
        with pytest.raises(SettingsError, match="not a test database"):
            testing.reset(conn)  # the name alone is not enough
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name} TEMPLATE {source} OWNER fencepost")
        try:
            with psycopg.connect(db_url, dbname=name) as conn:
                testing.install(conn)  # by mistake
                with pytest.raises(SettingsError, match="not a test database"):
                    testing.reset(conn)
                assert testing.published(conn) == [("a.b", 1)]
                conn.commit()
                os.environ["FENCEPOST_SCHEMA"] = "made_for_tests"
                testing.install(conn)
                testing.reset(conn)
                assert conn.execute("SELECT FROM public.webhook_events").fetchall() == [()]
        finally:
            admin.execute(f"DROP DATABASE {name} WITH (FORCE)")
