"""Publishing an event, or an NDJSON batch as a whole."""

import re
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from fencepost.errors import FencepostError, IdempotencyConflictError, InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE, make_event
from fencepost.ndjson import EventRoutingAndRefs, InvalidLineError, ParsedEventLine
from fencepost.operations.context import OperationContext
from fencepost.producer import NewEvent, Published
from fencepost.publish import publish_event_batch
from fencepost.store.history.audit import log_single_object_action
from fencepost.traces import Trace

PUBLISH_STATEMENT_TIMEOUT: Final = "15s"
"""The timeout for publishing a batch, which may wait for others with the same idempotency keys."""

_EVENT_NUMBER_IN_ERROR_PATTERN: Final = re.compile(r"event (\d+): ")
"""The prefix with which ``publish_event_batch`` identifies an invalid event in a batch."""


class RefusedLineError(FencepostError):
    """One line's event was refused with ``error``, and so nothing was published."""

    def __init__(self, entries: Sequence[ParsedEventLine], error: Exception) -> None:
        prefix = _EVENT_NUMBER_IN_ERROR_PATTERN.match(str(error))
        index = int(prefix[1]) - 1 if prefix else 0
        self.line = entries[index].line
        self.error = error
        super().__init__(self.message_with_line_number(str(error)))

    def message_with_line_number(self, message: str) -> str:
        """Replace a message's "event N" prefix with the line number, which counts blank lines."""
        prefix = _EVENT_NUMBER_IN_ERROR_PATTERN.match(message)
        if prefix:
            message = message[prefix.end() :]
        return f"Line {self.line}: {message}"


def publish_event(ctx: OperationContext, event: NewEvent, trace: Trace | None = None) -> Published:
    """Publish one event."""
    with ctx.transaction(timeout=PUBLISH_STATEMENT_TIMEOUT) as conn:
        return publish_event_batch(conn, [event], trace=trace, producer=ctx.producer())[0]


def publish_user_entered_event(
    ctx: OperationContext, event_type: str, payload: bytes, tenant: str | None
) -> UUID:
    """Publish a JSON event that a user has entered, and record the action in the audit log."""
    event = make_event(
        event_type,
        payload,
        JSON_CONTENT_TYPE,
        None,
        ctx.caller.tenant_to_act_for(tenant),
        None,
        None,
    )
    with ctx.audited_transaction("event.publish") as (conn, actor):
        (published,) = publish_event_batch(conn, [event], producer=ctx.producer())
        log_single_object_action(
            conn, actor, "event.publish", published.id, {"type": event.event_type}
        )
    return published.id


def publish_batch(
    ctx: OperationContext,
    entries: Sequence[ParsedEventLine],
    address: EventRoutingAndRefs,
    trace: Trace | None = None,
) -> list[Published]:
    """Publish all entries or none. ``address`` applies to every line."""
    events = [_event_from_line(ctx, entry, address) for entry in entries]
    try:
        with ctx.transaction(timeout=PUBLISH_STATEMENT_TIMEOUT) as conn:
            return publish_event_batch(conn, events, trace=trace, producer=ctx.producer())
    except (InvalidInputError, IdempotencyConflictError) as error:
        raise RefusedLineError(entries, error) from None


def _event_from_line(
    ctx: OperationContext, entry: ParsedEventLine, batch: EventRoutingAndRefs
) -> NewEvent:
    line = entry.address
    tenant = ctx.caller.tenant_to_act_for(line.tenant or batch.tenant)
    subscription = line.subscription or batch.subscription
    if batch.tenant not in {None, tenant}:
        raise InvalidLineError(entry.line, "tenant", "this is not the tenant of the batch.")
    if batch.subscription not in {None, subscription}:
        raise InvalidLineError(
            entry.line, "subscription", "this is not the subscription of the batch."
        )
    envelope = EventRoutingAndRefs(
        tenant, {**(batch.refs or {}), **(line.refs or {})}, subscription
    )
    try:
        return NewEvent(
            entry.event_type, entry.payload, entry.content_type, entry.idempotency_key, *envelope
        )
    except InvalidInputError as error:
        raise InvalidLineError(entry.line, error.field, str(error)) from None
