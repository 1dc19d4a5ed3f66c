"""Bulk replays and discards."""

from __future__ import annotations

from collections.abc import Iterable

from fencepost import shapes
from fencepost.deliveries.models import BulkAction, Discard, Replay, ReplayPart
from fencepost.objects.values import moment
from fencepost.shapes import Bulk


def replay_json(found: Replay) -> shapes.Replay:
    """Show a bulk replay."""
    return {
        **_bulk(found),
        "order": found.order,
        "rate_per_second": found.rate_per_second,
        "already_delivered": found.already_delivered,
        "not_eligible": dict(found.not_eligible),
        "requeued": found.requeued,
        "delivered": found.delivered,
        "failed": found.failed,
        "passed_on": found.passed_on,
        "in_flight": found.in_flight,
        "first_failures": [str(id_) for id_ in found.first_failures],
        "paused_reason": found.paused_reason,
    }


def detailed_replay_json(found: Replay, parts: Iterable[ReplayPart]) -> shapes.DetailedReplay:
    """Show a bulk replay, and what it sends to whom, the largest first."""
    return {
        **replay_json(found),
        "subscriptions": [
            {
                "subscription_id": str(part.subscription_id),
                "eligible": part.eligible,
                "requeued": part.requeued,
            }
            for part in parts
        ],
    }


def discard_json(found: Discard) -> shapes.Discard:
    """Show a bulk discard."""
    return {**_bulk(found), "discarded": found.discarded}


def _bulk(found: BulkAction) -> Bulk:
    return {
        "id": str(found.id),
        "state": found.state,
        "filter": dict(found.filter),
        "reason": found.reason,
        "matched": found.matched,
        "eligible": found.eligible,
        "skipped": found.skipped,
        "remaining": found.remaining,
        "failure": found.failure,
        "created_by": found.created_by,
        "created_at": moment(found.created_at),
        "expires_at": moment(found.expires_at),
        "started_by": found.started_by,
        "started_at": moment(found.started_at),
        "finished_at": moment(found.finished_at),
    }
