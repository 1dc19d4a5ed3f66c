"""How long a worker's transition takes to the screen, and what it costs that many look on."""

from __future__ import annotations

import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

from live_screen import Screen, screen
from live_tabs import Answer, tabs
from live_usage import Meter
from pages_site import dashboard, log_in
from psycopg import Connection
from runs import BenchmarkError, Size, run_alone, tell
from section import Goal, Section, table

from fencepost.bench import load
from fencepost.bench.database import Database, own_database, workers
from fencepost.bench.figures import FAILING, Plan
from fencepost.bench.load import producing
from fencepost.bench.receivers import Arrivals, Receivers, receivers
from fencepost.publish import Producer, publish
from fencepost.store.subscriptions import add_subscription
from fencepost.subscriptions.spec import read_spec

_RATE: Final = 1000
_SHARE_FAILING: Final = 0.01
_TARGET: Final = 1.5
_TABS: Final = 60
_PAGES: Final = ("/overview", "/subscriptions/{}", "/overview", "/deliveries", "/overview", "/dlq")
"""That are open, in as many tabs each; the subscription is the one that fails."""
_LOOKED_AT: Final = "looked_at"
_ROWS: Final = 48
"""All on one page of a list."""
_ROWS_PER_SECOND: Final = 1.2
"""Their subscription's limit: they are delivered one after another."""
_ALONE_SECONDS: Final = 10.0
_WARM_UP_SECONDS: Final = 3.0
_PATIENCE: Final = 60.0
_ENDLESS: Final = 1_000_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class _Found:
    """What one run found.

    Attributes:
        late: seconds from each transition to the screen.
        answers: to all tabs in that time.
        seconds: that it took.
        delivered: by the worker each second, meanwhile.
        alone: what the programs used while nobody looked.
        watched: likewise, while everybody did.
    """

    late: Sequence[float]
    answers: Sequence[Answer]
    seconds: float
    delivered: float
    alone: Mapping[str, float | None]
    watched: Mapping[str, float | None]


def measure(size: Size) -> Section:
    """Let a worker deliver steadily, open the tabs, and look at one more in a browser."""
    found = _run(size.pick(1, 6))
    centiles = statistics.quantiles(found.late, n=20, method="inclusive")
    asked = table(
        ("a tab asks for", "a second, all tabs", "not modified", "p50 ms", "p95 ms"),
        list(_by_region(found)),
    )
    return Section(
        title="Live pages",
        goals=[
            Goal.at_most("transition to screen, p95", centiles[18], _TARGET, "s"),
            Goal.at_least("delivered meanwhile", found.delivered, 0.95 * _RATE, "per second"),
        ],
        method=f"A worker delivers {_RATE:,} events a second. {_TABS} tabs are open, each with a"
        " login and a stream of its own, and ask for their regions when and as often as their"
        " pages say. One more is a real Chromium with a list of deliveries:"
        f" {len(found.late)} of its rows are delivered one after another, each timed from the"
        f" worker's statement to the changed page. p50 {centiles[9]:.2f} s, p95"
        f" {centiles[18]:.2f} s, longest {max(found.late):.2f} s. All of it, browser and tabs too,"
        f" shares the processors.\n\n{asked}",
        command="python benchmarks/live.py [--full]",
        columns=("", "nobody looks", f"{_TABS} tabs"),
        rows=[[name, found.alone[name], used] for name, used in found.watched.items()],
    )


