"""The fallback transport: an ``HTTPAdapter`` of ``requests``, one thread per request in flight."""

import http.client
import io
import logging
import ssl
import threading
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

import requests
import urllib3
from requests.adapters import HTTPAdapter

from fencepost.subscriptions.urls import ValidatedUrl
from fencepost.worker.transport import base, errors
from fencepost.worker.transport.call import (
    HttpExchange,
    OutgoingConnection,
    RequestPhase,
    UploadProgress,
)
from fencepost.worker.transport.head import MAX_HEAD_LINE_BYTES


class RequestsTransport(base.Transport):
    """Runs each request in a pool of threads that grows on demand."""

    name = "requests"

    def _make_http_client_factory(self) -> partial[_SingleSocketAdapter]:
        # Silence urllib3, because the URL paths that it logs can contain secret tokens.
        logging.getLogger("urllib3").setLevel(logging.CRITICAL)
        self._jobs: SimpleQueue[_SingleSocketAdapter | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self.busy: set[_SingleSocketAdapter] = set()
        return partial(_SingleSocketAdapter, self)

    def _clean_up_after_event_loop(self) -> None:
        super()._clean_up_after_event_loop()
        self._jobs.put(None)
        for thread in self._threads:
            thread.join()
        while self._tasks:
            self._tasks.popleft()()

    def submit_to_thread_pool(self, adapter: _SingleSocketAdapter) -> None:
        """Send an adapter's request in a free thread, starting another thread if necessary."""
        if len(self._threads) < min(len(self.busy) + 1, self.capacity):
            thread = base.try_start_daemon_thread(
                f"send {len(self._threads)}", self._send_queued_requests
            )
            if not thread:
                raise errors.WorkerSideError("no thread could be started")
            self._threads.append(thread)
        self.busy.add(adapter)
        self._jobs.put(adapter)

    def _send_queued_requests(self) -> None:
        while adapter := self._jobs.get():
            try:
                adapter.send_and_read_response()
                self.call_soon_threadsafe(partial(self._on_request_finished, adapter, None))
            except Exception as error:  # noqa: BLE001 - becomes the reply
                self.call_soon_threadsafe(
                    partial(self._on_request_finished, adapter, _unwrap_requests_error(error))
                )
        self._jobs.put(None)  # pass the stop signal (None) on to the next thread

    def _on_request_finished(
        self, adapter: _SingleSocketAdapter, error: BaseException | None
    ) -> None:
        self.busy.remove(adapter)
        call = adapter.call
        if call.connection is None:  # the request was aborted while its thread was running
            adapter.close()
            return
        # Do not reuse a connection with stray bytes in its TLS buffer: polling would not see them.
        if isinstance(adapter.socket, ssl.SSLSocket) and adapter.socket.pending():
            call.connection.is_reusable = False
        if call.status is None:
            self.finish_request(call, error)
        else:
            call.error = error
            self.finish_when_upload_acked(call)


class _SingleSocketAdapter(HTTPAdapter):
    """An adapter pinned to one socket. With no session, there are no redirects or cookies."""

    call: HttpExchange

    def __init__(
        self, transport: RequestsTransport, connection: OutgoingConnection, endpoint: ValidatedUrl
    ) -> None:
        super().__init__()
        self.socket = connection.socket.dup()
        self.socket.setblocking(True)  # no socket timeout: the event loop enforces deadlines
        self._transport = transport
        self._connection = connection
        self._pool = urllib3.HTTPConnectionPool(connection.ip, endpoint.port, adapter=self)
        self._pool.ConnectionCls = _SingleSocketConnection

    def get_connection_with_tls_context(self, *_: object, **__: object) -> Any:  # noqa: ANN401
        return self._pool

    def start_request(self, call: HttpExchange) -> None:
        self.call = call
        self._transport.set_socket_events(self._connection, 0)
        self._transport.submit_to_thread_pool(self)

    def send_and_read_response(self) -> None:
        call = self.call
        endpoint = self.call.endpoint
        if call.phase is RequestPhase.TLS:
            self._do_tls_handshake(call)
        request = requests.PreparedRequest()
        request.method = call.outgoing.method
        request.url = endpoint.origin
        request.body = call.outgoing.body
        # Firewalls with the OWASP core rules reject requests without Accept.
        request.prepare_headers({"Host": endpoint.origin.partition("://")[2], "Accept": "*/*"})
        request.headers.update(call.outgoing.headers)
        request.headers["Content-Length"] = str(len(call.outgoing.body))
        with self.send(request, stream=True) as response:
            while data := response.raw.read1(16 * 1024):
                if not call.add_response_body_chunk(data):
                    break

    def _do_tls_handshake(self, call: HttpExchange) -> None:
        name = call.endpoint.host.removesuffix(".")
        tls = call.tls.wrap_socket(self.socket, server_hostname=name, do_handshake_on_connect=False)
        self.socket = tls
        try:
            tls.do_handshake()
        except OSError as error:
            legacy = self._transport.legacy_ciphers
            raise errors.tls_handshake_error(error, tls, legacy_ciphers=legacy) from None
        call.enter_phase(RequestPhase.SEND, "tls_ms")

    def close(self) -> None:
        if self not in self._transport.busy:
            self._pool.close()
            self._pool.conn_kw.clear()  # breaks a reference cycle that holds the payload
            self.socket.close()


class _SingleSocketConnection(urllib3.connection.HTTPConnection):
    def __init__(self, *, adapter: _SingleSocketAdapter, **options: Any) -> None:  # noqa: ANN401
        super().__init__(**options)
        self._adapter = adapter

    def connect(self) -> None:
        if self._adapter.call.detail["reused"]:
            raise errors.NothingSentError("the connection was closed")
        self.sock = self._adapter.socket

    def request(self, *args: Any, **options: Any) -> None:  # noqa: ANN401
        # Ignore a disconnect while sending, and go on to read: the server may first have sent a
        # response, or a TLS alert about the client certificate.
        with suppress(*errors.DISCONNECT_ERRORS):
            super().request(*args, **options)
            self._adapter.call.upload = UploadProgress.WRITTEN

    def putrequest(self, method: str, _url: str, *args: bool, **options: bool) -> None:  # type: ignore[override]
        call = self._adapter.call
        self.response_class = partial(_ResponseWithCustomHeadParser, call)  # type: ignore[assignment]
        # Send the URL's original path and query, because the requests library would normalize them.
        super().putrequest(method, call.target, *args, **options)


class _ResponseWithCustomHeadParser(http.client.HTTPResponse):
    """A response that parses the head with our own parser.

    http.client treats a 103 as the final response, and drops the headers after a malformed line.
    """

    def __init__(self, call: HttpExchange, *args: Any, **options: Any) -> None:  # noqa: ANN401
        super().__init__(*args, **options)
        self._call = call

    def begin(self) -> None:
        call = self._call
        stream = self.fp
        call.enter_phase(RequestPhase.HEAD)
        while call.status is None:
            line = stream.readline(MAX_HEAD_LINE_BYTES + 1)
            if not line.endswith(b"\n") and len(line) <= MAX_HEAD_LINE_BYTES:
                raise errors.TransportError("the connection was closed without an answer")
            call.add_response_head_lines([line])
        lengths = {length.strip() for length in call.response_header("content-length").split(",")}
        if call.status in {101, 204, 304}:
            framing = "Content-Length: 0"
        elif call.response_header("transfer-encoding") == "chunked":
            framing = "Transfer-Encoding: chunked"
        elif len(lengths) == 1:
            framing = f"Content-Length: {lengths.pop()}"
        else:
            call.status = None
            raise errors.bad_response_error("it has conflicting lengths")
        self.fp = io.BufferedReader(io.BytesIO(f"HTTP/1.1 {call.status}\n{framing}\n\n".encode()))
        super().begin()
        self.fp = stream


def _unwrap_requests_error(error: BaseException) -> BaseException:
    """Return the error inside the wrappers of requests and urllib3, which quote the URL."""
    wrappers = requests.RequestException, urllib3.exceptions.HTTPError
    while isinstance(error, wrappers):
        candidates = (error.__cause__, error.__context__, *error.args)
        cause = next((inner for inner in candidates if isinstance(inner, BaseException)), None)
        if not cause:
            break
        error = cause
    return error
