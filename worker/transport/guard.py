"""The adapter that a session of ``requests`` sends with: checked addresses, one request."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final, cast

import certifi
import requests
from requests.adapters import BaseAdapter
from urllib3 import HTTPResponse

from fencepost.subscriptions.urls import Endpoint
from fencepost.worker.transport.answers import Answer
from fencepost.worker.transport.connections import GuardedConnection
from fencepost.worker.transport.deadlines import CutShortError, SocketCall
from fencepost.worker.transport.dialling import Dialler
from fencepost.worker.transport.keepalive import IdleConnections
from fencepost.worker.transport.request_bytes import RequestWriter


class GuardedRequest(requests.PreparedRequest):
    """A prepared request that knows for which call it is sent."""

    call: SocketCall
    url: str
    body: bytes


class GuardedResponse(requests.Response):
    """A response that carries its answer, read to the end."""

    answer: Answer


_EMPTY: Final = HTTPResponse(preload_content=False)
"""The ``raw`` of every response: a session looks for cookies there."""


class GuardedAdapter(BaseAdapter):
    """Sends a prepared request exactly once, to nowhere but where its URL says.

    ``requests``' own adapter costs several times as much, and most of it is for what must not
    happen here: redirects, proxies, cookies, retries.

    Args:
        dialler: opens connections.
        idle: keeps them between requests.
        writer: judges URLs, and writes requests.
        tls: verifies certificates.
    """

    def __init__(
        self,
        dialler: Dialler,
        idle: IdleConnections,
        writer: RequestWriter,
        tls: ssl.SSLContext,
    ) -> None:
        super().__init__()
        self._dialler = dialler
        self._idle = idle
        self._writer = writer
        self._tls = tls

    def send(  # type: ignore[override] # and none of the options: a session gives them all
        self, request: GuardedRequest, **_: object
    ) -> GuardedResponse:
        """Send the request of a call; its deadlines are for the thread that watches them.

        Raises:
            Exception: no status line came; ``faults.judge`` says what that means.
        """
        endpoint, data = self._writer.compose(request.url, request.headers.items(), request.body)
        connection = self._connected(request.call, endpoint)
        answer = connection.exchange(request.call, data)
        if connection.is_clean:
            self._idle.put(connection.origin, connection, answer.idle_seconds)
        else:
            connection.close()
        if answer.status is None:
            raise answer.failure or CutShortError
        response = GuardedResponse()
        response.status_code = answer.status
        response.raw = _EMPTY
        response.answer = answer
        response.request = request
        return response

    def close(self) -> None:
        """Leave the connections to whom they belong to."""

    def _connected(self, call: SocketCall, endpoint: Endpoint) -> GuardedConnection:
        kept = self._idle.take((endpoint.scheme, endpoint.host, endpoint.port))
        call.detail["reused"] = kept is not None
        if kept is not None:
            connection = cast("GuardedConnection", kept)
            reach = connection.reopen
        else:
            connection = GuardedConnection(endpoint, self._dialler, self._tls)
            reach = connection.open
        try:
            reach(call)
        except BaseException:
            connection.close()
            raise
        call.detail["ip"] = connection.ip
        return connection


def verifying_context(trust: Path | None = None) -> ssl.SSLContext:
    """Make a context that verifies certificates as libcurl does, on every version of Python.

    Args:
        trust: a file of authorities; None: the system's, where operators add their own, and
            certifi's.
    """
    context = ssl.create_default_context(cafile=trust)
    if trust is None:
        context.load_verify_locations(certifi.where())
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    # Since 3.13, Python's defaults refuse private authorities without a key identifier, and accept
    # an intermediate authority whose root is not trusted.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
