"""``fencepost listen``: forwards new events to a developer's machine, through the HTTP API."""

import base64
import hmac
import json
import re
import signal
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import click

from fencepost import shapes
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.terminal import print_to_stderr, tenant_option
from fencepost.client import ApiError, Fencepost, NoAnswerError
from fencepost.deliveries.customer_wording import REQUEST_PARTLY_READ_MESSAGE
from fencepost.deliveries.masking import CredentialMask, credentials_in_request
from fencepost.deliveries.retry import SUCCESS_STATUSES, SuccessCriteria
from fencepost.errors import InvalidInputError
from fencepost.events import TENANT_WILDCARD
from fencepost.models import AttemptResult, ErrorClass
from fencepost.shapes.convert import format_rfc3339
from fencepost.subscriptions import chat, signing, templates
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS
from fencepost.subscriptions.headers import check_custom_headers
from fencepost.subscriptions.urls import parse_url_allowing_any_host
from fencepost.text import escape_to_one_line, mask_url
from fencepost.worker.transport.forwarding import send_once_to_any_address

EVENT_POLL_INTERVAL_SECONDS: Final = 0.5
RECONNECT_DELAY_SECONDS: Final = 2.0
DEFAULT_FORWARD_TIMEOUT_SECONDS: Final = 15.0
_UNAUTHORIZED_MESSAGE: Final = "the token is unknown, expired or revoked; pass another with --token"
_CONNECTION_REFUSED_MESSAGE: Final = "connection refused; is the server running?"
_MAX_RESPONSE_LINES_SHOWN = 10
_MAX_RESPONSE_CHARS_SHOWN = 1000

_EXTRA_ALLOWED_HEADERS_PATTERN: Final = re.compile(
    r"host|cookie|forwarded|x-forwarded-[\w-]+", re.IGNORECASE
)
"""Headers that subscriptions may not set, but that a server built to run behind a proxy needs."""


def _parse_url_option(
    _ctx: click.Context, _option: click.Parameter, text: str | None
) -> str | None:
    if text is None:
        return None
    url = text.strip()
    if url.partition("/")[0].isdecimal():
        url = f"localhost:{url}"
    if "://" not in url:
        url = f"http://{url}"
    with suppress(ValueError):
        parts = urlsplit(url)
        if (
            parts.scheme in {"http", "https"}
            and parts.port != 0
            and parse_url_allowing_any_host(url).host
        ):
            return url
    raise click.BadParameter("expected a URL such as http://localhost:3000/hooks")


def _parse_header_options(
    _ctx: click.Context, _option: click.Parameter, lines: tuple[str, ...]
) -> dict[str, str]:
    if not all(":" in line for line in lines):
        raise click.BadParameter("expected 'Name: value'")
    pairs = (line.split(":", 1) for line in lines)
    headers = {name.strip(): value.strip() for name, value in pairs}
    # check_custom_headers forbids Host, Cookie and the Forwarded headers, which this command
    # allows. Prefix their names with "-" for the check, so that it still validates their values.
    renamed: dict[str, str] = {}
    for name, value in headers.items():
        checked_name = f"-{name}" if _EXTRA_ALLOWED_HEADERS_PATTERN.fullmatch(name) else name
        renamed[checked_name] = value
    check_custom_headers(renamed)
    return headers


