"""What is called worse, and what is noise."""

from datetime import UTC, datetime

import pytest

from fencepost.stats.changes import Comparison, PeriodFigures
from fencepost.stats.figures import (
    BUCKETS_PER_DURATION_KIND,
    HOUR,
    MINUTE,
    DeliveryMetrics,
    DurationKind,
    TimeWindow,
)
from fencepost.stats.histograms import bucket_of_duration
from fencepost.stats.outcomes import Outcomes

START = datetime(2027, 3, 1, tzinfo=UTC)
MILLION = 1_000_000


def period(arrived, dead=0, *, waiting=0, ms=100, retried=0, length=HOUR):
    cell = DurationKind.TOTAL * BUCKETS_PER_DURATION_KIND + bucket_of_duration(ms)
    metrics = DeliveryMetrics(
        received=arrived + dead + waiting,
        delivered=arrived,
        dead=dead,
        ended=arrived + retried,
        retries=retried,
        first_delivered=arrived - retried,
        cells={cell: arrived},
    )
    outcomes = Outcomes(arrived, dead, waiting)
    return PeriodFigures(TimeWindow(START, START + length), metrics, outcomes)


@pytest.mark.parametrize(
    ("before", "now", "worse"),
    [
        (period(500, 8), period(500, 29), ["success", "dead"]),
        (period(MILLION, 8), period(MILLION, 29), ["dead"]),
        (period(MILLION), period(MILLION, 1), []),
        (period(20), period(19, 1), ["success", "dead"]),
        (period(500, 29), period(500, 8), []),
        (period(500, 10), period(5000, 100), ["dead"]),
        (period(500, ms=2), period(500, ms=3), []),
        (period(500, ms=9000), period(500, ms=9300), []),
        (period(500, ms=200), period(500, ms=900), ["total"]),
        (period(6000), period(6000, waiting=40), []),
        (period(500), period(0, waiting=500), ["backlog", "delivered"]),
        (period(500, retried=5), period(500, retried=50), ["first-try"]),
        (period(500), period(400), []),
        (period(400, 40), period(100, 10, length=15 * MINUTE), []),
        (period(80, 20), period(80, 20, length=15 * MINUTE), []),
        (period(80), period(80, 20, length=15 * MINUTE), ["success"]),
        (period(500)._replace(metrics=None), period(500, 29), ["success"]),
        (period(500)._replace(outcomes=None), period(500, 29), ["dead"]),
    ],
)
def test_only_a_change_that_matters_is_worse(before, now, worse):
    assert [each.kind for each in Comparison(now, before).find_worse()] == worse
