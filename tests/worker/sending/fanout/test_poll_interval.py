"""Under load, the fan-out adapts its poll interval so that batches are large enough."""

import pytest

from fencepost.store.sending.fanout import OutboxPollResult
from fencepost.worker.sending.fanout import OutboxPollScheduler


@pytest.mark.parametrize(("rate", "wait"), [(400, 0.02), (700, 0.06), (1000, 0.05), (8000, 0.02)])
def test_poll_interval_adapts_to_the_event_rate(rate, wait):
    now = 0.0
    scheduler = OutboxPollScheduler(is_listening=lambda: False, clock=lambda: now)
    poll = OutboxPollResult(span=1, is_marked=False, oldest_running=0)
    seconds = 0.02
    for _ in range(40):
        events = round(rate * (seconds + 0.03))  # a batch takes 30 ms
        now += events / rate
        seconds = scheduler.wait_seconds_after_batch(None, poll, events=events, newest=1)
    assert seconds == pytest.approx(wait, abs=0.001)
