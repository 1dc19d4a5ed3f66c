"""A discard of unsent events covers the rows that wait in a source."""

import pytest

from fencepost.store.history.listen import read_new_events
from support.commands import Commands
from support.factories import pass_time

DISCARD = ("dlq", "discard", "--unsent", "--event-type", "invoice.*", "--from", "-1h")


@pytest.mark.parametrize("is_readable", [True, False])
def test_discard_applies_to_waiting_rows_when_they_are_relayed(
    app, ours, records, environ, is_readable
):
    records.subscription("shop")
    ours.add(app.url)
    wrong = app.insert()
    app.insert(event_type="order.paid")
    fencepost = Commands(environ, ours.url)
    if not is_readable:
        app.conn.execute("ALTER TABLE fencepost_outbox RENAME TO away")
    counts = fencepost.json(*DISCARD, "--dry-run")["unsent"]
    expected = (1, []) if is_readable else (0, ["billing"])
    assert (counts["in_sources"], counts["uncounted_sources"]) == expected
    assert bool(counts["warnings"]) != is_readable
    assert fencepost.json(*DISCARD, "--yes")["state"] == "DONE"
    app.conn.execute("ALTER TABLE IF EXISTS away RENAME TO fencepost_outbox")
    app.insert()
    ours.drain(ours.relay())
    ours.fan_out()
    rows = dict(
        ours.conn.execute("SELECT event_id, current_state FROM webhook_deliveries").fetchall()
    )
    assert (rows.pop(wrong), list(rows.values())) == ("DLQ", ["ENCRYPTED"] * 2)


def test_a_row_that_is_committed_after_the_discard_is_covered(app, ours, relay, records, environ):
    records.subscription("shop")
    with app.conn.transaction():
        wrong = app.insert()
        Commands(environ, ours.url).run(*DISCARD, "--yes")
        ours.drain(relay)
        right = app.insert()
    ours.drain(relay)
    ours.fan_out()
    rows = ours.conn.execute("SELECT event_id, current_state FROM webhook_deliveries")
    assert dict(rows.fetchall()) == {wrong: "DLQ", right: "ENCRYPTED"}


def test_event_listener_skips_a_discarded_row(app, ours, relay, environ):
    position = read_new_events(ours.conn, None).position_after_events(0)
    app.insert()
    Commands(environ, ours.url).run(*DISCARD, "--yes")
    right = app.insert()
    ours.drain(relay)
    assert [event.id for event in read_new_events(ours.conn, position).events] == [right]


def test_a_row_without_a_time_that_a_discard_may_cover_is_refused(
    app, ours, relay, environ, records
):
    app.conn.execute("ALTER TABLE fencepost_outbox ALTER published_at TYPE timestamp")
    doubtful = app.insert()
    other = app.insert(event_type="order.paid")
    Commands(environ, ours.url).run(*DISCARD, "--yes")
    ours.drain(relay)
    pass_time(records.conn, 60)
    later = app.insert()
    ours.drain(relay)
    assert (ours.event_ids(), [row.id for row in ours.refused()]) == ([other, later], [doubtful])
