"""Each committed row becomes one event, in order, despite late commits, crashes and restores."""

from datetime import timedelta

import psycopg
import pytest

from fencepost.store.relay import finished
from fencepost.store.relay.outbox import MAX_BATCH_ROWS
from support.factories import pass_time


class KilledError(BaseException):
    pass


def die(*_):
    raise KilledError


def read_on(ours, relay, app):
    """Relay a few rows, some seconds apart, so that the cursor leaves earlier ids behind."""
    ids = []
    for _ in range(3):
        ids.append(app.insert())
        ours.clock.skipped += 1.1
        ours.drain(relay)
    return ids


def lose_events(records, ids, *, since):
    """Simulate a failover of Fencepost's database to a standby that lacks these events."""
    for table in ("webhook_tenant_outbox", "webhook_payloads", "webhook_idempotency_keys"):
        records.conn.execute(f"DELETE FROM {table} WHERE event_id = ANY (%s)", (ids,))
    records.conn.execute("DELETE FROM webhook_events WHERE id = ANY (%s)", (ids,))
    if since is not None:
        records.conn.execute(
            "UPDATE webhook_source_marks SET server = 'another', relayed_at = %s", (since,)
        )


@pytest.fixture
def keeping(app, ours):
    ours.add(app.url, keep_seconds=600)
    return ours.relay()


def test_crash_before_deleting_rows_causes_no_duplicate_event(app, ours, relay, monkeypatch):
    ids = [app.insert(), app.insert(tenant="acme"), app.insert(idempotency_key="k")]
    app.insert("not JSON")
    with monkeypatch.context() as patch:
        patch.setattr(finished, "delete_rows", die)
        with pytest.raises(KilledError):
            relay()
    assert app.count() == 4
    ours.drain(ours.take_over(relay))
    assert (ours.event_ids(), len(ours.refused()), app.count()) == (ids, 1, 0)


def test_a_row_stays_while_its_event_cannot_be_written(app, ours, relay, records):
    id_ = app.insert()
    records.conn.execute("REVOKE EXECUTE ON FUNCTION webhook_relay_events FROM fencepost_worker")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        relay()
    assert app.count() == 1
    assert "permission denied" in relay.current_status().problem
    records.conn.execute("GRANT EXECUTE ON FUNCTION webhook_relay_events TO fencepost_worker")
    ours.drain(relay)
    assert (ours.event_ids(), relay.current_status().problem) == ([id_], None)


def test_late_commit_is_relayed_by_the_next_read_before_newer_rows(app, ours, relay):
    with psycopg.connect(app.url) as slow:
        late = app.insert(on=slow)
        passed = read_on(ours, relay, app)
    following = app.insert()
    relay()
    assert ours.event_ids() == [*passed, late, following]


def test_a_late_transaction_of_several_batches_keeps_its_order(app, ours, relay):
    with psycopg.connect(app.url) as slow:
        late = [app.insert(on=slow) for _ in range(MAX_BATCH_ROWS + 5)]
        passed = read_on(ours, relay, app)
    following = app.insert()
    ours.drain(relay)
    assert ours.event_ids() == [*passed, *late, following]


def test_a_row_with_an_id_from_long_ago_is_found_by_a_sweep(app, ours, relay):
    ((cached,),) = app.conn.execute("SELECT nextval('fencepost_outbox_id_seq')")
    read_on(ours, relay, app)
    id_ = app.insert(id=cached)
    ours.tidy(relay)
    assert ours.event_ids()[-1] == id_


def test_rows_are_relayed_after_the_id_sequence_restarts(app, ours, relay):
    before = read_on(ours, relay, app)
    app.conn.execute("ALTER SEQUENCE fencepost_outbox_id_seq RESTART")
    first = app.insert()
    ours.tidy(relay)
    second = app.insert()
    relay()
    assert ours.event_ids() == [*before, first, second]


def test_order_holds_after_the_table_is_truncated(app, ours, relay):
    before = read_on(ours, relay, app)
    app.conn.execute("TRUNCATE fencepost_outbox RESTART IDENTITY")
    after = [app.insert() for _ in range(5)]
    ours.drain(relay)
    assert ours.event_ids() == [*before, *after]


def test_relay_retries_later_when_a_producer_locks_the_idempotency_key(app, ours, relay, records):
    id_ = app.insert(idempotency_key="k")
    with records.conn.transaction(force_rollback=True):
        records.conn.execute("SELECT webhook_publish('a.b', '{}'::bytea, idempotency_key => 'k')")
        assert relay() > 0
        assert (app.count(), relay.current_status().problem) == (1, None)
    ours.drain(relay)
    assert ours.event_ids() == [id_]


