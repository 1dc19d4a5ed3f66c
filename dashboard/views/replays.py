"""``/replays``: drafting, confirming and following a bulk replay."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
from fencepost.dashboard.presentation import about
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries import explanation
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
    cursors = runtime().cursors()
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
    """Create a draft and ask for confirmation."""
    return bulk_pages.draft(bulk.draft_replay)


@blueprint.get("/replays/<replay_id>")
@requires("viewer")
def show(replay_id: str) -> Response:
    """Show a draft's confirmation form, or a replay's progress."""
    return _show(bulk_pages.find(Replay, replay_id))


@blueprint.get("/_f/replays/<replay_id>/progress")
@requires("viewer")
def progress(replay_id: str) -> Response:
    """Refresh the progress."""
    replay = bulk_pages.find(Replay, replay_id)
    failures = _failures(replay)
    version = (replay, [(each.id, each.current_state, each.last_status) for each in failures])
    context = _context(replay, failures)
    return render_region("replays/show.html", "progress", version=version, **context)


@blueprint.get("/_f/replays/running")
@requires("viewer")
def running() -> Response:
    """Refresh the banner of running replays."""
    nav = Navigation()
    version = [(row.id, row.state, row.requeued, row.skipped) for row in nav.running]
    return render_region("layout.html", "running", version=version, nav=nav, refreshed=True)


@blueprint.get("/_f/replays/<replay_id>/estimate")
@requires("operator")
def estimate_of(replay_id: str) -> Response:
    """Estimate a draft's duration at the rate being typed."""
    parts = bulk.measure_parts(connection(), bulk_pages.find(Replay, replay_id).id)
    try:
        text = estimate(parts.largest, bulk.check_rate(_rate(request.args.get("rate", ""))))
    except InvalidInputError:
        text = ""
    return render_region("replays/_terms.html", "estimate", version=text, estimate=text)


@blueprint.post("/replays/<replay_id>/start")
@requires("operator")
def start(replay_id: str) -> BaseResponse:
    """Start a drafted replay."""
    return bulk_pages.start(Replay, replay_id, _begin, _show)


@blueprint.get("/replays/<replay_id>/confirm/cancel")
@requires("operator")
def confirm_cancel(replay_id: str) -> Response:
    """Ask for confirmation before cancelling."""
    return bulk_pages.confirm_cancel(Replay, replay_id)


@blueprint.post("/replays/<replay_id>/<any(pause, resume, cancel):verb>")
@requires("operator")
def move(replay_id: str, verb: bulk.Move) -> BaseResponse:
    """Pause, resume or cancel a replay."""
    return bulk_pages.move(Replay, replay_id, verb)


def _begin(conn: Connection[Any], replay: Replay, **given: Any) -> Replay:  # noqa: ANN401
    if replay.already_delivered and not request.form.get("again"):
        raise InvalidInputError("again", "Confirm resending the deliveries that already succeeded.")
    return bulk.start_replay(
        conn,
        replay.id,
        rate=_rate(request.form.get("rate", "")),
        newest_first=request.form.get("order") == "newest_first",
        **given,
    )


def _show(
    replay: Replay, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if replay.state != "DRAFT":
        return render("replays/show.html", status=status, **_context(replay, _failures(replay)))
    parts = bulk.measure_parts(connection(), replay.id)
    return bulk_pages.ask(
        replay,
        faults=faults,
        status=status,
        effect=(
            "Each gets a fresh set of attempts and keeps its webhook-id: a receiver that already"
            " processed it will see it again."
        ),
        reasons=explanation.in_words(replay.not_eligible),
        parts=bulk.list_parts(connection(), replay.id, limit=_PARTS_SHOWN),
        part_count=parts.count,
        estimate=""
        if request.form.get("rate")
        else estimate(parts.largest, replay.rate_per_second),
    )


def _context(replay: Replay, failures: Sequence[Delivery]) -> Mapping[str, object]:
    return {
        "replay": replay,
        "scope_in_words": bulk_pages.scope_in_words(replay),
        "failures": failures,
        "left": _time_left(replay),
    }


def _failures(replay: Replay) -> Sequence[Delivery]:
    """Return the current rows of the first deliveries that failed."""
    if not replay.first_failures:
        return []
    places: dict[UUID, int] = {id_: place for place, id_ in enumerate(replay.first_failures)}
    rows = db.session.scalars(select(Delivery).where(Delivery.id.in_(places)))
    return sorted(rows, key=lambda row: places[row.id])


def _rate(text: str) -> float | None:
    if not text.strip():
        return None
    try:
        return float(text)
    except ValueError:
        raise InvalidInputError("rate_per_second", "The rate must be a number.") from None


def estimate(longest: int, rate: float | None) -> str:
    """Estimate the requeueing time from the largest subscription's count and the rate limit."""
    return (
        "requeued immediately, sent as fast as receivers respond"
        if rate is None
        else about(longest / rate)
    )


def _time_left(replay: Replay) -> str | None:
    """Estimate the remaining requeueing time, if possible."""
    if replay.state not in ("RUNNING", "PAUSED") or not replay.remaining:
        return None
    if replay.rate_per_second is not None:
        longest = bulk.measure_parts(connection(), replay.id).longest
        return about(longest / replay.rate_per_second)
    done = replay.requeued + replay.skipped
    if replay.state == "PAUSED" or replay.started_at is None or not done:
        return None
    return about((g.now - replay.started_at).total_seconds() * replay.remaining / done)


@blueprint.get("/replays/new")
@requires("operator")
def new() -> Response:
    """Ask since when failed deliveries should be sent again."""
    return index()


@blueprint.get("/subscriptions/<subscription_id>/backfill")
@requires("operator")
def backfill(subscription_id: str) -> Response:
    """Ask since when a subscription should get the events that it missed."""
    del subscription_id
    return index()
