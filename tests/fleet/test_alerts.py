"""Which node raises an alert or tells a customer, and that only one does."""

import json
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from fencepost import __version__
from fencepost.deliveries.holds import Hold
from fencepost.producer import Producer
from fencepost.shapes.convert import alert_json
from fencepost.store.configuration.subscriptions import pause_subscription
from fencepost.store.fleet import nodes
from fencepost.store.health import alerts
from fencepost.store.health import notices as notice_store
from fencepost.store.sending.holds import save_hold
from fencepost.subscriptions.states import ChangeCause
from fencepost.worker.jobs.health import send_notices, update_alerts
from fencepost.worker.loop import ReconnectingDbConnection
from support.commands import WORKER
from support.factories import make_subscription
from support.transitions import tracker
from support.waiting import eventually


@pytest.fixture
def look(keyring):
    """Runs a worker's steps on nodes, twice and six minutes apart. Returns the new events."""
    seen = set()

    def events_of(node):
        node.rows("UPDATE webhook_alerts SET since = since - %s", timedelta(minutes=6))
        node.rows("UPDATE webhook_alerts SET seen_at = since")
        node.rows("UPDATE webhook_alerts_evaluated SET at = NULL")
        with closing(ReconnectingDbConnection(node.url, name="test")) as db:
            update_alerts(
                db,
                producer=Producer(keyring),
                keep=timedelta(1),
                url=node.url,
                incidents=tracker(db),
            )
            send_notices(db, Producer(keyring), incidents=tracker(db))
        for id_, type_, sealed in node.rows(
            "SELECT e.id, e.event_type, p.sealed FROM webhook_events e"
            " JOIN webhook_payloads p ON p.event_id = e.id WHERE e.tenant IS NULL"
        ):
            if id_ not in seen:
                seen.add(id_)
                about = {"event_id": id_, "content_type": "application/json", "event_type": type_}
                told = json.loads(keyring.unseal_payload(sealed, **about))
                subject = told["endpoint"]["name"] if "endpoint" in told else told["summary"]
                yield node.name, type_.removeprefix("fencepost."), told.get("state"), subject

    return lambda *on: sorted(event for _ in range(2) for node in on for event in events_of(node))


def add_workers(*on):
    for node in on:
        node.rows(WORKER, "w-1", __version__, -3600)


def test_the_first_node_with_workers_raises_an_alert_about_another(servers, look):
    a, b, c = servers.join("b", "c")
    add_workers(b, c)
    assert look(b, c) == [("b", "node.no_workers", "open", "Node a has no workers")]
    (alert,) = alerts.read_open_alerts(b.records.conn)
    assert (alert_json(alert)["node"], alert.subscription_id) == ("a", None)
    assert "node" not in alert_json(replace(alert, node=None))

    add_workers(a)
    assert [told[:3] for told in look(a, b, c)] == [("b", "node.no_workers", "closed")]

    a.crash()
    for node in (b, c):  # no alert of its own: it follows from the owner's absence
        node.rows("SET session_replication_role = replica")
        node.rows("UPDATE webhook_nodes SET marked_at = marked_at - interval '1 hour'")
    assert look(b, c) == [("b", "node.away", "open", "Node a cannot be reached")]

    c.crash()
    assert look(b) == [("b", "node.away", "open", "Node c cannot be reached")]
    a.start()
    servers.catch_up("b")
    assert [told[:3] for told in look(a, b)] == [("b", "node.away", "closed")]
    assert [one.node for one in alerts.read_open_alerts(b.records.conn)] == ["c"]


def test_stale_copy_retained_wal_and_lost_slot_raise_alerts(fleet, look, monkeypatch):
    add_workers(*fleet)
    fleet.a.rows("UPDATE webhook_nodes SET marked_at = marked_at - interval '1 hour'")
    eventually(lambda: nodes.read_status(fleet.b.records.conn).mark_age > 3000)
    slot = fleet.b.value("SELECT subname FROM pg_subscription")
    fleet.b.rows(f"ALTER SUBSCRIPTION {slot} DISABLE")
    monkeypatch.setattr(nodes, "MAX_RETAINED_WAL_BYTES", 0)
    assert [told[:3] for told in look(*fleet)] == [
        ("a", "node.stale", "open"),
        ("a", "node.wal_held", "open"),
    ]

    eventually(lambda: not fleet.a.value("SELECT active FROM pg_replication_slots"))
    fleet.a.rows("SELECT pg_drop_replication_slot(%s)", slot)
    assert ("a", "node.slot_lost", "open") in [told[:3] for told in look(*fleet)]


def test_subscription_alerts_come_from_the_tenants_node_or_the_owner(fleet, look):
    add_workers(*fleet)
    fleet.tenant("acme", "b")
    owner, soon = fleet.a.records.conn, datetime.now(UTC) + timedelta(days=3)
    for name, tenant in (("ours", None), ("of all", "*"), ("here", "globex"), ("there", "acme")):
        id_ = make_subscription(owner, name=name, tenant=tenant, certificate_expires_at=soon)
        with owner.transaction():
            pause_subscription(owner, id_, reason="x", actor="Dana")
    fleet.catch_up()

    assert [(node, kind, subject) for node, kind, _, subject in look(*fleet)] == [
        ("a", "certificate.expiring", "here"),
        ("a", "certificate.expiring", "of all"),
        ("a", "certificate.expiring", "ours"),
        ("a", "endpoint.paused", "here"),
        ("a", "subscription.paused", "globex/here is paused: x"),
        ("a", "subscription.paused", "of all is paused: x"),
        ("a", "subscription.paused", "ours is paused: x"),
        ("b", "certificate.expiring", "there"),
        ("b", "endpoint.paused", "there"),
        ("b", "subscription.paused", "acme/there is paused: x"),
    ]
    assert [one.node for one in alerts.read_open_alerts(fleet.b.records.conn)] == ["b"]


def test_a_notice_waits_for_a_move_but_not_for_the_owner(fleet, look, monkeypatch):
    def notices():
        return [subject for _, kind, _, subject in look(fleet.b) if kind == "endpoint.paused"]

    fleet.tenant("acme", "b")
    owner = fleet.a.records.conn
    make_subscription(owner, tenant="acme")
    for name, cause in (("by us", ChangeCause.OPERATOR), ("by them", ChangeCause.CUSTOMER)):
        with owner.transaction():
            id_ = make_subscription(owner, name=name, tenant="acme")
            pause_subscription(owner, id_, actor="Dana", cause=cause)
    fleet.catch_up()

    leave = "UPDATE webhook_residents SET state = 'leaving', peer = 'a'"
    fleet.b.rows(leave)
    assert notices() == []
    with monkeypatch.context() as patch:  # a move that begins between the claim and its event
        publish = notice_store.publish_notices
        patch.setattr(
            notice_store, "publish_notices", lambda *args: (fleet.b.rows(leave), publish(*args))
        )
        fleet.b.rows("UPDATE webhook_residents SET state = 'here'")
        assert notices() == []

    fleet.b.rows("UPDATE webhook_residents SET state = 'here'")
    fleet.a.crash()
    assert notices() == ["by us"]
    fleet.a.start()
    assert notices() == []


def test_one_node_raises_the_alert_about_a_forgotten_hold(fleet, look):
    add_workers(*fleet)
    hold = Hold(uuid4(), ["*"], "bad deploy", "user dana", datetime.now(UTC) - timedelta(hours=2))
    for node in fleet:
        save_hold(node.records.conn, hold)
    assert [each[:3] for each in look(fleet.b, fleet.a)] == [("a", "sending.held", "open")]