@click.command(
    "listen",
    cls=CommandWithExamples,
    examples=(
        "fencepost listen --forward-to http://localhost:3000/hooks --subscription billing",
        "fencepost listen --forward-to localhost:3000/hooks --tenant acme --event-type 'invoice.*'",
        "fencepost listen --print-secret",
    ),
)
@click.option("--forward-to", metavar="URL", callback=_parse_url_option, help="Your own server.")
@click.option("--subscription", metavar="NAME|ID", help="Forward what this subscription gets.")
@tenant_option("Forward this tenant's events, or with * everyone's. A bound token implies it.")
@click.option("--event-type", "types", metavar="GLOB", multiple=True, help="Only these types.")
@click.option(
    "--url",
    envvar="FENCEPOST_URL",
    show_envvar=True,
    required=True,
    metavar="URL",
    callback=_parse_url_option,
    help="The dashboard.",
)
@click.option(
    "--token",
    envvar="FENCEPOST_TOKEN",
    show_envvar=True,
    required=True,
    help="An API token with the role operator.",
)
@click.option("--secret", help="Sign with this secret instead of one derived from the token.")
@click.option("--print-secret", is_flag=True, help="Print only the signing secret, and exit.")
@click.option(
    "--header",
    "headers",
    metavar="'NAME: VALUE'",
    multiple=True,
    callback=_parse_header_options,
    help="Add a header to each request.",
)
@click.option(
    "--deadline",
    metavar="SECONDS",
    type=click.FloatRange(0.1, 86_400),
    help="Wait this long for a response."
    f"  [default: the subscription's, or {DEFAULT_FORWARD_TIMEOUT_SECONDS:g}]",
)
@click.option("--skip-verify", is_flag=True, help="Accept any TLS certificate from your server.")
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON for each event.")
def listen_command(
    *,
    forward_to: str | None,
    subscription: str | None,
    tenant: str | None,
    types: tuple[str, ...],
    url: str,
    token: str,
    secret: str | None,
    print_secret: bool,
    headers: Mapping[str, str],
    deadline: float | None,
    skip_verify: bool,
    as_json: bool,
) -> None:
    """Forward new events to a server on this machine, and show its responses.

    Requests are filtered, transformed and signed as a worker would, but with a secret of their own.
    Real deliveries are not affected. Without --subscription or --tenant, the events that have no
    tenant are forwarded. It needs only the HTTP API: no database, keys or public address.
    """
    if forward_to is None and not print_secret:
        raise click.UsageError("add --forward-to, such as http://localhost:3000/hooks")
    request: shapes.ListenRequest = {"event_types": list(types) or None, "tenant": tenant}
    if subscription is not None:
        request["subscription"] = subscription
    try:
        client = Fencepost(url, token, retries=0)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--token") from None
    forwarder = EventForwarder(
        forward_to or "", token.strip(), secret, headers, deadline, not skip_verify, as_json
    )
    with client, suppress(KeyboardInterrupt):
        try:
            first_poll = client.listen(**request)
            if print_secret:
                click.echo(forwarder.verification_key(first_poll))
            else:
                # Let SIGINT stop the listener: a shell starts background jobs with SIGINT ignored.
                signal.signal(signal.SIGINT, signal.default_int_handler)
                _forward_events_forever(client, request, first_poll, forwarder)
        except (ApiError, NoAnswerError) as error:
            raise click.ClickException(
                f"{mask_url(url)}: {_describe_api_call_error(error)}"
            ) from None
        except json.JSONDecodeError:
            raise click.ClickException(f"{mask_url(url)} is not Fencepost; check --url") from None


def _forward_events_forever(
    client: Fencepost,
    request: shapes.ListenRequest,
    first_poll: shapes.PollResult,
    forwarder: EventForwarder,
) -> None:
    printed_key = forwarder.verification_key(first_poll)
    _print_ready_message(first_poll, forwarder)
    for poll in _poll_events_forever(client, request, first_poll):
        key = forwarder.verification_key(poll)
        if key != printed_key:
            printed_key = key
            print_to_stderr(f"The signature scheme changed. Verify with {printed_key}")
        for event in poll["data"]:
            forwarder.forward_and_print(event, poll)


def _print_ready_message(first_poll: shapes.PollResult, forwarder: EventForwarder) -> None:
    sub = first_poll["subscription"]
    tenant = first_poll["tenant"]
    if sub:
        subject = f"the deliveries of {sub['name']}"
    elif tenant is None:
        subject = "the events without a tenant"
    else:
        subject = "all events" if tenant == TENANT_WILDCARD else f"the events of tenant {tenant}"
    print_to_stderr(escape_to_one_line(f"Forwarding {subject} to {mask_url(forwarder.url)}"))
    if sub:
        own_header_names = {name.lower() for name in forwarder.headers}
        names = list(sub["headers"])
        if sub["oauth2"]:
            names.append("Authorization")
        if missing := ", ".join(name for name in names if name.lower() not in own_header_names):
            print_to_stderr(
                escape_to_one_line(
                    f"Secret headers are left out; set your own with --header: {missing}"
                )
            )
    key_hint = "your --secret" if forwarder.secret else forwarder.verification_key(first_poll)
    print_to_stderr(f"Ready. Verify signatures with {key_hint} (Ctrl-C to quit)")


