"""What the hub reads: every commit once, however late, and from wherever a reader stands."""

from __future__ import annotations

import psycopg
from flask import Flask

from fencepost.dashboard.db.models import db
from fencepost.dashboard.live import DatabaseChangePoller, PollTargets, TrailChangeSummary
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.store.history import changes
from fencepost.store.sending import bulk
from support.records import Records


def test_a_look_finds_what_is_new_once(source: DatabaseChangePoller, records: Records) -> None:
    sub = records.subscription()
    records.deliveries(sub.id)
    first = source.poll_changes(PollTargets())
    assert first.trail == TrailChangeSummary(), "what was there before the first look is no news"
    records.dead(sub.id, 2)
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary(
        moved=True, died=2, queue_changed=True
    )
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary()


def test_who_gives_a_dead_letter_up_kills_nobody(
    source: DatabaseChangePoller, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    source.poll_changes(PollTargets())
    records.discard(dead)
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary(
        moved=True, died=0, queue_changed=True
    )


def test_a_commit_is_found_however_late_it_comes(
    source: DatabaseChangePoller, records: Records, superuser_url: str
) -> None:
    """Rows appear in the order of commits, not of their times, and not of their transactions."""
    (one, *_) = records.deliveries(records.subscription().id, 2)
    with psycopg.connect(superuser_url) as slow:
        slow.execute(
            "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, created_at)"
            " VALUES (%s, 3, 'LEASED', fencepost_now() - interval '1 h')",
            (one,),
        )
        source.poll_changes(PollTargets())
        for _ in range(3):
            records.deliveries(records.subscription(f"other {_}").id)
            assert source.poll_changes(PollTargets()).trail.moved
            assert not source.poll_changes(PollTargets()).trail.moved
        slow.commit()
    assert source.poll_changes(PollTargets()).trail.moved
    assert not source.poll_changes(PollTargets()).trail.moved


def test_more_than_is_counted_is_a_change_of_everything(
    source: DatabaseChangePoller, records: Records
) -> None:
    sub = records.subscription()
    before = source.poll_changes(PollTargets())
    records.deliveries(sub.id, changes.MAX_ROWS_PER_POLL // 2 + 1)
    found = source.poll_changes(PollTargets(since=before.mark))
    assert (found.trail.moved, found.trail.queue_changed) == (True, True)
    assert found.resumed is None, "too far behind to be told"
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary()


def test_another_process_goes_on_from_a_mark(
    source: DatabaseChangePoller, app: Flask, records: Records
) -> None:
    sub = records.subscription()
    mark = source.poll_changes(PollTargets()).mark
    with app.app_context():
        other = DatabaseChangePoller(db.engine)
    assert other.poll_changes(PollTargets(since=mark)).resumed == TrailChangeSummary()
    records.dead(sub.id, 1)
    newer = other.poll_changes(PollTargets(since=mark))
    assert newer.resumed == TrailChangeSummary(moved=True, died=1, queue_changed=True)
    assert source.poll_changes(PollTargets(since=newer.mark)).resumed == TrailChangeSummary()
    assert source.poll_changes(PollTargets(since=10**17)).resumed is None, (
        "a number of another cluster"
    )


def test_what_became_of_a_replays_deliveries_is_news_when_it_is_counted(
    source: DatabaseChangePoller, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    with records.conn.transaction():
        replay = bulk.draft_replay(records.conn, DeliveryFilter(), reason="mended", actor="test")
        bulk.start_replay(records.conn, replay.id, actor="test")
    records.requeue()
    records.send(dead, 200)
    wanted = PollTargets(replays=frozenset({replay.id}))
    source.poll_changes(wanted)
    assert not source.poll_changes(wanted).changed
    records.count_outcomes()
    assert source.poll_changes(wanted).changed == {replay.id}
