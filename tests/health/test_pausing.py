"""An endpoint is paused after five days without a success, and only then."""

import psycopg
import pytest

from fencepost.health import incidents
from fencepost.store.configuration.subscriptions import pause_subscription, resume_subscription
from support.factories import pass_time
from support.transitions import make_failing, track

DAY = 86_400
PAUSES = "SELECT count(*) FROM webhook_operator_actions WHERE actor LIKE 'worker %%'"


@pytest.fixture
def sub(records):
    found = records.subscription().id
    make_failing(records, found)
    return found


def fail_at(records, sub, seconds):
    pass_time(records.conn, seconds)
    records.dead(sub, 1)
    track(records.conn)
    return records.value("SELECT paused_reason FROM webhook_subscriptions")


def fail_daily(records, sub, days):
    return [fail_at(records, sub, day * DAY) for day in days]


def test_the_first_failure_after_five_days_pauses_once(records, sub):
    fail_daily(records, sub, range(1, 5))
    assert fail_at(records, sub, 5 * DAY - 60) is None
    assert fail_at(records, sub, 5 * DAY + 60).startswith("failing without one success since ")
    track(records.conn)
    assert records.value(PAUSES) == 1
    assert records.value("SELECT pause_cause FROM webhook_incidents") == "failing"


def test_success_on_any_worker_restarts_the_five_days(records, sub):
    fail_daily(records, sub, range(1, 5))
    records.send(records.deliveries(sub)[0], 200, "worker-b")
    assert fail_daily(records, sub, [5, 6]) == [None, None]


@pytest.mark.parametrize("acts", [[pause_subscription], [pause_subscription, resume_subscription]])
def test_concurrent_operator_pause_or_resume_overrides_the_automatic_pause(
    records, sub, monkeypatch, acts
):
    fail_daily(records, sub, [1, 2, 3, 4, 4.5])
    follow, left = incidents.apply_attempt_outcomes, list(acts)

    def after_the_operator(*args, **options):
        with psycopg.connect(records.url) as other:
            while left:
                left.pop(0)(other, sub, actor="test")
        return follow(*args, **options)

    monkeypatch.setattr(incidents, "apply_attempt_outcomes", after_the_operator)
    assert "failing" not in (fail_at(records, sub, 6 * DAY) or "")
    assert records.value(PAUSES) == 0