def test_restored_source_rows_cause_no_duplicate_events(app, ours, relay):
    ids = [app.insert(), app.insert(tenant="acme")]
    app.conn.execute("CREATE TABLE backup AS SELECT * FROM fencepost_outbox")
    ours.drain(relay)
    app.conn.execute("INSERT INTO fencepost_outbox SELECT * FROM backup")
    ours.tidy(relay)
    assert (ours.event_ids(), app.count()) == (ids, 0)


@pytest.mark.parametrize(("keep_seconds", "method"), [(0, "delete_rows"), (600, "mark_relayed")])
def test_new_row_that_reuses_an_id_after_a_restore_is_still_relayed(
    app, ours, monkeypatch, keep_seconds, method
):
    original, new = getattr(finished, method), []

    def after_a_restore(outbox, rows, *args):
        if rows and not new:
            app.conn.execute("TRUNCATE fencepost_outbox RESTART IDENTITY")
            new.append(app.insert())
        original(outbox, rows, *args)

    monkeypatch.setattr(finished, method, after_a_restore)
    ours.add(app.url, keep_seconds=keep_seconds)
    old = app.insert()
    ours.tidy(ours.relay())
    assert ours.event_ids() == [old, *new]


def test_kept_row_is_deleted_after_keep_seconds(app, ours, keeping, records):
    id_ = app.insert()
    ours.tidy(keeping)
    pass_time(records.conn, 590)
    ours.tidy(keeping)
    assert app.count("relayed_at IS NOT NULL") == 1
    pass_time(records.conn, 601)
    ours.tidy(keeping)
    assert (ours.event_ids(), app.count()) == ([id_], 0)


def test_events_lost_in_a_failover_are_relayed_again_before_newer_rows(app, ours, keeping, records):
    safe = app.insert()
    ours.drain(keeping)
    replicated = records.value("SELECT relayed_at FROM webhook_source_marks")
    lost = [app.insert(), app.insert()]
    ours.drain(keeping)
    lose_events(records, lost, since=replicated)
    newer = app.insert()
    ours.drain(keeping)
    assert ours.event_ids() == [safe, *lost, newer]


def test_failover_is_detected_while_the_source_is_idle(app, ours, keeping, records):
    ours.drain(keeping)
    before = records.value("SELECT fencepost_now()")
    lost = app.insert()
    ours.drain(keeping)
    lose_events(records, [lost], since=before)
    ours.tidy(keeping)
    assert ours.event_ids() == [lost]


def test_event_relayed_again_keeps_its_publish_time(app, ours, keeping, records):
    lost = app.insert(published_at="yesterday")
    ours.drain(keeping)
    published_at = ours.event(lost).created_at
    lose_events(records, [lost], since=published_at + timedelta(hours=1))
    app.insert()
    ours.drain(keeping)
    assert abs(ours.event(lost).created_at - published_at) < timedelta(minutes=1)


def test_events_are_recovered_after_a_restore_to_before_the_first_lease(
    app, ours, keeping, records
):
    lost = app.insert()
    ours.drain(keeping)
    lose_events(records, [lost], since=None)
    records.conn.execute("DELETE FROM webhook_source_marks")
    ours.drain(ours.take_over(keeping))
    assert ours.event_ids() == [lost]


def test_silently_lost_event_is_relayed_again_before_its_row_is_deleted(
    app, ours, keeping, records
):
    lost = app.insert()
    ours.drain(keeping)
    lose_events(records, [lost], since=None)
    pass_time(records.conn, 601)
    ours.tidy(keeping)
    assert (ours.event_ids(), app.count()) == ([lost], 0)


def test_kept_rows_of_expired_events_are_not_relayed_again(app, ours, keeping, records):
    app.insert_many(MAX_BATCH_ROWS + 5)
    ours.drain(keeping)
    lose_events(records, ours.event_ids(), since=None)
    pass_time(records.conn, timedelta(days=31).total_seconds())
    ours.tidy(keeping)
    assert (ours.event_ids(), app.count()) == ([], 0)


def test_kept_rows_are_deleted_when_keep_seconds_becomes_zero(app, ours, keeping, records):
    id_ = app.insert()
    ours.drain(keeping)
    records.conn.execute("UPDATE webhook_sources SET keep_seconds = 0")
    ours.tidy(ours.take_over(keeping))
    assert (ours.event_ids(), app.count()) == ([id_], 0)
