"""The fast path: publishes single events from gunicorn's event loop, bypassing Flask.

The fast path never rejects a request. It takes a request only if the Flask view recently accepted
one with the same token, host and content type (the "precedent"), and it copies that response's
headers. Any request that does not become a new event goes unchanged to gunicorn and the view.

gunicorn's event loop reads the requests. One thread commits all that are waiting, and sends their
responses.

Every request of a tenant passes the waiting room first, whichever path it then takes.
"""

import hashlib
import logging
import math
import re
import selectors
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple, NoReturn
from urllib.parse import parse_qsl, unquote

from flask import Flask, Response, g, request, request_finished
from gunicorn import SERVER
from gunicorn.workers.gthread import TConn, ThreadWorker
from werkzeug.datastructures import MultiDict
from werkzeug.exceptions import HTTPException
from werkzeug.http import http_date

from fencepost import events, traces
from fencepost.dashboard.api import errors
from fencepost.dashboard.api.events import (
    check_event_type_in_path,
    correct_curl_content_type,
    publish_event,
    routing_and_refs_from_query,
)
from fencepost.dashboard.api.requests import check_query_parameters
from fencepost.dashboard.auth import Actor, resolve_acting_tenant
from fencepost.dashboard.db.models import db
from fencepost.dashboard.security import client_socket
from fencepost.dashboard.server import admission
from fencepost.dashboard.server.group_commit import GroupCommitter
from fencepost.dashboard.server.waiting_room import RequestWaitingRoom
from fencepost.errors import ForbiddenError, InvalidInputError
from fencepost.ndjson import EventRoutingAndRefs
from fencepost.producer import NewEvent
from fencepost.store.publishing.publish import HttpPublishRequest

log = logging.getLogger(__name__)

CALLER_CACHE_KEY_HEADERS: Final = (
    "authorization", "content-encoding", "content-type", "host", "x-forwarded-host",
    "x-forwarded-prefix", "x-forwarded-proto", "x-forwarded-protocol", "x-forwarded-ssl",
)  # fmt: skip
"""The request headers that can change the Flask view's response.

The fast path takes a request only if they equal those of a request that the view recently accepted.
"""
HEADERS_NEEDING_FLASK: Final = frozenset({"expect", "fencepost-delivery", "transfer-encoding"})

_PUBLISH_PATH_PREFIX: Final = "/api/v1/events/"
_PUBLISH_VIEW_NAME: Final = "api.publish_event"
_REQUEST_HEAD_PATTERN: Final = re.compile(
    rf'POST ((?:/[\w.~-]+)*?){_PUBLISH_PATH_PREFIX}([\w.:%/-]+)(?:\?([!"$-~]*))? (HTTP/1\.[01])\r\n'
    r"((?:[A-Za-z0-9-]++:[ -~]*+\r\n){1,64}+)\r\n",
    re.ASCII,
)
"""Matches a publish request's head, more strictly than gunicorn, so that the two never disagree."""
_JSON_CONTENT_TYPE_LINE: Final = f"Content-Type: {events.JSON_CONTENT_TYPE}\r\n"
_MAX_REQUEST_HEAD_BYTES: Final = (
    4000  # below gunicorn's size limits for the request line and headers
)
_MAX_REQUEST_BYTES: Final = 65_536
_MAX_REQUESTS_PER_COMMIT: Final = 200
_MAX_CACHED_CALLERS: Final = 10_000
# After this long, an API token's next request goes through Flask, which records its last use.
_CALLER_CACHE_SECONDS: Final = 60
# After this long without a request, the thread that commits returns its connection to the pool.
_KEEP_CONNECTION_SECONDS: Final = 0.1
# While a commit takes longer than this, new requests skip the fast path and go to the Flask view.
_COMMIT_STALLED_AFTER_SECONDS: Final = 1
# A request that takes longer than this to arrive goes to the Flask view, whose timeouts apply.
_SLOW_CLIENT_HANDOFF_SECONDS: Final = 0.5


class RequestHead(NamedTuple):
    """The request line and headers of a request that is eligible for the fast path."""

    event_type: str
    query: str
    version: str
    headers: dict[str, str]
    keeps_alive: bool
    body_start: int
    body_end: int
    precedent_key: bytes


