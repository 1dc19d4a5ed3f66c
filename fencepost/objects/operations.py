"""How the system does, and what was done to it."""

from __future__ import annotations

from datetime import timedelta
from uuid import UUID

from fencepost import shapes
from fencepost.deliveries.models import Action, Keyless, Worker
from fencepost.objects.values import mapping, moment
from fencepost.stats.figures import Figures, Percentiles, Stats, TimeSeries, Window


def stats_json(found: Stats) -> shapes.Stats:
    """Show the figures of a window."""
    return {
        "from": moment(found.window.since),
        "to": moment(found.window.until),
        "as_of": moment(found.as_of),
        "subscription_id": None if found.sub is None else str(found.sub),
        "received": found.received,
        "states": {state.value: count for state, count in found.states.items()},
        **_figures(found.figures),
    }


def course_json(
    found: TimeSeries, window: Window, *, step: timedelta, sub: UUID | None
) -> shapes.Course:
    """Show the figures of a window step by step."""
    return {
        "from": moment(window.since),
        "to": moment(window.until),
        "subscription_id": None if sub is None else str(sub),
        "step_seconds": step.total_seconds(),
        "data": [
            {"at": moment(at), "received": figures.received, **_figures(figures)}
            for at, figures in found.steps
        ],
    }


def _figures(found: Figures) -> shapes.Figures:
    return {
        "retry_rate": found.retry_rate,
        "first_try_rate": found.first_try_rate,
        "tries_per_delivery": found.tries_per_delivery,
        "segments": {one.kind: _percentiles(one) for one in found.percentiles()},
        "waits": {one.kind: _percentiles(one) for one in found.waits()},
        "attempts": found.attempts,
        "delivered": found.delivered,
        "failed": found.failed,
        "lease_expiries": found.lease_expiries,
        "dead_lettered": found.dead,
        "dead_letter_reasons": dict(found.dead_by_reason),
        "replayed": found.replayed,
        "discarded": found.discarded,
        "fenced_writes": found.fenced,
    }


def _percentiles(found: Percentiles) -> shapes.Percentiles:
    return {
        "count": found.count,
        "p50_ms": round(found.p50_ms, 3),
        "p95_ms": round(found.p95_ms, 3),
        "p99_ms": round(found.p99_ms, 3),
        "max_ms": round(found.max_ms, 3),
    }


def action_json(found: Action, *, with_address: bool = False) -> shapes.Action:
    """Show what somebody did; from which address is for admins."""
    return {
        "id": found.id,
        "actor": found.actor,
        "action": found.action,
        "target": found.target,
        "params": mapping(found.params),
        "affected": found.affected,
        "outcome": found.outcome,
        "request_id": found.request_id,
        "address": found.address if with_address else None,
        "at": moment(found.created_at),
    }


def worker_json(found: Worker, *, health: str) -> shapes.Worker:
    """Show a worker as it reported itself, and as its leases tell."""
    return {
        "worker_id": found.worker_id,
        "health": health,
        "node": found.node,
        "version": found.version,
        "transport": found.transport,
        "concurrency": found.concurrency,
        "started_at": moment(found.started_at),
        "beat_at": moment(found.beat_at),
        "attempts_per_minute": found.attempts_per_minute,
        "p95_ms": found.p95_ms,
        "trouble": found.trouble,
        "trouble_since": moment(found.trouble_since),
        "leases": found.leases,
        "oldest_lease_at": moment(found.oldest_at),
        "overdue_leases": found.overdue,
        "fenced_last_hour": found.fenced_last_hour,
        "fenced_last_day": found.fenced_last_day,
    }


def keyless_json(found: Keyless) -> shapes.Keyless:
    """Show what waits for a key."""
    return {"why": found.why, "count": found.count, "since": moment(found.since)}
