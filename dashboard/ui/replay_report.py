"""What a started replay's page shows."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple
from uuid import UUID

from flask import g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.auth import Role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.log_filter import log_url_of
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.deliveries import replay_progress
from fencepost.deliveries.filters import DeliveryFilter, parse_non_negative_int
from fencepost.deliveries.replay_progress import ReplayFailureCause
from fencepost.deliveries.retry import format_status_with_phrase
from fencepost.models import ErrorClass, Replay, ShareOfReplay, SubscriptionReplayProgress

PARTS_PER_PAGE: Final = 20
_LATEST_DELIVERIES_SHOWN: Final = 8
_WAITING_STYLE: Final = StateStyle("Waiting", "warn", "clock")


def describe_replay(replay: Replay) -> str:
    """Return the sentence about a replay's progress."""
    if replay.state == "RUNNING" and "has_worker" not in g:
        g.has_worker = ops.bulk.has_worker(ctx)
    has_worker = g.get("has_worker", True)
    if is_portal_request() and not has_worker:  # customers are told nothing of workers
        return replay_progress.describe_progress(
            replace(replay, seconds_left=None), has_worker=True
        )
    return replay_progress.describe_progress(replay, has_worker=has_worker)


def replay_look(replay: Replay | ShareOfReplay) -> StateStyle:
    """Return a replay's badge."""
    if replay.is_only_waiting:
        return _WAITING_STYLE
    return presentation.REPLAY_STATE_STYLES[replay.state]


class PartRow(NamedTuple):
    """A subscription's part of a replay, and its state in words."""

    part: SubscriptionReplayProgress
    says: str
    needs_attention: bool


@dataclass
class ReplayReport:
    """A replay with its evidence, each part of which is loaded once, when needed."""

    replay: Replay

    @property
    def version(self) -> object:
        """A value that changes when the page does."""
        return self.replay, self.sentence, self.parts, self.causes, self.latest.version, self.rest

    @property
    def sentence(self) -> str:
        """The page's headline."""
        return describe_replay(self.replay)

    @property
    def is_at_rest(self) -> bool:
        """Whether it was stopped, and has nothing in flight. Counting its rest may be slow."""
        return self._is_stopped and not self.replay.progress.in_flight

    @property
    def _is_stopped(self) -> bool:
        return self.replay.state in ("PAUSED", "CANCELLED", "FAILED")

    @cached_property
    def rest(self) -> int | None:
        """How many deliveries a replay of the rest would send now, if that is known."""
        may_replay = g.actor.role.is_at_least(Role.OPERATOR)
        if not (may_replay and self._is_stopped and self.replay.remaining):
            return None
        return ops.bulk.count_rest_of_replay(ctx, self.replay)

    @cached_property
    def part_count(self) -> int:
        """The number of its subscriptions."""
        return ops.bulk.summarize_replay_parts(ctx, self.replay).count

    @property
    def last_page(self) -> int:
        """The number of pages of subscriptions."""
        return max(1, math.ceil(self.part_count / PARTS_PER_PAGE))

    @cached_property
    def page(self) -> int:
        """The page of subscriptions that the address names. Raises InvalidInputError."""
        asked = parse_non_negative_int("page", request.args.get("page") or None)
        return min(asked or 1, self.last_page)

    @cached_property
    def parts(self) -> Sequence[PartRow]:
        """The subscriptions of this page."""
        offset = (self.page - 1) * PARTS_PER_PAGE
        parts = ops.bulk.list_replay_parts(ctx, self.replay, limit=PARTS_PER_PAGE, offset=offset)
        is_unfinished = self.replay.finished_at is None
        return [
            PartRow(
                part,
                replay_progress.describe_part(part, self.replay),
                is_unfinished and bool(part.paused_reason or part.waits_for),
            )
            for part in parts
        ]

    @cached_property
    def full_names(self) -> Mapping[UUID, str]:
        """The names of this page's subscriptions, with their tenants."""
        ids = {row.part.subscription_id for row in self.parts}
        return subscription_names_by_id(ids, with_tenants=True)

    @cached_property
    def causes(self) -> Sequence[ReplayFailureCause] | None:
        """What failed again, by cause. None if that took too long."""
        return ops.bulk.count_replay_failures(ctx, self.replay)

    @property
    def failures_gone(self) -> int:
        """How many failures no cause lists. While a replay runs, its counters may only lag."""
        if self.replay.state == "RUNNING":
            return 0
        listed = sum(each.dead + each.retrying for each in self.causes or ())
        return max(0, self.replay.progress.failed_again - listed)

    @staticmethod
    def name_cause(cause: ReplayFailureCause) -> str:
        """Name a cause in the reader's words."""
        if is_portal_request():
            return presentation.describe_attempt_outcome(cause.status, cause.error)
        if cause.status:
            return format_status_with_phrase(cause.status)
        return presentation.error_class_label(cause.error)

    @cached_property
    def latest(self) -> DeliveryListRows:
        """The deliveries that were tried last. The portal has its event log instead."""
        if is_portal_request():
            return DeliveryListRows(())
        rows = ops.bulk.list_latest_replayed(ctx, self.replay, limit=_LATEST_DELIVERIES_SHOWN)
        return DeliveryListRows(rows)

    @cached_property
    def names(self) -> Mapping[UUID, str]:
        """The names of the latest deliveries' subscriptions."""
        return subscription_names_by_id({row.subscription_id for row in self.latest.deliveries})

    def list_url(
        self,
        state: str | None = None,
        *,
        sub: UUID | None = None,
        cause: ReplayFailureCause | None = None,
    ) -> str:
        """Return the address that lists these of its deliveries."""
        params = {"replay": self.replay.id, "state": state, "sub": sub}
        if cause:
            params["code"] = str(cause.status or "none")
            if cause.error in ErrorClass:
                params["failed_with" if is_portal_request() else "err"] = cause.error
        chosen = {name: str(value) for name, value in params.items() if value}
        if is_portal_request():
            return log_url_of(DeliveryFilter.from_json(chosen))
        return url_for("deliveries.index", **chosen)  # type: ignore[arg-type]
