"""Connections of the requests transport: dialled as numbers, secured by name, cut by others."""

from __future__ import annotations

import select
import socket
import ssl
import time
from typing import cast

from fencepost.subscriptions.urls import Endpoint
from fencepost.worker.transport.answers import Answer
from fencepost.worker.transport.calls import Phase
from fencepost.worker.transport.deadlines import Cutoff, SocketCall
from fencepost.worker.transport.dialling import Dialler
from fencepost.worker.transport.keepalive import Origin


class GuardedConnection:
    """A connection to an address that was checked.

    Args:
        endpoint: where it goes.
        dialler: looks its host up, judges the addresses and connects.
        tls: verifies its certificate; used for https alone.

    Attributes:
        ip: where it leads.
        opened_at: when it was open.
        is_clean: the next request may be sent on it.
    """

    def __init__(self, endpoint: Endpoint, dialler: Dialler, tls: ssl.SSLContext) -> None:
        self.ip = ""
        self.opened_at = 0.0
        self.is_clean = False
        self.origin: Origin = endpoint.scheme, endpoint.host, endpoint.port
        self._dialler = dialler
        self._tls = tls if endpoint.scheme == "https" else None
        self._sock: socket.socket | None = None
        self._cutoff: Cutoff | None = None

    def open(self, call: SocketCall) -> None:
        """Connect, for a call.

        Raises:
            LookupFailedError, AddressForbiddenError, ConnectFailedError, CutShortError: as dialled.
            OSError: TLS could not be agreed on.
        """
        _, host, port = self.origin
        self._sock, self._cutoff, self.ip = self._dialler.dial(call, host, port)
        self.opened_at = time.monotonic()
        call.enter(Phase.TLS, measured="connect_ms")
        if self._tls is not None:
            self._sock.settimeout(call.left())
            name = host.removesuffix(".")
            self._sock = self._tls.wrap_socket(self._sock, server_hostname=name)
        call.connected()
        if self._tls is not None:
            call.enter(Phase.SEND, measured="tls_ms")
        # From here on it is the deadline thread that ends what takes too long; a timeout would
        # have every read and write ask the system first whether it may.
        self._sock.settimeout(None)

    def reopen(self, call: SocketCall) -> None:
        """Use it once more, for another call."""
        call.hold(cast("Cutoff", self._cutoff))

    def exchange(self, call: SocketCall, request: bytes) -> Answer:
        """Send a request, once, and read what comes back; what goes wrong is the answer's."""
        sock = cast("socket.socket", self._sock)
        answer = Answer(call)
        is_whole = self.is_clean = False
        call.enter(Phase.SEND)
        try:
            try:
                sock.sendall(request)
                is_whole = True
                call.enter(Phase.HEAD)
            except ConnectionError:
                # The receiver may have answered, and closed, before it had read everything.
                pass
            while not answer.is_enough:
                answer.take(sock.recv(answer.wanted))
        except Exception as error:  # noqa: BLE001 - it decides what becomes of the call
            answer.failure = error
        call.let_go()
        self.is_clean = is_whole and answer.may_be_followed
        return answer

    @property
    def is_connected(self) -> bool:
        """False when the other side has closed it, or has said something unasked."""
        # What TLS has decrypted and nobody has read shows on no socket.
        if self._sock is None or (isinstance(self._sock, ssl.SSLSocket) and self._sock.pending()):
            return False
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return not poll.poll(0)

    def close(self) -> None:
        """Give its descriptors back."""
        if self._sock is not None:
            self._sock.close()
        if self._cutoff is not None:
            self._cutoff.close()
