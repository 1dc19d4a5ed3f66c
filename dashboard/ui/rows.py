"""The rows of a delivery list: each row's event identifiers, timeline and outcome in words."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple
from uuid import UUID

from flask import g

from fencepost.dashboard.charts import rows as lines
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.names import encode_ids_for_url, read_enum_query_param
from fencepost.dashboard.ui.statuses import read_status_styles
from fencepost.dashboard.ui.unsent import UnsentEvent
from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.states import Fact, State
from fencepost.models import Delivery
from fencepost.store.history.events import RefsAndIdempotencyKey, read_refs_and_idempotency_keys
from fencepost.store.history.row_timelines import (
    FENCED_STATE,
    TimelineMarker,
    count_fenced_writes,
    read_timeline_markers,
)


class DeliveryListRow(NamedTuple):
    """A delivery as its list shows it."""

    delivery: Delivery
    label: RefsAndIdempotencyKey
    line: lines.DeliveryRowTimeline
    outcome: str
    fenced: int  # the number of fenced writes


@dataclass
class DeliveryListRows:
    """A list's deliveries. Labels and trails are loaded once, when needed."""

    deliveries: Sequence[Delivery]
    requested_scale: lines.RowTimeScale | None = None  # or else the smallest that fits
    events: Sequence[UnsentEvent] = ()  # newest first, as the deliveries then are

    @property
    def packed_ids(self) -> dict[str, str | None]:
        """The parameters with which the rows are refreshed."""
        return {
            "ids": encode_ids_for_url(row.id for row in self.deliveries),
            "events": encode_ids_for_url(each.id for each in self.events) or None,
        }

    def events_between(self, newer: Delivery | None, older: Delivery | None) -> list[UnsentEvent]:
        """Return the events that stand between two rows. None is an end of the list."""
        return [
            each
            for each in self.events
            if (newer is None or each.id < newer.id) and (older is None or each.id > older.id)
        ]

    @cached_property
    def scale(self) -> lines.RowTimeScale:
        """The time scale that all rows share."""
        if self.requested_scale:
            return self.requested_scale
        _, marks = self._labels_and_markers
        rows = ((row, marks.get(row.id, ())) for row in self.deliveries)
        return lines.RowTimeScale.smallest_that_fits(rows, g.now)

    @cached_property
    def looks(self) -> Mapping[UUID, presentation.StateStyle]:
        """Each delivery's badge."""
        return read_status_styles(self.deliveries)

    @property
    def version(self) -> object:
        """A value that changes when a row does."""
        return [(row.id, row.seq, self.looks[row.id]) for row in self.deliveries]

    def count_fenced_writes(self) -> int:
        """Count the fenced writes to these deliveries."""
        return count_fenced_writes(ctx.conn, [row.id for row in self.deliveries])

    def __iter__(self) -> Iterator[DeliveryListRow]:
        """Load the events' labels and the trails, and yield a row for each delivery."""
        labels, marks = self._labels_and_markers
        for row in self.deliveries:
            # Ignore trail rows that were added after the delivery was read.
            row_markers = [mark for mark in marks.get(row.id, ()) if (mark.seq or 0) <= row.seq]
            yield DeliveryListRow(
                row,
                labels.get(row.event_id, RefsAndIdempotencyKey()),
                lines.lay_out_row_timeline(row, row_markers, self.scale, g.now),
                describe_delivery_outcome(row, row_markers),
                sum(mark.state == FENCED_STATE for mark in row_markers),
            )

    @cached_property
    def _labels_and_markers(
        self,
    ) -> tuple[Mapping[UUID, RefsAndIdempotencyKey], Mapping[UUID, Sequence[TimelineMarker]]]:
        ids = [row.id for row in self.deliveries]
        event_ids = {row.event_id for row in self.deliveries}
        labels = read_refs_and_idempotency_keys(ctx.conn, ctx.keyring, event_ids)
        markers = read_timeline_markers(ctx.conn, ids)
        return labels, group_by(markers, lambda mark: mark.delivery_id)


def read_requested_scale() -> lines.RowTimeScale:
    """Return the time scale that the page already shows. Raises InvalidInputError."""
    ends = [*map(str, lines.TICK_LABELS_BY_AXIS_SECONDS)]
    return lines.RowTimeScale(int(read_enum_query_param("end", ends)))


def describe_delivery_outcome(row: Delivery, marks: Sequence[TimelineMarker]) -> str:
    """Describe the outcome of a delivery's attempts: ``503 on all 6 attempts``."""
    status_text = presentation.status_or_error_label(row.last_status, row.last_error)
    attempts = row.attempt_count
    match row.current_state:
        case State.LEASED:
            return f"Preparing attempt {attempts + 1}"
        case State.ATTEMPTED:
            return f"Attempt {attempts}"
        case State.DELIVERED if (
            attempts == 1 and (latency_ms := _success_latency_ms(marks)) is not None
        ):
            return f"{status_text} in {presentation.format_duration_ms(latency_ms)}"
        case State.DELIVERED:
            return f"{status_text} on attempt {attempts}"
        case State.DLQ if attempts > 1:
            failures = [mark.status for mark in marks if mark.state == Fact.FAILED]
            is_same_status = row.last_status and failures == [row.last_status] * attempts
            preposition = "on all" if is_same_status else "after"
            return f"{status_text} {preposition} {attempts} attempts"
    return status_text


def _success_latency_ms(marks: Sequence[TimelineMarker]) -> int | None:
    return next((mark.latency_ms for mark in marks if mark.state == State.DELIVERED), None)
