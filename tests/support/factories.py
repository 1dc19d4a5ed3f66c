"""Factories for database rows, with defaults for everything a test leaves out."""

import json
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Any
from uuid import UUID, uuid4

from psycopg import Connection

from fencepost.access import passwords
from fencepost.encryption.keyring import Keyring
from fencepost.models import User
from fencepost.store.access import identities as people
from fencepost.store.access import logins
from fencepost.store.access.logins import HttpClientInfo
from fencepost.store.sending import fanout
from fencepost.store.sending.workers import HeartbeatReport, record_heartbeat
from fencepost.subscriptions import schedules
from fencepost.subscriptions.signing import generate_secret

DUE = "fencepost_now()"


def report_worker(
    conn: Connection[Any], keyring: Keyring, endpoint_keyring: Keyring | None = None
) -> None:
    """Record a heartbeat for a worker with these keys."""
    checks = [*keyring.key_check_values("payloads")]
    if endpoint_keyring is not None:
        checks += endpoint_keyring.key_check_values("endpoints")
    worker = HeartbeatReport(
        "w", "node", "1", "requests", 64, 0, "running", 0, None, None, 0, checks
    )
    record_heartbeat(conn, worker)


def schedule_of(columns):
    """Return the attempts and delays that go with the preset among these columns, if any."""
    preset = columns.get("retry_preset")
    return schedules.resolve({}, preset) if preset else {}


def make_subscription(conn: Connection[Any], **columns: object) -> UUID:
    """Insert a bare subscription, without secrets: for tests of claims, not of sending."""
    values = {
        "name": "orders",
        "endpoint_sealed": b"sealed",
        "endpoint_origin": "http://127.0.0.1",
        "endpoint_masked": "http://127.0.0.1/",
        **schedule_of(columns),
        **columns,
    }
    names = ", ".join(values)
    places = ", ".join(f"%({name})s" for name in values)
    row = conn.execute(
        f"INSERT INTO webhook_subscriptions (id, {names})"
        f" VALUES (fencepost_uuid7(fencepost_now()), {places}) RETURNING id",
        values,
    ).fetchone()
    assert row is not None
    return UUID(str(row[0]))


_EVENT_ID = "overlay(gen_random_uuid()::text PLACING 'e' FROM 1)::uuid"
"""Random, but always after the ids of published events, so that lists have one order."""


def make_deliveries(
    conn: Connection[Any],
    subscription_id: UUID,
    count: int = 1,
    *,
    due: str = DUE,
    lane: int = 0,
    max_attempts: int = 5,
    event_id: UUID | None = None,
    event_type: str = "invoice.paid",
) -> list[UUID]:
    """Insert ENCRYPTED deliveries with their first two trail rows.

    ``due`` is an SQL expression in which ``n`` counts from 1. ``lane`` is 0 for live, 1 for replay
    and 2 for suspect. Each delivery gets its own event unless ``event_id`` is passed; an event can
    have only one delivery per subscription.
    """
    rows = conn.execute(
        f"""
        WITH made AS (
            INSERT INTO webhook_deliveries
                   (id, event_id, subscription_id, event_type, current_state, seq, next_attempt_at,
                    lane, max_attempts, tenant)
            SELECT fencepost_uuid7(fencepost_now()), coalesce(%(event)s, {_EVENT_ID}),
                   %(sub)s, %(type)s, 'ENCRYPTED', 2, {due}, %(lane)s, %(max_attempts)s,
                   (SELECT nullif(tenant, '*') FROM webhook_subscriptions WHERE id = %(sub)s)
              FROM generate_series(1, %(count)s) AS n
            RETURNING id),
        trail AS (
            INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token)
            SELECT id, seq, state, 0
              FROM made, (VALUES (1, 'RECEIVED'), (2, 'ENCRYPTED')) AS s(seq, state))
        SELECT id FROM made
        """,
        {
            "sub": subscription_id,
            "lane": lane,
            "max_attempts": max_attempts,
            "count": count,
            "event": event_id,
            "type": event_type,
        },
    ).fetchall()
    return [row[0] for row in rows]


def publish(conn: Connection[Any], event_type: str, count: int = 1) -> list[UUID]:
    """Publish events with empty payloads in one SQL statement."""
    rows = conn.execute(
        "SELECT webhook_publish(%s, '{}') FROM generate_series(1, %s)", (event_type, count)
    ).fetchall()
    return [row[0] for row in rows]


def fan_out(conn: Connection[Any], *, worker: str = "a") -> None:
    """Fan out all published events. Their payloads cannot be decrypted."""
    sealed = fanout.NewlySealedPayload("k", b"sealed", None)
    while rows := fanout.read_outbox(conn, 1000):
        batch = [(row, None if row.key_id else sealed) for row in rows]
        fanout.fan_out(conn, batch, worker_id=worker)


