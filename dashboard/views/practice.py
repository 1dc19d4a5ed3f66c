"""``/practice``: subscribing the practice receiver of ``fencepost up``, and telling it to fail."""

from __future__ import annotations

from typing import Final

from flask import Blueprint, abort, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import runtime
from fencepost.dashboard.ui.htmx import go, is_htmx, render
from fencepost.errors import InvalidInputError
from fencepost.local import practice

blueprint = Blueprint("practice", __name__)

_SUBSCRIPTION: Final = {
    "name": "practice",
    "event_types": [f"{practice.TYPE_PREFIX}*"],
    # Retries are quick, so that a new user can watch them happen.
    "max_attempts": 5,
    "backoff_base_seconds": 2,
    "backoff_cap_seconds": 8,
}


@blueprint.post("/practice/subscription")
@requires("admin")
def subscribe() -> BaseResponse:
    """Subscribe the practice receiver if necessary, and redirect to the publishing form."""
    fields = _SUBSCRIPTION | {"url": practice.url_of(_port())}
    ops.subscriptions.add(ctx, fields, if_exists="keep")
    return _go_to_form()


@blueprint.post("/practice/status")
@requires("operator")
def set_status() -> BaseResponse:
    """Set the HTTP status that the practice receiver returns from now on."""
    port = _port()
    statuses = {str(status): status for status in practice.STATUSES}
    status = statuses.get(request.form.get("status", ""))
    if status is None:
        raise InvalidInputError("status", f"status is one of {', '.join(statuses)}")
    practice.set_status(port, status)
    return render("practice/_switch.html") if is_htmx() else _go_to_form()


def _port() -> int:
    return runtime().settings.practice_port or abort(404)


def _go_to_form() -> BaseResponse:
    return go(url_for("events.new", event_type=f"{practice.TYPE_PREFIX}hello"))
