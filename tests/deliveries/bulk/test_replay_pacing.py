"""A replay follows what is sent: its windows, its pauses and waits, and what it withdraws."""

from dataclasses import astuple, fields
from datetime import UTC, datetime, timedelta

import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.replay_pacing import (
    FIRST_WINDOW,
    LONGEST_TURN_GAP,
    Part,
    choose_turn_gap,
    measure_reserve,
)
from fencepost.deliveries.states import Cause, State
from fencepost.models import Replay
from fencepost.store.configuration import subscriptions
from fencepost.store.history import deliveries, expiry
from fencepost.store.history.audit import list_actions
from fencepost.store.history.verify import verify_database
from fencepost.store.rows import read_database_time
from fencepost.store.sending import backfills, bulk, holds, replays
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support import transitions
from support.factories import fan_out, stop_time, trail
from support.transitions import DANA, acting_as


class Run:
    """A replay under a stopped clock, whose endpoints answer when the test says so."""

    def __init__(self, records, step):
        self.records, self.conn, self._step = records, records.conn, step
        self._now = read_database_time(self.conn) + timedelta(seconds=30)
        self.id = None

    def start(self, **terms):
        with self.conn.transaction():
            params = {name: each for name, each in terms.items() if isinstance(each, list)}
            others = {name: each for name, each in terms.items() if name not in params}
            scope = DeliveryFilter.from_params(params)
            self.id = replays.draft_replay(self.conn, scope, reason="r", actor=DANA, **others).id
        self.confirm()

    def confirm(self):
        with self.conn.transaction():
            replays.start_replay(self.conn, self.id, actor=DANA)
        self.wait(0)

    def wait(self, seconds):
        self._now += timedelta(seconds=seconds)
        stop_time(self.conn, self._now)
        while self._step() == 0:
            pass
        return self.read()

    def read(self):
        replay = bulk.get_bulk_action(self.conn, Replay, self.id)
        for each in (replay, *self.parts().values()):
            assert sum(astuple(each.progress)) == each.eligible
        return replay

    def press(self, verb):
        with self.conn.transaction(), acting_as(self.conn, "dashboard"):
            bulk.pause_resume_or_cancel(self.conn, Replay, self.id, verb, actor=DANA)

    def go_on(self, verb):
        """Resume after a pause, or send the rest after a cancel."""
        if verb == "pause":
            self.press("resume")
            self.wait(0)
            return
        with self.conn.transaction():
            self.id = replays.redraft_replay(self.conn, self.id, actor=DANA).id
        self.confirm()

    def parts(self):
        parts = replays.list_replay_parts(self.conn, self.id)
        return {part.subscription_id: part for part in parts}

    def waiting(self, sub):
        query = """
            SELECT id FROM webhook_deliveries
             WHERE subscription_id = %s AND replay_id = %s
               AND next_attempt_at <= fencepost_now() + '1 s'
             ORDER BY next_attempt_at
        """
        return [id_ for (id_,) in self.conn.execute(query, (sub, self.id))]

    def answer(self, sub, status=200):
        """Attempt all that a subscription was handed, and return how many those were."""
        ids = self.waiting(sub)
        for id_ in ids:
            self.records.send(id_, status)
        self.wait(0)
        return len(ids)


@pytest.fixture
def run(records, replay_step):
    return Run(records, replay_step)


def dead(records, name, count, **options):
    sub = records.subscription(name, **options).id
    records.dead(sub, count)
    return sub


def start_backfill(records, run, count):
    since = read_database_time(records.conn)
    for _ in range(count):
        records.value("SELECT webhook_publish('a.b', '{}')")
    fan_out(records.conn)
    sub = records.subscription().id
    with records.conn.transaction():
        run.id = backfills.draft_backfill(records.conn, sub, since, reason="r", actor=DANA).id
    run.confirm()
    return sub


def stored(records):
    query = """
        SELECT id, current_state, next_attempt_at, dead_at, dead_reason, discarded_at,
               lane, replay_id, updated_at
          FROM webhook_deliveries ORDER BY id
    """
    return records.conn.execute(query).fetchall()


@pytest.mark.parametrize("rate", ["rate_limit_per_second", "customer_rate_limit_per_second"])
def test_a_window_grows_with_what_arrives_and_a_silent_endpoint_holds_up_no_other(
    records, run, rate
):
    fast, silent = dead(records, "fast", 60), dead(records, "silent", 60)
    limited = dead(records, "limited", 5)
    limit = f"UPDATE webhook_subscriptions SET {rate} = %s WHERE id = %s"
    records.conn.execute(limit, (1 / 60, limited))
    run.start()
    assert [run.answer(fast) for _ in range(4)] == [4, 8, 16, 32]
    assert [len(run.waiting(each)) for each in (silent, limited)] == [FIRST_WINDOW, 1]
    run.answer(fast)
    assert run.parts()[fast].is_done
    records.conn.execute(limit, (None, limited))
    while run.answer(silent) + run.answer(limited):
        pass
    replay = run.wait(0)
    assert (replay.state, replay.progress.arrived) == ("DONE", 125)


