"""Cleaning up relayed rows loses none that changed, shares an id or has a preset ``relayed_at``."""

import json
from uuid import uuid4

import pytest

from fencepost.relay.cursor import ID_BELOW_ALL_ROWS
from fencepost.store.relay import finished, refusals
from fencepost.store.relay.outbox import OutboxReadParams, SourceOutboxTable
from fencepost.worker.relay import reader
from support.factories import pass_time


def huge(letter):
    return json.dumps(letter * 400_000)


@pytest.fixture(autouse=True)
def small_reads(monkeypatch):
    monkeypatch.setattr(reader, "MAX_SOURCE_ROW_READ_BYTES", 0)


def retry_with_higher_limit(ours, relay, records):
    records.conn.execute("UPDATE webhook_publish_settings SET max_payload_bytes = 1000000")
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.tidy(relay)


def test_rows_already_marked_relayed_in_a_new_source_need_a_retry(app, ours):
    times = ("2001-01-01", "now", "9999-01-01")
    ids = {app.insert(relayed_at=time) for time in times}
    ours.add(app.url)
    ours.tidy(relay := ours.relay())
    assert (ours.event_ids(), {row.id for row in ours.refused()}, app.count()) == ([], ids, 0)
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.tidy(relay)
    assert set(ours.event_ids()) == ids


@pytest.mark.parametrize("time", ["0001-01-01", "now"])
def test_a_row_whose_model_fills_in_relayed_at_is_sent(app, ours, relay, time):
    id_ = app.insert(relayed_at=time)
    ours.tidy(relay)
    assert (ours.event_ids(), app.count()) == ([id_], 0)


def test_kept_row_mistaken_for_a_duplicate_can_be_retried(app, ours, records):
    ours.add(app.url, keep_seconds=600)
    id_ = app.insert("1")
    app.insert("2", event_id=id_)
    ours.drain(relay := ours.relay())
    app.insert("3", event_id=id_, relayed_at="now")  # as 0.5.0 left it
    pass_time(records.conn, 601)
    ours.tidy(relay)
    assert ours.decide(refusals.mark_refused_rows_for_retry) == 1
    ours.tidy(relay)
    assert ([ours.payload(id_) for id_ in ours.event_ids()], app.count()) == ([b"1", b"2", b"3"], 0)


@pytest.mark.parametrize("change", ["payload = '2'", "tenant = NULL", "published_at = now()"])
def test_a_change_to_a_kept_row_sends_nothing(app, ours, records, change):
    ours.add(app.url, keep_seconds=600)
    app.insert("1", tenant="acme", event_id=uuid4())
    ours.drain(relay := ours.relay())
    app.conn.execute(f"UPDATE fencepost_outbox SET {change}")
    pass_time(records.conn, 601)
    ours.tidy(relay)
    assert (len(ours.event_ids()), len(ours.refused()), app.count()) == (1, 1, 0)


def test_scan_for_expired_rows_resumes_after_its_row_limit(app, ours, monkeypatch):
    monkeypatch.setattr(finished, "_MAX_SCANNED_ROWS", 5)
    app.insert_many(7)
    app.insert(relayed_at="2001-01-01")
    outbox = SourceOutboxTable(app.conn, "public", clock=ours.clock)
    params = OutboxReadParams(1000, None)
    read = finished.read_rows_relayed_before(outbox, params, after=ID_BELOW_ALL_ROWS, before="now")
    assert (read.rows, read.stopped_at) == ([], 5)
    app.conn.execute("UPDATE fencepost_outbox SET relayed_at = 'infinity' WHERE id <= 7")
    ours.add(app.url)
    ours.tidy(ours.relay())
    assert app.count() == 7


@pytest.mark.parametrize(("keep_seconds", "step"), [(0, "delete_rows"), (600, "mark_relayed")])
def test_a_row_that_changes_after_it_was_read_is_read_again(
    app, ours, monkeypatch, keep_seconds, step
):
    original = getattr(finished, step)

    def after_an_update(*args):
        app.conn.execute("UPDATE fencepost_outbox SET payload = '2'")
        original(*args)

    monkeypatch.setattr(finished, step, after_an_update)
    ours.add(app.url, keep_seconds=keep_seconds)
    app.insert("1")
    ours.tidy(ours.relay())
    assert [ours.payload(id_) for id_ in ours.event_ids()] == [b"1", b"2"]


def test_huge_rows_that_share_an_id_are_each_retried(app, ours, relay, records):
    id_ = app.insert()
    for letter in "ab":
        app.insert(huge(letter), event_id=id_)
    ours.drain(relay)
    assert len(ours.refused()) == 2
    app.conn.execute("CREATE TABLE backup AS SELECT * FROM fencepost_outbox")
    retry_with_higher_limit(ours, relay, records)
    app.conn.execute("UPDATE backup SET relayed_at = NULL")
    app.conn.execute("INSERT INTO fencepost_outbox SELECT * FROM backup")
    ours.tidy(relay)
    assert (len(ours.event_ids()), ours.refused(), app.count()) == (3, [], 0)


def test_oversized_row_can_be_retried_after_relayed_at_is_cleared(app, ours, relay, records):
    id_ = app.insert(huge("a"))
    ours.drain(relay)
    app.conn.execute("UPDATE fencepost_outbox SET relayed_at = NULL")
    records.conn.execute("UPDATE webhook_publish_settings SET max_payload_bytes = 1000000")
    ours.tidy(relay)
    retry_with_higher_limit(ours, relay, records)
    assert ours.event_ids() == [id_]


def test_discard_spares_an_oversized_row_that_reuses_the_id_after_a_restore(app, ours, relay):
    first = app.insert(huge("a"))
    ours.drain(relay)
    app.conn.execute("TRUNCATE fencepost_outbox RESTART IDENTITY")
    app.insert(huge("b"))
    ours.tidy(relay)
    ours.decide(refusals.discard_refused_source_rows, ids=[first])
    ours.tidy(relay)
    assert (len(ours.refused()), app.count()) == (1, 1)


def test_failover_requeues_only_lost_rows_including_oversized_rows(app, ours, records):
    ours.add(app.url, keep_seconds=600)
    id_ = app.insert("1")
    oversized = app.insert(huge("a"))
    ours.drain(relay := ours.relay())
    app.conn.execute("UPDATE fencepost_outbox SET payload = '2' WHERE payload = '1'")
    records.conn.execute("DELETE FROM webhook_source_refusals")
    records.conn.execute("UPDATE webhook_source_marks SET server = 'former', relayed_at = NULL")
    records.conn.execute("UPDATE webhook_publish_settings SET max_payload_bytes = 1000000")
    ours.tidy(relay)
    assert ours.event_ids() == [id_, oversized]


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_stricter_rule_refuses_a_kept_duplicate_only_if_it_was_changed(app, ours, records, tenant):
    ours.add(app.url, keep_seconds=600)
    first, _, changed = (app.insert(idempotency_key="k", tenant=tenant) for _ in range(3))
    ours.drain(relay := ours.relay())
    app.conn.execute("UPDATE fencepost_outbox SET payload = '[]' WHERE event_id = %s", [changed])
    records.conn.execute("UPDATE webhook_publish_settings SET require_sealed = true")
    pass_time(records.conn, 601)
    ours.tidy(relay)
    assert [row.id for row in ours.refused()] == [changed]
    assert (ours.event_ids(), app.count()) == ([first], 0)
