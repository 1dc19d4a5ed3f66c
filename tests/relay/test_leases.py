"""One worker relays a source, and one that has lost the lease writes nothing."""

from datetime import timedelta

import pytest

from fencepost.store.relay import intake, refusals, sources
from fencepost.store.relay.sources import SourceLeaseLostError


def pause(ours, *, is_paused=True):
    with ours.conn.transaction():
        sources.set_source_paused(ours.conn, "billing", is_paused=is_paused, actor="test")


def freeze_before(monkeypatch, module, name, meanwhile):
    """Call ``meanwhile`` once, between a relay's last check and its write."""
    original = getattr(module, name)

    def late(*args, **options):
        monkeypatch.setattr(module, name, original)
        meanwhile()
        return original(*args, **options)

    monkeypatch.setattr(module, name, late)


def test_source_lease_is_exclusive_until_it_expires(ours, relay):
    assert ours.take_lease("b") is None
    ours.report(relay, lease=timedelta())
    assert ours.take_lease("b").fencing_token > relay.lease.fencing_token
    assert not ours.report(relay)


def test_a_paused_source_is_not_leased_and_its_rows_wait(app, ours, relay):
    pause(ours)
    id_ = app.insert()
    relay()
    assert relay.is_lost
    assert (ours.take_lease(), ours.event_ids(), app.count()) == (None, [], 1)
    pause(ours, is_paused=False)
    ours.drain(ours.relay())
    assert ours.event_ids() == [id_]


def test_a_worker_that_wakes_after_a_takeover_writes_no_event(app, ours, relay, monkeypatch):
    def take_over():
        with ours.db.borrow() as conn:
            ours.report(relay, lease=timedelta())
            intake.store_fencing_token(conn, ours.take_lease("b"))

    freeze_before(monkeypatch, intake, "publish_rows", take_over)
    app.insert()
    relay()
    assert relay.is_lost
    assert (ours.event_ids(), app.count()) == ([], 1)


def test_worker_that_wakes_after_a_takeover_records_no_refusal(app, ours, relay, monkeypatch):
    freeze_before(monkeypatch, refusals, "store_refused_rows", lambda: ours.take_over(relay))
    app.insert("not JSON")
    relay()
    assert relay.is_lost
    assert (ours.refused(), app.count()) == ([], 1)


def test_new_fencing_token_exceeds_tokens_lost_in_a_restore(ours, relay, records):
    records.conn.execute("UPDATE webhook_sources SET fencing_token = 0, lease_expires_at = NULL")
    with ours.db.borrow() as conn:
        intake.store_fencing_token(conn, ours.take_lease("b"))
        with pytest.raises(SourceLeaseLostError):
            intake.store_fencing_token(conn, relay.lease)


def test_a_relay_leaves_the_source_alone_once_its_lease_may_have_expired(app, ours, relay):
    app.insert()
    relay.valid_until = ours.clock() - 1
    relay()
    assert (relay._source.link, app.count()) == (None, 1)  # noqa: SLF001


def test_a_restored_database_relays_no_rows(app, ours, records):
    ours.add(app.url)
    records.conn.execute("UPDATE webhook_environment SET names = '{production}'")
    relay = ours.relay(environment="production")
    ours.drain(relay)
    records.conn.execute("UPDATE webhook_environment SET origin = gen_random_uuid()")
    app.insert()
    relay()
    assert (ours.event_ids(), app.count()) == ([], 1)
    records.conn.execute("UPDATE webhook_sources SET lease_expires_at = now() - interval '1 hour'")
    assert ours.take_lease("b", environment="production") is None


def test_worker_of_another_environment_relays_no_rows(app, ours, records):
    ours.add(app.url)
    records.conn.execute("UPDATE webhook_environment SET names = '{production}'")
    assert ours.take_lease(environment="staging") is None
    relay = ours.relay(environment="production")
    ours.drain(relay)
    records.conn.execute("UPDATE webhook_environment SET names = '{other}'")
    app.insert()
    relay()
    assert (ours.event_ids(), app.count()) == ([], 1)
