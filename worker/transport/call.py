"""The state of one request in flight, and of the connection that carries it."""

import select
import socket
from collections.abc import Callable
from enum import Enum, StrEnum, auto
from functools import lru_cache
from math import inf
from time import monotonic
from typing import Final, Protocol
from urllib.parse import urlsplit

import urllib3.util  # noqa: F401 - or check_url would import it while we send

from fencepost.deliveries.customer_wording import (
    CLIENT_CERT_REJECTED_MESSAGE,
    REQUEST_PARTLY_READ_MESSAGE,
)
from fencepost.deliveries.retry import SUCCESS_STATUSES, escape_and_truncate
from fencepost.models import (
    MAX_STORED_RESPONSE_BYTES,
    RECEIVER_CLOSED_EARLY_REASON,
    AttemptResult,
    ErrorClass,
    OutgoingRequest,
)
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.urls import ValidatedUrl, check_url
from fencepost.worker.transport import errors, tcp
from fencepost.worker.transport.errors import TransportError
from fencepost.worker.transport.head import ResponseHead
from fencepost.worker.transport.proxy import Proxy
from fencepost.worker.transport.resolver import DnsLookup, DnsResolver
from fencepost.worker.transport.tls import TlsContextWithSessions

MAX_RESPONSE_BODY_READ_BYTES: Final = 64 * 1024
# A connection older than this is not reused, so that DNS changes take effect.
MAX_CONNECTION_AGE_SECONDS: Final = 120.0
_RECEIVER_CLOSED_EARLY_MESSAGE: Final = (
    "the receiver closed the connection without reading the whole request"
)
ResultCallback = Callable[[OutgoingRequest, AttemptResult], None]


class RequestKeepingLongResponse(OutgoingRequest):
    """A request whose reply keeps the first 64 KiB of the response body, instead of 4 KiB."""

    __slots__ = ()


class RequestPhase(StrEnum):
    """How far a request has come, as worded in error messages."""

    QUEUED = "waiting for its turn"
    IN_LINE = "waiting for a connection"
    LOAD = "loading certificates"
    LOOK_UP = "looking the name up"
    CONNECT = "connecting"
    PROXY = "connecting to the proxy"
    TUNNEL = "waiting for the proxy to connect"
    TLS = "negotiating TLS"
    SEND = "sending the request"
    HEAD = "waiting for the answer"
    BODY = "reading the answer's body"
    FLUSH = "sending the rest of the request"


class UploadProgress(Enum):
    """How much of a request has reached its receiver."""

    PARTIAL = auto()
    WRITTEN = auto()  # written to the socket, but some may still be in its send queue
    ACKNOWLEDGED = auto()
    CLOSED_BY_RECEIVER = auto()


class EgressRulesAndResolver:
    """The address rules and resolver for either the operator's endpoints or the tenants'.

    The operator's and the tenants' endpoints share no cached URL check, DNS lookup or connection.
    """

    def __init__(self, rules: EndpointEgressRules, resolver: DnsResolver) -> None:
        self.rules = rules
        self.resolver = resolver
        self.parse_url: Callable[[str], tuple[ValidatedUrl, str]] = lru_cache(maxsize=4096)(
            lambda url: endpoint_and_request_target(check_url(url, rules))
        )


ConnectionPoolKey = tuple[EgressRulesAndResolver, str, str, tuple[str, str] | None, str | None]
"""Requests share a connection only if egress policy, origin, host, certificate and CA all match."""


_EMPTY_RESPONSE_HEAD: Final = ResponseHead()


