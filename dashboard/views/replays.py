"""``/replays``: drafts with exact counts, the question before the start, and the progress after."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request
from psycopg import Connection
from sqlalchemy import select
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import bulk_pages
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import render, render_region
from fencepost.dashboard.layout import Navigation
from fencepost.dashboard.models import Delivery, db
from fencepost.dashboard.names import read_id
from fencepost.dashboard.presentation import about
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries import explanation
from fencepost.deliveries.filters import Cursors
from fencepost.deliveries.models import Replay
from fencepost.errors import InvalidInputError
from fencepost.store import bulk

blueprint = Blueprint("replays", __name__)

_PARTS_SHOWN: Final = 8
_SCOPE: Final = "replays"


@blueprint.get("/replays")
@requires("viewer")
def index() -> Response:
    """List replays, newest first."""
    cursors = Cursors(runtime().secret)
    page = bulk.list_started(
        connection(),
        Replay,
        after=cursors.read(request.args.get("after") or None, scope=_SCOPE, field="after"),
        before=cursors.read(request.args.get("before") or None, scope=_SCOPE, field="before"),
    )
    return render(
        "replays/list.html",
        rows=page.rows,
        words={row.id: bulk_pages.scope_in_words(row) for row in page.rows},
        next=cursors.write(page.next, scope=_SCOPE),
        prev=cursors.write(page.prev, scope=_SCOPE),
    )


@blueprint.post("/replays")
@requires("operator")
def draft() -> BaseResponse:
    """Fix what would be sent again, count it exactly, and ask."""
    return bulk_pages.draft(bulk.draft_replay)


@blueprint.get("/replays/<replay_id>")
@requires("viewer")
def show(replay_id: str) -> Response:
    """Show a draft's question, or a replay's progress."""
    return _show(bulk_pages.find(Replay, replay_id))


@blueprint.get("/_f/replays/<replay_id>/progress")
@requires("viewer")
def progress(replay_id: str) -> Response:
    """Refresh the progress."""
    found = bulk_pages.find(Replay, replay_id)
    failures = _failures(found)
    version = (found, [(each.id, each.current_state, each.last_status) for each in failures])
    context = _context(found, failures)
    return render_region("replays/show.html", "progress", version=version, **context)


@blueprint.get("/_f/replays/running")
@requires("viewer")
def running() -> Response:
    """Refresh the bar of running replays that every page has."""
    nav = Navigation()
    version = [(row.id, row.state, row.requeued, row.skipped) for row in nav.running]
    return render_region("layout.html", "running", version=version, nav=nav, refreshed=True)


@blueprint.get("/_f/replays/<replay_id>/estimate")
@requires("operator")
def estimate_of(replay_id: str) -> Response:
    """Say how long a draft would take at the rate that is being typed."""
    parts = bulk.measure_parts(connection(), read_id(replay_id, "replay"))
    try:
        told = estimate(parts.largest, bulk.check_rate(_rate(request.args.get("rate", ""))))
    except InvalidInputError:
        told = ""
    return render_region("replays/_terms.html", "estimate", version=told, estimate=told)


@blueprint.post("/replays/<replay_id>/start")
@requires("operator")
def start(replay_id: str) -> BaseResponse:
    """Start it: what is sent again is the draft's scope, whatever the form says."""
    return bulk_pages.start(Replay, replay_id, _begin, _show)


@blueprint.get("/replays/<replay_id>/confirm/cancel")
@requires("operator")
def confirm_cancel(replay_id: str) -> Response:
    """Ask before a replay is ended."""
    return bulk_pages.confirm_cancel(Replay, replay_id)


@blueprint.post("/replays/<replay_id>/<any(pause, resume, cancel):verb>")
@requires("operator")
def move(replay_id: str, verb: bulk.Move) -> BaseResponse:
    """Pause it, go on with it, or end it."""
    return bulk_pages.move(Replay, replay_id, verb)


def _begin(conn: Connection[Any], found: Replay, **given: Any) -> Replay:  # noqa: ANN401
    if found.already_delivered and not request.form.get("again"):
        raise InvalidInputError("again", "Tick this: some were delivered already.")
    return bulk.start_replay(
        conn,
        found.id,
        rate=_rate(request.form.get("rate", "")),
        newest_first=request.form.get("order") == "newest_first",
        **given,
    )


def _show(found: Replay, *, faults: Mapping[str, str] | None = None, status: int = 200) -> Response:
    if found.state != "DRAFT":
        failures = _failures(found)
        return render("replays/show.html", status=status, **_context(found, failures))
    parts = bulk.measure_parts(connection(), found.id)
    return bulk_pages.ask(
        found,
        faults=faults,
        status=status,
        effect=(
            "Each gets a fresh budget of attempts and keeps its webhook-id: a receiver that already"
            " acted on it will see it again."
        ),
        reasons=explanation.in_words(found.not_eligible),
        parts=bulk.list_parts(connection(), found.id, limit=_PARTS_SHOWN),
        part_count=parts.count,
        estimate="" if request.form.get("rate") else estimate(parts.largest, found.rate_per_second),
    )


def _context(found: Replay, failures: Sequence[Delivery]) -> Mapping[str, object]:
    return {
        "replay": found,
        "scope_in_words": bulk_pages.scope_in_words(found),
        "failures": failures,
        "left": _time_left(found),
    }


def _failures(found: Replay) -> Sequence[Delivery]:
    """Give the first deliveries whose attempts failed, as they are now."""
    if not found.first_failures:
        return []
    places: dict[UUID, int] = {id_: place for place, id_ in enumerate(found.first_failures)}
    rows = db.session.scalars(select(Delivery).where(Delivery.id.in_(places)))
    return sorted(rows, key=lambda row: places[row.id])


def _time_left(found: Replay) -> str | None:
    if found.state not in ("RUNNING", "PAUSED"):
        return None
    return time_left(found, bulk.measure_parts(connection(), found.id).longest, g.now)


def _rate(text: str) -> float | None:
    if not text.strip():
        return None
    try:
        return float(text)
    except ValueError:
        raise InvalidInputError("rate_per_second", "The rate must be a number.") from None


# How long a bulk replay takes, in words.


def estimate(longest: int, rate: float | None) -> str:
    """Say how long requeueing takes.

    Args:
        longest: deliveries of the subscription with the most of them.
        rate: per second, to each subscription; None: as fast as it goes.
    """
    return "at once, sent as fast as receivers answer" if rate is None else about(longest / rate)


def time_left(found: Replay, longest: int, now: datetime) -> str | None:
    """Say how long requeueing goes on; None: nobody can tell.

    Args:
        found: the replay.
        longest: what of any subscription is still to be requeued.
        now: the database's clock.
    """
    if found.state not in ("RUNNING", "PAUSED") or not found.remaining:
        return None
    if found.rate_per_second is not None:
        return about(longest / found.rate_per_second)
    done = found.requeued + found.skipped
    if found.state == "PAUSED" or found.started_at is None or not done:
        return None
    return about((now - found.started_at).total_seconds() * found.remaining / done)
