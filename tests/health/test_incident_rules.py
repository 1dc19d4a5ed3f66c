"""The rules for when an incident opens, pauses its endpoint and ends."""

from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest

from fencepost.health.incidents import (
    MAX_RELAPSES_IN_HISTORY,
    AttemptOutcome,
    SubscriptionSnapshot,
    apply_attempt_outcomes,
)

START = datetime(2026, 12, 1, tzinfo=UTC)
SUB = UUID(int=1)
MINUTE, DAY = 60, 86_400


def at(seconds):
    return START + timedelta(seconds=seconds)


def failures(*times, is_dead=False):
    return [
        AttemptOutcome(SUB, at(each), 1, uuid4(), "http_5xx", 503, is_dead=is_dead)
        for each in times
    ]


def successes(*times, count=1):
    return [AttemptOutcome(SUB, at(each), count, None) for each in times]


def play(outcomes, now, endpoint=SubscriptionSnapshot(SUB), current=None):  # noqa: B008 - immutable
    ordered = sorted(outcomes, key=lambda each: each.at)
    return apply_attempt_outcomes(current, endpoint, ordered, now=at(now), new_id=lambda _: uuid4())


def incidents(outcomes, now):
    return [record for record in play(outcomes, now) if record.opened_at]


@pytest.mark.parametrize(
    ("outcomes", "health", "is_incident"),
    [
        (failures(0), "degraded", False),
        (failures(0, 5, 59), "degraded", False),
        (failures(0, 60), "failing", True),
        (failures(*range(9)), "degraded", False),
        (failures(*range(10)), "failing", True),
        (failures(0, 1, is_dead=True), "failing", True),
        (failures(1, 2, 3, 4, 5) + successes(6, count=95), "healthy", False),
        (failures(1, 2, 3, 4, 5, 6) + successes(7, count=94), "degraded", False),
        (failures(*range(0, 60, 2)) + successes(*range(1, 58, 2)), "failing", True),
        (failures(*range(0, 60, 2)) + successes(*range(1, 58, 2), count=2), "degraded", False),
    ],
)
def test_failure_count_duration_and_rate_decide_health_and_incident(outcomes, health, is_incident):
    record = play(outcomes, 60)[-1]
    assert (record.health, record.is_open) == (health, is_incident)


def test_failure_followed_by_a_success_opens_no_incident():
    (record,) = play(failures(0) + successes(5), 10 * MINUTE)
    assert (record.opened_at, record.closed_at) == (None, at(10 * MINUTE))


def test_an_incident_begins_with_its_own_first_failure():
    (incident,) = incidents(failures(0, 400, 500) + successes(5, count=50), 500)
    assert incident.began_at == at(400)


@pytest.mark.parametrize(("is_bad", "down_since"), [(False, at(120)), (True, None)])
def test_bad_events_make_no_endpoint_down_that_has_a_recent_success(is_bad, down_since):
    new_events = [each._replace(is_first=True) for each in failures(120, 121, 122)]
    retries = [each._replace(is_bad=is_bad) for each in failures(200)]
    (record,) = play(new_events + retries, 200)
    assert record.down_since == down_since


def test_an_events_own_failures_neither_open_an_incident_nor_begin_the_next():
    own = [each._replace(excused_by=at(0)) for each in failures(*range(10, DAY, 3600))]
    (record,) = play(own, DAY)
    assert (record.opened_at, record.health, record.closed_at) == (None, "healthy", None)
    assert incidents(own + failures(DAY), DAY) == []
    (incident,) = incidents(own + failures(DAY, DAY + 60), DAY + 60)
    assert incident.began_at == at(DAY)


def test_flapping_is_one_incident_with_a_bounded_history():
    starts = range(0, 40 * 600, 600)
    outcomes = [each for n in starts for each in failures(n, n + 70) + successes(n + 100, n + 200)]
    (incident,) = incidents(outcomes, 40 * 600)
    assert (incident.relapses, incident.health) == (39, "recovering")
    assert len(incident.steps) <= 2 * MAX_RELAPSES_IN_HISTORY + 1