def pass_time(conn: Connection[Any], seconds: float) -> None:
    """Shift the clock forward in this database or transaction."""
    conn.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
        f" PARALLEL SAFE AS 'SELECT clock_timestamp() + interval ''{float(seconds)} s'''"
    )


def stop_time(conn: Connection[Any], at: datetime) -> None:
    """Freeze the clock in this database or transaction, so the test's speed doesn't matter."""
    conn.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
        f" PARALLEL SAFE AS 'SELECT timestamptz ''{at.isoformat()}'''"
    )


def trail(conn: Connection[Any], delivery_id: UUID) -> list[str]:
    """Return the states in a delivery's trail, checking that seq has no gaps."""
    rows = conn.execute(
        "SELECT seq, state FROM webhook_delivery_attempts WHERE delivery_id = %s ORDER BY seq",
        (delivery_id,),
    ).fetchall()
    assert [row[0] for row in rows] == list(range(1, len(rows) + 1))
    return [row[1] for row in rows]


def subscribe(
    conn: Connection[Any], keyring: Keyring, url: str, *, headers: Any = None, **columns: object
) -> tuple[UUID, str]:
    """Insert a working subscription and return its id and signing secret.

    It has five attempts, at most 50 ms apart, unless the columns name a preset or other values.
    """
    id_, secret_id, secret = uuid4(), uuid4(), generate_secret()
    values = {
        "name": "orders",
        "endpoint_sealed": keyring.seal_with_context(url.encode(), context=("endpoint", str(id_))),
        "endpoint_origin": url,
        "endpoint_masked": url,
        "backoff_base_seconds": 0.05,
        "backoff_cap_seconds": 0.05,
        **schedule_of(columns),
        **columns,
    }
    if headers is not None:
        sealed = keyring.seal_with_context(
            json.dumps(headers).encode(), context=("headers", str(id_))
        )
        values |= {"headers_sealed": sealed, "header_names": list(headers)}
    names = ", ".join(values)
    places = ", ".join(f"%({name})s" for name in values)
    conn.execute(
        f"INSERT INTO webhook_subscriptions (id, {names}) VALUES (%(id)s, {places})",
        {"id": id_, **values},
    )
    conn.execute(
        "INSERT INTO webhook_signing_secrets (id, subscription_id, sealed) VALUES (%s, %s, %s)",
        (
            secret_id,
            id_,
            keyring.seal_with_context(
                secret.encode(), context=("signing-secret", str(id_), str(secret_id))
            ),
        ),
    )
    return id_, secret


def refuse(conn, write, when):
    """Add a trigger, e.g. for ``UPDATE ON table``. ``DROP FUNCTION refuse CASCADE`` removes it."""
    conn.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE 'not this one'; END $$"
    )
    conn.execute(
        f"CREATE TRIGGER odd BEFORE {write} FOR EACH ROW WHEN ({when}) EXECUTE FUNCTION refuse()"
    )


# Users and logins

ACTOR = "cli root"
PASSWORD = "correct horse battery"
HASH = passwords.hash_password(PASSWORD)
HERE = "192.0.2.7"


def add(db: Connection[Any], name: str = "Dana", role: str = "admin") -> User:
    """Add a user with the password ``PASSWORD``."""
    return people.add_user(db, name, password_hash=HASH, role=role, actor=ACTOR)


def wait(db: Connection[Any], seconds: float) -> None:
    """Freeze a dashboard connection's clock this long after the start of the test.

    This keeps throttling tests independent of how long password hashing takes.
    """
    db.execute("RESET ROLE")
    row = db.execute("SELECT now() + make_interval(secs => %s)", (seconds,)).fetchone()
    assert row is not None
    stop_time(db, row[0])
    db.execute("SET LOCAL ROLE fencepost_dashboard")


def log_in(
    db: Connection[Any],
    name: str,
    password: str = PASSWORD,
    *,
    address: str | None = HERE,
    device: logins.RememberedDevice | None = None,
) -> logins.LoginResult:
    """Log in, inside the test's own transaction."""

    def transactions() -> AbstractContextManager[Connection[Any]]:
        return nullcontext(db)

    return logins.log_in(
        transactions, name, password, client=HttpClientInfo(address), device=device
    )


def describe(
    conn: Connection[Any],
    name: str = "invoice.paid",
    description: str = "",
    *,
    group: str = "",
    example: object = None,
    schema: object = None,
    validation: str = "off",
    deprecated: bool = False,
) -> None:
    """Add an event type to the catalogue or replace it, unchecked and without an audit entry."""
    documents = [None if each is None else json.dumps(each) for each in (example, schema)]
    conn.execute("DELETE FROM webhook_event_types WHERE name = %s", (name,))
    conn.execute(
        "INSERT INTO webhook_event_types"
        " (name, description, group_name, example, schema, validation, deprecated)"
        " VALUES (%s, %s, %s, %s, %s, %s, %s)",
        (name, description, group, *documents, validation, deprecated),
    )
