"""The rows of a list of deliveries: what each is called, its timeline and its outcome in words."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from uuid import UUID

from flask import g

from fencepost.dashboard.charts import rows as lines
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.names import one_of
from fencepost.deliveries.states import Fact, State
from fencepost.models import Delivery
from fencepost.store.fleet import Node
from fencepost.store.history import events
from fencepost.store.history.row_timelines import FENCED, Mark, count_fenced, read_marks


class Row(NamedTuple):
    """A delivery as its list shows it."""

    delivery: Delivery
    label: events.Label
    line: lines.Line
    outcome: str
    fenced: int  # the number of fenced writes


@dataclass(frozen=True, slots=True)
class Rows:
    """A list's deliveries and their nodes. Iterating loads labels and trails in two queries."""

    deliveries: Sequence[Delivery]
    nodes: Sequence[Node] | None
    scale: lines.Scale

    @classmethod
    def of(cls, deliveries: Sequence[Delivery], nodes: Sequence[Node] | None = None) -> Rows:
        """Return rows on a scale that fits them."""
        return cls(deliveries, nodes, lines.Scale.fitting(deliveries, g.now))

    @classmethod
    def refreshed(cls, deliveries: Sequence[Delivery], nodes: Sequence[Node]) -> Rows:
        """Return rows on the time scale that the page already shows. Raises InvalidInputError."""
        return cls(deliveries, nodes, lines.Scale(int(one_of("end", [*map(str, lines.TICKS)]))))

    def count_fenced(self) -> int:
        """Count the fenced writes to these deliveries."""
        ids = [row.id for row in self.deliveries]
        return sum(ctx.each(lambda conn: count_fenced(conn, ids), self.nodes))

    def __iter__(self) -> Iterator[Row]:
        """Load the events' labels and the trails, and yield a row for each delivery."""
        labels, marks = self._read()
        for row in self.deliveries:
            # The trail may have grown since the delivery was read.
            own = [mark for mark in marks.get(row.id, ()) if (mark.seq or 0) <= row.seq]
            yield Row(
                row,
                labels.get(row.event_id, events.Label()),
                lines.draw(row, own, self.scale, g.now),
                outcome(row, own),
                sum(mark.state == FENCED for mark in own),
            )

    def _read(self) -> tuple[Mapping[UUID, events.Label], Mapping[UUID, Sequence[Mark]]]:
        ids = [row.id for row in self.deliveries]
        keyring = ctx.keyring
        event_ids = {row.event_id for row in self.deliveries}
        labels: dict[UUID, events.Label] = {}
        marks: dict[UUID, Sequence[Mark]] = {}
        for named, found in ctx.each(
            lambda conn: (events.read_labels(conn, keyring, event_ids), read_marks(conn, ids)),
            self.nodes,
        ):
            of_node = defaultdict(list)
            for mark in found:
                of_node[mark.delivery_id].append(mark)
            labels |= named
            marks |= of_node  # while a tenant moves, two nodes have its trails
        return labels, marks


def outcome(row: Delivery, marks: Sequence[Mark]) -> str:
    """Describe the outcome of a delivery's attempts: ``503 on all 6 attempts``."""
    answer = presentation.answer(row.last_status, row.last_error)
    attempts = row.attempt_count
    match row.current_state:
        case State.LEASED:
            return f"Preparing attempt {attempts + 1}"
        case State.ATTEMPTED:
            return f"Attempt {attempts}"
        case State.DELIVERED if attempts == 1 and (took := _latency(marks)) is not None:
            return f"{answer} in {presentation.milliseconds(took)}"
        case State.DELIVERED:
            return f"{answer} on attempt {attempts}"
        case State.DLQ if attempts > 1:
            failures = [mark.status for mark in marks if mark.state == Fact.FAILED]
            is_same = row.last_status and failures == [row.last_status] * attempts
            return f"{answer}{' on all' if is_same else ' after'} {attempts} attempts"
    return answer


def _latency(marks: Sequence[Mark]) -> int | None:
    return next((mark.latency_ms for mark in marks if mark.state == State.DELIVERED), None)