def test_failures_15_minutes_after_recovery_open_a_new_incident():
    first, second = incidents(failures(0, 70, 1001, 1100) + successes(100), 1100)
    assert (first.closed_at, second.began_at) == (at(1000), at(1001))


def test_only_a_failure_after_five_days_without_a_success_pauses():
    def is_due(outcomes):
        return play(outcomes, 7 * DAY)[-1].auto_pause_reason_if_due is not None

    daily = range(60, 5 * DAY, DAY)
    assert is_due(failures(0, *daily, 5 * DAY + 60))
    assert not is_due(failures(0, *daily, 5 * DAY + 59))
    assert not is_due(failures(0, 6 * DAY))  # no notice has been sent yet
    assert not is_due(failures(0, *daily, 5 * DAY + 60) + successes(DAY))


def test_a_resume_needs_a_success_to_recover_and_five_more_days_to_pause():
    paused = SubscriptionSnapshot(SUB, state="paused", stop_cause="gone", stopped_at=at(1))
    (incident,) = play(failures(0, is_dead=True), 2, paused)
    assert (incident.stage, incident.pause_cause) == ("paused", "gone")
    resumed = SubscriptionSnapshot(SUB, resumed_at=at(9 * DAY))
    play(failures(9 * DAY + 1), 9 * DAY + 2, resumed, incident)
    assert (incident.stage, incident.pauses_at) == ("failing", at(14 * DAY + 1))
    play(successes(10 * DAY), 10 * DAY, resumed, incident)
    assert incident.stage == "recovered"


@pytest.mark.parametrize(
    ("since", "health"),
    [(successes(52, count=10), "recovering"), (successes(52, count=9), "failing")],
)
def test_ten_successes_in_a_row_show_an_open_incident_as_recovering(since, health):
    (incident,) = incidents(failures(*range(50)) + since, 53)
    assert (incident.health, incident.is_open) == (health, True)


@pytest.mark.parametrize(("has_filter", "stage"), [(True, "failing"), (False, "recovered")])
def test_a_success_ends_the_incident_of_a_filter_that_was_removed(has_filter, stage):
    refusal = AttemptOutcome(SUB, at(0), 1, uuid4(), "filter_failed", is_dead=True)
    endpoint = SubscriptionSnapshot(SUB, has_expression=has_filter)
    (incident,) = play([refusal, *successes(60, count=41)], 120, endpoint)
    assert incident.stage == stage


def test_turning_off_ends_an_incident_without_settling_it():
    off = SubscriptionSnapshot(SUB, state="off", stop_cause="gone", stopped_at=at(1))
    (incident,) = play(failures(0, is_dead=True), 2, off)
    assert (incident.stage, incident.ended_by, incident.settled_at) == ("paused", "off", None)


@pytest.mark.parametrize("first_batch", [1, 2, 3])
def test_days_without_a_request_do_not_count_toward_a_pause(first_batch):
    times = (0, 60, 6 * DAY)
    (incident,) = play(failures(*times[:first_batch]), times[first_batch - 1])
    play(failures(*times[first_batch:]), 6 * DAY, current=incident)
    assert (incident.pauses_at, incident.auto_pause_reason_if_due) == (at(10 * DAY), None)


def test_rejected_notices_do_not_count_toward_a_pause():
    notices = [each._replace(is_own=True) for each in failures(0, 60, 6 * DAY)]
    (incident,) = play(notices, 6 * DAY)
    assert incident.pauses_at is None
    play(failures(7 * DAY), 7 * DAY, current=incident)
    assert incident.pauses_at == at(12 * DAY)


@pytest.mark.parametrize(("status", "began_at"), [(503, at(3 * DAY)), (422, at(0))])
def test_old_rejection_begins_an_incident_only_if_the_same_answer_follows(status, began_at):
    old, *new = (each._replace(status=status) for each in failures(0, 3 * DAY, 3 * DAY + 60))
    (incident,) = incidents([old._replace(status=422, is_rejected=True), *new], 3 * DAY + 60)
    assert incident.began_at == began_at