class HttpExchange:
    """One request in flight, and what has arrived of its response."""

    zone: EgressRulesAndResolver
    endpoint: ValidatedUrl
    target: str  # the path and query for the HTTP request line
    addresses: list[str]  # the addresses not tried yet, or the host name if the proxy resolves it
    key: ConnectionPoolKey
    ends_at = inf  # the deadline, set when the request starts looking for a connection
    proxy: Proxy | None = None
    proxy_addresses: list[str]  # the proxy's addresses not tried yet
    tls: TlsContextWithSessions  # the TLS context, set only if the request opens a new connection
    upload = UploadProgress.PARTIAL
    error: BaseException | None = None  # an error that occurred after the status had arrived

    def __init__(self, outgoing: OutgoingRequest, done: ResultCallback) -> None:
        self.outgoing = outgoing
        self.done = done
        self.phase = RequestPhase.QUEUED
        self.started_at = self.phase_at = monotonic()
        self.phase_ends_at = inf
        self.lookup: DnsLookup | None = None
        self.connection: OutgoingConnection | None = None
        self.detail: dict[str, object] = {}
        self.status: int | None = None  # set once the final (not 1xx) response head is complete
        self.head = _EMPTY_RESPONSE_HEAD
        self.body = b""
        self.body_size = 0
        keeps_long_body = isinstance(outgoing, RequestKeepingLongResponse)
        self._max_kept_body_bytes = (
            MAX_RESPONSE_BODY_READ_BYTES if keeps_long_body else MAX_STORED_RESPONSE_BYTES
        )

    def enter_phase(self, phase: RequestPhase, timing: str | None = None) -> None:
        """Begin a phase. Store the last phase's duration in ms under the key ``timing``, if any."""
        now = monotonic()
        if timing:
            self.detail[timing] = round((now - self.phase_at) * 10_000) / 10
        self.phase_ends_at = inf
        self.phase = phase
        self.phase_at = now

    @property
    def has_response_started(self) -> bool:
        """Whether a line of the response has arrived."""
        return self.head is not _EMPTY_RESPONSE_HEAD

    def record_response_head(self, head: ResponseHead) -> None:
        """Record the response's head, which may be complete already."""
        self.enter_phase(RequestPhase.HEAD, "first_byte_ms")
        self.head = head
        self._set_status_if_head_complete()

    def add_response_head_lines(self, lines: list[bytes]) -> None:
        """Record lines of the response head."""
        if not self.has_response_started:
            self.record_response_head(ResponseHead())
        self.head.parse_lines(lines)
        self._set_status_if_head_complete()

    def _set_status_if_head_complete(self) -> None:
        if self.head.is_complete:
            self.status = self.head.status
            self.phase = RequestPhase.BODY

    def add_response_body_chunk(self, data: bytes) -> bool:
        """Record part of the response body. Return whether to read on."""
        self.body += data[: self._max_kept_body_bytes - len(self.body)]
        self.body_size += len(data)
        # The read limit grows with the request's size, for receivers that echo the request: closing
        # the connection early would stop them from reading the rest of the request.
        return self.body_size <= MAX_RESPONSE_BODY_READ_BYTES + 2 * len(self.outgoing.body)

    def response_header(self, key: str) -> str:
        """Return a response header's values in lower case, joined by commas."""
        return self.head.header_value(key)

    def allows_connection_reuse(self) -> bool:
        """Return whether the response allows reuse and leaves no doubt about where it ends."""
        return self.head.allows_reuse and self.body_size < MAX_RESPONSE_BODY_READ_BYTES

    def ip_and_proxy_details(self) -> dict[str, object]:
        """Return the ``ip`` and ``proxy`` details, which all requests on a connection share."""
        return {name: self.detail[name] for name in ("ip", "proxy") if name in self.detail}

    @property
    def has_success_status(self) -> bool:
        """Whether the response's status has arrived and is one that counts as a success."""
        return self.status in SUCCESS_STATUSES or self.status in self.outgoing.success_statuses

    def refresh_upload_progress(self) -> UploadProgress:
        """Update ``upload`` from the state of the socket, and return it."""
        if self.upload is not UploadProgress.ACKNOWLEDGED and self.connection:
            if self.upload is UploadProgress.WRITTEN and tcp.are_all_bytes_acknowledged(
                self.connection.socket
            ):
                self.upload = UploadProgress.ACKNOWLEDGED
            elif tcp.is_connection_reset(self.connection.socket):
                self.upload = UploadProgress.CLOSED_BY_RECEIVER
        return self.upload

    def build_attempt_result(self, error: BaseException | None) -> AttemptResult:
        """Build the call's ``AttemptResult``.

        Once the head is complete, its status counts despite any error. But a success counts only
        if the receiver has the whole request, or has itself closed the connection.
        """
        latency = round((monotonic() - self.started_at) * 1000)
        status = self.status
        if status is None:
            remark = f" (the status line said {self.head.status})" if self.head.status else ""
            return self._build_failure_result(error, remark, latency)
        detail = self.detail.copy()
        message = escape_and_truncate(str(self._to_transport_error(error))) if error else None
        if (
            self.has_success_status
            and self.refresh_upload_progress() is not UploadProgress.ACKNOWLEDGED
        ):
            if self.upload is not UploadProgress.CLOSED_BY_RECEIVER:
                return self._build_failure_result(
                    error, f" (the server answered {status} {REQUEST_PARTLY_READ_MESSAGE})", latency
                )
            detail["reason"] = RECEIVER_CLOSED_EARLY_REASON
            message = _RECEIVER_CLOSED_EARLY_MESSAGE
        headers = self.head.pairs
        is_truncated = error is not None or self.body_size > self._max_kept_body_bytes
        return AttemptResult(
            status, None, message, headers, self.body, is_truncated, latency, detail
        )

    def _build_failure_result(
        self, error: BaseException | None, remark: str, latency: int
    ) -> AttemptResult:
        failure = self._to_transport_error(error or TransportError("the connection was lost"))
        message = escape_and_truncate(str(failure)) + remark
        detail = self.detail | failure.detail
        if self._may_be_certificate_rejection(failure):
            message += f"; {CLIENT_CERT_REJECTED_MESSAGE}"
            detail["summary"] = CLIENT_CERT_REJECTED_MESSAGE
        return AttemptResult(None, failure.error_class, message, latency_ms=latency, detail=detail)

    def _may_be_certificate_rejection(self, failure: TransportError) -> bool:
        """Return whether the server may have rejected our client certificate.

        Node.js does that by hanging up after the handshake, without a TLS alert.
        """
        is_hang_up = failure.error_class is ErrorClass.RESET and not failure.detail
        follows_handshake = "tls_ms" in self.detail and not self.has_response_started
        return is_hang_up and follows_handshake and bool(self.outgoing.certificate)

    def _to_transport_error(self, error: BaseException) -> TransportError:
        return errors.to_transport_error(
            error,
            self.phase,
            in_handshake=self.phase is RequestPhase.TLS,
            has_certificate=bool(self.outgoing.certificate),
        )