def _run(rounds: int) -> _Found:
    plan = Plan(transport="curl", failing=_SHARE_FAILING)
    with (
        own_database(plan, say=tell) as db,
        receivers(plan, db.folder) as to,
        db.connect("owner") as conn,
    ):
        made = load.subscribe(db, plan, to)
        looked_at = _add_looked_at(db, to)
        with (
            workers(db, 1) as at_work,
            producing(db, plan, _ENDLESS, start=0, rate=_RATE) as producer,
            dashboard(db.environ) as site,
        ):
            meter = Meter(conn, at_work, site.pid)
            _wait(_WARM_UP_SECONDS)
            before = meter.read()
            _wait(_ALONE_SECONDS)
            alone = meter.read().since(before)
            tell(f"live: opening {_TABS} tabs")
            mine, *others = (log_in(conn)[""]["Cookie"] for _ in range(_TABS + 1))
            with (
                screen(mine, f"http://127.0.0.1:{site.port}") as shown,
                tabs(site.port, others, [page.format(made[FAILING]) for page in _PAGES]) as opened,
            ):
                _wait(_WARM_UP_SECONDS)
                before, arrivals = meter.read(), Arrivals(to)
                late = [each for _ in range(rounds) for each in _look(db, conn, shown, looked_at)]
                after, delivered = meter.read(), arrivals()
            at_work.check()
            producer.check()
    return _Found(
        late=late,
        answers=[each for tab in opened for each in tab.answers if each.at >= before.at],
        seconds=after.at - before.at,
        delivered=delivered / (after.at - before.at),
        alone=alone,
        watched=after.since(before),
    )


def _add_looked_at(db: Database, to: Receivers) -> UUID:
    """Make the subscription whose deliveries the browser shows."""
    given = {
        "name": _LOOKED_AT, "url": to.url(_LOOKED_AT), "event_types": [f"bench.{_LOOKED_AT}"],
        "rate_limit_per_second": _ROWS_PER_SECOND,
    }  # fmt: skip
    spec = read_spec(given, db.settings.endpoint_rules)
    with db.connect("dashboard") as conn, conn.transaction():
        return add_subscription(conn, db.settings.endpoint_keyring(), spec, actor="bench")[0].id


def _look(db: Database, conn: Connection[Any], shown: Screen, sub: UUID) -> Iterator[float]:
    """Let the rows of one page be delivered; give how late the page showed each, in seconds."""
    events = _publish_rows(db)
    until = time.monotonic() + _ROWS / _ROWS_PER_SECOND + _PATIENCE
    while not _read_delivered(conn, events):  # then all of them are in the list
        _wait_until(until)
    shown.watch(f"/deliveries?sub={sub}")
    missed = _read_delivered(conn, events).keys()
    while len(seen := shown.seen()) < _ROWS:
        _wait_until(until)
    for delivery, at in _read_delivered(conn, events).items():
        if delivery not in missed:
            yield seen[delivery] - at


def _publish_rows(db: Database) -> list[UUID]:
    producer = Producer.of(db.settings)
    with db.connect("producer") as conn, conn.transaction():
        return [
            publish(conn, f"bench.{_LOOKED_AT}", {"row": row}, producer=producer)
            for row in range(_ROWS)
        ]


def _read_delivered(conn: Connection[Any], events: Sequence[UUID]) -> dict[str, float]:
    """Give when each delivery of these events was delivered, in seconds since 1970."""
    rows = conn.execute(
        "SELECT d.id::text, extract(epoch FROM a.created_at)::float8"
        "  FROM webhook_deliveries d JOIN webhook_delivery_attempts a ON a.delivery_id = d.id"
        " WHERE d.event_id = ANY (%s) AND a.state = 'DELIVERED'",
        (events,),
    )
    return dict(rows.fetchall())


def _by_region(found: _Found) -> Iterator[list[object]]:
    """Put the answers together by what was asked for."""
    by_path: dict[str, list[Answer]] = defaultdict(list)
    for answer in found.answers:
        by_path[answer.path].append(answer)
    for path, answers in sorted(by_path.items()):
        same = sum(each.status == HTTPStatus.NOT_MODIFIED for each in answers)
        centiles = statistics.quantiles([each.ms for each in answers], n=20, method="inclusive")
        yield [
            f"`{path}`", len(answers) / found.seconds, f"{same / len(answers):.0%}",
            centiles[9], centiles[18],
        ]  # fmt: skip


def _wait(seconds: float) -> None:
    threading.Event().wait(seconds)


def _wait_until(until: float) -> None:
    if time.monotonic() > until:
        raise BenchmarkError("the page does not show what was delivered")
    _wait(0.5)


if __name__ == "__main__":
    run_alone(measure)
