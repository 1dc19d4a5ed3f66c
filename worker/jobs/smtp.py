"""Sends a message by SMTP, and classifies a rejection as permanent or worth retrying."""

import hmac
import re
import smtplib
import socket
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from email.message import EmailMessage
from functools import cache
from typing import Final, Literal, NamedTuple
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from fencepost.health.messages import OWN_FAILURE_PREFIX
from fencepost.text import escape_to_one_line
from fencepost.trust import default_tls_context

_SMTP_TIMEOUT_SECONDS: Final = 15.0  # how long to wait for each reply of the mail server
_CONFIRM_TIMEOUT_SECONDS: Final = 600.0  # and for the one after the final dot: RFC 5321, 4.5.3.2.6
_LOGGED_IN: Final = (235, 503)
_CHALLENGE: Final = 334
_START_INPUT: Final = 354
_BAD_CREDENTIALS: Final = 535
_TOO_LARGE: Final = 552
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

# These match a whole reply, from its code on.
_SERVER_STATUS_PATTERN: Final = re.compile(
    r"421|454|53[0458]"  # shutting down, throttling, the login
    r"|\d+ [45]\.(1\.[78]|3\.[125]|4\.5|7\.8)\b"  # the sender, the system, congestion, the login
)
_MAILBOX_STATUS_PATTERN: Final = re.compile(r"\d+ [45]\.2\.[12]\b")
_CONTENT_PATTERN: Final = re.compile(
    r"^\d+ [45]\.(6\.\d+|2\.3|3\.4)\b|\b(spam|virus|scan|content|size|too (large|big))",
    re.IGNORECASE,
)
_ACCOUNT_PATTERN: Final = re.compile(
    r"quota|throttl|(rate|sending|daily) ?limit|too many messages|suspended|paused|not verified",
    re.IGNORECASE,
)

_Scope = Literal["server", "recipient", "message"]


class EmailSendFailure(NamedTuple):
    """Why a message was not sent, whether that is permanent, and what the failure concerns."""

    error: str
    is_final: bool = False
    scope: _Scope = "server"


class Lookups:
    """Keeps what is too slow to look up for each message: the authorities and this host's name."""

    def __init__(self) -> None:
        self.tls_context = cache(default_tls_context)
        self.ehlo_name = cache(ehlo_host_name)


class _UnconfirmedError(Exception):
    """The connection broke or timed out after the whole message was sent."""


class _Client(smtplib.SMTP):
    """Waits long for the reply to a message's text, which the server may already have stored."""

    _last_code = 0

    def getreply(self) -> tuple[int, bytes]:
        is_after_text = self._last_code == _START_INPUT
        if self.sock:
            seconds = _CONFIRM_TIMEOUT_SECONDS if is_after_text else _SMTP_TIMEOUT_SECONDS
            self.sock.settimeout(seconds)
        try:
            self._last_code, text = super().getreply()
        except smtplib.SMTPServerDisconnected as fault:
            if is_after_text:
                raise _UnconfirmedError(fault.__context__ or "it hung up") from fault
            raise
        return self._last_code, text


class _TlsClient(_Client, smtplib.SMTP_SSL):
    """The same, with TLS from the start."""


def send_email(
    url: str, message: EmailMessage, *, domain: str, lookups: Lookups | None = None
) -> EmailSendFailure | None:
    """Send over verified TLS, unless the URL turns that off. ``domain`` is the sender's domain."""
    try:
        _connect_and_send(urlsplit(url), message, domain, lookups or Lookups())
    except smtplib.SMTPRecipientsRefused as refused:
        ((code, text),) = refused.recipients.values()
        return _classify_rejection(code, text, "recipient")
    except smtplib.SMTPResponseException as refused:
        # A server can refuse the size as soon as MAIL announces it.
        is_own = isinstance(refused, smtplib.SMTPDataError) or refused.smtp_code == _TOO_LARGE
        scope: _Scope = "message" if is_own else "server"
        return _classify_rejection(refused.smtp_code, refused.smtp_error, scope)
    except _UnconfirmedError as fault:
        return _failure(f"the mail server gave no answer, but may have it: {fault}", "message")
    except smtplib.SMTPNotSupportedError as error:
        return _failure(f"the mail server cannot be used: {error}")
    except (OSError, ValueError) as fault:
        return _failure(f"no connection to the mail server: {fault}")
    return None


