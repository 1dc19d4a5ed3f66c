"""Events, deliveries, and what became of them."""

from __future__ import annotations

from collections.abc import Iterable

from fencepost import shapes
from fencepost.deliveries.dead_letters import DeadGroups
from fencepost.deliveries.explanation import Explanation
from fencepost.deliveries.models import Delivery, Event, FencedWrite, TrailRow
from fencepost.deliveries.timeline import Segment, Timeline
from fencepost.objects.values import mapping, moment


def delivery_json(found: Delivery) -> shapes.Delivery:
    """Show a delivery."""
    return {
        "id": str(found.id),
        "event_id": str(found.event_id),
        "event_type": found.event_type,
        "subscription_id": str(found.subscription_id),
        "state": found.current_state.value,
        "attempt_count": found.attempt_count,
        "max_attempts": found.max_attempts,
        "next_attempt_at": moment(found.next_attempt_at),
        "worker_id": found.worker_id,
        "fencing_token": found.fencing_token,
        "lease_expires_at": moment(found.lease_expires_at),
        "last_status": found.last_status,
        "last_error": found.last_error,
        "dead_reason": found.dead_reason,
        "dead_at": moment(found.dead_at),
        "discarded_at": moment(found.discarded_at),
        "replay_id": None if found.replay_id is None else str(found.replay_id),
        "created_at": moment(found.created_at),
        "updated_at": moment(found.updated_at),
    }


def event_json(found: Event, deliveries: Iterable[Delivery]) -> shapes.Event:
    """Show an event; its deliveries are null until it is fanned out."""
    return {
        "id": str(found.id),
        "event_type": found.event_type,
        "content_type": found.content_type,
        "payload_bytes": found.payload_bytes,
        "idempotency_key": found.idempotency_key,
        "traceparent": found.traceparent,
        "published_at": moment(found.created_at),
        "erased_at": moment(found.erased_at),
        "deliveries": [delivery_json(one) for one in deliveries] if found.is_fanned_out else None,
    }


def trail_json(found: Timeline) -> shapes.Trail:
    """Show a trail: its rows, the segments between them, and what was fenced out."""
    return {
        "rows": [row_json(row) for row in found.rows],
        "segments": [_segment(segment) for segment in found.segments],
        "fenced": [fenced_json(write) for write in found.fenced],
    }


def timeline_json(found: Timeline, explained: Explanation) -> shapes.Timeline:
    """Show a trail, and why the delivery stands where it does and what comes next."""
    return {
        **trail_json(found),
        "explanation": {
            "state": explained.state,
            "next": explained.next,
            "next_at": moment(explained.next_at),
            "causes": list(explained.causes),
        },
    }


def row_json(row: TrailRow) -> shapes.Row:
    """Show a row of a trail."""
    return {
        "seq": row.seq,
        "state": row.state,
        "at": moment(row.created_at),
        "worker_id": row.worker_id,
        "fencing_token": row.fencing_token,
        "http_status_code": row.http_status_code,
        "latency_ms": row.latency_ms,
        "error_message": row.error_message,
        "detail": mapping(row.detail),
    }


def _segment(segment: Segment) -> shapes.Segment:
    return {
        "kind": segment.kind.value,
        "start_ms": segment.start_ms,
        "duration_ms": segment.duration_ms,
        "worker_id": segment.worker_id,
        "fencing_token": segment.fencing_token,
        "attempt": segment.attempt,
        "outcome": segment.outcome,
        "waited_for": segment.waited_for,
        "is_open": segment.is_open,
        "seq": segment.seq,
    }


def fenced_json(write: FencedWrite) -> shapes.FencedWrite:
    """Show a late write that was refused."""
    return {
        "worker_id": write.worker_id,
        "fencing_token": write.fencing_token,
        "would_write": write.would_write,
        "at": moment(write.noted_at),
        "detail": mapping(write.detail),
    }


def dead_groups_json(found: DeadGroups) -> shapes.DeadGroups:
    """Show dead letters by what they died of."""
    return {
        "data": [
            {
                "subscription_id": str(group.subscription_id),
                "subscription": group.subscription,
                "error": group.error or None,
                "status": group.status or None,
                "count": group.count,
                "first_at": moment(group.first_at),
                "last_at": moment(group.last_at),
                "sample_id": str(group.sample_id),
                "said": group.said,
                "obstacle": group.obstacle,
            }
            for group in found.rows
        ],
        "as_of": moment(found.as_of),
        "newest": found.newest,
        "is_cut": found.is_cut,
    }