@pytest.mark.parametrize("rate", [50, 500, 3000, 10_000])
def test_a_fast_endpoint_is_idle_only_at_first_and_turns_are_few(rate):
    """Follow the rules for ten seconds, with turns of 20 ms, and a slow endpoint beside it."""
    blank = {each.name: 0 for each in fields(Part)} | {"rate_used_until": None}
    start = datetime(2027, 1, 1, tzinfo=UTC)
    fast, slow = Part(**blank | {"now": start}), Part(**blank | {"waiting": 3, "handed_over": 1})
    gap, turns, idle_until = LONGEST_TURN_GAP, 0, start
    while fast.now < start + timedelta(seconds=10):
        fast.measure()
        fast.handed_over = fast.count_room(None)
        gap = choose_turn_gap(gap, measure_reserve([slow, fast]))
        fast.now += timedelta(seconds=gap + 0.02)
        offered, wanted = fast.waiting + fast.handed_over, round(rate * (gap + 0.02))
        fast.new_successes = min(offered, wanted)
        fast.waiting = offered - fast.new_successes
        idle_until = fast.now if offered < wanted else idle_until
        turns += 1
    assert idle_until - start < timedelta(seconds=0.4)
    assert turns <= 15 + max(20, rate / 100)  # the start, then two a second or one for 1,000


def test_a_replay_runs_until_its_last_attempt_has_ended_but_not_for_retries(records, run):
    sub = dead(records, "shop", 2)
    run.start()
    first, second = run.waiting(sub)
    run.wait(1)
    records.send(first, 503)
    lease = records.claim(second)
    records.attempt(lease)
    replay = run.wait(1)
    assert (replay.state, astuple(replay.progress)) == ("RUNNING", (0, 1, 1, 0, 0))
    records.settle(lease, 200)
    replay = run.wait(0)
    assert (replay.state, astuple(replay.progress)) == ("DONE", (1, 1, 0, 0, 0))
    assert not records.value("SELECT count(*) FROM webhook_replay_queue")


def test_no_time_is_estimated_until_every_part_has_shown_its_pace(records, run):
    quick, slow = dead(records, "quick", 60), dead(records, "slow", 16)
    run.start()

    def estimate_after(seconds, sub):
        run.wait(seconds)
        run.answer(sub)
        return run.wait(0).seconds_left

    assert [estimate_after(0.1, quick) for _ in range(3)] == [None] * 3  # its window doubles
    while run.answer(quick):
        pass
    assert estimate_after(2, slow) is None
    assert estimate_after(2, slow) == pytest.approx(4 / (12 / 4.3), rel=0.1)  # 12 in 4.3 s


def test_a_failing_endpoint_pauses_only_its_part_and_resume_tries_again(records, run):
    broken, sound = dead(records, "broken", 100), dead(records, "sound", 5)
    run.start()
    assert sum(run.answer(broken, 404) for _ in range(12)) == 44
    reason = "44 of its last 44 attempts failed"
    replay = run.wait(1)
    assert (replay.state, replay.paused_parts) == ("RUNNING", 1)
    assert run.parts()[broken].paused_reason == reason
    noted = list_actions(records.conn).rows[0]
    assert (noted.actor, noted.action, noted.params["reason"]) == (
        "worker w-1",
        "replay.pause",
        reason,
    )

    run.press("resume")
    run.wait(1)
    assert sum(run.answer(broken, 404) for _ in range(12)) == 44
    while run.answer(sound):
        pass
    replay = run.wait(0)
    assert (replay.state, replay.paused_reason) == ("PAUSED", reason)

    run.press("resume")
    run.wait(0)
    while run.answer(broken):
        pass
    replay = run.wait(0)
    assert (replay.state, astuple(replay.progress)) == ("DONE", (17, 88, 0, 0, 0))


def test_an_endpoint_that_breaks_midway_is_spared_the_rest_of_its_window(records, run):
    sub = dead(records, "shop", 60)
    with transitions.wide_windows():
        run.start()
    for id_ in run.waiting(sub)[:41]:
        records.send(id_, 404)
    replay = run.wait(0)
    assert (replay.state, astuple(replay.progress)) == ("PAUSED", (0, 41, 0, 19, 0))
    with records.conn.transaction(), acting_as(records.conn, "dashboard"):
        subscriptions.remove_subscription(records.conn, sub, actor=DANA)
    replay = run.wait(0)
    assert (replay.state, replay.skipped) == ("DONE", 19)


