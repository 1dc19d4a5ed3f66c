"""The change poller reports every commit once, however late, and can resume from a mark."""

import psycopg
from flask import Flask

from fencepost.dashboard.db.models import db
from fencepost.dashboard.live import DatabaseChangePoller, PollTargets, TrailChangeSummary
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.store.history import changes
from fencepost.store.sending import replays
from support.records import Records


def test_poll_reports_each_change_once(source: DatabaseChangePoller, records: Records) -> None:
    sub = records.subscription()
    records.deliveries(sub.id)
    first = source.poll_changes(PollTargets())
    assert first.trail == TrailChangeSummary(), "rows from before the first poll are not reported"
    records.dead(sub.id, 2)
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary(
        moved=True, died=2, queue_changed=True
    )
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary()


def test_discard_is_not_reported_as_a_new_dead_letter(
    source: DatabaseChangePoller, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    source.poll_changes(PollTargets())
    records.discard(dead)
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary(
        moved=True, died=0, queue_changed=True
    )


def test_poll_finds_a_transaction_that_commits_late(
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


def test_poll_over_the_row_limit_reports_a_change_and_cannot_resume(
    source: DatabaseChangePoller, records: Records
) -> None:
    sub = records.subscription()
    before = source.poll_changes(PollTargets())
    records.deliveries(sub.id, changes.MAX_ROWS_PER_POLL // 2 + 1)
    found = source.poll_changes(PollTargets(since=before.mark))
    assert (found.trail.moved, found.trail.queue_changed) == (True, True)
    assert found.resumed is None, "the mark is too far behind to resume from"
    assert source.poll_changes(PollTargets()).trail == TrailChangeSummary()


def test_another_poller_resumes_from_a_mark(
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
        "a mark from another cluster cannot be resumed"
    )


def test_replay_is_reported_as_changed_when_its_outcomes_are_counted(
    source: DatabaseChangePoller, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    with records.conn.transaction():
        replay = replays.draft_replay(
            records.conn, DeliveryFilter(), reason="repaired", actor="test"
        )
        replays.start_replay(records.conn, replay.id, actor="test")
    records.requeue()
    records.send(dead, 200)
    wanted = PollTargets(replays=frozenset({replay.id}))
    source.poll_changes(wanted)
    assert not source.poll_changes(wanted).changed
    records.requeue()
    assert source.poll_changes(wanted).changed == {replay.id}
