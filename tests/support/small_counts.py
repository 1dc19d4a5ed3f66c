"""Holds the counts of deliveries to what receivers got. Nothing of the product is imported."""

from collections import Counter
from itertools import groupby
from math import inf
from uuid import UUID

from support.small_ledger import DAY, Endpoint

_OF_A_DEATH = "fencepost.app.delivery.dead_lettered"  # it has no outcome


def find_wrong_counts(ledger):
    """Yield the time and the details of each count that is untrue."""
    fates = {
        endpoint: [_Fate(ledger, each) for each in endpoint.deliveries if each.type != _OF_A_DEATH]
        for endpoint in ledger.endpoints
    }
    unsure = {each for each in ledger.endpoints if _may_lack_notices(ledger, each)}
    for (at, of), counts in groupby(ledger.counts, lambda each: (each.at, each.of)):
        endpoints = [
            each for each in fates if of in {None, each, each.tenant} and at < each.erased_at
        ]
        outcomes = Counter(
            (fate.created_at // DAY, fate.outcome(at))
            for each in endpoints
            for fate in fates[each]
            if fate.created_at < at
        )
        for count in () if unsure.intersection(endpoints) else counts:
            expected = _figures_of(outcomes, count.days)
            if (said := {name: count.figures[name] for name in expected}) != expected:
                whose = of.name if isinstance(of, Endpoint) else of or "all"
                days = f"days {count.days[0]} to {count.days[-1]}"
                yield at, f"{count.source} says of {whose}, {days}: {said}, and not {expected}"


class _Fate:
    """When a delivery reached each outcome. It never goes back to an earlier one."""

    def __init__(self, ledger, delivery):
        endpoint = delivery.endpoint
        self.created_at = delivery.published_at
        if delivery.is_notice:
            self.created_at = (UUID(delivery.event_id).int >> 80) / 1000
            self.created_at -= ledger.began_at.timestamp()
        discards = [*delivery.discards, endpoint.removed_at]
        given_up = [at for at in ledger.times_given_up(delivery) if delivery.requests_until(at)]
        after_attempts = [at for at in discards if delivery.requests_until(at)]
        self._since = {
            "arrived": min((each.at for each in delivery.requests if each.is_success), default=inf),
            "failed": min([*given_up, *after_attempts], default=inf),
            "unsent": min(discards, default=inf),
        }

    def outcome(self, at):
        return next((name for name, since in self._since.items() if since <= at), "open")


def _may_lack_notices(ledger, endpoint):
    """Whether notices may have waited for it to the end, so that no receiver knows of them."""
    has_sibling = sum(each.tenant == endpoint.tenant for each in ledger.endpoints) > 1
    is_stopped = endpoint.removed_at < inf or any(each.until == inf for each in endpoint.pauses)
    return "fencepost.endpoint.*" in endpoint.event_types and has_sibling and is_stopped


def _figures_of(outcomes, days):
    arrived, failed, open_ = (
        sum(outcomes[day, name] for day in days) for name in ("arrived", "failed", "open")
    )
    return {
        "deliveries": arrived + failed + open_,
        "arrived": arrived,
        "failed": failed,
        "open": open_,
        "success_rate": arrived / (arrived + failed) if arrived + failed else None,
    }
