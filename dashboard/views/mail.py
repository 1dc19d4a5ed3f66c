"""E-mail: what has not been sent, a test message with its result, and the portal's tick."""

from datetime import timedelta
from typing import Final

from flask import Blueprint, Response, g, make_response, render_template, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import portal_only, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.errors import http_status_for_error
from fencepost.dashboard.ui.htmx import (
    is_htmx_fragment_request,
    redirect_after_post,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.dashboard.ui.refusals import REFUSALS, faults_of
from fencepost.errors import ConflictError, NotFoundError
from fencepost.health.messages import NOT_CONFIRMED_YET_MESSAGE, NOT_SENT_YET_MESSAGE
from fencepost.operations.context import ALERT_ADDRESS_ROLE

blueprint = Blueprint("mail", __name__)

_TEST_MAIL_LATE_AFTER: Final = timedelta(seconds=20)
_MAX_UNSENT_MAILS_SHOWN: Final = 50


@blueprint.get("/settings/mail")
@requires_role(ALERT_ADDRESS_ROLE)
def index() -> Response:
    """List the unsent messages, and ask for the address of a test message."""
    return _render_mail_page(recipient=next(iter(ctx.settings.alert_emails), ""))


@blueprint.post("/settings/mail")
@requires_role(ALERT_ADDRESS_ROLE)
def send_test() -> BaseResponse:
    """Queue a test email, and redirect to its status."""
    recipient = request.form.get("recipient", "")
    try:
        message = ops.mail.queue_test_mail(ctx, recipient)
    except REFUSALS as error:
        status = http_status_for_error(error)
        return _render_mail_page(status=status, recipient=recipient, faults=faults_of(error))
    return redirect_after_post(url_for(".show_test", mail_id=message.id))


@blueprint.get("/settings/mail/<mail_id>")
@requires_role(ALERT_ADDRESS_ROLE)
def show_test(mail_id: str) -> Response:
    """Show a test email's status. The page polls until a worker has tried to send it."""
    message = ops.mail.read_test_mail_status(ctx, parse_path_id(mail_id, "test message"))
    state: str = message.state
    if state == "waiting" and message.attempts:
        state = "sending"
    elif state == "waiting" and g.now - message.created_at > _TEST_MAIL_LATE_AFTER:
        state = "late"
    if is_htmx_fragment_request() and request.args.get("shown") == state:
        # The status is unchanged, so send nothing: screen readers would repeat replaced text.
        return Response(status=204)
    return _render_mail_page(
        recipient=message.recipient,
        message=message,
        state=state,
        not_confirmed=NOT_CONFIRMED_YET_MESSAGE,
        not_taken=NOT_SENT_YET_MESSAGE,
    )


def _render_mail_page(*, status: int = 200, **context: object) -> Response:
    return render_page_or_fragment(
        "settings/mail.html",
        status=status,
        unsent=ops.mail.list_unsent_mail(ctx, limit=_MAX_UNSENT_MAILS_SHOWN),
        max_unsent=_MAX_UNSENT_MAILS_SHOWN,
        **context,
    )


@blueprint.post("/own-mail")
@portal_only
@requires_role("operator")
def choose_own_mail() -> BaseResponse:
    """Start or stop the tenant's e-mail to the address in the portal's link."""
    guest = g.actor.guest
    if guest.mail is None:
        raise NotFoundError("E-mail is not offered here.")
    is_wanted = "wanted" in request.form
    state, fault = "on" if is_wanted else "off", None
    try:
        ops.tenants.set_portal_contact(ctx, guest, is_wanted=is_wanted)
    except ConflictError as error:
        if not is_htmx_fragment_request():
            raise
        state, fault = "off", str(error)
    if not is_htmx_fragment_request():
        return redirect_after_post(url_for("subscriptions.index"))
    return make_response(
        render_template("subscriptions/_mail.html", state=state, fault=fault, is_saved=True)
    )
