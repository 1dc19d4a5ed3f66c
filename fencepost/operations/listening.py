"""Turning new events into the requests that a worker would make, for ``fencepost listen``."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4

from psycopg import Connection

from fencepost import events, shapes, traces
from fencepost.errors import KeyUnavailableError, NotFoundError, OverloadedError, UndecryptableError
from fencepost.expressions.sandbox import InputEvent, TransformedBody
from fencepost.expressions.source import any_expression_reads_refs
from fencepost.models import Subscription
from fencepost.operations.context import OperationContext
from fencepost.operations.header_parts import read_placeholder_values
from fencepost.shapes import convert
from fencepost.store.history import listen
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.history.events import (
    PayloadWithheldError,
    read_decrypted_payload,
    read_decrypted_refs,
)
from fencepost.store.sending.bodies import ExpressionTrialResult, try_expressions_on_event
from fencepost.subscriptions import templates
from fencepost.subscriptions.options import SendingOptions
from fencepost.subscriptions.request import build_request_headers

MIN_SECONDS_BETWEEN_AUDITS: Final = 3600
# No more events are added to a poll's response once its payloads exceed this many bytes.
_MAX_POLL_RESPONSE_BYTES: Final = 4_000_000
# No more events are added to a poll's response once filters and transformations took this long.
_POLL_TRANSFORM_BUDGET_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class ListenerCursor:
    """A listener's position, and the subject and time of its last audit log entry."""

    position: listen.ListenPosition | None = None
    audited: str = ""
    audited_at: float = 0


