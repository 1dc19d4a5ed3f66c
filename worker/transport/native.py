"""The default transport: Python's ``ssl`` on the event loop, for thousands of requests."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from functools import partial
from math import inf
from selectors import EVENT_READ, EVENT_WRITE
from time import monotonic
from typing import Final, cast

from fencepost.subscriptions.urls import Endpoint
from fencepost.worker.transport import errors
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.call import Call, Connection, RequestPhase, UploadProgress
from fencepost.worker.transport.framing import ResponseReader

_RECV_BUFFER_BYTES: Final = 16 * 1024  # the maximum size of a TLS record
# A request body up to this size is joined to the headers, and sent in one write.
_MAX_ONE_WRITE_BODY_BYTES: Final = 16 * 1024
_DEFAULT_HEADERS: Final = (
    ("accept", ("Accept", "*/*")),  # firewalls with the OWASP core rules require this header
    ("accept-encoding", ("Accept-Encoding", "identity")),
)
_WOULD_BLOCK_ERRORS: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_IDENTITY_REFUSED_STATUSES: Final = frozenset({400, 401, 403, 421})
"""Statuses that may be a rejection of the client certificate, so the TLS session is not resumed."""


class NativeTransport(Transport):
    """Writes and reads on the loop's thread, and resumes each host's TLS session."""

    name = "native"

    def _set_up(self) -> partial[_Client]:
        return partial(_Client, self)

    def _drive(self, ready: list[Connection], /) -> float:
        for connection in ready:
            if connection.call:
                self._step(cast("_Client", connection.client).on_socket_ready, connection.call)
        return inf


class _Client:
    """A non-blocking HTTP/1.1 client for one connection, which sends one request at a time."""

    def __init__(
        self, transport: NativeTransport, connection: Connection, endpoint: Endpoint
    ) -> None:
        self._transport = transport
        self._connection = connection
        self._usual_headers = (
            ("host", ("Host", endpoint.origin.partition("://")[2])),
            *_DEFAULT_HEADERS,
        )
        self._socket: socket.socket = connection.socket.dup()
        self._unsent: list[memoryview] = []
        self._send_error: OSError | None = None
        self._answer: ResponseReader | None = None  # set while a response is being read
        self._offered_session = False
        self._handshake_seconds = 0.0  # time that this thread has spent on the handshake
        # True from the TLS handshake until the first response shows whether the session works.
        self._is_session_unproven = False

    def start(self, call: Call) -> None:
        body = call.outgoing.body
        head = self._head(call)
        parts = [head + body] if len(body) <= _MAX_ONE_WRITE_BODY_BYTES else [head, body]
        self._unsent = [memoryview(part) for part in parts]
        self._answer = ResponseReader(call)
        if call.phase is RequestPhase.TLS:
            self._wrap_socket_in_tls(call)
            self.on_socket_ready(call)
        else:
            self._write(call, may_be_stale=bool(call.detail["reused"]))

    def on_socket_ready(self, call: Call) -> None:
        """Continue the handshake, write or read, now that the socket is ready."""
        if call.phase is RequestPhase.TLS:
            if self._handshake(call):
                self._write(call)
            return
        if self._unsent:
            self._write(call)
        if self._answer:
            self._read(call, self._answer)
        else:
            self._transport.skip_input(self._connection)
        if self._answer:
            return
        # Keep sending: a receiver may respond before it has read the whole request.
        if self._unsent and call.is_accepted:
            call.phase = RequestPhase.SEND
            return
        self._transport.end_exchange(call)

    def _head(self, call: Call) -> bytes:
        headers = call.outgoing.headers
        header_names = {name.lower() for name, _ in headers}
        default_headers = [header for key, header in self._usual_headers if key not in header_names]
        lines = "".join([f"{name}: {value}\r\n" for name, value in (*default_headers, *headers)])
        length = len(call.outgoing.body)
        start = f"{call.outgoing.method} {call.target} HTTP/1.1"
        return f"{start}\r\n{lines}Content-Length: {length}\r\n\r\n".encode()

    def _wrap_socket_in_tls(self, call: Call) -> None:
        session = call.tls.session(call.key)
        self._offered_session = session is not None
        self._is_session_unproven = True
        self._socket = call.tls.wrap_socket(
            self._socket,
            server_hostname=call.endpoint.host.removesuffix("."),
            do_handshake_on_connect=False,
            session=session,
        )

    def _handshake(self, call: Call) -> bool:
        """Continue the handshake, and return whether it is complete."""
        tls = cast("ssl.SSLSocket", self._socket)
        began = monotonic()
        try:
            tls.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as would_block:
            self._handshake_seconds += monotonic() - began
            self._watch_socket(writes=isinstance(would_block, ssl.SSLWantWriteError))
            return False
        except OSError as error:
            if self._offered_session:
                call.tls.suspend_session_resumption(call.key)
                raise errors.NothingSentError("the TLS session was refused") from None
            legacy = self._transport.legacy_ciphers
            raise errors.handshake_error(error, tls, legacy_ciphers=legacy) from None
        self._transport.pace.note(self._handshake_seconds + monotonic() - began)
        call.enter(RequestPhase.SEND, "tls_ms")
        return True

    def _write(self, call: Call, *, may_be_stale: bool = False) -> None:
        """Send as much as the socket takes.

        A send error is raised only later, because a response or a TLS alert may explain it better.
        """
        unsent = self._unsent
        try:
            while unsent:
                sent = self._socket.send(unsent[0])
                may_be_stale = False
                unsent[0] = unsent[0][sent:]
                if not unsent[0]:
                    del unsent[0]
            call.upload = UploadProgress.WRITTEN
            if call.phase is RequestPhase.SEND:
                call.phase = RequestPhase.HEAD
        except _WOULD_BLOCK_ERRORS:
            pass
        except OSError as error:
            if may_be_stale:
                raise errors.NothingSentError("the connection was closed") from None
            if errors.is_out_of_local_resources(error):
                raise
            self._send_error = error
            unsent.clear()
        if self._answer:
            self._watch_socket(writes=bool(unsent))

    def _watch_socket(self, *, writes: bool) -> None:
        events = EVENT_READ | EVENT_WRITE if writes else EVENT_READ
        self._transport.watch(self._connection, events)

    def _read(self, call: Call, reader: ResponseReader) -> None:
        """Call recv() only once, so that an endless response cannot starve other requests."""
        try:
            data = self._socket.recv(_RECV_BUFFER_BYTES)
            if not data:
                self._connection.is_reusable = False
                reader.end(self._send_error)
            elif not reader.add(data):
                return
        except _WOULD_BLOCK_ERRORS:
            return
        except (OSError, errors.TransportError) as error:
            if call.status is None:
                raise
            # Drop the traceback, whose frames refer to ``call`` and would form a reference cycle.
            call.error = error.with_traceback(None)
        self._answer = None
        if reader.unread:
            self._connection.is_reusable = False
        if self._is_session_unproven:
            self._keep_or_forget_session(call)

    def _keep_or_forget_session(self, call: Call) -> None:
        """Cache the TLS session if the first response shows that it works, or else forget it.

        This cannot happen earlier: in TLS 1.3, the session ticket arrives with the first response.
        """
        tls = cast("ssl.SSLSocket", self._socket)
        self._is_session_unproven = False
        if call.status is None or call.status in _IDENTITY_REFUSED_STATUSES:
            call.tls.forget_session(call.key)
        elif not tls.session_reused:
            with suppress(OSError, ValueError):  # raised if the connection has already failed
                call.tls.keep_session(call.key, tls)

    def close(self) -> None:
        if self._is_session_unproven and self._connection.call:
            self._keep_or_forget_session(self._connection.call)
        self._unsent.clear()
        self._socket.close()