def _poll_events_forever(
    client: Fencepost, request: shapes.ListenRequest, poll: shapes.PollResult
) -> Iterator[shapes.PollResult]:
    """Poll the API for new events forever. After an outage, resume from the last cursor."""
    request = request | {"cursor": poll["cursor"]}
    if poll["subscription"]:
        # Poll by the subscription's id, so that renaming the subscription does not end the polling.
        request["subscription"] = poll["subscription"]["id"]
    last_error = None
    while True:
        try:
            poll = client.listen(**request)
        except (ApiError, NoAnswerError) as error:
            if isinstance(error, ApiError) and error.field == "cursor":
                print_to_stderr(
                    "Starting again from now, so events may be missing."
                    f" {_describe_api_call_error(error)}"
                )
                del request["cursor"]
                continue
            if isinstance(error, ApiError) and not _is_temporary_error(error):
                raise
            description = _describe_api_call_error(error)
            if description != last_error:
                last_error = description
                print_to_stderr(f"Waiting for Fencepost: {last_error}")
            threading.Event().wait(RECONNECT_DELAY_SECONDS)
            continue
        if last_error:
            last_error = None
            print_to_stderr("Connected again.")
        request["cursor"] = poll["cursor"]
        yield poll
        if not poll["data"]:
            threading.Event().wait(EVENT_POLL_INTERVAL_SECONDS)