def endpoint_and_request_target(endpoint: ValidatedUrl) -> tuple[ValidatedUrl, str]:
    """Return an endpoint with the path and query of its request line."""
    parts = urlsplit(endpoint.url)
    target = parts.path or "/"
    if parts.query:
        target += f"?{parts.query}"
    return endpoint, target


class SingleConnectionHttpClient(Protocol):
    """An HTTP library bound to one connection. It works on a duplicate of the socket."""

    def start_request(self, call: HttpExchange) -> None:
        """Start the request. The client tells the transport when the exchange has ended."""

    def close(self) -> None:
        """Release the library's resources, even during an exchange."""


class OutgoingConnection:
    """A socket to a checked address, or to the proxy. The loop can shut it down at any time."""

    def __init__(self, call: HttpExchange, ip: str) -> None:
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        self.socket = socket.socket(family)
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.poller = select.poll()
        self.poller.register(self.socket, select.POLLIN)
        self.ip = ip
        self.key = call.key
        self.route: dict[str, object] = {}
        self.is_reusable = True
        self.idle_since = 0.0
        self.idle_seconds = 0.0  # how long the connection was idle before its current request
        self.expires_at = monotonic() + MAX_CONNECTION_AGE_SECONDS
        self.call: HttpExchange | None = call
        self.client: SingleConnectionHttpClient | None = None
        self.events = 0  # the EVENT_READ and EVENT_WRITE bits registered with the selector
