"""The default transport: Python's ``ssl`` on the event loop, for thousands of requests."""

import socket
import ssl
from contextlib import suppress
from functools import partial
from math import inf
from selectors import EVENT_READ, EVENT_WRITE
from time import monotonic
from typing import Final, cast

from fencepost.subscriptions.urls import ValidatedUrl
from fencepost.worker.transport import errors
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.call import (
    HttpExchange,
    OutgoingConnection,
    RequestPhase,
    UploadProgress,
)
from fencepost.worker.transport.framing import ResponseReader

_RECV_BUFFER_BYTES: Final = 16 * 1024  # the maximum size of a TLS record
# A request body up to this size is joined to the headers, and sent in one write.
_MAX_BODY_BYTES_SENT_WITH_HEAD: Final = 16 * 1024
_DEFAULT_HEADERS: Final = (
    ("accept", ("Accept", "*/*")),  # firewalls with the OWASP core rules require this header
    ("accept-encoding", ("Accept-Encoding", "identity")),
)
_WOULD_BLOCK_ERRORS: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CLIENT_CERT_REJECTED_STATUSES: Final = frozenset({400, 401, 403, 421})
"""Statuses that may be a rejection of the client certificate, so the TLS session is not resumed."""


class NativeTransport(Transport):
    """Writes and reads on the loop's thread, and resumes each host's TLS session."""

    name = "native"

    def _make_http_client_factory(self) -> partial[_NativeHttpClient]:
        return partial(_NativeHttpClient, self)

    def _handle_ready_sockets(self, ready: list[OutgoingConnection], /) -> float:
        for connection in ready:
            if connection.call:
                self._run_step_or_fail_request(
                    cast("_NativeHttpClient", connection.client).on_socket_ready, connection.call
                )
        return inf


class _NativeHttpClient:
    """A non-blocking HTTP/1.1 client for one connection, which sends one request at a time."""

    def __init__(
        self, transport: NativeTransport, connection: OutgoingConnection, endpoint: ValidatedUrl
    ) -> None:
        self._transport = transport
        self._connection = connection
        self._default_headers = (
            ("host", ("Host", endpoint.origin.partition("://")[2])),
            *_DEFAULT_HEADERS,
        )
        self._socket: socket.socket = connection.socket.dup()
        self._unsent: list[memoryview] = []
        self._send_error: OSError | None = None
        self._response_reader: ResponseReader | None = None  # set while a response is being read
        self._offered_session = False
        self._handshake_seconds = 0.0  # time that this thread has spent on the handshake
        # True from the TLS handshake until the first response shows whether the TLS session should
        # be kept for resumption.
        self._is_session_unproven = False

    def start_request(self, call: HttpExchange) -> None:
        body = call.outgoing.body
        head = self._build_request_head(call)
        parts = [head + body] if len(body) <= _MAX_BODY_BYTES_SENT_WITH_HEAD else [head, body]
        self._unsent = [memoryview(part) for part in parts]
        self._response_reader = ResponseReader(call)
        if call.phase is RequestPhase.TLS:
            self._wrap_socket_in_tls(call)
            self.on_socket_ready(call)
        else:
            self._write_request(call, may_be_stale=bool(call.detail["reused"]))

    def on_socket_ready(self, call: HttpExchange) -> None:
        """Continue the handshake, write or read, now that the socket is ready."""
        if call.phase is RequestPhase.TLS:
            if self._continue_tls_handshake(call):
                self._write_request(call)
            return
        if self._unsent:
            self._write_request(call)
        if self._response_reader:
            self._read_response(call, self._response_reader)
        else:
            self._transport.discard_bytes_after_response(self._connection)
        if self._response_reader:
            return
        # Keep sending: a receiver may respond before it has read the whole request.
        if self._unsent and call.has_success_status:
            call.phase = RequestPhase.SEND
            return
        self._transport.finish_when_upload_acked(call)

    def _build_request_head(self, call: HttpExchange) -> bytes:
        headers = call.outgoing.headers
        header_names = {name.lower() for name, _ in headers}
        default_headers = [
            header for key, header in self._default_headers if key not in header_names
        ]
        lines = "".join([f"{name}: {value}\r\n" for name, value in (*default_headers, *headers)])
        length = len(call.outgoing.body)
        start = f"{call.outgoing.method} {call.target} HTTP/1.1"
        return f"{start}\r\n{lines}Content-Length: {length}\r\n\r\n".encode()

    def _wrap_socket_in_tls(self, call: HttpExchange) -> None:
        session = call.tls.session_to_resume(call.key)
        self._offered_session = session is not None
        self._is_session_unproven = True
        self._socket = call.tls.wrap_socket(
            self._socket,
            server_hostname=call.endpoint.host.removesuffix("."),
            do_handshake_on_connect=False,
            session=session,
        )

    def _continue_tls_handshake(self, call: HttpExchange) -> bool:
        """Continue the handshake, and return whether it is complete."""
        tls = cast("ssl.SSLSocket", self._socket)
        began = monotonic()
        try:
            tls.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as would_block:
            self._handshake_seconds += monotonic() - began
            self._set_socket_events(writes=isinstance(would_block, ssl.SSLWantWriteError))
            return False
        except OSError as error:
            if self._offered_session:
                call.tls.suspend_session_resumption(call.key)
                raise errors.NothingSentError("the TLS session was refused") from None
            legacy = self._transport.legacy_ciphers
            raise errors.tls_handshake_error(error, tls, legacy_ciphers=legacy) from None
        self._transport.pace.record_handshake_duration(
            self._handshake_seconds + monotonic() - began
        )
        call.enter_phase(RequestPhase.SEND, "tls_ms")
        return True

    def _write_request(self, call: HttpExchange, *, may_be_stale: bool = False) -> None:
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
        if self._response_reader:
            self._set_socket_events(writes=bool(unsent))

    def _set_socket_events(self, *, writes: bool) -> None:
        events = EVENT_READ | EVENT_WRITE if writes else EVENT_READ
        self._transport.set_socket_events(self._connection, events)

    def _read_response(self, call: HttpExchange, reader: ResponseReader) -> None:
        """Call recv() only once, so that an endless response cannot starve other requests."""
        try:
            data = self._socket.recv(_RECV_BUFFER_BYTES)
            if not data:
                self._connection.is_reusable = False
                reader.handle_connection_close(self._send_error)
            elif not reader.feed_bytes(data):
                return
        except _WOULD_BLOCK_ERRORS:
            return
        except (OSError, errors.TransportError) as error:
            if call.status is None:
                raise
            # Drop the traceback, whose frames refer to ``call`` and would form a reference cycle.
            call.error = error.with_traceback(None)
        self._response_reader = None
        if reader.unread:
            self._connection.is_reusable = False
        if self._is_session_unproven:
            self._keep_or_forget_tls_session(call)

    def _keep_or_forget_tls_session(self, call: HttpExchange) -> None:
        """Cache the TLS session if the first response shows that it works, or else forget it.

        This cannot happen earlier: in TLS 1.3, the session ticket arrives with the first response.
        """
        tls = cast("ssl.SSLSocket", self._socket)
        self._is_session_unproven = False
        if call.status is None or call.status in _CLIENT_CERT_REJECTED_STATUSES:
            call.tls.forget_session(call.key)
        elif not tls.session_reused:
            with suppress(OSError, ValueError):  # raised if the connection has already failed
                call.tls.remember_socket_session(call.key, tls)

    def close(self) -> None:
        if self._is_session_unproven and self._connection.call:
            self._keep_or_forget_tls_session(self._connection.call)
        self._unsent.clear()
        self._socket.close()
