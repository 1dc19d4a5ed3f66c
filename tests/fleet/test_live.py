"""Live updates follow every node."""

import pytest

from fencepost.dashboard.db.models import db
from fencepost.dashboard.live import FleetPoller, StreamHub
from fencepost.store.access.logins import hash_session_token
from support.waiting import eventually


@pytest.fixture
def hub(fleet, new_app):
    app = new_app(fleet.a)
    with app.app_context():
        hub = StreamHub(FleetPoller(db.engine, app.extensions["fencepost_pools"]), interval=0.02)
    yield hub
    hub.stop_and_wait()


def hear(viewer, name):
    """Wait for a signal and consume it."""
    eventually(lambda: name in viewer.pending)
    return viewer.pending.pop(name)


def wait_for_both(hub):
    eventually(lambda: hub._poller.last_poll_ok_by_node == {"a": True, "b": True})  # noqa: SLF001


def join(hub, *topics, **more):
    viewer = hub.open_stream(frozenset(topics), **more)
    wait_for_both(hub)
    hear(viewer, "resync")
    return viewer


def test_change_on_any_node_reaches_only_the_affected_streams(fleet, hub):
    fleet.tenant("acme", "b")
    sub = fleet.a.records.subscription(tenant="acme").id
    fleet.catch_up()
    (delivery,) = fleet.b.records.deliveries(sub)
    operator, watcher = join(hub, "dlq", mark=7), join(hub, f"delivery:{delivery}")
    acme, other = (join(hub, "dlq", tenant=tenant) for tenant in ("acme", "other"))
    fleet.b.records.send(delivery, 404)
    assert hear(operator, "dlq") == hear(acme, "dlq") == {"delta": 1}
    eventually(lambda: hear(watcher, "delivery")["state"] == "DLQ")
    update = hub.wait_for_signals(other, seconds=0)
    assert "dlq" not in update.signals
    assert update.mark is None


def test_streams_survive_an_owner_outage_and_end_with_their_session(fleet, hub):
    sub = fleet.a.records.subscription().id
    sessions = [hash_session_token(fleet.a.records.user(name)) for name in ("dana", "erin")]
    fleet.catch_up()
    revoked, viewer = (join(hub, "dlq", session=each) for each in sessions)
    fleet.a.rows("DELETE FROM webhook_sessions WHERE token_hash = %s", sessions[0])
    eventually(lambda: revoked.is_over)

    with fleet.a.frozen():
        fleet.b.records.dead(sub, 2)
        assert hear(viewer, "dlq") == {"delta": 2}
        hear(viewer, "resync")
    wait_for_both(hub)
    viewer.pending.clear()

    fleet.a.crash()
    hear(viewer, "resync")
    fleet.b.records.dead(sub, 1)
    assert hear(viewer, "dlq") == {"delta": 1}
    viewer.pending.clear()
    fleet.a.start()
    hear(viewer, "resync")
    assert not viewer.is_over

    fleet.a.crash()
    fleet.b.rows("SET session_replication_role = replica")  # as if it had expired
    fleet.b.rows("DELETE FROM webhook_sessions")
    eventually(lambda: viewer.is_over)
