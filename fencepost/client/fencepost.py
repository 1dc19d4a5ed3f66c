"""The client itself: events in, figures out, and a way to everything else."""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterable, Iterator
from types import TracebackType
from typing import Any, Self, Unpack
from urllib.parse import quote

from fencepost import events as payloads
from fencepost import shapes
from fencepost.client.connection import PREFIX, Connection, NoAnswerError, UnavailableError
from fencepost.client.resources import (
    Bound,
    Deliveries,
    Discards,
    Id,
    Replays,
    Subscriptions,
    Tokens,
    Users,
    scope,
)
from fencepost.publish import NewEvent
from fencepost.shapes.filters import ActionTraits

_NDJSON = "application/x-ndjson"


class Fencepost:
    """A client of one Fencepost; one for each thread.

    What reads, what publishes, and what surely was not done is asked for again when the server is
    away or says when to come back. Anything else is sent once.

    Args:
        url: of the dashboard: ``https://hooks.example.com``.
        token: from ``fencepost token create``.
        retries: how often a request may be made again; the waits between them grow to 10 seconds.

    Attributes:
        deliveries, replays, discards, subscriptions, users, tokens: what there is, and what can be
            done to it.

    All methods raise ``ApiError`` for a refusal, one subclass for each kind, and ``NoAnswerError``
    when no answer came.
    """

    def __init__(self, url: str, token: str, *, retries: int = 5) -> None:
        self._to = Connection(url, token, retries=retries)
        self.deliveries = Deliveries(self._to)
        self.replays = Replays(self._to)
        self.discards = Discards(self._to)
        self.subscriptions = Subscriptions(self._to)
        self.users = Users(self._to)
        self.tokens = Tokens(self._to)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections that are kept open."""
        self._to.close()

    def publish(
        self,
        event_type: str,
        payload: object,
        *,
        content_type: str = payloads.JSON,
        idempotency_key: str | None = None,
    ) -> shapes.Published:
        """Publish an event; it is committed when this returns.

        Args:
            event_type: such as ``invoice.paid``, ``orders/create`` or ``pod-created``.
            payload: bytes, which arrive exactly as they are; anything else becomes compact JSON.
            content_type: ``application/json`` is checked; all others need bytes.
            idempotency_key: publishing the same again under it gives the first event. None: one
                is made, so that asking again for a lost answer never publishes twice.
        """
        body = payloads.encode(payload, content_type)
        event = NewEvent(event_type, body, content_type, idempotency_key)
        if "/" in event_type:  # in a path, customers/erase would be the route that erases an event
            return self.publish_many([event])[0]
        headers = {
            "Content-Type": content_type,
            "Idempotency-Key": idempotency_key or uuid.uuid4().hex,
        }
        path = f"{PREFIX}/events/{quote(event_type)}"
        answer = self._to.send("POST", path, data=body, headers=headers)
        published: shapes.Published = answer.json()
        return published

    def publish_many(
        self, events: Iterable[NewEvent | tuple[str, object]]
    ) -> list[shapes.Published]:
        """Publish up to 1,000 events, all of them or none.

        Args:
            events: a type and a payload as for ``publish`` each, or a ``NewEvent`` where more is
                to be said.
        """
        body = "\n".join(map(_line, events)).encode()
        headers = {"Content-Type": _NDJSON}
        answer = self._to.send("POST", f"{PREFIX}/events", data=body, headers=headers)
        batch: shapes.PublishedBatch = answer.json()
        return batch["events"]

    def event(self, event_id: Id) -> shapes.Event:
        """Give an event with its deliveries, which are None until it has met its subscriptions."""
        return self._to.get(shapes.Event, "events", event_id)

    def erase_event(self, event_id: Id, *, reason: str | None = None) -> shapes.Event:
        """Delete an event's payload and the answers to it, for good; its timelines stay."""
        return self._to.post(shapes.Event, "events", event_id, "erase", reason=reason)

    def stats(
        self, *, since: Bound = None, until: Bound = None, sub: Id | None = None
    ) -> shapes.Stats:
        """Give the figures of a window of time: the last 24 hours, unless told otherwise."""
        return self._to.get(shapes.Stats, "stats", **scope(since, until), sub=sub)

    def keys(self) -> shapes.Keys:
        """List the keys that seal and open, by their ids, and the deliveries that wait for one."""
        return self._to.get(shapes.Keys, "keys")

    def steps(
        self, *, since: Bound = None, until: Bound = None, sub: Id | None = None
    ) -> shapes.Course:
        """Give the same figures step by step."""
        return self._to.get(shapes.Course, "stats", "steps", **scope(since, until), sub=sub)

    def search(self, text: str) -> list[shapes.Found]:
        """Find what has this id, idempotency key or name, or one that begins so."""
        return self._to.get(shapes.FoundThings, "search", q=text)["data"]

    def alerts(self) -> list[shapes.Alert]:
        """List the alerts that are open, and the latest of the others."""
        return self._to.get(shapes.Alerts, "alerts")["data"]

    def workers(self) -> shapes.Workers:
        """List the workers, and the latest writes that fencing refused."""
        return self._to.get(shapes.Workers, "workers")

    def actions(
        self, *, since: Bound = None, until: Bound = None, **traits: Unpack[ActionTraits]
    ) -> Iterator[shapes.Action]:
        """List what people and tokens did, the newest first."""
        return self._to.list(shapes.Action, "audit", **scope(since, until, traits))

    def is_alive(self) -> bool:
        """Tell whether the server answers."""
        return self._is_well("/healthz")

    def is_ready(self) -> bool:
        """Tell whether its database answers too."""
        return self._is_well("/readyz")

    def metrics(self) -> str:
        """Give its numbers as Prometheus reads them."""
        return self._to.send("GET", "/metrics").text

    def document(self) -> dict[str, Any]:
        """Give the OpenAPI document of the API."""
        document: dict[str, Any] = self._to.send("GET", "/openapi.json").json()
        return document

    def _is_well(self, path: str) -> bool:
        try:
            return self._to.send("GET", path).ok
        except (NoAnswerError, UnavailableError):
            return False


def _line(event: NewEvent | tuple[str, object]) -> str:
    """Write an event for a batch; in base64, which no line end inside can break."""
    if not isinstance(event, NewEvent):
        event = NewEvent(event[0], payloads.encode(event[1], payloads.JSON))
    return json.dumps(
        {
            "event_type": event.event_type,
            "content_type": event.content_type,
            "payload_base64": base64.b64encode(event.payload).decode(),
            "idempotency_key": event.idempotency_key or uuid.uuid4().hex,
        }
    )
