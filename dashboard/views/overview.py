"""``/overview``: how it goes, in numbers that each lead to the list behind them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from types import MappingProxyType
from typing import Any, Final, cast
from uuid import UUID

from flask import Blueprint, Response, g, redirect, request, url_for
from sqlalchemy import func, select
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import names
from fencepost.dashboard.auth import public, requires
from fencepost.dashboard.charts import lines_and_bars
from fencepost.dashboard.charts.figures import DEFINITIONS, ENOUGH, SEGMENTS, Charts
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import render_list, render_region, shared
from fencepost.dashboard.layout import Navigation
from fencepost.dashboard.models import Delivery, Subscription, db
from fencepost.dashboard.names import names_of
from fencepost.dashboard.periods import Period, read_period
from fencepost.dashboard.views.subscriptions import read_table
from fencepost.deliveries.models import Keyless, Worker
from fencepost.deliveries.timeline import SegmentKind
from fencepost.stats.alerts import Alert, AlertKind
from fencepost.stats.figures import MEASURES, Figures, Percentiles, TimeSeries, Window
from fencepost.store.alerts import read_open
from fencepost.store.backlog import Backlog, Fenced, count_fenced, read_failing, read_standing
from fencepost.store.figures import read_course, read_figures, read_pulse
from fencepost.store.refused import Refused, read_refused
from fencepost.store.settlements import read_keyless
from fencepost.store.workers import health_of, list_workers

blueprint = Blueprint("overview", __name__)

_ROWS: Final = 20
_MINUTE: Final = timedelta(minutes=1)
"""Charts move on with it."""
_MOMENT: Final = timedelta(seconds=10)
"""What waits changes with the clock alone."""


@blueprint.get("/")
@public
def home() -> BaseResponse:
    """Lead to the overview."""
    return redirect(url_for("overview.index"))


@blueprint.get("/overview")
@requires("viewer")
def index() -> Response:
    """Show the overview."""
    period = read_period()
    charts = Charts(period)
    tiles = _about_tiles(period, charts.course)
    return render_list(
        "overview/index.html",
        url=url_for(".index", **period.params()),
        choices=names.choices(),
        **_frame(period),
        **tiles,
        charts=charts,
        **_about_tables(period, tiles["overview"]),
    )


@blueprint.get("/_f/overview/tiles")
@requires("viewer")
@shared
def tiles() -> Response:
    """Refresh the sentence and the tiles."""
    period = read_period()
    found = _about_tiles(period)
    version = (found["overview"].version, str(g.actor.role))
    return render_region("overview/index.html", "tiles", version=version, **_frame(period), **found)


@blueprint.get("/_f/overview/charts")
@requires("viewer")
@shared
def charts() -> Response:
    """Refresh the charts and the percentiles."""
    period = read_period()
    frame = _frame(period)
    pulse = read_pulse(connection(), period.drawn, period.sub)
    version = (period.params(), pulse, _ticks(_MINUTE), frame["is_empty"])
    return render_region(
        "overview/index.html", "charts", version=version, charts=Charts(period), **frame
    )


@blueprint.get("/_f/overview/tables")
@requires("viewer")
@shared
def tables() -> Response:
    """Refresh the workers and the subscriptions."""
    period = read_period()
    found = _about_tables(period)
    rows = [(worker.worker_id, worker.leases, health) for worker, health in found["crew"].rows]
    pulse = read_pulse(connection(), period.window)
    version = (period.params(), pulse, rows, _ticks(_MOMENT))
    return render_region(
        "overview/index.html", "tables", version=version, **_frame(period), **found
    )


@blueprint.get("/_f/nav")
@requires("viewer")
@shared
def nav_count() -> Response:
    """Refresh the count beside "DLQ" in every page's frame."""
    nav = Navigation()
    return render_region("_nav_count.html", "count", version=nav.dead, nav=nav)


def _frame(period: Period) -> dict[str, Any]:
    def link(**other: str) -> str:
        return url_for(".index", **period.params(**other))

    return {
        "period": period,
        "link": link,
        "defined": DEFINITIONS,
        "segments": SEGMENTS,
        "enough": ENOUGH,
        "is_empty": is_empty(),
    }


def _about_tiles(period: Period, course: TimeSeries | None = None) -> dict[str, Any]:
    newest = select(Subscription.id).where(Subscription.removed_at.is_(None))
    return {
        "overview": read_overview(period, g.now, course),
        "newest": db.session.scalar(newest.order_by(Subscription.id.desc()).limit(1)),
        "api_root": request.url_root.rstrip("/"),
    }


def _about_tables(period: Period, told: Overview | None = None) -> dict[str, Any]:
    """Give what the tables are made of; with the tiles, of what these have read already."""
    failing = None if told is None else told.census.ids_failing
    return {
        "crew": read_crew(g.now) if told is None else told.crew,
        "read_table": partial(read_table, period, limit=_ROWS, failing=failing),
    }


def _ticks(length: timedelta) -> int:
    """Number the stretches of that length since the beginning of time."""
    return int(cast("datetime", g.now).timestamp() // length.total_seconds())


# What the tiles of the overview show, and the sentence above them.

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
    standing: Backlog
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


def read_overview(period: Period, now: datetime, course: TimeSeries | None = None) -> Overview:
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
        trend=lines_and_bars.spark(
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


# The open alerts as the overview tells of them: one note for each kind, and the list behind it.


@dataclass(frozen=True, slots=True)
class Behind:
    """A page that lists what an alert is about; without an endpoint there is none."""

    name: str = ""
    endpoint: str = ""
    params: Mapping[str, str] = field(default_factory=dict)


_LISTS: Final[Mapping[AlertKind, Behind]] = MappingProxyType(
    {
        AlertKind.DLQ_GROWING: Behind("Dead letters", "dlq.index", {"from": "-1h"}),
        AlertKind.RETRIES_HIGH: Behind(
            "Who retries most", "subscriptions.index", {"sort": "retry_rate"}
        ),
        AlertKind.QUEUE_OLD: Behind("What waits", "deliveries.index", {"phase": "waiting"}),
        AlertKind.SUBSCRIPTION_FAILING: Behind("Subscriptions", "subscriptions.index"),
        AlertKind.CLOCK_WRONG: Behind("Workers", "workers.index"),
        AlertKind.TRANSACTION_OLD: Behind(),
    }
)
"""Paused subscriptions are counted by the overview's first sentence, with a link to them."""


@dataclass(frozen=True, slots=True)
class AlertNote:
    """What is wrong.

    Attributes:
        text: of the first alert of its kind.
        others: how many more there are.
        since: when the first began to be wrong.
        behind: where to look.
    """

    text: str
    others: int
    since: datetime
    behind: Behind


def to_notes(alerts: Iterable[Alert]) -> Sequence[AlertNote]:
    """Put the alerts of a kind into one note: a broken way out fails a thousand subscriptions."""
    found: dict[AlertKind, list[Alert]] = {}
    for alert in alerts:
        found.setdefault(alert.kind, []).append(alert)
    return [
        AlertNote(each[0].summary, len(each) - 1, each[0].since, _LISTS[kind])
        for kind, each in found.items()
        if kind in _LISTS
    ]
