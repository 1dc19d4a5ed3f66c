"""The e-mail queue, and the test message, which a worker sends since only it has the server."""

from dataclasses import replace
from datetime import datetime
from typing import Final
from uuid import UUID

from fencepost.errors import InvalidInputError
from fencepost.health.messages import MailSendingStatus
from fencepost.operations.context import OperationContext
from fencepost.settings.values import parse_mail_address
from fencepost.store.health import mail
from fencepost.store.history.audit import log_single_object_action

_HIDDEN_RECIPIENT: Final = "the operators"
_HIDDEN_ERROR: Final = "an admin can see why, under Settings, E-mail"


def queue_test_mail(ctx: OperationContext, recipient: str) -> MailSendingStatus:
    """Queue a test e-mail. Raises InvalidInputError for an invalid address."""
    try:
        address = parse_mail_address(recipient.strip())
    except ValueError:
        address = ""
    if not address:
        raise InvalidInputError("recipient", "Enter one e-mail address, such as ops@example.com.")
    with ctx.audited_transaction("mail.test") as (conn, actor):
        id_ = mail.queue_test_message(conn, address)
        log_single_object_action(conn, actor, "mail.test", id_, {"recipient": address})
        return mail.read_test_message_status(conn, id_)


def read_test_mail_status(ctx: OperationContext, id_: UUID) -> MailSendingStatus:
    """Return the status of a test e-mail, or raise NotFoundError."""
    return mail.read_test_message_status(ctx.conn, id_)


def list_unsent_mail(ctx: OperationContext, *, limit: int) -> list[MailSendingStatus]:
    """List the newest messages that wait or have failed, the operators' first."""
    return mail.list_unsent_messages(ctx.conn, limit)


def list_mail_about_incident(
    ctx: OperationContext, incident_id: UUID, tenant: str | None, since: datetime
) -> list[MailSendingStatus]:
    """List the messages about an incident, as the caller may see them."""
    messages = mail.list_mail_about_incident(ctx.conn, incident_id, tenant, since)
    if ctx.caller.may_see_alert_addresses:
        return messages
    # A tenant's addresses stay: whoever can read them here can read them on the tenant too.
    return [message if message.tenant else _without_alert_address(message) for message in messages]


def _without_alert_address(message: MailSendingStatus) -> MailSendingStatus:
    """Hide the recipient, and the error too, since mail servers quote the address in any form."""
    error = message.last_error and _HIDDEN_ERROR
    return replace(message, recipient=_HIDDEN_RECIPIENT, last_error=error)
