"""The ``Fencepost`` client class."""

import base64
import json
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import Any, Self, Unpack
from urllib.parse import quote

from fencepost import events as payloads
from fencepost import traces
from fencepost.client import resources
from fencepost.client.connection import (
    API_PATH_PREFIX,
    ApiConnection,
    NoAnswerError,
    UnavailableError,
    new_idempotency_key,
)
from fencepost.client.lazy import shapes
from fencepost.client.resources import ResourceId, TimeRangeBound, scope
from fencepost.events import NewEvent, make_event

_NDJSON_CONTENT_TYPE = "application/x-ndjson"


class Fencepost:
    """A client for one Fencepost server. Use one instance per thread.

    Reads, publishes and calls that create something are retried if the server is unavailable, rate
    limits them or does not respond. Idempotency keys make them take effect once. Other requests are
    retried only if they are known to have had no effect. Methods raise ``ApiError`` or a subclass
    for an error response, and ``NoAnswerError`` if there is no response.

    Args:
        url: The dashboard's URL without ``/api/v1``, such as ``https://hooks.example.com``.
        token: A token from ``fencepost token add``.
        retries: Maximum retries per request. The back-off grows to 10 seconds.
    """

    def __init__(self, url: str, token: str, *, retries: int = 5) -> None:
        self._api = ApiConnection(url, token, retries=retries)
        self.deliveries = resources.Deliveries(self._api)
        self.incidents = resources.Incidents(self._api)
        self.replays = resources.Replays(self._api)
        self.discards = resources.Discards(self._api)
        self.subscriptions = resources.Subscriptions(self._api)
        self.event_types = resources.EventTypes(self._api)
        self.tenants = resources.Tenants(self._api)
        self.sources = resources.Sources(self._api)
        self.holds = resources.Holds(self._api)
        self.mail = resources.Mail(self._api)
        self.users = resources.Users(self._api)
        self.tokens = resources.Tokens(self._api)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Close pooled connections."""
        self._api.close()

    def publish(
        self,
        event_type: str | Enum,
        payload: object,
        *,
        content_type: str = payloads.JSON_CONTENT_TYPE,
        idempotency_key: payloads.IdLike | None = None,
        tenant: payloads.IdLike | None = None,
        refs: Mapping[str, payloads.IdLike | None] | None = None,
        subscription: ResourceId | None = None,
    ) -> shapes.PublishedEvent:
        """Publish an event. It is committed when this returns.

        Args:
            event_type: For example ``invoice.paid``, ``orders/create`` or ``pod-created``.
            payload: Bytes are delivered unchanged. Anything else is encoded as compact JSON.
            content_type: ``application/json`` and ``…+json`` are validated. Others require bytes.
            idempotency_key: Repeating a call with the same key returns the original event. Defaults
                to a random key, so that automatic retries never publish twice.
            tenant: The customer whose subscriptions get the event. Defaults to the token's, if any.
            refs: Up to 10 names and values to find the event by, such as ``{"order": "4711"}``.
            subscription: Deliver only to the subscription with this id, whatever its event types.
        """
        body = payloads.encode_payload(payload, content_type)
        event = make_event(
            event_type, body, content_type, idempotency_key, tenant, refs, subscription
        )
        # Publish as a batch, to keep references and a type with a slash out of the URL: proxies
        # would log the references, and a type like customers/erase would match the erase route.
        if "/" in event.event_type or refs:
            return self.publish_many([event])[0]
        headers = {
            "Content-Type": event.content_type,
            "Idempotency-Key": _given_or_new_idempotency_key(event),
            **_trace_headers(),
        }
        path = f"{API_PATH_PREFIX}/events/{quote(event.event_type)}"
        response = self._api.send_with_retries(
            "POST", path, params=_optional_event_fields(event), data=body, headers=headers
        )
        published: shapes.PublishedEvent = response.json()
        return published

    def publish_many(
        self, events: Iterable[NewEvent | tuple[str, object]]
    ) -> list[shapes.PublishedEvent]:
        """Atomically publish up to 1,000 ``NewEvent`` objects or ``(type, payload)`` pairs."""
        body = "\n".join(map(_encode_batch_line, events)).encode()
        headers = {"Content-Type": _NDJSON_CONTENT_TYPE, **_trace_headers()}
        response = self._api.send_with_retries(
            "POST", f"{API_PATH_PREFIX}/events", data=body, headers=headers
        )
        batch: shapes.PublishedBatch = response.json()
        return batch["events"]

    def event(self, event_id: ResourceId) -> shapes.Event:
        """Return an event. Its ``deliveries`` are None until it has been fanned out."""
        return self._api.get("events", event_id)

    def events(
        self,
        *,
        tenant: payloads.IdLike | None = None,
        q: str | None = None,
        event_type: str | None = None,
        passed_by: resources.ResourceId | None = None,
        since: resources.TimeRangeBound = None,
        until: resources.TimeRangeBound = None,
    ) -> Iterator[shapes.LoggedEvent]:
        """List events, newest first. ``q`` is a reference, an idempotency key or an id."""
        traits = {"tenant": tenant, "q": q, "type": event_type, "passed_by": passed_by}
        filters = {name: each for name, each in traits.items() if each is not None}
        return self._api.list("events", **resources.scope(since, until, filters))

    def erase_event(self, event_id: ResourceId, *, reason: str | None = None) -> shapes.Event:
        """Permanently delete an event's payload, references and responses. Timelines are kept."""
        return self._api.post("events", event_id, "erase", reason=reason)

    def listen(self, **terms: Unpack[shapes.ListenRequest]) -> shapes.PollResult:
        """Poll for the events after ``cursor``. Omit it to start listening. This is audited."""
        return self._api.post("listen", "poll", **terms)

    def stats(
        self,
        *,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        sub: ResourceId | None = None,
        tenant: str | None = None,
    ) -> shapes.Stats:
        """Return the success rate and other statistics, by default of the last 24 hours."""
        return self._api.get("stats", **scope(since, until), sub=sub, tenant=tenant)

    def keys(self) -> shapes.Keys:
        """List encryption key ids and the deliveries waiting for a key."""
        return self._api.get("keys")

    def steps(
        self,
        *,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        sub: ResourceId | None = None,
        tenant: str | None = None,
    ) -> shapes.TimeSeries:
        """Return statistics as a time series."""
        return self._api.get("stats", "steps", **scope(since, until), sub=sub, tenant=tenant)

    def search(self, text: str, *, tenant: str | None = None) -> list[shapes.SearchResult]:
        """Search by reference, or by id, idempotency key or name, or a prefix of one."""
        return self._api.get("search", q=text, tenant=tenant)["data"]

    def alerts(self) -> list[shapes.Alert]:
        """List open and recently closed alerts."""
        return self._api.get("alerts")["data"]

    def workers(self) -> shapes.Workers:
        """List workers and the latest fenced writes."""
        return self._api.get("workers")

    def actions(
        self,
        *,
        since: TimeRangeBound = None,
        until: TimeRangeBound = None,
        **traits: Unpack[shapes.ActionTraits],
    ) -> Iterator[shapes.AuditEntry]:
        """List audit log entries, newest first."""
        return self._api.list("audit", **scope(since, until, traits))

    def is_alive(self) -> bool:
        """Return whether the server responds."""
        return self._is_health_check_ok("/healthz")

    def is_ready(self) -> bool:
        """Return whether both the server and its database respond."""
        return self._is_health_check_ok("/readyz")

    def is_sending(self) -> bool:
        """Return whether events are leaving, as far as that depends on the server."""
        return self._is_health_check_ok("/statusz")

    def metrics(self) -> str:
        """Return metrics in the Prometheus text format."""
        return self._api.send_with_retries("GET", "/metrics").text

    def document(self) -> dict[str, Any]:
        """Return the OpenAPI document."""
        document: dict[str, Any] = self._api.send_with_retries("GET", "/openapi.json").json()
        return document

    def _is_health_check_ok(self, path: str) -> bool:
        try:
            return self._api.send_with_retries("GET", path).ok
        except NoAnswerError, UnavailableError:
            return False


def _trace_headers() -> dict[str, str]:
    trace = traces.current()
    return trace.headers() if trace else {}


def _given_or_new_idempotency_key(event: NewEvent) -> str:
    """Return the event's idempotency key or a new one. The server rejects a blank key."""
    return new_idempotency_key() if event.idempotency_key is None else event.idempotency_key


def _optional_event_fields(event: NewEvent) -> dict[str, object]:
    """Return the tenant, refs and subscription, if set."""
    subscription = str(event.subscription or "")
    fields = {"tenant": event.tenant, "refs": event.refs, "subscription": subscription}
    return {name: value for name, value in fields.items() if value}


def _encode_batch_line(event: NewEvent | tuple[str, object]) -> str:
    """Encode one line of a batch. Base64 keeps newlines in the payload from splitting it."""
    if not isinstance(event, NewEvent):
        event = NewEvent(event[0], payloads.encode_payload(event[1], payloads.JSON_CONTENT_TYPE))
    return json.dumps(
        {
            "event_type": event.event_type,
            "content_type": event.content_type,
            "payload_base64": base64.b64encode(event.payload).decode(),
            "idempotency_key": _given_or_new_idempotency_key(event),
            **_optional_event_fields(event),
        }
    )
