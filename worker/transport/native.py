"""The default transport: Python's ``ssl`` on the event loop, for thousands of requests."""

from __future__ import annotations

import socket
import ssl
import time
from functools import partial
from math import inf
from selectors import EVENT_READ, EVENT_WRITE
from typing import Final, cast

from fencepost.subscriptions.urls import Endpoint
from fencepost.worker.transport import errors
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.call import Call, Connection, Phase
from fencepost.worker.transport.framing import Answer, cut_off
from fencepost.worker.transport.tls import Contexts

_MOST_SESSIONS: Final = 1000
_SESSION_SECONDS: Final = 3600  # or until the certificate expires: a resumption does not check it
_READ_BYTES: Final = 16 * 1024  # a whole record of TLS
_JOINED_BYTES: Final = 16 * 1024  # a larger body is not copied to go with its head
_USUAL_HEADERS: Final = (
    ("accept", ("Accept", "*/*")),  # firewalls with the OWASP core rules ask for it
    ("accept-encoding", ("Accept-Encoding", "identity")),
)
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class NativeTransport(Transport):
    """Writes and reads on the loop's thread, and resumes each host's TLS session."""

    name = "native"

    def _set_up(self) -> partial[_Client]:
        self.contexts = Contexts(self.trust)
        self.sessions: dict[object, tuple[ssl.SSLContext, ssl.SSLSession, float]] = {}
        return partial(_Client, self)

    def _tear_down(self) -> None:
        self.sessions.clear()

    def _drive(self, ready: list[Connection], /) -> float:
        for connection in ready:
            if connection.call:
                self._step(cast("_Client", connection.client).go_on, connection.call)
        return inf


class _Client:
    """One connection's requests, one after the other."""

    _answer: Answer

    def __init__(self, transport: NativeTransport, connection: Connection, to: Endpoint) -> None:
        self._transport, self._connection = transport, connection
        self._usual_headers = (("host", ("Host", to.origin.partition("://")[2])), *_USUAL_HEADERS)
        self._socket: socket.socket = connection.socket.dup()
        self._unsent: list[memoryview] = []
        self._send_error: OSError | None = None
        self._has_new_session = False

    def start(self, call: Call) -> None:
        body, head = call.outgoing.body, self._head(call)
        parts = [head + body] if len(body) <= _JOINED_BYTES else [head, body]
        self._unsent, self._answer = [memoryview(part) for part in parts], Answer(call)
        if call.phase is Phase.TLS:
            self._wrap(call)
            self.go_on(call)
        elif self._write(call, is_first=True):
            self._read(call)

    def go_on(self, call: Call) -> None:
        """Do what the socket is ready for."""
        if call.phase is Phase.TLS:
            if self._shake_hands(call) and self._write(call):
                self._read(call)
            return
        if self._unsent:
            self._write(call)
        self._read(call)

    def _head(self, call: Call) -> bytes:
        headers = call.outgoing.headers
        given = {name.lower() for name, _ in headers}
        ours = [header for key, header in self._usual_headers if key not in given]
        lines = "".join([f"{name}: {value}\r\n" for name, value in (*ours, *headers)])
        length = len(call.outgoing.body)
        return f"POST {call.target} HTTP/1.1\r\n{lines}Content-Length: {length}\r\n\r\n".encode()

    def _wrap(self, call: Call) -> None:
        context = self._transport.contexts.of(call.outgoing)
        made_by, session, until = self._transport.sessions.get(call.key, (None, None, 0))
        if made_by is not context or time.time() >= until:
            session = None
        self._socket = context.wrap_socket(
            self._socket,
            server_hostname=call.endpoint.host.removesuffix("."),
            do_handshake_on_connect=False,
            session=session,
        )

    def _shake_hands(self, call: Call) -> bool:
        tls = cast("ssl.SSLSocket", self._socket)
        try:
            tls.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as wanted:
            self._watch(writes=isinstance(wanted, ssl.SSLWantWriteError))
            return False
        self._has_new_session = not tls.session_reused
        call.enter(Phase.SEND, "tls_ms")
        return True

    def _write(self, call: Call, *, is_first: bool = False) -> bool:
        """Send what fits. Return whether that failed: an answer or an alert may still be there."""
        unsent = self._unsent
        try:
            while unsent:
                unsent[0], is_first = unsent[0][self._socket.send(unsent[0]) :], False
                if not unsent[0]:
                    del unsent[0]
            if call.phase is Phase.SEND:
                call.phase = Phase.HEAD
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            if is_first and call.detail["reused"]:
                raise errors.StaleConnectionError("the connection was closed") from None
            self._send_error = error
            unsent.clear()
        self._watch(writes=bool(unsent))
        return self._send_error is not None

    def _watch(self, *, writes: bool) -> None:
        events = EVENT_READ | EVENT_WRITE if writes else EVENT_READ
        if self._connection.events != events:
            self._transport.watch(self._connection, events)

    def _read(self, call: Call) -> None:
        """Read once, so that a receiver that never stops talking keeps nobody waiting."""
        try:
            data = self._socket.recv(_READ_BYTES)
        except _WOULD_BLOCK:
            return
        if not data:
            if not self._answer.ends_with_connection:
                closed = errors.TransportError("the connection was closed without an answer")
                raise cut_off() if call.status else self._send_error or closed
            self._transport.finish(call, None)
        elif self._answer.add(data):
            if self._has_new_session:
                self._keep_session(call)
            is_clean = not (self._unsent or self._send_error or self._answer.unread)
            del self._answer  # or an idle connection keeps the payload
            self._transport.finish(call, None, reusable=is_clean)

    def _keep_session(self, call: Call) -> None:
        """TLS 1.3 sends its tickets after the handshake, so they have come with the answer."""
        tls, sessions = cast("ssl.SSLSocket", self._socket), self._transport.sessions
        self._has_new_session = False
        sessions.pop(call.key, None)
        if (session := tls.session) and (certificate := tls.getpeercert()):
            expires = ssl.cert_time_to_seconds(cast("str", certificate["notAfter"]))
            sessions[call.key] = tls.context, session, min(expires, time.time() + _SESSION_SECONDS)
            if len(sessions) > _MOST_SESSIONS:
                del sessions[next(iter(sessions))]

    def close(self) -> None:
        self._unsent.clear()
        self._socket.close()
