"""``/live``: server-sent events that prompt an open page to refresh."""

import json
import re
import secrets
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, current_app, g, request

from fencepost.dashboard.auth import also_in_portal, requires_role, session_or_token_hash
from fencepost.dashboard.db.models import Delivery, Replay, db
from fencepost.dashboard.live import TICK_SIGNAL, SseSubscriber, StreamHub
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.security import client_socket
from fencepost.errors import InvalidInputError

blueprint = Blueprint("live", __name__)

_UUID_PATTERN: Final = "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
_STREAM_TOPIC_PATTERN: Final = re.compile(f"overview|dlq|(delivery|replay):{_UUID_PATTERN}")
_LAST_EVENT_ID_PATTERN: Final = re.compile("[0-9]{1,18}")
_MAX_TOPICS_PER_STREAM: Final = 16
_HEARTBEAT_INTERVAL_SECONDS: Final = (
    3.0  # the stream's heartbeats need no query; live.js gives up after missing three
)
_MIN_TICK_INTERVAL_SECONDS: Final = 3.0
_MAX_TICK_INTERVAL_SECONDS: Final = 27.0  # so what only time changes shows within half a minute
_STREAM_LIFETIME_SECONDS: Final = 13 * 60
_STREAM_LIFETIME_JITTER_SECONDS: Final = 4 * 60
_DISCONNECT_CHECK_SECONDS: Final = 1.0
_TCP_ACK_TIMEOUT_MS: Final = 15_000


@blueprint.get("/live")
@requires_role("viewer")
@also_in_portal
def stream() -> Response:
    """Open a stream for the topics in ``t``, unless this process is at its stream limit."""
    topics = frozenset(filter(None, request.args.get("t", "").split(",")))
    if (
        not all(_STREAM_TOPIC_PATTERN.fullmatch(topic) for topic in topics)
        or len(topics) > _MAX_TOPICS_PER_STREAM
    ):
        raise InvalidInputError("t", "Invalid or too many topics.")
    if g.actor.tenant is not None:
        topics = frozenset(filter(_may_see_topic, topics))
    hub = process_services().hub
    client = client_socket()
    last_event_id = None if g.actor.tenant else _read_last_event_id()
    viewer = hub.open_stream(
        topics, mark=last_event_id, session=session_or_token_hash(), tenant=g.actor.tenant
    )
    if viewer is None:
        if client is not None:
            # Close the connection, so that the browser's retry can reach a less busy process.
            _disable_http_keep_alive(client)
        status = 429 if g.actor.tenant else 503
        return Response("All streams are taken.\n", status, {"Retry-After": "15"}, "text/plain")
    build: str = current_app.extensions["fencepost_assets"].build
    response = Response(
        _stream_sse_events(hub, viewer, build, client), mimetype="text/event-stream"
    )
    # Unregister the stream when the response closes, not in the generator: its "finally" is skipped
    # if it never starts.
    response.call_on_close(lambda: hub.close_stream(viewer))
    response.headers["X-Accel-Buffering"] = "no"
    return response


def _may_see_topic(topic: str) -> bool:
    """Return whether the caller may see a topic's row. The hub itself reads all tenants' rows."""
    kind, _, id_ = topic.partition(":")
    model = Delivery if kind == "delivery" else Replay
    return not id_ or db.session.get(model, UUID(id_)) is not None


def _read_last_event_id() -> int | None:
    """Return the last event id the page saw. Without a valid one, the page refreshes fully."""
    text = request.headers.get("Last-Event-ID") or request.args.get("last", "")
    return int(text) if _LAST_EVENT_ID_PATTERN.fullmatch(text) else None


def _stream_sse_events(
    hub: StreamHub, viewer: SseSubscriber, build: str, client: socket.socket | None
) -> Iterator[str]:
    """Yield signals and heartbeats for about 15 minutes.

    The page then reconnects, which rechecks its login, spreads the load and lets a deploy drain.
    Heartbeats are events so that scripts see them. A disconnect frees the thread within a second.
    """
    if client is not None:
        _set_tcp_ack_timeout(client)
    ends_at = (
        time.monotonic()
        + _STREAM_LIFETIME_SECONDS
        + secrets.randbelow(_STREAM_LIFETIME_JITTER_SECONDS)
    )
    # The stream's first heartbeat waits a second, by when the thread that polls for changes has
    # read the database clock.
    next_heartbeat_at = time.monotonic() + 1
    ticked_at = time.monotonic()
    tick_interval = _MAX_TICK_INTERVAL_SECONDS
    yield "retry: 2000\n\n"
    while time.monotonic() < ends_at:
        seconds_to_heartbeat = max(0.0, next_heartbeat_at - time.monotonic())
        update = hub.wait_for_signals(
            viewer, seconds=min(seconds_to_heartbeat, _DISCONNECT_CHECK_SECONDS)
        )
        # Send a tenant no SSE event id, since it reveals the database's total transaction count.
        event_id = None if viewer.tenant else update.mark
        for name, data in update.signals.items():
            if name == TICK_SIGNAL:
                tick_interval = _MIN_TICK_INTERVAL_SECONDS
            else:
                yield _format_sse_event(name, data, event_id)
        if update.is_over:
            break
        if time.monotonic() >= ticked_at + tick_interval:
            yield _format_sse_event(TICK_SIGNAL, {}, event_id)
            ticked_at = time.monotonic()
            tick_interval = _MAX_TICK_INTERVAL_SECONDS
        if time.monotonic() >= next_heartbeat_at:
            now = hub.estimate_database_time()
            beat = {"now": now.isoformat() if now else None, "build": build}
            yield _format_sse_event("hb", beat, event_id)
            next_heartbeat_at = time.monotonic() + _HEARTBEAT_INTERVAL_SECONDS
        if client is not None and _has_client_disconnected(client):
            return
    yield _format_sse_event("bye", {}, None)
    if client is not None:
        _disable_http_keep_alive(client)


def _format_sse_event(name: str, data: Mapping[str, Any], event_id: int | None) -> str:
    """Format a server-sent event. Its id comes from the database, so every process accepts it."""
    id_line = "" if event_id is None else f"id: {event_id}\n"
    return f"event: {name}\n{id_line}data: {json.dumps(data, separators=(',', ':'))}\n\n"


def _set_tcp_ack_timeout(client: socket.socket) -> None:
    """Drop the connection if the client stops acknowledging heartbeats."""
    if hasattr(socket, "TCP_USER_TIMEOUT") and client.family != socket.AF_UNIX:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _TCP_ACK_TIMEOUT_MS)


def _disable_http_keep_alive(client: socket.socket) -> None:
    """Close the connection after this response, so it does not stay tied to this process."""
    with suppress(OSError):  # the socket may be closed already
        client.shutdown(socket.SHUT_RD)


def _has_client_disconnected(client: socket.socket) -> bool:
    """Return whether the client has closed the connection, without blocking."""
    try:
        return not client.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True
