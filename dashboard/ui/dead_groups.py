"""Dead letters as the pages show them: by cause and subscription, or by event type."""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Self
from uuid import UUID

from flask import request

from fencepost.dashboard.ui.names import load_tenant_names
from fencepost.deliveries.dead_letters import DeadGroup, DeadGroups, DeadType, DeadTypes
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.health.causes import FailureCause
from fencepost.health.diagnosis import HealthDiagnosis
from fencepost.health.incidents import HealthStatus

_GROUP_HASH_LENGTH: Final = 8
_READY: Final = (HealthStatus.HEALTHY, HealthStatus.RECOVERING)


@dataclass(frozen=True, slots=True)
class DeadLetterGroupRow:
    """A subscription's dead letters of one cause."""

    group: DeadGroup
    mark: str  # a short hash of the subscription, error class and status, for HTML element ids
    # The list filter that selects the group; None if the group has no error class.
    params: Mapping[str, Sequence[str]] | None


@dataclass(frozen=True, slots=True)
class FailureCauseSection:
    """The dead letters of one error class and status. ``cause`` sums them over subscriptions."""

    error: str
    status: int
    cause: FailureCause | None = None
    groups: list[DeadLetterGroupRow] = field(default_factory=list)

    @property
    def mark(self) -> str:
        """A short hash of the section's error class and status."""
        return _hash_group_key(self.error, self.status)

    @property
    def section_and_group_hashes(self) -> str:
        """The hashes of the section and its groups, for ``read_displayed_group_hashes``."""
        return self.mark + "".join(row.mark for row in self.groups)


def read_displayed_group_hashes() -> list[str]:
    """Return the hashes of the sections and groups that the browser shows, in display order."""
    hashes = request.args.get("shown", "")
    return [
        hashes[at : at + _GROUP_HASH_LENGTH] for at in range(0, len(hashes), _GROUP_HASH_LENGTH)
    ]


def arrange_groups_by_cause(
    grouped: DeadGroups,
    causes: Sequence[FailureCause],
    list_filter: DeliveryFilter,
    *,
    before: Sequence[str] = (),
) -> list[FailureCauseSection]:
    """Arrange groups in sections by cause. Those already shown (``before``) keep their order."""
    load_tenant_names(group.tenant for group in grouped.rows)
    places = {mark: display_position for display_position, mark in enumerate(before)}

    def display_position(each: FailureCauseSection | DeadLetterGroupRow) -> int:
        return places.get(each.mark, len(before))

    sections = {
        (one.error, one.status): FailureCauseSection(one.error, one.status, one) for one in causes
    }
    for row in sorted(
        (_build_group_row(group, list_filter) for group in grouped.rows), key=display_position
    ):
        key = row.group.error, row.group.status
        sections.setdefault(key, FailureCauseSection(*key)).groups.append(row)
    return sorted(sections.values(), key=display_position)


def arrange_types(grouped: DeadTypes, before: Sequence[str]) -> Mapping[str, DeadType]:
    """Return the types by their hashes. Those already shown (``before``) keep their order."""
    rows = {_hash_group_key(row.event_type): row for row in grouped.rows}
    return {mark: rows[mark] for mark in before if mark in rows} | rows


def _build_group_row(group: DeadGroup, list_filter: DeliveryFilter) -> DeadLetterGroupRow:
    scope = group.narrow_filter_to_group(list_filter)
    mark = _hash_group_key(group.subscription_id, group.error, group.status)
    params = None if scope is None else scope.to_params()
    return DeadLetterGroupRow(group, mark, params)


def _hash_group_key(*key: object) -> str:
    return hashlib.sha256(" ".join(map(str, key)).encode()).hexdigest()[:_GROUP_HASH_LENGTH]


@dataclass(frozen=True, slots=True)
class ReplayableCountsByHealth:
    """The dead letters that could be replayed, by how their subscriptions are doing now."""

    ready: int  # how many dead letters belong to healthy or recovering subscriptions
    failing: int
    failing_names: Mapping[UUID, str]
    ready_subs: tuple[UUID, ...] = ()
    erased: int = 0  # those that would be ready, had their payloads not been erased since

    @classmethod
    def from_groups(cls, grouped: DeadGroups, healths: Mapping[UUID, HealthDiagnosis]) -> Self:
        """Count the groups' replayable dead letters by their subscription's health."""
        counts = Counter[HealthStatus]()
        names = {}
        ready_subs = set()
        for group in grouped.rows:
            diagnosis = healths.get(group.subscription_id)
            if diagnosis and not group.obstacle:
                counts[diagnosis.health] += group.count
                if diagnosis.health is HealthStatus.FAILING:
                    names[group.subscription_id] = diagnosis.subscription_short_name
                elif diagnosis.health in _READY:
                    ready_subs.add(group.subscription_id)
        ready = sum(counts[health] for health in _READY)
        return cls(ready, counts[HealthStatus.FAILING], names, tuple(sorted(ready_subs)))
