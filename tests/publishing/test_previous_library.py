"""The previous release's library publishes into today's schema, in each of its ways."""

import json
import subprocess
import sys

import pytest

from fencepost.worker.worker import Worker
from support.factories import subscribe
from support.programs import PREVIOUS, of_release
from support.receiver import Receiver
from support.workers import WorkerThread

pytestmark = [pytest.mark.slow, pytest.mark.versions]

TRACE = "0af7651916cd43dd8448eb211c80319c"
# It prints each event's id by its payload, which names the way and the kind of event.
APPLICATION = """
import asyncio, json, os, sys
import asyncpg, django.conf, psycopg, psycopg2, sqlalchemy.orm
import fencepost
from fencepost.producer import NewEvent
from fencepost.publish import publish_event_batch

version, addressee, trace = sys.argv[1:]
assert fencepost.__version__ == version
url, ids = os.environ["FENCEPOST_DATABASE_URL"], {}
server = psycopg.conninfo.conninfo_to_dict(url)
KINDS = {
    "plain": {},
    "tenant": {"tenant": "acme", "refs": {"order": "7"}},
    "addressed": {"tenant": "acme", "subscription": addressee},
}

def body(way, kind):
    return json.dumps([way, kind]).encode()

def publish_twice(way, publish):
    for kind, terms in [*KINDS.items()] * 2:
        id_ = str(publish("a.b", body(way, kind), idempotency_key=f"{way}-{kind}", **terms))
        assert ids.setdefault(f"{way} {kind}", id_) == id_

def with_library(way, conn):
    traced = {"traceparent": f"00-{trace}-b7ad6b7169203331-01"}
    publish_twice(way, lambda *event, **terms: fencepost.publish(conn, *event, **terms, **traced))

def is_refused(error, action, *arguments, **terms):
    try:
        action(*arguments, **terms)
    except error:
        return True

with psycopg.connect(url) as conn:
    with_library("psycopg", conn)
    conflict, invalid = fencepost.IdempotencyConflictError, fencepost.InvalidInputError
    other = {"idempotency_key": "psycopg-plain"}
    assert is_refused(conflict, fencepost.publish, conn, "a.b", body("psycopg", "other"), **other)
    assert is_refused(invalid, fencepost.publish, conn, "a.b", {}, subscription=addressee)

with psycopg.connect(url) as conn:
    def in_batch(*event, **terms):
        first, repeat = publish_event_batch(conn, [NewEvent(*event, **terms)] * 2)
        assert repeat.duplicate and repeat.id == first.id
        return first.id

    publish_twice("batch", in_batch)
    large = [NewEvent("a.b", b"{}", tenant="acme")] * 1000
    astray = NewEvent("a.b", b"{}", subscription=addressee)
    assert is_refused(invalid, publish_event_batch, conn, [*large, astray])

with psycopg2.connect(url) as conn:
    with_library("psycopg2", conn)

engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=server)
with sqlalchemy.orm.Session(engine) as session, session.begin():
    with_library("sqlalchemy", session)

database = {"ENGINE": "django.db.backends.postgresql", "NAME": server["dbname"], "OPTIONS": server}
django.conf.settings.configure(DATABASES={"default": database})
django.setup()
from django.db import connection, transaction
with transaction.atomic():
    with_library("django", connection)

run = asyncio.Runner().run
conn = run(asyncpg.connect(url))
run(conn.execute("BEGIN"))
publish_twice("asyncpg", lambda *event, **terms: run(fencepost.apublish(conn, *event, **terms)))
run(conn.execute("COMMIT"))
print(json.dumps(ids))
"""


def test_each_event_arrives_once_where_it_belongs(
    db_url, records, environ, settings, endpoint_keyring
):
    with Receiver() as receiver:

        def subscribe_to(path, **columns):
            url = f"{receiver.url}/{path}"
            return subscribe(records.conn, endpoint_keyring, url, name=path, **columns)[0]

        subscribe_to("plain")
        subscribe_to("tenant", tenant="acme")
        addressee = subscribe_to("addressed", tenant="acme", event_type_patterns=["other"])
        command = [sys.executable, "-P", "-c", APPLICATION, PREVIOUS, str(addressee), TRACE]
        ids = json.loads(
            subprocess.check_output(command, env=of_release(PREVIOUS, environ(db_url)))
        )
        assert len(ids) == records.value("SELECT count(*) FROM webhook_events") == 18
        with WorkerThread(Worker(settings(db_url))):
            requests = receiver.wait_for(len(ids))

    for request in requests:
        way, kind = json.loads(request.body)
        assert request.target == f"/{kind}"
        assert request.header("webhook-id") == ids.pop(f"{way} {kind}")
        if way not in {"batch", "asyncpg"}:
            assert TRACE in request.header("traceparent")
    assert records.value("SELECT count(*) FROM webhook_references") == 6
