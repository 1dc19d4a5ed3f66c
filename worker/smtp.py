"""Sends a message by SMTP, and classifies a rejection as permanent or worth retrying."""

from __future__ import annotations

import re
import smtplib
import socket
from contextlib import closing, suppress
from email.message import EmailMessage
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from fencepost.text import escape_to_one_line
from fencepost.trust import default_tls_context

_SMTP_TIMEOUT_SECONDS: Final = 15.0  # how long to wait for each reply of the mail server
_MAX_ERROR_LENGTH: Final = 300
_FQDN_PATTERN: Final = re.compile(
    r"(?!localhost\.)([a-z0-9-]+\.)+[a-z][a-z0-9-]*(?<!\.localdomain)"
)
_ENHANCED_STATUS_PATTERN: Final = re.compile(r"5\.\d{1,3}\.\d{1,3}\b")
_BAD_RECIPIENT_STATUS_CODES: Final = frozenset(
    {"5.1.1", "5.1.2", "5.1.3", "5.1.4", "5.1.6", "5.1.10", "5.2.1"}
)
"""Enhanced status codes (RFC 3463, 7505) for an unknown, moved or disabled mailbox or domain.

Only these are permanent. An operator can fix any other rejection: relaying, the login, the sender's
address, a size or a quota. A reply without an enhanced code is retried, because 550 and 553 can
also mean that relaying is denied.
"""


class EmailSendFailure(NamedTuple):
    """Why a message was not sent, and whether the failure is permanent."""

    error: str
    is_final: bool = False


def send_email(url: str, message: EmailMessage, *, domain: str) -> EmailSendFailure | None:
    """Send over verified TLS, unless the URL turns that off. ``domain`` is the sender's domain."""
    try:
        _connect_and_send(url, message, ehlo_host_name(domain))
    except smtplib.SMTPRecipientsRefused as refused:
        ((code, text),) = refused.recipients.values()
        return _classify_rejection(code, text, knows_recipient=True)
    except smtplib.SMTPResponseException as refused:
        knows_recipient = isinstance(refused, smtplib.SMTPDataError)
        return _classify_rejection(
            refused.smtp_code, refused.smtp_error, knows_recipient=knows_recipient
        )
    except smtplib.SMTPNotSupportedError as error:
        return EmailSendFailure(_printable_ascii_error(f"the mail server cannot be used: {error}"))
    except (OSError, UnicodeError) as fault:
        return EmailSendFailure(
            _printable_ascii_error(f"no connection to the mail server: {fault}")
        )
    return None


def ehlo_host_name(domain: str) -> str:
    """Return the name for EHLO. Servers refuse one that is not fully qualified."""
    name = socket.getfqdn().lower()
    return name if _FQDN_PATTERN.fullmatch(name) and not name.endswith(".arpa") else domain


def _connect_and_send(url: str, message: EmailMessage, ehlo_name: str) -> None:
    parts = urlsplit(url)
    host = parts.hostname or ""
    context = default_tls_context(host)
    server: smtplib.SMTP
    if parts.scheme == "smtps":
        server = smtplib.SMTP_SSL(
            host, parts.port or 465, ehlo_name, timeout=_SMTP_TIMEOUT_SECONDS, context=context
        )
    else:
        server = smtplib.SMTP(host, parts.port or 587, ehlo_name, timeout=_SMTP_TIMEOUT_SECONDS)
    with closing(server):
        if parts.scheme == "smtp" and parts.query != "tls=off":
            server.starttls(context=context)
        if parts.username:
            server.login(unquote(parts.username), unquote(parts.password or ""))
        server.send_message(message)
        with suppress(OSError):  # the message is already accepted, so a failed QUIT is harmless
            server.quit()


def _classify_rejection(
    code: int, reply: bytes | str, *, knows_recipient: bool
) -> EmailSendFailure:
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    enhanced = _ENHANCED_STATUS_PATTERN.match(text)
    is_bad_recipient = enhanced is not None and enhanced[0] in _BAD_RECIPIENT_STATUS_CODES
    is_final = knows_recipient and is_bad_recipient and str(code).startswith("5")
    return EmailSendFailure(
        _printable_ascii_error(f"the mail server answered {code} {text}"), is_final
    )


def _printable_ascii_error(text: str) -> str:
    return escape_to_one_line(text).encode("ascii", "replace").decode()[:_MAX_ERROR_LENGTH]