@pytest.mark.parametrize("verb", ["pause", "cancel"])
def test_what_a_stopped_replay_has_not_sent_is_as_it_was(records, run, verb):
    sub = dead(records, "shop", 2)
    done, retrying = records.deliveries(sub, 2)
    records.send(done, 200)
    records.attempt(lease := records.claim(retrying))
    records.settle(lease, 503, delay=9000)
    transitions.roll(records.conn)
    counted = """
        SELECT ARRAY[sum(delivered), sum(dead), sum(replayed)]
          FROM webhook_rollups WHERE minutes = 1
    """
    before, figures = stored(records), records.value(counted)
    run.start(state=["dlq", "delivered", "retried"])
    assert len(run.waiting(sub)) == 4
    run.press(verb)
    replay = run.wait(5)
    assert stored(records) == before
    assert astuple(replay.progress) == (0, 0, 0, 4, 0)
    assert not verify_database(records.conn).rows
    transitions.roll(records.conn)
    assert records.value(counted) == figures
    if verb == "cancel":
        assert not records.value("SELECT count(*) FROM webhook_replay_queue")
    run.go_on(verb)
    assert run.answer(sub) == 4
    assert run.wait(0).state == "DONE"


def test_cancel_withdraws_without_a_worker_and_leaves_only_open_requests(records, run):
    sub = dead(records, "shop", 10)
    run.start()
    failed, in_flight, unsent, _ = run.waiting(sub)
    records.send(failed, 503)
    records.attempt(records.claim(in_flight))
    run.press("cancel")
    found = [row[1] for row in stored(records)]
    assert sorted(found) == ["ATTEMPTED", *["DLQ"] * 9]
    assert trail(records.conn, unsent)[-4:] == ["REPLAYED", "RETRIED", "WITHDRAWN", "DLQ"]


@pytest.mark.parametrize("verb", ["pause", "cancel"])
def test_a_stopped_replay_ends_its_retries_and_a_resume_sends_them(records, run, verb):
    finished, sub = dead(records, "finished", 1), dead(records, "shop", 2)
    run.start()
    run.answer(finished, 503)
    early, late = run.waiting(sub)
    records.send(early, 503)
    records.attempt(lease := records.claim(late))
    run.press(verb)
    records.settle(lease, 503)
    run.wait(1)
    replay = run.wait(1)
    assert (replay.failed, astuple(replay.progress)) == (3, (0, 3, 0, 0, 0))
    assert {(row[1], row[4]) for row in stored(records)} == {("DLQ", "replay_stopped")}
    assert not verify_database(records.conn).rows
    if verb == "pause":
        run.go_on(verb)
        assert run.answer(finished) + run.answer(sub) == 3
        replay = run.wait(0)
        assert (replay.state, astuple(replay.progress)) == ("DONE", (3, 0, 0, 0, 0))
        assert not verify_database(records.conn).rows


@pytest.mark.parametrize("kind", ["replay", "backfill"])
def test_sending_the_rest_after_a_cancel_includes_what_was_being_retried(records, run, kind):
    if kind == "replay":
        sub = dead(records, "shop", 3)
        run.start()
    else:
        sub = start_backfill(records, run, 3)
    records.send(run.waiting(sub)[0], 503)
    run.press("cancel")
    run.wait(5)
    run.go_on("cancel")
    assert [row[1] for row in stored(records)] == ["RETRIED"] * 3


def test_a_replay_that_paused_itself_retries_until_a_person_pauses_it(records, run):
    sub = dead(records, "shop", 45)
    with transitions.wide_windows():
        run.start()
    for id_ in run.waiting(sub)[:41]:
        records.send(id_, 503)
    assert (run.wait(0).state, run.wait(1).retrying) == ("PAUSED", 41)
    run.press("pause")
    assert {row[1] for row in stored(records)} == {"DLQ"}


def test_cancel_leaves_the_retries_that_are_not_the_replays_own(records, run):
    sub = dead(records, "shop", 2)
    (retrying,) = records.deliveries(sub, 1)
    records.attempt(lease := records.claim(retrying))
    records.settle(lease, 503, delay=9000)
    run.start(state=["dlq", "retried"])
    asked_for, in_flight = set(run.waiting(sub)) - {retrying}
    records.send(retrying, 503)
    records.send(asked_for, 404)
    records.attempt(records.claim(in_flight))
    with records.conn.transaction():
        deliveries.replay_delivery(records.conn, asked_for, reason="r", actor=DANA)
    run.press("cancel")
    run.wait(1)
    assert sorted(row[1] for row in stored(records)) == ["ATTEMPTED", "RETRIED", "RETRIED"]


