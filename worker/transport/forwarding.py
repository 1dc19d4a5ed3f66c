"""Sends a request to a developer's own server for ``fencepost listen``, as a worker would."""

import base64
import ssl
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from ipaddress import ip_network
from queue import SimpleQueue
from urllib.parse import unquote, urlsplit
from uuid import uuid4

from fencepost.models import AttemptResult, Lease
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.urls import parse_url_allowing_any_host
from fencepost.worker.transport.call import (
    HttpExchange,
    RequestKeepingLongResponse,
    endpoint_and_request_target,
)
from fencepost.worker.transport.native import NativeTransport
from fencepost.worker.transport.resolver import DnsResolver
from fencepost.worker.transport.tls import (
    TlsContextSettings,
    TlsContextWithSessions,
    create_tls_context,
)


class _AllowAnyAddress(EndpointEgressRules):
    """Allows every address: the developer chose it, and nobody else sees the response."""

    def reason_ip_and_port_blocked(self, address: str, port: int) -> None:  # noqa: ARG002
        return None


@dataclass(eq=False)
class _ListenCommandTransport(NativeTransport):
    verifies: bool = True

    def __post_init__(self, concurrency: int) -> None:
        super().__post_init__(concurrency)
        self._operator_policy.parse_url = lambda url: endpoint_and_request_target(
            parse_url_allowing_any_host(url)
        )

    def _tls_context_for_request(self, call: HttpExchange) -> TlsContextWithSessions:
        settings = TlsContextSettings(has_underscore=self.verifies and "_" in call.endpoint.host)
        context = create_tls_context(self.trust, settings, legacy_ciphers=self.legacy_ciphers)
        if not self.verifies:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return TlsContextWithSessions(context)


def send_once_to_any_address(
    url: str,
    headers: Mapping[str, str],
    body: bytes,
    *,
    deadline: float,
    verify: bool = True,
    success_statuses: Collection[int] = (),
    method: str = "POST",
) -> AttemptResult:
    """Send once, on a new connection, without a proxy and without blocking private addresses."""
    loopback = ip_network("127.0.0.0/8"), ip_network("::1")
    rules = _AllowAnyAddress(allow_http=True, allow_networks=loopback)
    transport = _ListenCommandTransport(
        DnsResolver(rules), rules, deadline, deadline, 1, legacy_ciphers=True, verifies=verify
    )
    by_name = {
        name.lower(): (name, value)
        for name, value in (*_basic_auth_headers_from_url(url), *headers.items())
    }
    request = RequestKeepingLongResponse(Lease(uuid4(), "", 0), url, tuple(by_name.values()), body)
    request.success_statuses = success_statuses
    request.method = method
    replies: SimpleQueue[AttemptResult] = SimpleQueue()
    try:
        transport.send(request, lambda _, reply: replies.put(reply))
        return replies.get()
    finally:
        transport.close(wait=0)


def _basic_auth_headers_from_url(url: str) -> list[tuple[str, str]]:
    parts = urlsplit(url)
    if parts.username is None:
        return []
    pair = unquote(f"{parts.username}:{parts.password or ''}")
    return [("Authorization", f"Basic {base64.b64encode(pair.encode()).decode()}")]
