"""Sends the queued e-mail. A worker imports this module only if it has a mail server."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from email.headerregistry import Address
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import format_datetime
from typing import Final
from urllib.parse import quote

import psycopg
from jinja2 import Environment, FileSystemLoader, select_autoescape

from fencepost.errors import DatabaseUnavailableError
from fencepost.health.messages import most_urgent, urgency
from fencepost.resources import resource_path
from fencepost.settings import Settings
from fencepost.store.health import mail
from fencepost.store.health.mail import QueuedMessage
from fencepost.text import escape_to_one_line, tenant_label
from fencepost.worker.jobs import USUAL_PAUSE, smtp
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

IDLE_POLL_SECONDS: Final = 5.0
_MAX_NOTICES_PER_EMAIL: Final = 50
_MAX_SUBJECT_LENGTH: Final = 200
_DEFAULT_ACCENT_COLOR: Final = "#0b5fd0"

_jinja_environment: Final = Environment(
    loader=FileSystemLoader(resource_path("templates") / "mail"),
    autoescape=select_autoescape(),
    trim_blocks=True,
    lstrip_blocks=True,
)


class SendMailStep:
    """The step that sends queued e-mails, one at a time. Each e-mail is sent at least once.

    The server can take minutes over a tenant's message, so a worker runs a second step with
    ``only_operators``.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        settings: Settings,
        *,
        environment: str | None = None,
        only_operators: bool = False,
    ) -> None:
        self._db = db
        self._environment = environment
        self._settings = settings
        self._only_operators = only_operators
        self._lookups = smtp.Lookups()

    def __call__(self) -> float:
        """Send the next message that is due."""
        with self._db.borrow() as conn:
            queued_mail = mail.claim_message(
                conn, self._environment, only_operators=self._only_operators
            )
            if queued_mail is None:
                return USUAL_PAUSE
            if not self._is_recipient_subscribed(queued_mail):
                mail.delete_message(conn, queued_mail)
                return 0
        settings = self._settings
        domain = settings.mail_from.rpartition("@")[2]
        url = settings.smtp_url or ""
        message = compose_email(queued_mail, settings)
        with self._keep_lease(queued_mail):
            failure = smtp.send_email(url, message, domain=domain, lookups=self._lookups)
        error, is_final, scope = failure or (None, True, None)
        if error:
            log.warning(
                "mail.failed id=%s attempt=%d error=%r", queued_mail.id, queued_mail.attempts, error
            )
        with self._db.borrow() as conn:
            mail.record_send_outcome(conn, queued_mail, error, is_final=is_final)
        if scope != "server":
            return 0
        self._lookups = smtp.Lookups()  # the repair may be a new authority or host name
        return USUAL_PAUSE

    @contextmanager
    def _keep_lease(self, queued_mail: QueuedMessage) -> Iterator[None]:
        is_done = threading.Event()

        def renew() -> None:
            while not is_done.wait(mail.LEASE_RENEWAL_SECONDS):
                try:
                    with self._db.borrow() as conn:
                        mail.renew_lease(conn, queued_mail)
                except (DatabaseUnavailableError, psycopg.Error) as error:
                    log.warning("mail.not_renewed id=%s error=%r", queued_mail.id, error)

        thread = threading.Thread(target=renew, name="mail lease", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_done.set()
            thread.join()

    def _is_recipient_subscribed(self, queued_mail: QueuedMessage) -> bool:
        if queued_mail.tenant or queued_mail.is_test:
            return queued_mail.is_wanted
        return queued_mail.recipient in self._settings.alert_emails


def compose_email(queued_mail: QueuedMessage, settings: Settings) -> EmailMessage:
    """Write a message in plain text and HTML. A retry has the same Message-ID."""
    name = (
        settings.portal_name if queued_mail.tenant else f"Fencepost {settings.environment}".strip()
    )
    shown = most_urgent(queued_mail.items, _MAX_NOTICES_PER_EMAIL)
    headline_item = max(shown, key=urgency)
    subject = escape_to_one_line(headline_item["title"])[:_MAX_SUBJECT_LENGTH]
    account = queued_mail.tenant and tenant_label(queued_mail.tenant, queued_mail.tenant_name)
    if account:  # one person may be the contact of several
        subject = f"[{escape_to_one_line(account)}] {subject}"
    if queued_mail.items[1:]:
        subject += f" (and {len(queued_mail.items) - 1} more)"
    message = EmailMessage(SMTP.clone(cte_type="7bit"))
    message["From"] = Address(escape_to_one_line(name), addr_spec=settings.mail_from)
    message["To"] = queued_mail.recipient
    # Break up "=?" in the subject: it starts an RFC 2047 encoded word, which could inject line
    # breaks into the header.
    message["Subject"] = subject.replace("=?", "= ?")
    message["Date"] = format_datetime(queued_mail.created_at)
    message["Message-ID"] = f"<{queued_mail.id}@{settings.mail_from.rpartition('@')[2]}>"
    message["Auto-Submitted"] = "auto-generated"
    context = {
        "name": name,
        "account": account,
        "is_test": queued_mail.is_test,
        "items": shown,
        "more": len(queued_mail.items) - len(shown),
        "link": queued_mail.tenant
        and settings.portal_page.replace("{tenant}", quote(queued_mail.tenant, safe="")),
        "dashboard_url": settings.dashboard_url,
        "logo": queued_mail.tenant and "://" in settings.portal_logo and settings.portal_logo,
        "accent": (queued_mail.tenant and settings.portal_accent) or _DEFAULT_ACCENT_COLOR,
    }
    message.set_content(_jinja_environment.get_template("message.txt").render(context))
    message.add_alternative(_jinja_environment.get_template("message.html").render(context), "html")
    return message
