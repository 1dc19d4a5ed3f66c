"""``/practice``: subscribing the practice receiver of ``fencepost up``, and telling it to fail."""

from typing import Final

from flask import Blueprint, abort, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.htmx import (
    is_htmx_fragment_request,
    redirect_after_post,
    render_page_or_fragment,
)
from fencepost.errors import InvalidInputError
from fencepost.local import practice

blueprint = Blueprint("practice", __name__)

_PRACTICE_SUBSCRIPTION_CONFIG: Final = {
    "name": "practice",
    "event_types": [f"{practice.EVENT_TYPE_PREFIX}*"],
    # Retries are quick, so that a new user can watch them happen.
    "max_attempts": 5,
    "backoff_base_seconds": 2,
    "backoff_cap_seconds": 8,
}


@blueprint.post("/practice/subscription")
@requires_role("admin")
def subscribe() -> BaseResponse:
    """Subscribe the practice receiver if necessary, and redirect to the publishing form."""
    fields = _PRACTICE_SUBSCRIPTION_CONFIG | {"url": practice.receiver_url(_practice_port_or_404())}
    ops.subscriptions.create_subscription(ctx, fields, if_exists="keep")
    return _redirect_to_publish_form()


@blueprint.post("/practice/status")
@requires_role("operator")
def set_response_status() -> BaseResponse:
    """Set the HTTP status that the practice receiver returns from now on."""
    port = _practice_port_or_404()
    statuses = {str(status): status for status in practice.OUTCOME_BY_HTTP_STATUS}
    status = statuses.get(request.form.get("status", ""))
    if status is None:
        raise InvalidInputError("status", f"status is one of {', '.join(statuses)}")
    practice.set_response_status(port, status)
    if is_htmx_fragment_request():
        return render_page_or_fragment("practice/_switch.html")
    return _redirect_to_publish_form()


def _practice_port_or_404() -> int:
    return process_services().settings.practice_port or abort(404)


def _redirect_to_publish_form() -> BaseResponse:
    return redirect_after_post(
        url_for("events.new", event_type=f"{practice.EVENT_TYPE_PREFIX}hello")
    )
