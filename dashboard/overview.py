"""What the tiles of the overview show, and the sentence above them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import func, select

from dashboard import charts
from dashboard.alert_notes import AlertNote, to_notes
from dashboard.database import connection
from dashboard.models import Delivery, Subscription, db
from dashboard.names import names_of
from dashboard.periods import Period
from fencepost.figures import MEASURES, Course, Figures, Percentiles, Window
from fencepost.records import Keyless, Worker
from fencepost.segments import SegmentKind
from fencepost.store.alerts import read_open
from fencepost.store.failing import read_failing
from fencepost.store.figures import read_course, read_figures
from fencepost.store.keyless import read_keyless
from fencepost.store.refused import Refused, read_refused
from fencepost.store.standing import Fenced, Standing, count_fenced, read_standing
from fencepost.store.workers import health_of, list_workers

_RECENT: Final = timedelta(minutes=5)
"""Whoever delivered something so lately is delivering."""
_LONG_WAIT: Final = timedelta(minutes=1)
_NAMED: Final = 3
"""Of those that fail."""
_FORGOTTEN_AFTER: Final = timedelta(hours=1)
"""A worker that fell silent before that is not waited for any more."""


@dataclass(frozen=True, slots=True)
class Crew:
    """The workers, as a tile and a table show them.

    Attributes:
        rows: who is there or should be, each with its health; stopped ones are not among them.
        last_beat: when one reported last; None when none ever did.
    """

    rows: Sequence[tuple[Worker, str]]
    last_beat: datetime | None

    @property
    def working(self) -> int:
        """Count those that report, be it late."""
        return sum(health in {"alive", "late"} for _, health in self.rows)

    @property
    def alive(self) -> int:
        """Count those that report in time."""
        return sum(health == "alive" for _, health in self.rows)

    @property
    def troubled(self) -> Mapping[str, Sequence[Worker]]:
        """Give those that run and cannot do their work, by what keeps them from it."""
        found: defaultdict[str, list[Worker]] = defaultdict(list)
        for worker, health in self.rows:
            if worker.trouble is not None and health in {"alive", "late"}:
                found[worker.trouble].append(worker)
        return found

    @property
    def overdue(self) -> Sequence[tuple[Worker, str]]:
        """Give those that do not."""
        return [row for row in self.rows if row[1] != "alive"]


@dataclass(frozen=True, slots=True)
class Census:
    """How many subscriptions there are, and how they do.

    Attributes:
        since: when the first one was added, be it removed by now.
        ids_failing: of those that fail, the worst first.
        worst: the first few of these, by name.
    """

    total: int
    paused: int
    since: datetime | None
    ids_failing: Sequence[UUID]
    worst: Mapping[UUID, str]

    @property
    def failing(self) -> int:
        """Count those that fail."""
        return len(self.ids_failing)


@dataclass(frozen=True, slots=True)
class Overview:
    """What is said in the tiles.

    Attributes:
        figures: of the period.
        before: of the period of the same length before it.
        recent: delivered in the last minutes.
        trend: of what was delivered, as the path of a line.
        in_flight: how long requests took in the period; None when none ended.
    """

    period: Period
    now: datetime
    standing: Standing
    figures: Figures
    before: Figures
    recent: int
    trend: str
    in_flight: Percentiles | None
    fenced: Fenced
    crew: Crew
    census: Census
    keyless: Sequence[Keyless]
    refused: Sequence[Refused]
    alerts: Sequence[AlertNote]

    @property
    def per_minute(self) -> float:
        """Give what was delivered, by the minute."""
        return self.figures.delivered / self.period.minutes_of(self.census.since)

    @property
    def first_try_change(self) -> float | None:
        """Give the change of the share of first tries that delivered, in percentage points."""
        now, before = self.figures.first_try_rate, self.before.first_try_rate
        return None if now is None or before is None else 100 * (now - before)

    @property
    def verdict(self) -> str:
        """Say in a word or two whether deliveries are made."""
        if not self.crew.working:
            return "Not delivering."
        if self.recent or self.standing.in_flight:
            return "Delivering."
        if self.keyless:
            return "Deliveries wait for a key, and none was made in the last 5 minutes."
        oldest = self.standing.oldest_due_at
        if oldest is not None and self.now - oldest > _LONG_WAIT:
            return "Deliveries wait, and none was made in the last 5 minutes."
        return "Nothing to deliver right now."

    @property
    def version(self) -> object:
        """Give what tells one state of the tiles from another; a beat alone is no news."""
        return (
            self.period.params(), self.standing, self.figures, self.before, self.recent, self.trend,
            self.fenced, self.census, self.crew.working, self.keyless, sorted(self.crew.troubled),
            self.alerts, self.refused,
            [(worker.worker_id, health) for worker, health in self.crew.rows], self.verdict,
        )  # fmt: skip


def read_overview(period: Period, now: datetime, course: Course | None = None) -> Overview:
    """Read it all.

    Args:
        period: which stretch of time, and of what.
        now: the database's clock.
        course: of the period, where it has been read already.
    """
    conn, sub = connection(), period.sub
    if course is None:
        course = read_course(
            conn, period.window, period.step, sub, begins_at=period.drawn.since,
            of=MEASURES[SegmentKind.IN_FLIGHT],
        )  # fmt: skip
    recent = read_figures(conn, Window(now - _RECENT, now), sub, of=())
    return Overview(
        period=period,
        now=now,
        standing=read_standing(conn, sub),
        figures=course.whole,
        before=read_figures(conn, period.before, sub, of=()),
        recent=recent.delivered,
        # Not of the step that is still growing: it would always fall.
        trend=charts.spark(
            [each.delivered for at, each in course.steps if at + period.step <= now]
        ),
        in_flight=course.whole.percentiles_of(SegmentKind.IN_FLIGHT),
        fenced=count_fenced(conn, sub),
        crew=read_crew(now),
        census=read_census(),
        keyless=read_keyless(conn),
        refused=read_refused(conn),
        alerts=to_notes(read_open(conn)),
    )


def is_empty() -> bool:
    """Say whether nothing has been published to a subscription yet."""
    return db.session.scalar(select(Delivery.id).limit(1)) is None


def read_crew(now: datetime) -> Crew:
    """Read who is at work."""
    rows = [(row, health_of(row, now)) for row in list_workers(connection())]
    beats = [row.beat_at for row, _ in rows if row.beat_at is not None]
    return Crew(list(_expected(rows, now)), max(beats, default=None))


def read_census() -> Census:
    """Count the subscriptions."""
    is_there = Subscription.removed_at.is_(None)
    query = select(
        func.count().filter(is_there),
        func.count().filter(is_there, Subscription.state == "paused"),
        func.min(Subscription.created_at),
    )
    total, paused, since = db.session.execute(query).one()
    failing = read_failing(connection())
    names = names_of(failing[:_NAMED])
    worst = {each: names[each] for each in failing[:_NAMED] if each in names}
    return Census(total, paused, since, failing, worst)


def _expected(rows: Sequence[tuple[Worker, str]], now: datetime) -> Iterator[tuple[Worker, str]]:
    for row, health in rows:
        is_gone = row.beat_at is None or now - row.beat_at > _FORGOTTEN_AFTER
        if health != "stopped" and (row.leases or not is_gone):
            yield row, health
