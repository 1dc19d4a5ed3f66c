"""Real workers relay while sources freeze, our database fails over, and they freeze themselves."""

import os
import signal
from contextlib import ExitStack

import psycopg
import pytest

from support.commands import Commands
from support.factories import subscribe
from support.postgres import halt
from support.programs import Program
from support.receiver import Receiver
from support.relay import Application, Publishing
from support.waiting import eventually

_RELAYS = """SELECT pid FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend'
AND pid <> pg_backend_pid()"""


@pytest.fixture
def new_app(fresh_database):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(
            Application(stack.enter_context(fresh_database("template0")))
        )


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


def ids_at(receiver):
    return [request.header("webhook-id") for request in receiver.requests]


def test_frozen_source_delays_no_other_source_and_is_reconnected(
    new_app, fencepost, db, start, endpoint_keyring
):
    def state_of_frozen():
        return fencepost.json("source", "list")["data"][0]

    frozen, other = new_app(), new_app()
    fencepost.run("source", "add", "frozen", frozen.url)
    fencepost.run("source", "add", "other", other.url)
    with Receiver() as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        start("a")
        eventually(lambda: state_of_frozen()["state"] == "relaying")
        ((session,),) = frozen.conn.execute(_RELAYS)
        os.kill(session, signal.SIGSTOP)
        try:
            late, prompt = frozen.insert(), other.insert()
            receiver.wait_for(1)
            assert ids_at(receiver) == [str(prompt)]
            receiver.wait_for(2, timeout=60)  # on a new connection
        finally:
            os.kill(session, signal.SIGCONT)
        assert ids_at(receiver) == [str(prompt), str(late)]


def test_kept_outbox_rows_restore_events_lost_in_an_asynchronous_failover(
    new_app, durable, standby, environ, endpoint_keyring, tmp_path
):
    app, url = new_app(), standby.url_of_both()
    Commands(environ, url).run("source", "add", "billing", app.url)
    with Receiver() as receiver, Program(environ(url), tmp_path / "a.log", name="a"):
        with psycopg.connect(durable.superuser_url(), autocommit=True) as conn:
            subscribe(conn, endpoint_keyring, receiver.url)
        safe = app.insert()
        receiver.wait_for(1)
        standby.fall_behind()
        lost = app.insert()
        eventually(lambda: app.count("relayed_at IS NULL") == 0)
        halt(durable, signal.SIGQUIT)
        standby.promote()
        later = app.insert()
        eventually(lambda: str(later) in ids_at(receiver), within=60)
        with standby.superuser() as conn:
            events = conn.execute("SELECT event_id FROM webhook_deliveries ORDER BY position")
            assert [id_ for (id_,) in events] == [safe, lost, later]


def test_another_worker_takes_over_a_frozen_workers_source_in_order(
    new_app, fencepost, db, start, endpoint_keyring
):
    def holder():
        return fencepost.json("source", "list")["data"][0]["worker_id"]

    app = new_app()
    fencepost.run("source", "add", "billing", app.url)
    with Receiver() as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        first = start("a", lease_seconds=2)
        with Publishing(app.url) as publishing:
            receiver.wait_for(20)
            before = holder()
            first.send(signal.SIGSTOP)
            start("b", lease_seconds=2)
            eventually(lambda: holder() not in {None, before})
            first.send(signal.SIGCONT)
            eventually(lambda: "source.lease_ended" in first.log.read_text())
        eventually(lambda: set(ids_at(receiver)) == set(publishing.ids))
    events = db.execute("SELECT event_id::text FROM webhook_deliveries ORDER BY position")
    assert [id_ for (id_,) in events] == publishing.ids
