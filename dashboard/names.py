"""The names of subscriptions and the keys of events, for pages that have only their ids."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import select

from fencepost.dashboard.models import Event, Subscription, db
from fencepost.deliveries.filters import parse_id
from fencepost.errors import InvalidInputError, NotFoundError

MOST_CHOICES: Final = 500
"""In the filter's list; with more than that the page of a subscription has the link."""


def names_of(ids: Collection[UUID]) -> Mapping[UUID, str]:
    """Look up names; one that was never there is left out."""
    if not ids:
        return {}
    query = select(Subscription.id, Subscription.name).where(Subscription.id.in_(ids))
    return {row.id: row.name for row in db.session.execute(query)}


def keys_of(events: Collection[UUID]) -> Mapping[UUID, str]:
    """Look up the idempotency keys of events; those without one are left out."""
    if not events:
        return {}
    query = select(Event.id, Event.idempotency_key).where(
        Event.id.in_(events), Event.idempotency_key.is_not(None)
    )
    return {row.id: row.idempotency_key for row in db.session.execute(query)}


def choices() -> Sequence[tuple[UUID, str]]:
    """List the subscriptions that can be chosen in a filter, by name."""
    query = (
        select(Subscription.id, Subscription.name)
        .where(Subscription.removed_at.is_(None))
        .order_by(Subscription.name, Subscription.id)
        .limit(MOST_CHOICES)
    )
    return [(row.id, row.name) for row in db.session.execute(query)]


# Ids in addresses: one in a path, and a page's worth of them in a short parameter.

_MOST: Final = 100
_WIDTH: Final = 22  # 16 bytes in base64 without padding


def read_id(text: str, thing: str) -> UUID:
    """Read the id in a path.

    Raises:
        NotFoundError: it is no id, so there is no such thing either.
    """
    found = parse_id(text)
    if found is None:
        raise NotFoundError(f"There is no {thing} {text[:80]}.")
    return found


def read_attempt_number(text: str) -> int:
    """Read the number of an attempt in a path.

    Raises:
        NotFoundError: it is no number that an attempt could have.
    """
    if not (text.isascii() and text.isdecimal() and len(text) < 10):  # noqa: PLR2004
        raise NotFoundError(f"There is no attempt {text[:80]}.")
    return int(text)


def pack_ids(ids: Iterable[UUID]) -> str:
    """Write ids close together: a hundred fit into a request line."""
    return "".join(base64.urlsafe_b64encode(each.bytes).decode()[:_WIDTH] for each in ids)


def unpack_ids(text: str) -> list[UUID]:
    """Read what ``pack_ids`` wrote; InvalidInputError for anything else."""
    parts = [text[at : at + _WIDTH] for at in range(0, len(text), _WIDTH)]
    try:
        if len(parts) > _MOST:
            parts = [""]  # no id
        return [
            UUID(bytes=base64.b64decode(part + "==", altchars=b"-_", validate=True))
            for part in parts
        ]
    except (ValueError, binascii.Error) as error:
        raise InvalidInputError("ids", "these are not the ids of a page") from error