def test_a_replay_waits_for_a_paused_endpoint_and_keeps_no_dead_letter_from_expiring(records, run):
    sub = dead(records, "shop", 3)
    pause = "UPDATE webhook_subscriptions SET state = %s, paused_reason = %s, paused_at = %s"
    records.conn.execute(pause, ("paused", "r", read_database_time(records.conn)))
    run.start()
    replay = run.wait(100)
    assert (replay.is_only_waiting, replay.waits_for, replay.requeued) == (True, "endpoint", 0)
    with records.conn.transaction(force_rollback=True):
        records.conn.execute(
            "INSERT INTO webhook_dead_groups SELECT subscription_id, last_error, last_status,"
            " 3, dead_at, dead_at FROM webhook_deliveries LIMIT 1"
        )
        expiry.discard_old_dead_letters(records.conn, keep=timedelta(seconds=50))
        assert records.value("SELECT count(discarded_at) FROM webhook_deliveries") == 3
    with records.conn.transaction(), acting_as(records.conn, "dashboard"):
        subscriptions.resume_subscription(records.conn, sub, actor=DANA)
    assert not run.read().is_only_waiting
    assert not run.wait(1).is_only_waiting
    assert run.answer(sub) == 3


def test_types_on_hold_are_passed_over_until_the_hold_ends(records, run):
    sub = records.subscription().id
    for kind in ("a.b", "c.d"):
        ids = records.deliveries(sub, 6, event_type=kind)
        with records.conn.transaction():
            transitions.dead_letter(records.conn, ids)
    with records.conn.transaction():
        hold = holds.add_hold(records.conn, ["a.b"], "r", actor=DANA)
    run.start()
    assert run.answer(sub) + run.answer(sub) == 6
    assert run.wait(1).waits_for == "hold"
    with records.conn.transaction():
        holds.release_hold(records.conn, hold, actor=DANA)
    assert run.read().waits_for is None
    assert run.wait(0).waits_for is None
    assert run.answer(sub) + run.answer(sub) == 6


def test_a_replay_ends_although_its_deliveries_can_have_no_attempt(records, run):
    removed, discarded = dead(records, "removed", 30), dead(records, "discarded", 2)
    records.conn.execute("UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'r',"
                         " paused_at = now() WHERE id = %s", (removed,))  # fmt: skip
    run.start()
    for id_ in run.waiting(discarded):
        records.discard(id_)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET removed_at = now() WHERE id = %s", (removed,)
    )
    replay = run.wait(1)
    assert (replay.state, replay.skipped) == ("DONE", 30)


def test_a_part_pauses_when_workers_cannot_send_its_deliveries(records, run):
    sub = dead(records, "shop", 1)
    run.start()
    (id_,) = run.waiting(sub)
    for _ in range(10):
        assert run.wait(1).state == "RUNNING"
        lease = records.claim(id_)
        release = LeaseOutcome(lease, State.LEASED, Cause.RELEASE, timedelta(), reason="locked")
        record_lease_outcomes(records.conn, [release], worker_id=lease.worker_id)
    assert run.wait(1).state == "PAUSED"
    assert astuple(run.wait(1).progress) == (0, 0, 0, 1, 0)


def test_an_ordered_part_is_handed_over_in_publishing_order(records, run):
    sub = records.subscription().id
    ids = sorted(records.dead(sub, 5))
    records.conn.execute("UPDATE webhook_subscriptions SET ordered = true")
    published = [ids[n] for n in (2, 0, 4, 1, 3)]
    for position, id_ in enumerate(published, 1):
        records.conn.execute(
            "UPDATE webhook_deliveries SET position = %s WHERE id = %s", (position, id_)
        )
    run.start(newest_first=True)
    assert records.value("SELECT front_position FROM webhook_replay_parts") == 2
    run.press("pause")
    run.wait(5)
    run.press("resume")
    run.wait(1)
    sent = []
    while waiting := run.waiting(sub):
        sent.append(waiting[0])
        records.send(waiting[0], 200)
        run.wait(1)
    assert sent == published
    assert records.value("SELECT front_position FROM webhook_replay_parts") is None


@pytest.mark.parametrize("verb", ["pause", "cancel"])
def test_a_backfill_makes_only_a_window_and_what_it_withdraws_is_sent_later(records, run, verb):
    sub = start_backfill(records, run, 10)
    assert len(stored(records)) == FIRST_WINDOW
    run.press(verb)
    assert astuple(run.wait(5).progress) == (0, 0, 0, 10, 0)
    assert not records.value("SELECT count(next_attempt_at) FROM webhook_deliveries")
    run.go_on(verb)
    while run.answer(sub):
        pass
    replay = run.wait(0)
    assert (replay.state, replay.delivered) == ("DONE", 10)
    assert not verify_database(records.conn).rows
