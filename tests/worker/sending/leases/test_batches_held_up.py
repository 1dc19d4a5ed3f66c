"""Fan-out, bulk actions and upkeep go on when one of their rows is refused or locked."""

from contextlib import closing
from datetime import timedelta

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Discard
from fencepost.store.history import deliveries
from fencepost.store.rows import read_database_time
from fencepost.store.sending import bulk, bulk_batches, discards, replay_turns, replays
from fencepost.store.sending.refused_rows import delete_stale_refusals, read_refused_row_groups
from fencepost.store.sending.settlements import (
    read_missing_encryption_keys,
    record_missing_encryption_keys,
)
from fencepost.worker.jobs.bulk import BulkDiscardStep
from fencepost.worker.jobs.upkeep import delete_expired_records
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import (
    POLL_WITHOUT_LISTEN_SECONDS,
    FanOutStep,
    OutboxPollScheduler,
)
from support.factories import (
    make_deliveries,
    make_subscription,
    pass_time,
    publish,
    refuse,
    report_worker,
    stop_time,
    trail,
)
from support.invariants import check
from support.transitions import DANA, acting_as, dead_letter, make_step, wide_windows

MOVES = {"replay": "REPLAYED", "discard": "DISCARDED"}


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def other(superuser_url):
    with psycopg.connect(superuser_url) as conn:
        yield conn


@pytest.fixture
def link(db_url):
    with closing(ReconnectingDbConnection(db_url, name="test")) as found:
        with found.borrow() as conn:
            conn.execute("SET lock_timeout = '50ms'")
        yield found


@pytest.fixture(params=MOVES)
def kind(request, monkeypatch):
    monkeypatch.setattr(replay_turns, "MAX_DELIVERIES_PER_TURN", 3)
    monkeypatch.setattr(discards.run_discard_batch, "__defaults__", (3,))
    return request.param


def start(db, kind, count):
    """Start a bulk action on new dead letters."""
    sub = make_subscription(db)
    with db.transaction():
        dead_letter(db, dead := make_deliveries(db, sub, count))
    scope = DeliveryFilter.from_params({"sub": [str(sub)]})
    with db.transaction():
        if kind == "replay":
            draft = replays.draft_replay(db, scope, reason="r", rate=None, actor=DANA)
            return replays.start_replay(db, draft.id, actor=DANA), sorted(dead)
        draft = discards.draft_discard(db, scope, reason="r", actor=DANA)
        return bulk.start_action(db, Discard, draft.id, actor=DANA), sorted(dead)


def work(db, link, run):
    step = make_step(link) if run.thing == "replay" else BulkDiscardStep(link)
    with wide_windows():
        for _ in range(8):
            step()
    found = bulk.get_bulk_action(db, type(run), run.id)
    # Nothing sends here, so a replay is through once it has handed over everything.
    state = found.state if found.remaining else "DONE"
    return state, found.processed_count, found.skipped


def noted(db):
    return [
        (each.step, each.error, each.count, each.example) for each in read_refused_row_groups(db)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["trigger", "constraint", "lock"])
def test_event_that_cannot_be_fanned_out_does_not_block_others(db, other, link, keyring, fault):
    def fanned_out():
        return sorted(row[0] for row in db.execute("SELECT event_id FROM webhook_deliveries"))

    make_subscription(db)
    events = publish(db, "a.b")
    (bad,) = db.execute("SELECT webhook_publish_json('a.b', '{}', 'key')").fetchone()
    events += publish(db, "a.b", 3)
    if fault == "trigger":
        refuse(db, "INSERT ON webhook_deliveries", f"NEW.event_id = '{bad}'")
    elif fault == "constraint":
        db.execute(f"ALTER TABLE webhook_payloads ADD CONSTRAINT odd CHECK (event_id <> '{bad}')")
    else:
        other.execute("SELECT FROM webhook_idempotency_keys FOR UPDATE")
    idle_wait = OutboxPollScheduler(is_listening=lambda: False, clock=lambda: 0.0)
    step = FanOutStep(
        link, keyring=keyring, worker_id="w", on_new=lambda: None, idle_wait=idle_wait
    )
    began = read_database_time(db)
    for seconds in (0, 1000):
        stop_time(db, began + timedelta(seconds=seconds))
        events += publish(db, "a.b")
        step()
        assert step() == POLL_WITHOUT_LISTEN_SECONDS
        assert fanned_out() == sorted(events)
        (note,) = read_refused_row_groups(db)
        assert (note.step, note.count, note.example) == ("fan-out", 1, bad)
    other.rollback()
    db.execute("DROP FUNCTION IF EXISTS refuse CASCADE")
    db.execute("ALTER TABLE webhook_payloads DROP CONSTRAINT IF EXISTS odd")
    pass_time(db, 2000)
    step()
    assert fanned_out() == sorted([*events, bad])
    assert noted(db) == []
    check(db)