def parse_request_head(data: bytes) -> RequestHead | None:
    """Parse the start of a request, or return None if it is incomplete or unusual."""
    match = _REQUEST_HEAD_PATTERN.match(data[:_MAX_REQUEST_HEAD_BYTES].decode("latin-1"))
    if match is None:
        return None
    prefix, event_type, query, version, block = match.groups("")
    lines = [line.partition(":") for line in block.splitlines()]
    headers = {name.lower(): value.strip() for name, _, value in lines}
    length = headers.get("content-length", "")
    default_connection = "close" if version == "HTTP/1.0" else "keep-alive"
    connection = headers.get("connection", default_connection).lower()
    start = match.end()
    if (
        len(headers) < len(lines)
        or not HEADERS_NEEDING_FLASK.isdisjoint(headers)
        or connection not in {"close", "keep-alive"}
        or not length.isdigit()
    ):
        return None
    end = start + int(length)
    if not start < end <= _MAX_REQUEST_BYTES:
        return None
    cache_key_text = "\n".join(
        [prefix, version, *[headers.get(name, "\0") for name in CALLER_CACHE_KEY_HEADERS]]
    )
    # Hash the headers, so that the cache of who may use the fast path holds no API token.
    key = hashlib.blake2s(cache_key_text.encode()).digest()
    return RequestHead(
        unquote(event_type), query, version, headers, connection != "close", start, end, key
    )


def parse_publish_request(
    app: Flask, head: RequestHead, body: bytes, actor: Actor
) -> HttpPublishRequest | None:
    """Build a publish call, checking the path and query as the view does. None if a check fails."""
    try:
        _require_publish_view_match(app, head.event_type)
        tenant, refs, subscription = _parse_query(head.query)
        if subscription is not None:
            return None
        tenant = resolve_acting_tenant(tenant, actor)
        content_type = correct_curl_content_type(
            head.headers.get("content-type", events.JSON_CONTENT_TYPE), body
        )
        key = head.headers.get("idempotency-key")
        event = NewEvent(head.event_type, body, content_type, key, tenant, refs or None)
    except InvalidInputError, ForbiddenError, HTTPException, LookupError:
        return None
    return HttpPublishRequest(actor.id, event, traces.from_headers(head.headers.get))


@lru_cache(maxsize=1024)
def _parse_query(query: str) -> EventRoutingAndRefs:
    args = MultiDict(parse_qsl(query, keep_blank_values=True))
    check_query_parameters(publish_event, args)
    return routing_and_refs_from_query(query.encode(), args)


@lru_cache(maxsize=4096)
def _require_publish_view_match(app: Flask, event_type: str) -> None:
    check_event_type_in_path(event_type)
    endpoint, _ = app.url_map.bind("").match(_PUBLISH_PATH_PREFIX + event_type, "POST")
    if endpoint != _PUBLISH_VIEW_NAME:
        raise LookupError(event_type)


class _CachedAuthorizedCaller(NamedTuple):
    """A caller whose request the view accepted, and the headers of the view's response."""

    actor: Actor
    headers: str
    until: float


@dataclass(slots=True)
class _RequestAwaitingCommit:
    """A complete request that waits for its commit."""

    conn: TConn
    data: bytes
    head: RequestHead
    accepted: _CachedAuthorizedCaller
    call: HttpPublishRequest


