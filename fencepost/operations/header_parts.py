"""Fills in the placeholders of header templates, for requests that are shown or forwarded."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from uuid import UUID

from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.models import Delivery, Subscription
from fencepost.operations.context import OperationContext
from fencepost.store.configuration.event_types import read_display_labels
from fencepost.store.history.events import read_decrypted_refs
from fencepost.subscriptions import templates


def read_placeholder_values(
    ctx: OperationContext,
    lines: Sequence[str],
    *,
    event_id: UUID,
    sent_type: str,
    tenant: str | None,
    refs: Mapping[str, str],
    delivery_id: UUID,
) -> dict[str, str]:
    """Return the values of the templates' placeholders, using the event type's current label."""
    label = None
    if templates.needs_event_type_label(lines):
        label = read_display_labels(ctx.conn, [sent_type]).get(sent_type)
    return templates.used_placeholder_values(
        lines,
        event_id=event_id,
        event_type=sent_type,
        label=label,
        tenant=tenant,
        refs=refs,
        delivery_id=delivery_id,
    )


def read_header_parts(
    ctx: OperationContext, subscription: Subscription, delivery: Delivery, *, tenant: str | None
) -> dict[str, str]:
    """Return the values of the placeholders for a delivery. ``tenant`` is the event's tenant."""
    lines = subscription.header_templates
    refs = {}
    if templates.needs_event_refs(lines):
        with suppress(KeyUnavailableError, UndecryptableError):
            refs = read_decrypted_refs(ctx.conn, ctx.keyring, delivery.event_id)
    conventions = ctx.settings.conventions
    return read_placeholder_values(
        ctx,
        lines,
        event_id=delivery.event_id,
        sent_type=conventions.event_type_as_sent(
            delivery.event_type, to_tenant=delivery.tenant is not None
        ),
        tenant=tenant,
        refs=refs,
        delivery_id=delivery.id,
    )