def test_a_bulk_action_skips_a_refused_delivery_and_keeps_the_reason(db, link, kind):
    run, dead = start(db, kind, 7)
    refuse(db, "UPDATE ON webhook_deliveries", f"NEW.id IN ('{dead[1]}', '{dead[6]}')")
    assert work(db, link, run) == ("DONE", 5, 2)
    assert [trail(db, one).count(MOVES[kind]) for one in dead] == [1, 0, 1, 1, 1, 1, 0]
    pass_time(db, 3600)
    delete_stale_refusals(db)
    assert noted(db) == [(kind, "not this one", 2, dead[1])]
    db.execute("DROP FUNCTION refuse CASCADE")
    with db.transaction():
        deliveries.replay_delivery(db, dead[1], actor=DANA)
    delete_stale_refusals(db)
    assert noted(db) == [(kind, "not this one", 1, dead[6])]


def test_a_bulk_action_comes_back_to_a_locked_delivery(db, other, link, kind):
    run, dead = start(db, kind, 7)
    later, _ = start(db, kind, 2)
    other.execute("SELECT FROM webhook_deliveries WHERE id = %s FOR UPDATE", (dead[1],))
    assert work(db, link, run) == ("RUNNING", 6, 0)
    assert work(db, link, later) == ("DONE", 2, 0)
    if kind == "discard":  # a replay leaves it in its queue
        assert noted(db) == [(kind, "locked by another session", 1, dead[1])]
    other.rollback()
    pass_time(db, 2)
    assert work(db, link, run) == ("DONE", 7, 0)
    assert [trail(db, one).count(MOVES[kind]) for one in dead] == [1] * 7
    assert noted(db) == []


def test_a_bulk_action_fails_when_too_much_is_refused(db, link, kind, monkeypatch):
    monkeypatch.setattr(bulk_batches, "MAX_REFUSALS_PER_ACTION", 3)
    run, _ = start(db, kind, 7)
    refuse(db, "UPDATE ON webhook_deliveries", "true")
    skipped = 3 if kind == "replay" else 0  # a discard counts them only at its end
    assert work(db, link, run) == ("FAILED", 0, skipped)


def test_dashboard_role_can_skip_a_refused_delivery_in_a_bulk_discard(db):
    run, dead = start(db, "discard", 3)
    refuse(db, "INSERT ON webhook_delivery_attempts", f"NEW.delivery_id = '{dead[0]}'")
    with db.transaction(), acting_as(db, "dashboard"):
        run = discards.run_discard_batch(db, discards.run_discard_batch(db, run))
    assert (run.state, run.discarded, run.skipped) == ("DONE", 2, 1)


def test_missing_keys_are_recorded_despite_one_refused_row(db):
    ids = make_deliveries(db, make_subscription(db), 3)
    refuse(db, "INSERT ON webhook_keyless_deliveries", f"NEW.delivery_id = '{ids[1]}'")
    record_missing_encryption_keys(db, dict.fromkeys(ids, "no key"))
    assert [each.count for each in read_missing_encryption_keys(db)] == [2]


def test_upkeep_goes_on_after_a_refused_row_and_past_a_locked_one(db, other, link, keyring):
    report_worker(db, keyring)
    record_missing_encryption_keys(
        db, dict.fromkeys(make_deliveries(db, make_subscription(db), 3), "no key")
    )
    refuse(db, "DELETE ON webhook_workers", "true")
    pass_time(db, 30 * 86_400)
    other.execute("SELECT FROM webhook_keyless_deliveries LIMIT 1 FOR UPDATE")
    with pytest.raises(psycopg.errors.RaiseException):
        delete_expired_records(link, keep=timedelta(days=30))
    assert [each.count for each in read_missing_encryption_keys(db)] == [1]
