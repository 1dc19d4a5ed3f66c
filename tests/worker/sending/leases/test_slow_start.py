"""How quickly a receiver that has just come back gets more requests at a time."""

from uuid import UUID

import pytest

from fencepost.worker.sending.slow_start import SlowStarts


@pytest.mark.parametrize(("first_ms", "expected"), [(300, 21), (1, 6)])
def test_concurrency_ceiling_grows_more_slowly_when_latency_has_risen(first_ms, expected):
    times = (n / 64 for n in range(20 * 64 + 1))
    starts = SlowStarts(times.__next__)
    for latency_ms in [first_ms] + [300] * 20 * 64:
        ceiling = starts.record_success(UUID(int=1), latency_ms, is_catching_up=True)
    assert ceiling == expected
