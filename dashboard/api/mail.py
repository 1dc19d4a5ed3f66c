"""Test emails, which check that the workers can send through their mail server."""

from typing import Any

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body
from fencepost.dashboard.api.responses import CreatedResponse, location_header
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.operations.context import ALERT_ADDRESS_ROLE
from fencepost.shapes import convert


@blueprint.post("/mail/tests")
@requires_role(ALERT_ADDRESS_ROLE)
@accepts_json_body(shapes.NewTestMail)
def send_test_mail(body: dict[str, Any]) -> CreatedResponse[shapes.TestMail]:
    """Queue a test message. A worker that has a mail server tries it once, within seconds."""
    message = ops.mail.queue_test_mail(ctx, body["recipient"])
    document = convert.json_from_attributes(shapes.TestMail, message)
    return document, 201, location_header(f"/api/v1/mail/tests/{message.id}")


@blueprint.get("/mail/tests/<mail_id>")
@requires_role(ALERT_ADDRESS_ROLE)
def read_test_mail(mail_id: str) -> shapes.TestMail:
    """Get what has become of a test message."""
    message = ops.mail.read_test_mail_status(ctx, parse_path_id(mail_id, "test message"))
    return convert.json_from_attributes(shapes.TestMail, message)