class PublishFastPath:
    """Looks at each request before gunicorn gives it a thread."""

    def __init__(self, worker: ThreadWorker, *, waiting_places: int) -> None:
        self._worker: Final = worker
        self._app: Final[Flask] = worker.wsgi
        self._accepted_callers: Final[dict[bytes, _CachedAuthorizedCaller]] = {}
        # Requests that the Flask view is handling. If it accepts one, later requests with the same
        # CALLER_CACHE_KEY_HEADERS, such as the API token, may use the fast path.
        self._requests_in_view: Final[dict[socket.socket | None, RequestHead]] = {}
        # Partly received requests: the bytes so far, and a deadline.
        self._incomplete_requests: Final[dict[TConn, tuple[bytes, float]]] = {}
        self._awaiting_commit: Final[SimpleQueue[_RequestAwaitingCommit]] = SimpleQueue()
        self._commit_stalled_at = math.inf
        self._keep_alive_future: Final[Future[bool]] = Future()
        self._keep_alive_future.set_result(True)
        self._admission: Final[admission.ProcessAdmissionState] = self._app.extensions[
            "fencepost_admission"
        ]
        self.room: Final = RequestWaitingRoom(
            admission.MAX_TENANT_THREADS_BY_KIND,
            places=waiting_places,
            turn_away=self._refuse_and_close,
        )
        with self._app.app_context():
            self._engine: Final = db.engine
            refusal = errors.response_for_exception(admission.quota_exceeded_error())
        self._quota_refusal_bytes: Final = (
            f"HTTP/1.1 {refusal.status}\r\nConnection: close\r\n"
            f"{_format_response_headers(refusal, without=set())}\r\n"
        ).encode() + refusal.get_data()
        request_finished.connect(self._remember_caller, self._app)
        threading.Thread(target=self._run_commit_loop, name="publish", daemon=True).start()

    # These methods run in gunicorn's event loop, and must not block

    def begin_reading_request(self, conn: TConn) -> None:
        """Take a connection that is new or has something to read."""
        pipelined = b"" if conn.parser is None else conn.parser.unreader.buf.getvalue()
        if pipelined:
            self._enter_waiting_room(conn, pipelined, partial(self._pass_to_view, conn, b""))
        else:
            self._read_request_bytes(conn, b"", time.monotonic() + _SLOW_CLIENT_HANDOFF_SECONDS)

    def clean_up_after_request(self, conn: TConn) -> None:
        """Clean up after a connection's request, whether or not it reached the view."""
        self._requests_in_view.pop(conn.sock, None)
        self.room.finish_and_admit_next(conn)

    def hand_slow_clients_to_threads(self) -> None:
        """Hand requests that are arriving too slowly to the thread pool.

        A connection that has sent nothing is treated as idle instead. In the thread pool, its
        request would bypass the waiting room.
        """
        while self._incomplete_requests:
            conn, (data, until) = next(iter(self._incomplete_requests.items()))
            if time.monotonic() < until:
                break
            self._pop_incomplete_request(conn)
            if data:
                self._pass_to_view(conn, data)
            else:
                self._keep_alive_or_close_clients([(conn, self._may_keep_alive())])

    def _read_request_bytes(self, conn: TConn, data: bytes, until: float) -> None:
        try:
            received = conn.sock.recv(_MAX_REQUEST_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            self._wait_for_more_bytes(conn, data, until)
            return
        except OSError:
            received = b""
        if received and not data:
            self._enter_waiting_room(
                conn, received, partial(self._handle_admitted_request, conn, received)
            )
        elif received:
            self._handle_or_pass_to_view(conn, data + received, until)
        elif data:
            self._pass_to_view(conn, data)
        else:
            self._close_connection(conn)

    def _enter_waiting_room(self, conn: TConn, data: bytes, proceed: Callable[[], None]) -> None:
        self.room.admit_or_queue(
            conn, self._admission.quota_key_for_raw_request(data), len(data), proceed
        )

    def _refuse_and_close(self, conn: TConn) -> None:
        with suppress(OSError):
            conn.sock.send(self._quota_refusal_bytes, socket.MSG_DONTWAIT)
        self._close_connection(conn)

    def _handle_admitted_request(self, conn: TConn, data: bytes) -> None:
        self._handle_or_pass_to_view(conn, data, time.monotonic() + _SLOW_CLIENT_HANDOFF_SECONDS)

    def _handle_or_pass_to_view(self, conn: TConn, data: bytes, until: float) -> None:
        try:
            is_taken = self._try_handle_request(conn, data, until)
        except Exception:  # an uncaught error in the event loop would end the process
            log.exception("api.defect")
            is_taken = False
        if not is_taken:
            self._pass_to_view(conn, data)

    def _try_handle_request(self, conn: TConn, data: bytes, until: float) -> bool:
        head = parse_request_head(data)
        now = time.monotonic()
        if head is None or len(data) > head.body_end or now > until:
            return False
        # Leave a request with the delivery id header to the Flask view, which refuses this
        # installation's own webhooks: publishing them would loop.
        conventions = self._app.extensions["fencepost"].settings.conventions
        if conventions.header_names.delivery.lower() in head.headers:
            return False
        accepted = self._accepted_callers.get(head.precedent_key)
        if accepted is None or now > accepted.until:
            self._requests_in_view[conn.sock] = head
            return False
        if len(data) < head.body_end:
            self._wait_for_more_bytes(conn, data, until)
            return True
        call = parse_publish_request(self._app, head, data[head.body_start :], accepted.actor)
        if call is None or now > self._commit_stalled_at:
            return False
        self._awaiting_commit.put(_RequestAwaitingCommit(conn, data, head, accepted, call))
        return True

    def _wait_for_more_bytes(self, conn: TConn, data: bytes, until: float) -> None:
        self._incomplete_requests[conn] = data, until
        self._worker.poller.register(
            conn.sock,
            selectors.EVENT_READ,
            lambda _: self._read_request_bytes(conn, *self._pop_incomplete_request(conn)),
        )

    def _pop_incomplete_request(self, conn: TConn) -> tuple[bytes, float]:
        self._worker.poller.unregister(conn.sock)
        return self._incomplete_requests.pop(conn)

    def _pass_to_view(self, conn: TConn, data: bytes) -> None:
        if data:
            conn.init()
            conn.parser.unreader.unread(data)
        ThreadWorker.enqueue_req(self._worker, conn)

    def _close_connection(self, conn: TConn) -> None:
        self._worker.nr_conns -= 1
        conn.close()
        self.room.finish_and_admit_next(conn)

    def _may_keep_alive(self) -> bool:
        worker = self._worker
        return bool(worker.alive and len(worker.keepalived_conns) < worker.max_keepalived)

    def _keep_alive_or_close_clients(self, connections: list[tuple[TConn, bool]]) -> None:
        for conn, keeps_alive in connections:
            if keeps_alive:
                conn.init()
                self._worker.finish_request(conn, self._keep_alive_future)
            else:
                self._close_connection(conn)

    # These methods run outside the event loop

    def _run_commit_loop(self) -> NoReturn:
        committer = GroupCommitter(self._app.extensions["fencepost"], self._engine)
        while True:
            try:
                batch = [self._awaiting_commit.get(timeout=_KEEP_CONNECTION_SECONDS)]
            except Empty:
                committer.give_back_connection()
                batch = [self._awaiting_commit.get()]
            while len(batch) < _MAX_REQUESTS_PER_COMMIT and not self._awaiting_commit.empty():
                batch.append(self._awaiting_commit.get())
            self._commit_stalled_at = time.monotonic() + _COMMIT_STALLED_AFTER_SECONDS
            self._commit_batch(committer, batch)
            self._commit_stalled_at = math.inf

    def _commit_batch(self, committer: GroupCommitter, batch: list[_RequestAwaitingCommit]) -> None:
        defer_to_event_loop = self._worker.method_queue.defer
        try:
            ids = committer.publish([queued.call for queued in batch])
        except Exception as error:  # noqa: BLE001  # the error becomes each request's response
            defer_to_event_loop(
                self._keep_alive_or_close_clients,
                [(queued.conn, self._send_error(queued, error)) for queued in batch],
            )
            return
        answered = []
        for queued, id_ in zip(batch, ids, strict=True):
            if id_ is None:
                defer_to_event_loop(self._pass_to_view, queued.conn, queued.data)
            else:
                body = f'{{"id":"{id_}","duplicate":false}}\n'
                answered.append(
                    (
                        queued.conn,
                        self._send_response(queued, "202 ACCEPTED", _JSON_CONTENT_TYPE_LINE, body),
                    )
                )
        defer_to_event_loop(self._keep_alive_or_close_clients, answered)

    def _send_error(self, queued: _RequestAwaitingCommit, error: Exception) -> bool:
        try:
            with self._app.app_context():
                response = errors.response_for_exception(error)
        except Exception:  # the commit thread must survive
            log.exception("api.defect")
            return False
        headers = _format_response_headers(response, without={"Content-Length", "Cache-Control"})
        return self._send_response(
            queued, response.status, headers, response.get_data(as_text=True)
        )

    def _send_response(
        self, queued: _RequestAwaitingCommit, status: str, headers: str, body: str
    ) -> bool:
        """Respond without blocking, and return whether to keep the connection."""
        keeps_alive = queued.head.keeps_alive and self._may_keep_alive()
        connection = "keep-alive" if keeps_alive else "close"
        response = (
            f"{queued.head.version} {status}\r\nServer: {SERVER}\r\n"
            f"Date: {_format_http_date(int(time.time()))}\r\n"
            f"Connection: {connection}\r\n"
            f"{headers}Content-Length: {len(body)}\r\n{queued.accepted.headers}\r\n{body}"
        ).encode("latin-1")
        try:
            sent = queued.conn.sock.send(response, socket.MSG_DONTWAIT)
        except OSError:  # the client is gone, or has long stopped reading
            return False
        return bool(keeps_alive and sent == len(response))

    def _remember_caller(self, _app: Flask, response: Response) -> None:
        head = self._requests_in_view.pop(client_socket(), None)
        if head is None or (request.endpoint, response.status_code) != (_PUBLISH_VIEW_NAME, 202):
            return
        if len(self._accepted_callers) >= _MAX_CACHED_CALLERS:
            self._accepted_callers.clear()
        headers = _format_response_headers(response, without={"Content-Length", "Content-Type"})
        until = time.monotonic() + _CALLER_CACHE_SECONDS
        self._accepted_callers[head.precedent_key] = _CachedAuthorizedCaller(
            g.actor, headers, until
        )


def _format_response_headers(response: Response, *, without: set[str]) -> str:
    return "".join(
        f"{name}: {value}\r\n" for name, value in response.headers if name not in without
    )


@lru_cache(maxsize=1)
def _format_http_date(second: int) -> str:
    return http_date(second)
