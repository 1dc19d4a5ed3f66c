"""The e-mail queue, and the test message, which a worker sends since only it has the server."""

from __future__ import annotations

from uuid import UUID

from fencepost.errors import InvalidInputError
from fencepost.health.messages import MailSendingStatus
from fencepost.operations.context import OperationContext
from fencepost.settings.values import parse_mail_address
from fencepost.store.health import mail
from fencepost.store.history.audit import log_single_object_action


def queue_test_mail(ctx: OperationContext, recipient: str) -> MailSendingStatus:
    """Queue a test e-mail. Raises InvalidInputError for an invalid address."""
    try:
        address = parse_mail_address(recipient.strip())
    except ValueError:
        address = ""
    if not address:
        raise InvalidInputError("recipient", "Enter one e-mail address, such as ops@example.com.")
    ctx.switch_to_owner_node()
    with ctx.audited_transaction("mail.test") as (conn, actor):
        id_ = mail.queue_test_message(conn, address)
        log_single_object_action(conn, actor, "mail.test", id_, {"recipient": address})
        return mail.read_test_message_status(conn, id_)


def read_test_mail_status(ctx: OperationContext, id_: UUID) -> MailSendingStatus:
    """Return the status of a test e-mail, or raise NotFoundError."""
    ctx.switch_to_owner_node()
    return mail.read_test_message_status(ctx.conn, id_)


def list_unsent_mail(ctx: OperationContext, *, limit: int) -> list[MailSendingStatus]:
    """List the newest messages of all nodes that are waiting or have failed."""
    by_node = ctx.run_on_each_node(lambda conn: mail.list_unsent_messages(conn, limit))
    messages = [message for of_node in by_node for message in of_node]
    return sorted(messages, key=lambda message: message.created_at, reverse=True)[:limit]
