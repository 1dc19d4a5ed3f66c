"""Combining the per-node portions of a bulk action into one action for the whole fleet."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final
from uuid import UUID

from fencepost.deliveries.unsent import is_of_unsent
from fencepost.models import BulkAction, Replay, SubscriptionReplayProgress

_COUNT_FIELDS_BY_ACTION_KIND: Final = {
    "replay": ("skipped", "already_delivered", "requeued", "delivered", "failed", "passed_on"),
    "discard": ("skipped", "discarded"),
}
_STATE_PRECEDENCE: Final = ("RUNNING", "UNKNOWN", "PAUSED", "FAILED", "CANCELLED", "DONE", "DRAFT")
"""The combined action has the first of these states that any portion is in."""


def merge_into_fleet_action[BulkActionT: BulkAction](
    portions_by_node: Mapping[str, BulkActionT], fleet: Container[str]
) -> BulkActionT:
    """Combine the portions of the nodes that responded. ``fleet`` has the names of all nodes.

    The deliveries of a portion that cannot be read count as remaining.
    """
    nodes = next((each.nodes for each in portions_by_node.values() if each.nodes), None)
    counts = nodes or {name: each.eligible for name, each in portions_by_node.items()}
    # Ignore the portion of a node for which the draft recorded no count. That node may have made
    # its portion after drafting gave up on it, so the portion is not part of the bulk action.
    parts = [
        each for name, each in sorted(portions_by_node.items()) if counts.get(name) is not None
    ]
    portions = _portions_with_deliveries(portions_by_node, counts, fleet)
    unread_count = sum(counts[name] or 0 for name, portion in portions.items() if portion is None)
    state = _fleet_wide_action_state(portions.values(), parts)
    total = _combine_portion_fields(parts)
    return replace(
        total,
        state=state,
        matched=total.matched + unread_count,
        eligible=total.eligible + unread_count,
        finished_at=total.finished_at if state in {"FAILED", "CANCELLED", "DONE"} else None,
        nodes=nodes,
        portions=portions,
    )


def _portions_with_deliveries[BulkActionT: BulkAction](
    portions_by_node: Mapping[str, BulkActionT],
    counts: Mapping[str, int | None],
    fleet: Container[str],
) -> dict[str, BulkActionT | None]:
    """Return the portion of each node that has deliveries, or None if it did not respond."""
    # A discard of unsent events also needs the nodes that have no such deliveries yet.
    least = 0 if any(map(is_of_unsent, portions_by_node.values())) else 1
    node_names = [
        name
        for name, count in counts.items()
        if count is not None and count >= least and (name in portions_by_node or name in fleet)
    ]
    return {name: portions_by_node.get(name) for name in sorted(node_names or portions_by_node)}


def _fleet_wide_action_state[BulkActionT: BulkAction](
    portions: Iterable[BulkActionT | None], parts: Sequence[BulkActionT]
) -> str:
    states = {each.state if each else "UNKNOWN" for each in portions}
    if "DRAFT" in states and any(each.started_at for each in parts):
        states.add("PAUSED")  # the bulk action was started on some nodes, but not on all
    return min(states, key=_STATE_PRECEDENCE.index)


def _combine_portion_fields[BulkActionT: BulkAction](parts: Sequence[BulkActionT]) -> BulkActionT:
    """Return a portion whose counts, filters and times are combined from all portions."""
    # Take the other fields from a started portion that has ``reason`` set: a tenant can read the
    # reason given for a bulk action only on the node that wrote its start to the audit log.
    first = min(parts, key=lambda each: (each.started_at is None, each.reason is None))

    def nonempty_field_values(name: str) -> list[Any]:
        return [value for each in parts if (value := getattr(each, name))]

    counts = ("matched", "eligible", *_COUNT_FIELDS_BY_ACTION_KIND[first.thing])
    sums: dict[str, Any] = {name: sum(nonempty_field_values(name)) for name in counts}
    return replace(
        first,
        filter={name: texts for each in parts for name, texts in each.filter.items()},
        failure=next(iter(nonempty_field_values("failure")), None),
        created_at=min(nonempty_field_values("created_at")),
        expires_at=min(nonempty_field_values("expires_at")),
        started_at=min(nonempty_field_values("started_at"), default=None),
        finished_at=max(nonempty_field_values("finished_at"), default=None),
        **sums,
        **_merge_replay_only_fields([each for each in parts if isinstance(each, Replay)]),
    )


def _merge_replay_only_fields(parts: Sequence[Replay]) -> dict[str, Any]:
    if not parts:
        return {}
    failures = [id_ for each in parts for id_ in each.first_failures]
    return {
        "not_eligible": dict(sum((Counter(each.not_eligible) for each in parts), Counter[str]())),
        "first_failures": failures[: Replay.max_failures],
        "paused_reason": next((each.paused_reason for each in parts if each.paused_reason), None),
    }


def merge_replay_progress(
    parts_per_node: Sequence[Sequence[SubscriptionReplayProgress]], limit: int
) -> Sequence[SubscriptionReplayProgress]:
    """Sum a replay's progress per subscription over all nodes, and return the ``limit`` largest."""
    if len(parts_per_node) == 1:
        return parts_per_node[0]
    sums: dict[UUID, SubscriptionReplayProgress] = {}
    for part in (part for parts in parts_per_node for part in parts):
        other = sums.get(part.subscription_id)
        sums[part.subscription_id] = part if other is None else _sum_replay_parts(part, other)
    return sorted(sums.values(), key=lambda part: (-part.eligible, part.subscription_id))[:limit]


def _sum_replay_parts(
    one: SubscriptionReplayProgress, other: SubscriptionReplayProgress
) -> SubscriptionReplayProgress:
    return replace(
        one,
        eligible=one.eligible + other.eligible,
        requeued=one.requeued + other.requeued,
        is_done=one.is_done and other.is_done,
    )


def node_fraction_by_subscription(
    node_counts: Mapping[UUID, int], counts_per_node: Iterable[Mapping[UUID, int]]
) -> dict[UUID, float]:
    """Return one node's fraction of the deliveries of each subscription that spans nodes."""
    totals = sum(map(Counter, counts_per_node), Counter[UUID]())
    return {id_: count / totals[id_] for id_, count in node_counts.items() if count < totals[id_]}