class _LoadedEvent(NamedTuple):
    """An event with its payload, or the reason it has none."""

    event: listen.CommittedEvent
    payload: bytes | str
    refs: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Listener:
    """A caller who listens to a subscription, which is then of ``tenant``, or to some types."""

    ctx: OperationContext
    caller_id: UUID
    sub: Subscription | None
    tenant: str | None
    event_types: Sequence[str] | None

    def poll_events(
        self, cursor: ListenerCursor
    ) -> tuple[list[shapes.PolledEvent], ListenerCursor]:
        """Return the requests for the events since a cursor, and the next cursor."""
        with self.ctx.transaction() as conn:
            poll = listen.read_new_events(
                conn,
                cursor.position,
                sub=self.sub,
                tenant=self.tenant,
                event_types=self.event_types,
            )
            polled_events = self._read_payloads(conn, poll)
        cursor = self._audit(cursor, poll.start.polled_at, has_events=bool(polled_events))
        requests = self._filter_and_transform_events(polled_events)
        return requests, replace(cursor, position=poll.position_after_events(len(requests)))

    def _audit(self, cursor: ListenerCursor, now: float, *, has_events: bool) -> ListenerCursor:
        """Audit the first poll, and then each hour in which events were read."""
        target = str(self.sub.id) if self.sub else (self.tenant or "-")
        subject = f"{self.caller_id} {target} {self.event_types}"
        is_due = has_events and now - cursor.audited_at > MIN_SECONDS_BETWEEN_AUDITS
        if cursor.audited == subject and not is_due:
            return cursor
        actor = self.ctx.caller.name
        params = {"event_types": self.event_types} if self.event_types else None
        with self.ctx.transaction() as conn:
            write_audit_entry(conn, actor=actor, action="listen.poll", target=target, params=params)
        return replace(cursor, audited=subject, audited_at=now)

    def _read_payloads(
        self, conn: Connection[Any], poll: listen.PolledEvents
    ) -> list[_LoadedEvent]:
        """Load the payloads, up to the size limit. A reason replaces an unreadable payload."""
        polled_events: list[_LoadedEvent] = []
        size = 0
        keyring = self.ctx.keyring
        with_refs = templates.needs_event_refs(self._header_templates)
        if self.sub:
            with_refs |= any_expression_reads_refs(self.sub.filter, self.sub.transform)
        # An event that waits for a worker's check is left for a later poll, with those after it.
        for event in takewhile(lambda each: each.schema_check != "waiting", poll.events):
            if event.schema_check == "failed":
                polled_events.append(_LoadedEvent(event, "its payload breaks its schema", {}))
                continue
            payload: bytes | str
            refs = {}
            try:
                payload = read_decrypted_payload(conn, keyring, event.id)
                refs = read_decrypted_refs(conn, keyring, event.id) if with_refs else {}
            except NotFoundError:
                payload = "its payload was erased"
            except PayloadWithheldError:
                payload = "it is on hold or was discarded"
            except UndecryptableError:
                payload = "its payload cannot be decrypted"
            except KeyUnavailableError as error:
                if polled_events:
                    break  # return the events so far; the next poll reports the missing key
                detail = "" if self.ctx.caller.tenant else f": {error}"
                message = f"The key of event {event.id} is missing{detail}"
                raise KeyUnavailableError(message) from error
            polled_events.append(_LoadedEvent(event, payload, refs))
            size += len(payload)
            if size > _MAX_POLL_RESPONSE_BYTES:
                break
        return polled_events

    def _filter_and_transform_events(
        self, polled_events: Sequence[_LoadedEvent]
    ) -> list[shapes.PolledEvent]:
        """Filter and transform events until the time limit. The next poll gets the rest."""
        requests: list[shapes.PolledEvent] = []
        deadline = time.monotonic() + _POLL_TRANSFORM_BUDGET_SECONDS
        for event, payload, refs in polled_events:
            event_fields = event.id, event.event_type, event.created_at
            if isinstance(payload, str):
                trial = ExpressionTrialResult(*event_fields, "not_tried", payload)
                body = None
            else:
                if self.sub:
                    trial = self._filter_and_transform_event(event, payload, refs, self.sub)
                else:
                    trial = ExpressionTrialResult(*event_fields, "sent")
                if trial.outcome == "not_tried":
                    if requests:
                        break
                    raise OverloadedError(f"Expressions cannot be evaluated now: {trial.message}")
                body = trial.body or TransformedBody(event.content_type, payload)
            body = body if trial.outcome == "sent" else None
            requests.append(
                convert.json_from_attributes(
                    shapes.PolledEvent,
                    trial,
                    published_at=event.created_at,
                    body=body and convert.transformed_body_json(body),
                    headers=self._first_attempt_headers(event, body) if body else {},
                    header_parts=self._header_template_values(event, refs),
                )
            )
            if time.monotonic() > deadline:
                break
        return requests

    def _filter_and_transform_event(
        self,
        event: listen.CommittedEvent,
        payload: bytes,
        refs: Mapping[str, str],
        sub: Subscription,
    ) -> ExpressionTrialResult:
        type_ = self._type_as_sent(event)
        input_event = InputEvent(event.id, type_, event.tenant, event.created_at, payload, refs)
        if event.is_for_one:
            sub = replace(sub, filter=None)
        trial = try_expressions_on_event(input_event, sub, owner=sub.tenant or str(sub.id))
        return replace(trial, event_type=event.event_type)

    def _header_template_values(
        self, event: listen.CommittedEvent, refs: Mapping[str, str]
    ) -> dict[str, str]:
        return read_placeholder_values(
            self.ctx,
            self._header_templates,
            event_id=event.id,
            sent_type=self._type_as_sent(event),
            tenant=event.tenant,
            refs=refs,
            delivery_id=uuid4(),
        )

    def _first_attempt_headers(
        self, event: listen.CommittedEvent, body: TransformedBody
    ) -> dict[str, str]:
        """Return the headers that a first attempt would have, with a made-up delivery id."""
        headers = build_request_headers(
            self.sub or SendingOptions(),
            self.ctx.settings.conventions,
            content_type=body.content_type,
            event_id=str(event.id),
            event_type=event.event_type,
            to_tenant=self._is_for_tenant,
            delivery_id=uuid4(),
            attempt=1,
            token=1,
            signing=None,
            tenant=event.tenant if self.tenant == events.TENANT_WILDCARD else None,
            trace=traces.parse(event.traceparent, event.tracestate),
        )
        return dict(headers)

    def _type_as_sent(self, event: listen.CommittedEvent) -> str:
        conventions = self.ctx.settings.conventions
        return conventions.event_type_as_sent(event.event_type, to_tenant=self._is_for_tenant)

    @property
    def _is_for_tenant(self) -> bool:
        return self.tenant not in (None, events.TENANT_WILDCARD)

    @property
    def _header_templates(self) -> Sequence[str]:
        return (self.sub or self.ctx.settings.conventions).header_templates