def ehlo_host_name(domain: str) -> str:
    """Return the name for EHLO. Servers refuse one that is not fully qualified."""
    name = socket.getfqdn().lower()
    return name if _FQDN_PATTERN.fullmatch(name) and not name.endswith(".arpa") else domain


def _connect_and_send(
    url: SplitResult, message: EmailMessage, domain: str, lookups: Lookups
) -> None:
    host = url.hostname or ""
    name = lookups.ehlo_name(domain)
    server: _Client
    if url.scheme == "smtps":
        context = lookups.tls_context(host)
        server = _TlsClient(
            host, url.port or 465, name, timeout=_SMTP_TIMEOUT_SECONDS, context=context
        )
    else:
        server = _Client(host, url.port or 587, name, timeout=_SMTP_TIMEOUT_SECONDS)
    with closing(server):
        if url.scheme == "smtp" and url.query != "tls=off":
            server.starttls(context=lookups.tls_context(host))
        if url.username:
            _log_in(server, unquote_to_bytes(url.username), unquote_to_bytes(url.password or ""))
        server.send_message(message)
        with suppress(OSError):  # the message is already accepted, so a failed QUIT is harmless
            server.quit()


def _log_in(server: _Client, user: bytes, password: bytes) -> None:
    """Try each mechanism on offer. smtplib's login takes only ASCII, and forgets refusals."""
    server.ehlo_or_helo_if_needed()
    offered = server.esmtp_features.get("auth", "").upper().split()
    mechanisms = [name for name in ("PLAIN", "LOGIN", "CRAM-MD5") if name in offered]
    if not mechanisms:
        raise smtplib.SMTPNotSupportedError("it offers no login by PLAIN, LOGIN or CRAM-MD5")
    refusals: list[tuple[int, bytes]] = []
    try:
        for mechanism in mechanisms:
            code, text = _authenticate(server, mechanism, user, password)
            if code in _LOGGED_IN:
                return
            refusals.append((code, text))
    except smtplib.SMTPServerDisconnected:
        if not refusals:
            raise
    code, text = next((each for each in refusals if each[0] == _BAD_CREDENTIALS), refusals[0])
    raise smtplib.SMTPAuthenticationError(code, text)


def _authenticate(
    server: _Client, mechanism: str, user: bytes, password: bytes
) -> tuple[int, bytes]:
    if mechanism == "PLAIN":
        answers = [b"\0" + user + b"\0" + password]
        code, text = server.docmd("AUTH PLAIN", b64encode(answers[0]).decode())
    else:
        answers = [user, password]
        code, text = server.docmd("AUTH", mechanism)
    if mechanism == "CRAM-MD5" and code == _CHALLENGE:
        answers = [user + b" " + hmac.digest(password, b64decode(text), "md5").hex().encode()]
    while answers and code == _CHALLENGE:
        code, text = server.docmd(b64encode(answers.pop(0)).decode())
    return code, text


def _classify_rejection(code: int, reply: bytes | str, scope: _Scope) -> EmailSendFailure:
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    error = f"the mail server answered {code} {text}"
    if scope == "server":
        return _failure(error)
    enhanced = _ENHANCED_STATUS_PATTERN.match(text)
    if enhanced and enhanced[0] in _BAD_RECIPIENT_STATUS_CODES and str(code).startswith("5"):
        return _failure(error, "recipient", is_final=True)
    return _failure(error, _scope_of(f"{code} {text}", scope))


def _scope_of(reply: str, step: _Scope) -> _Scope:
    """Tell what a refusal concerns. A server may report its own trouble at any step."""
    if _SERVER_STATUS_PATTERN.match(reply):
        return "server"
    if step == "recipient" or _MAILBOX_STATUS_PATTERN.match(reply):
        return "recipient"
    if _CONTENT_PATTERN.search(reply):
        return "message"
    return "server" if reply.startswith("4") or _ACCOUNT_PATTERN.search(reply) else "message"


def _failure(error: str, scope: _Scope = "server", *, is_final: bool = False) -> EmailSendFailure:
    if scope == "message":
        error = OWN_FAILURE_PREFIX + error
    printable = escape_to_one_line(error).encode("ascii", "replace").decode()
    return EmailSendFailure(printable[:_MAX_ERROR_LENGTH], is_final, scope)
