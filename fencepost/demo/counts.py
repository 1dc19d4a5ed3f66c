"""Invents daily counts for the months whose events the demo's retention would have deleted.

Customers join one by one, some have a bad day now and then, and the last week is worse for two.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from random import Random
from typing import Any, Final
from uuid import UUID

from fencepost.demo.customers import DemoEndpoint
from fencepost.stats.figures import DAY, HOUR, round_down_to_period

_LAST_WEEK: Final = timedelta(days=7)
_CHANCE_OF_BAD_DAY: Final = 0.01
_LOSS_ON_BAD_DAY: Final = 0.3


def invent_counts(
    subscriptions: Mapping[DemoEndpoint, UUID],
    *,
    since: datetime,
    until: datetime,
    now: datetime,
    events_per_day: float,
) -> list[dict[str, Any]]:
    """Return how many deliveries of each subscription arrived and failed in each day or hour."""
    counts = []
    for endpoint, id_ in subscriptions.items():
        random = Random(endpoint.url_path)  # noqa: S311 - the same story in every demo
        for start, length in _split_into_days(max(since, endpoint.added_at(now)), until):
            usual = events_per_day * endpoint.share_of_events * (length / DAY)
            deliveries = round(usual * random.uniform(0.8, 1.2))
            loss = _choose_loss(endpoint, now - start, random)
            failed = random.binomialvariate(deliveries, loss)
            count = {"arrived": deliveries - failed, "failed": failed}
            counts.append({"subscription_id": str(id_), "at": start.isoformat(), **count})
    return counts


def _split_into_days(since: datetime, until: datetime) -> Iterator[tuple[datetime, timedelta]]:
    """Yield each day's start and length. The last day comes in hours, as pages read it."""
    last_day = round_down_to_period(until, DAY)
    while since < until:
        step = DAY if since < last_day else HOUR
        end = round_down_to_period(since, step) + step
        yield since, end - since
        since = end


def _choose_loss(endpoint: DemoEndpoint, ago: timedelta, random: Random) -> float:
    """Return the share of deliveries that failed for good."""
    if endpoint.loss_last_week and ago < _LAST_WEEK:
        return endpoint.loss_last_week
    if endpoint.loss and random.random() < _CHANCE_OF_BAD_DAY:
        return _LOSS_ON_BAD_DAY
    return endpoint.loss
