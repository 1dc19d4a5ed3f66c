"""Alerts."""

from __future__ import annotations

from fencepost import shapes
from fencepost.objects.values import moment
from fencepost.stats.alerts import Alert


def alert_json(found: Alert) -> shapes.Alert:
    """Show an alert; its events carry the same."""
    return {
        "id": str(found.id),
        "kind": str(found.kind),
        "state": "closed" if found.closed_at else "open",
        "summary": found.summary,
        "subscription_id": None if found.subscription_id is None else str(found.subscription_id),
        "value": found.value,
        "since": moment(found.since),
        "opened_at": moment(found.opened_at),
        "closed_at": moment(found.closed_at),
    }
