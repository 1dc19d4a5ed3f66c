"""Parses ids and choices in URLs, and looks up display names for ids."""

import base64
import binascii
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, cast
from uuid import UUID

from flask import g, request
from sqlalchemy import ColumnElement, Select, func, or_, select

from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Subscription, Tenant, db, equals_any_id
from fencepost.deliveries.filters import parse_uuid_or_none
from fencepost.errors import InvalidInputError, NotFoundError
from fencepost.health.diagnosis import qualified_subscription_name
from fencepost.store.configuration.tenant_names import read_tenant_names
from fencepost.text import tenant_label

# A form's dropdown lists at most this many subscriptions. To choose another, the user opens the
# form from that subscription's page.
MAX_SUBSCRIPTION_CHOICES: Final = 500
_MAX_IDS_PACKED_IN_URL: Final = 100
_BASE64_ID_LENGTH: Final = 22  # a UUID's 16 bytes in base64, without padding


def subscription_names_by_id(
    ids: Collection[UUID], *, with_tenants: bool = False
) -> Mapping[UUID, str]:
    """Return subscription names by id, omitting unknown ids.

    ``with_tenants`` prefixes each name with its tenant, except for a tenant-bound user. Their
    tenants' names are read too, since the page is about to show them.
    """
    if not ids:
        return {}
    query = _with_tenant_names(select(Subscription.id))
    rows = db.session.execute(query.where(equals_any_id(Subscription.id, ids))).all()
    _known_tenant_names().update((row.tenant, row.tenant_name) for row in rows)
    if with_tenants and not g.actor.tenant:
        return {row.id: full_name_of(row.tenant, row.name) for row in rows}
    return {row.id: row.name for row in rows}


def _with_tenant_names(query: Select[Any]) -> Select[Any]:
    """Add the columns ``name``, ``tenant`` and ``tenant_name`` to a query of subscriptions."""
    columns = Subscription.name, Subscription.tenant, Tenant.name.label("tenant_name")
    return query.add_columns(*columns).outerjoin(Tenant, Tenant.id == Subscription.tenant)


def load_tenant_names(ids: Iterable[str | None]) -> None:
    """Read the names that a page is about to show, with one query."""
    known = _known_tenant_names()
    if missing := {id_ for id_ in ids if id_ and id_ not in known}:
        known.update(dict.fromkeys(missing))
        known.update(read_tenant_names(ctx.conn, missing))


def tenant_name(id_: str | None) -> str | None:
    """Return a tenant's name, or else its id."""
    load_tenant_names([id_])
    return _known_tenant_names().get(id_) or id_


def tenant_name_and_id(id_: str) -> str:
    """Return both, for a place that does not lead to the tenant's page."""
    return tenant_label(id_, tenant_name(id_))


def full_name_of(tenant: str | None, name: str) -> str:
    """Return a subscription's name, after its tenant's."""
    return qualified_subscription_name(tenant_name(tenant), name)


def _known_tenant_names() -> dict[str | None, str | None]:
    return cast("dict[str | None, str | None]", g.setdefault("tenant_names", {}))


def any_tenant_exists() -> bool:
    """Return whether any tenant exists. If none does, lists do not mention tenants."""
    return db.session.scalar(select(Tenant.id).limit(1)) is not None


def first_subscription_added_at() -> datetime | None:
    """Return when the first subscription was added. No delivery is older than that."""
    return db.session.scalar(select(Subscription.created_at).order_by(Subscription.id).limit(1))


def select_subscription_ids(tenant: str | None) -> Select[Any]:
    """Select the ids of the subscriptions that are not removed, only of ``tenant`` if given."""
    query = select(Subscription.id).where(Subscription.removed_at.is_(None))
    return query if tenant is None else query.where(Subscription.tenant == tenant)


def is_shown_with_text(text: str) -> ColumnElement[bool]:
    """Match the subscriptions that a list shows with this text, as in ``Globex/billing``."""
    if g.actor.tenant:
        return Subscription.name.icontains(text, autoescape=True)
    owner_name = select(Tenant.name).where(Tenant.id == Subscription.tenant).scalar_subquery()
    return or_(
        *(
            func.concat_ws("/", owner, Subscription.name).icontains(text, autoescape=True)
            for owner in (Subscription.tenant, owner_name)
        )
    )


def subscription_choices() -> Sequence[tuple[UUID, str]]:
    """Return the subscriptions to offer in a form, sorted by name."""
    tenant = g.actor.tenant
    query = (
        _with_tenant_names(select_subscription_ids(tenant))
        .order_by(Subscription.name, Subscription.id)
        .limit(MAX_SUBSCRIPTION_CHOICES)
    )
    choices = []
    for row in db.session.execute(query):
        owner = row.tenant_name and f"{row.tenant_name}, {row.tenant}"
        label = row.name if row.tenant == tenant else f"{row.name} ({owner or row.tenant})"
        choices.append((row.id, label))
    return choices


def parse_path_id(text: str, noun: str) -> UUID:
    """Parse an id from a URL path. A malformed id raises NotFoundError."""
    id_ = parse_uuid_or_none(text)
    if id_ is None:
        raise NotFoundError(f"There is no {noun} {text[:80]}.")
    return id_


def side_panel_delivery_id() -> UUID | None:
    """Return the id of the delivery that ``?open=`` asks to show beside the list, if any."""
    return parse_uuid_or_none(request.args.get("open", ""))


def parse_attempt_number(text: str) -> int:
    """Parse an attempt number from a URL path. A malformed one raises NotFoundError."""
    if not (text.isascii() and text.isdecimal() and len(text) < 10):  # noqa: PLR2004
        raise NotFoundError(f"There is no attempt {text[:80]}.")
    return int(text)


def read_enum_query_param(name: str, values: Sequence[str]) -> str:
    """Return a query parameter that must be one of ``values``. The first is the default."""
    value = request.args.get(name) or values[0]
    if value not in values:
        raise InvalidInputError(name, f"{name} is one of {', '.join(filter(None, values))}")
    return value


def encode_ids_for_url(ids: Iterable[UUID]) -> str:
    """Encode ids compactly, so that a hundred fit in a request line."""
    return "".join(base64.urlsafe_b64encode(id_.bytes).decode()[:_BASE64_ID_LENGTH] for id_ in ids)


def decode_ids_from_url(text: str) -> list[UUID]:
    """Decode the output of ``encode_ids_for_url``. Raises InvalidInputError."""
    parts = [
        text[offset : offset + _BASE64_ID_LENGTH]
        for offset in range(0, len(text), _BASE64_ID_LENGTH)
    ]
    try:
        if len(parts) > _MAX_IDS_PACKED_IN_URL:
            parts = [""]  # too many ids: an empty part fails to decode, which raises the error
        return [
            UUID(bytes=base64.b64decode(part + "==", altchars=b"-_", validate=True))
            for part in parts
        ]
    except (ValueError, binascii.Error) as error:
        raise InvalidInputError("ids", "invalid list of ids") from error
