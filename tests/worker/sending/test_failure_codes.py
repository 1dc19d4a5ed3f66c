"""A failure's code decides whether its tenant may read the message."""

import psycopg
import pytest
from psycopg.types.json import Jsonb

from fencepost.models import FailureSubcategory
from fencepost.store.connections import confine_to_tenant
from fencepost.worker.worker import Worker
from support.ports import free_port
from support.receiver import Answer, Receiver
from support.waiting import eventually
from support.workers import WorkerThread

FAILED = "SELECT error_message, detail FROM webhook_delivery_attempts WHERE state = 'FAILED'"


def as_tenant(url):
    with psycopg.connect(url) as conn:
        confine_to_tenant(conn, "acme", schema="public")
        return conn.execute(FAILED).fetchall()


@pytest.mark.parametrize("code", [*FailureSubcategory, "tls", "a_later_one"])
def test_failure_code_decides_whether_a_tenant_sees_the_message(records, db_url, code):
    (delivery,) = records.deliveries(records.subscription(tenant="acme").id)
    message = "not an HTTP answer from 10.0.0.7"
    records.conn.execute(
        "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, error_message, detail)"
        " VALUES (%s, 9, 'FAILED', %s, %s)",
        (delivery, message, Jsonb({"class": "tls", "code": code})),
    )
    is_aborted = code == FailureSubcategory.ABORTED
    is_told = isinstance(code, FailureSubcategory) and not is_aborted
    assert as_tenant(db_url) == [
        (message if is_told else None, {"class": "local_error" if is_aborted else "tls"})
    ]


@pytest.mark.slow
def test_real_failures_reach_their_tenant_without_addresses(records, settings, db_url):
    answers = {
        "/down": Answer(503),
        "/moved": Answer(302, headers={"Location": "https://inner.example/"}),
        "/slow": Answer(delay=5),
        "/token": Answer(401),
    }
    closed = f"http://127.0.0.1:{free_port()}"
    with Receiver(lambda got: answers[got.target]) as receiver:
        client = {"client_id": "a", "client_secret": "b"}
        for fields in (
            {"url": f"{receiver.url}/down"},
            {"url": f"{receiver.url}/moved"},
            {"url": f"{receiver.url}/slow", "deadline_seconds": 0.5},
            {"url": closed},
            {"url": closed, "oauth2": client | {"token_url": f"{receiver.url}/token"}},
            {"url": closed, "oauth2": client | {"token_url": closed}},
        ):
            records.subscription(tenant="acme", max_attempts=1, **fields)
        records.value("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
        with WorkerThread(Worker(settings(db_url))):
            eventually(lambda: len(as_tenant(db_url)) == 6)
    assert all("code" in detail for _, detail in records.conn.execute(FAILED))
    assert {message.partition(" while ")[0] for message, _ in as_tenant(db_url)} == {
        "503 Service Unavailable",
        "302 Found",
        "the total deadline passed",
        "Connection refused",
        "the token server answered 401",
        "the token server could not be reached",
    }
