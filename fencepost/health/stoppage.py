"""Decides whether events are not leaving for a reason of ours, for ``/statusz``."""

from datetime import datetime, timedelta
from typing import Final, Literal

from fencepost.deliveries.reasons import Whose
from fencepost.health.diagnosis import UnhealthySubscriptions
from fencepost.health.status import InstallationStatus
from fencepost.relay.sources import Source

Stoppage = Literal[
    "database", "restored", "no_worker", "hold", "outage", "source", "blocked", "stuck"
]

_DEPLOY_TIME: Final = timedelta(seconds=90)
"""How long a deploy may leave us without a worker. Nothing that is younger counts."""
_BURST_TIME: Final = timedelta(minutes=10)
"""How long an event may wait for its fan-out behind a burst of others."""


def find_stoppage(
    status: InstallationStatus, survey: UnhealthySubscriptions, now: datetime
) -> Stoppage | None:
    """Return the first reason of ours for which events wait, or None."""
    workers = [
        each
        for each in status.workers
        if each.beat_at and now - each.beat_at < _DEPLOY_TIME and not each.trouble
    ]
    lasting = [
        reason
        for reason, affected in survey.problems_by_reason().items()
        if any(each.since and now - each.since >= _DEPLOY_TIME for _, each in affected)
    ]
    # Deliveries are also late behind a slow receiver, but then workers are sending.
    is_idle = not any(each.leases or each.attempts_per_minute for each in workers)
    is_claim_stuck = is_idle and any(each.code == "busy" for each in lasting)
    are_outcomes_stuck = any(each.cannot_record_outcomes for each in status.workers)
    event = status.oldest_event
    is_fan_out_stuck = event is not None and now - event.created_at >= _BURST_TIME
    applies: dict[Stoppage, bool] = {
        "no_worker": not workers,
        "hold": any(each.is_forgotten(now) for each in status.holds),
        "outage": any(each.failing_since for each in status.routes)
        or survey.whose is Whose.SUSPECT,
        "source": any(_has_stopped(each, now) for each in status.sources),
        # A missing worker is judged by its heartbeat, since a backlog is older than a deploy.
        "blocked": any(each.is_our_blocker and each.code != "no_worker" for each in lasting),
        "stuck": is_claim_stuck or is_fan_out_stuck or are_outcomes_stuck,
    }
    return next((stoppage for stoppage, is_so in applies.items() if is_so), None)


def _has_stopped(source: Source, now: datetime) -> bool:
    if source.lacks_key_since and now - source.lacks_key_since >= _DEPLOY_TIME:
        return True
    # A failing relay may still read its table, and a backlog is older than a deploy.
    seconds = source.lag_seconds if source.is_failing else source.unread_seconds
    return not source.is_up and seconds >= _DEPLOY_TIME.total_seconds()
