"""A request as the bytes that leave, for a transport that writes them itself."""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from urllib.parse import urlsplit

from fencepost.deliveries.models import Outgoing
from fencepost.subscriptions.egress import EndpointRules
from fencepost.subscriptions.urls import Endpoint
from fencepost.worker.transport.sendable import check_sendable, url_judge


class RequestWriter:
    """Writes requests: the same ones as the other transport sends.

    Args:
        rules: what may be sent to.
    """

    def __init__(self, rules: EndpointRules) -> None:
        judge = url_judge(rules)

        @lru_cache(maxsize=4096)
        def target(url: str) -> tuple[Endpoint, str]:
            endpoint = judge(url)
            return endpoint, _first_lines(endpoint)

        self._target = target

    def write(self, outgoing: Outgoing) -> tuple[Endpoint, bytes]:
        """Judge a request; give where it goes, and all of its bytes.

        Raises:
            InvalidInputError: its URL or a header of it cannot be sent.
        """
        check_sendable(outgoing.headers)
        return self.compose(outgoing.url, outgoing.headers, outgoing.body)

    def compose(
        self, url: str, headers: Collection[tuple[str, str]], body: bytes
    ) -> tuple[Endpoint, bytes]:
        """Do the same with headers that are judged already.

        Raises:
            InvalidInputError: the URL cannot be sent to.
        """
        endpoint, first_lines = self._target(url)
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers])
        # Firewalls with the OWASP core rules refuse requests without it.
        accept = "" if any(name.lower() == "accept" for name, _ in headers) else "Accept: */*\r\n"
        head = f"{first_lines}{accept}{lines}Content-Length: {len(body)}\r\n\r\n"
        return endpoint, head.encode("ascii") + body


def _first_lines(endpoint: Endpoint) -> str:
    split = urlsplit(endpoint.url)
    path = split.path or "/"
    target = f"{path}?{split.query}" if split.query else path
    host = endpoint.origin.removeprefix(f"{endpoint.scheme}://")
    return f"POST {target} HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: identity\r\n"