def _is_temporary_error(error: ApiError) -> bool:
    """Return whether to retry. A proxy may return any status while the dashboard restarts."""
    return (
        error.status >= HTTPStatus.INTERNAL_SERVER_ERROR
        or error.status in {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
        or error.code == "http_error"
    )


def _describe_api_call_error(error: ApiError | NoAnswerError) -> str:
    if isinstance(error, ApiError):
        if error.status == HTTPStatus.UNAUTHORIZED:
            return _UNAUTHORIZED_MESSAGE
        return escape_to_one_line(str(error))
    inner: BaseException = error
    while cause := inner.__cause__ or inner.__context__:
        inner = cause
    if isinstance(inner, ConnectionRefusedError):
        return _CONNECTION_REFUSED_MESSAGE
    return escape_to_one_line(str(inner) or type(inner).__name__)


@dataclass(frozen=True, slots=True)
class EventForwarder:
    """Signs and sends requests one at a time, and prints the outcome of each."""

    url: str
    token: str = field(repr=False)
    secret: str | None = field(repr=False)
    headers: Mapping[str, str] = field(repr=False)
    deadline: float | None
    verify: bool
    as_json: bool

    def verification_key(self, poll: shapes.PollResult) -> str:
        """Return the secret or public key that the receiver verifies signatures with."""
        scheme = _read_signature_settings(poll).scheme
        return signing.derive_verification_key(self._signing_secret(scheme), scheme)

    def _signing_secret(self, scheme: str) -> str:
        if self.secret is not None:
            try:
                return signing.parse_signing_secret(self.secret, scheme)
            except InvalidInputError as error:
                raise click.BadParameter(str(error), param_hint="--secret") from None
        prefix = "whsk_" if scheme == "ed25519" else "whsec_"
        key = hmac.digest(self.token.encode(), f"fencepost.listen.{prefix}".encode(), "sha256")
        return prefix + base64.b64encode(key).decode()

    def forward_and_print(self, event: shapes.PolledEvent, poll: shapes.PollResult) -> None:
        """Forward an event if it has a body to send, and print its outcome."""
        at = datetime.now(UTC)
        reply = None
        outcome = str(event["outcome"])
        message = event["message"]
        if event["body"] is not None:
            reply = self._sign_and_send(event, base64.b64decode(event["body"]["body_base64"]), poll)
            is_success, message = _apply_success_criteria(reply, poll["subscription"])
            outcome = "delivered" if is_success else "failed"
        text = self._masked_body_text(reply) if reply and outcome == "failed" else None
        line: dict[str, Any] = {
            "at": format_rfc3339(at),
            "event_id": event["event_id"],
            "event_type": event["event_type"],
            "outcome": outcome,
            "status": reply and reply.status,
            "latency_ms": reply and reply.latency_ms,
            "message": message,
            "response": text or None,
        }
        if self.as_json:
            click.echo(json.dumps(line))
        else:
            _print_forwarding_outcome(at, line)

    def _masked_body_text(self, reply: AttemptResult) -> str:
        headers = [(name, value) for name, value in self.headers.items() if name.lower() != "host"]
        mask = CredentialMask(credentials_in_request(self.url, headers))
        return mask.mask_bytes(reply.body, is_cut=reply.body_truncated).decode(errors="replace")

    def _sign_and_send(
        self, event: shapes.PolledEvent, body: bytes, poll: shapes.PollResult
    ) -> AttemptResult:
        sub = poll["subscription"]
        signature = _read_signature_settings(poll)
        now = int(time.time())
        secrets = [self._signing_secret(signature.scheme)]
        signed = signature.sign(secrets, message_id=event["event_id"], timestamp=now, body=body)
        # Without a subscription, the server leaves out the options that have their default.
        options: Mapping[str, Any] = sub or poll.get("signature", {})
        templated = templates.render_headers(
            options.get("header_templates", ()),
            event.get("header_parts", {}),
            timestamp=now,
            signer=templates.SigningSecretsAndBody(secrets, body),
        )
        headers = {
            **event["headers"],
            **dict(templated),
            **self.headers,
            "webhook-timestamp": str(now),
            **dict(signed),
        }
        deadline = (
            self.deadline or (sub and sub["deadline_seconds"]) or DEFAULT_FORWARD_TIMEOUT_SECONDS
        )
        statuses = sub["success_statuses"] if sub else ()
        reply = send_once_to_any_address(
            self.url,
            headers,
            body,
            deadline=deadline,
            verify=self.verify,
            success_statuses=statuses,
            method=options.get("http_method", DEFAULT_CONVENTIONS.http_method),
        )
        if reply.error is ErrorClass.TIMEOUT and REQUEST_PARTLY_READ_MESSAGE not in str(
            reply.message
        ):
            reply.message = f"no response within {deadline:g} s"
        elif reply.error is ErrorClass.CONNECT and "refused" in str(reply.message):
            reply.message = _CONNECTION_REFUSED_MESSAGE
        return reply


def _read_signature_settings(poll: shapes.PollResult) -> signing.SignatureFormat:
    return signing.signature_format_from_fields(poll["subscription"] or poll.get("signature", {}))


def _apply_success_criteria(
    reply: AttemptResult, sub: shapes.Subscription | None
) -> tuple[bool, str | None]:
    """Return whether a worker would count the response as a success, and any explanation."""
    if reply.status is None:
        return False, reply.message
    rules = SuccessCriteria()
    if sub:
        texts = sub["success_text"], sub["failure_text"]
        is_chat = sub["transform"] in chat.BODY_TEMPLATES and not any(texts)
        body_check = chat.response_reports_failure if is_chat else None
        rules = SuccessCriteria(sub["success_statuses"], *texts, body_check)
    if reply.status not in {*SUCCESS_STATUSES, *rules.statuses}:
        return False, None
    objection = rules.why_not_successful(reply)
    return objection is None, objection or reply.message


def _print_forwarding_outcome(at: datetime, line: Mapping[str, Any]) -> None:
    outcome = line["outcome"]
    message = line["message"]
    if outcome == "filtered":
        message = f"{message} is false"
    colour = {"delivered": "green", "filtered": "yellow"}.get(outcome, "red")
    latency = "" if line["latency_ms"] is None else f"{line['latency_ms']} ms"
    parts = [
        f"{at.astimezone():%H:%M:%S}",
        escape_to_one_line(f"{line['event_type']}  {line['event_id']}"),
        click.style(escape_to_one_line(str(line["status"] or outcome)), fg=colour),
        latency,
        escape_to_one_line(message or ""),
    ]
    click.echo("  ".join(filter(None, parts)))
    text = (line["response"] or "").strip()
    response_lines = text[:_MAX_RESPONSE_CHARS_SHOWN].splitlines()
    if len(text) > _MAX_RESPONSE_CHARS_SHOWN or len(response_lines) > _MAX_RESPONSE_LINES_SHOWN:
        response_lines[_MAX_RESPONSE_LINES_SHOWN:] = ["..."]
    for response_line in response_lines:
        click.echo(f"    {escape_to_one_line(response_line)}")
