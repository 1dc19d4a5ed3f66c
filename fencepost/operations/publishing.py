"""Publishing an event, or an NDJSON batch as a whole, even across nodes."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.errors import FencepostError, IdempotencyConflictError, InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE
from fencepost.ndjson import EventRoutingAndRefs, InvalidLineError, ParsedEventLine
from fencepost.operations.context import OperationContext
from fencepost.operations.fleet.publishing import (
    NodeByTenant,
    publish_for_tenant,
    publish_on_tenant_nodes,
)
from fencepost.producer import NewEvent, Published, make_event
from fencepost.publish import BatchWriter, publish_event_batch, validate_event_batch
from fencepost.store.fleet import Node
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


class PartlyPublishedError(FencepostError):
    """One node failed after another had committed its part of the batch.

    ``may_repeat`` is true if idempotency keys make it safe to send the whole batch again.
    """

    def __init__(self, lines: Sequence[int], *, may_repeat: bool) -> None:
        self.lines = lines
        self.may_repeat = may_repeat
        super().__init__(self.format_message(f"The lines {', '.join(map(str, lines))}"))

    def format_message(self, which: str) -> str:
        """Return the error message, with ``which`` naming the lines that may be missing."""
        again = "the batch again" if self.may_repeat else "only those again"
        return (
            f"A database failed during the commit. {which} may be missing, and all others were"
            f" published. Send {again}."
        )


def publish_event(ctx: OperationContext, event: NewEvent, trace: Trace | None = None) -> Published:
    """Publish one event."""

    def publish() -> Published:
        with ctx.transaction(timeout=PUBLISH_STATEMENT_TIMEOUT) as conn:
            return publish_event_batch(conn, [event], trace=trace, producer=ctx.producer())[0]

    return publish_for_tenant(ctx, event.tenant, publish)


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

    def publish() -> UUID:
        with ctx.audited_transaction("event.publish") as (conn, actor):
            (published,) = publish_event_batch(conn, [event], producer=ctx.producer())
            log_single_object_action(
                conn, actor, "event.publish", published.id, {"type": event.event_type}
            )
        return published.id

    return publish_for_tenant(ctx, event.tenant, publish)


def publish_batch(
    ctx: OperationContext,
    entries: Sequence[ParsedEventLine],
    address: EventRoutingAndRefs,
    trace: Trace | None = None,
) -> list[Published]:
    """Publish all entries or none. ``address`` applies to every line."""
    events = [_event_from_line(ctx, entry, address) for entry in entries]
    publish = partial(_publish_across_nodes, ctx, entries, events, trace)
    return publish_on_tenant_nodes(ctx, {each.tenant for each in events}, publish)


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


def _owner_first_sort_key(node: Node | None) -> tuple[bool, str] | tuple[()]:
    if node is None:
        return ()
    return not node.is_owner, node.name


def _publish_across_nodes(
    ctx: OperationContext,
    entries: Sequence[ParsedEventLine],
    events: Sequence[NewEvent],
    trace: Trace | None,
    homes: NodeByTenant,
) -> list[Published]:
    """Publish in nested transactions, one per node, so that all nodes write before any commits."""
    # Take the nodes' connections in the same order as dashboard pages do, owner first, because a
    # deadlock between connection pools would go undetected.
    first, *others = sorted(set(homes.values()), key=_owner_first_sort_key)
    indexes_by_node = {
        node: [at for at, event in enumerate(events) if homes[event.tenant] == node]
        for node in (first, *others)
    }
    committed: dict[int, Published] = {}

    @contextmanager
    def transaction_on(node: Node | None) -> Iterator[Connection[Any]]:
        try:
            with ctx.using_node(node), ctx.transaction(timeout=PUBLISH_STATEMENT_TIMEOUT) as conn:
                yield conn
        except (InvalidInputError, IdempotencyConflictError) as error:
            raise RefusedLineError([entries[at] for at in indexes_by_node[node]], error) from None

    def validate(node: Node | None, conn: Connection[Any]) -> BatchWriter:
        part = [events[at] for at in indexes_by_node[node]]
        return validate_event_batch(conn, part, producer=ctx.producer())

    # Schema checks can take so long that PostgreSQL would end the outer transactions as idle.
    writers = {}
    for node in others:
        with transaction_on(node) as conn:
            writers[node] = validate(node, conn)

    def publish_in_nested_transactions(node: Node | None, *inner: Node | None) -> None:
        with transaction_on(node) as conn:
            write = writers.get(node) or validate(node, conn)
            published = write(conn, trace)
            if inner:
                publish_in_nested_transactions(*inner)
        committed.update(zip(indexes_by_node[node], published, strict=True))

    try:
        publish_in_nested_transactions(first, *others)
    except Exception as error:
        if not committed:
            raise
        missing = [entry.line for at, entry in enumerate(entries) if at not in committed]
        may_repeat = all(events[at].idempotency_key for at in committed)
        raise PartlyPublishedError(missing, may_repeat=may_repeat) from error
    return [committed[at] for at in range(len(events))]
