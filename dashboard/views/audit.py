"""``/audit``: the log of actions by users and tokens, including refused ones."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.htmx import render_page_or_fragment
from fencepost.dashboard.ui.layout import rows_per_page
from fencepost.dashboard.ui.names import (
    load_tenant_names,
    subscription_names_by_id,
    tenant_name,
    tenant_name_and_id,
)
from fencepost.deliveries.filters import AuditLogFilter, DeliveryFilter, parse_uuid_or_none
from fencepost.errors import InvalidInputError
from fencepost.models import AuditEntry

blueprint = Blueprint("audit", __name__)

# The blueprint with the page for each kind of audit target. Its ``show`` takes ``<kind>_id``.
_BLUEPRINT_BY_TARGET_KIND: Final = {
    "delivery": "deliveries",
    "replay": "replays",
    "subscription": "subscriptions",
    "discard": "discards",
    "event": "events",
    "user": "people",
}


@blueprint.get("/audit")
@requires_role("viewer")
def index() -> Response:
    """List audit entries, newest first."""
    scope = AuditLogFilter.from_params(request.args.to_dict(flat=False), known_only=True)
    cursors = process_services().cursor_codec()
    fingerprint = scope.fingerprint()
    after, before = request.args.get("after"), request.args.get("before")
    if after and before:
        raise InvalidInputError("before", "give either after or before")
    page = ops.audit.list_audit_entries(
        ctx,
        scope,
        limit=rows_per_page(),
        after=cursors.decode(after or None, scope=fingerprint, field="after"),
        before=cursors.decode(before or None, scope=fingerprint, field="before"),
    )
    filter_params: dict[str, Any] = dict(scope.to_params())
    targets = {id_ for each in page.rows if (id_ := parse_uuid_or_none(each.target))}
    names = subscription_names_by_id(targets, with_tenants=True)
    load_tenant_names(id_ for each in page.rows for id_ in (each.tenant, _tenant_of(each)))
    return render_page_or_fragment(
        "audit/index.html",
        chosen=filter_params,
        entries=[_to_display_entry(each, names) for each in page.rows],
        newest_url=url_for(".index", **filter_params) if after or before else None,
        prev_url=_pagination_url(
            filter_params, before=cursors.encode(page.prev, scope=fingerprint)
        ),
        next_url=_pagination_url(filter_params, after=cursors.encode(page.next, scope=fingerprint)),
    )


def _pagination_url(filter_params: dict[str, Any], **cursor: str | None) -> str | None:
    return url_for(".index", **{**filter_params, **cursor}) if any(cursor.values()) else None


@dataclass(frozen=True, slots=True)
class DisplayedAuditEntry:
    """An audit entry prepared for display."""

    row: AuditEntry
    url: str | None  # the URL of the target's page
    name: str | None  # the target's name
    reason: str | None
    params: str


def _to_display_entry(row: AuditEntry, names: Mapping[UUID, str]) -> DisplayedAuditEntry:
    params = {name: value for name, value in (row.params or {}).items() if value is not None}
    reason = params.pop("reason", None)
    kind = _target_kind_of_entry(row)
    # Show the actor's tenant too: an actor may be a token, and two tenants may give their tokens
    # the same name.
    if row.tenant != g.actor.tenant:
        params["by_tenant"] = row.tenant and tenant_name_and_id(row.tenant)
    id_ = parse_uuid_or_none(row.target)
    url_values: dict[str, Any] = {f"{kind}_id": id_}
    return DisplayedAuditEntry(
        row,
        url=url_for(f"{_BLUEPRINT_BY_TARGET_KIND[kind]}.show", **url_values)
        if kind and id_
        else None,
        name=_name_of_target(row, names),
        reason=None if reason is None else str(reason),
        params=", ".join(
            f"{_word_param(name)}: {_format_audit_param_value(name, each)}"
            for name, each in params.items()
        ),
    )


def _word_param(name: str) -> str:
    return "url" if name == "endpoint_masked" else name.replace("_", " ")


def _tenant_of(row: AuditEntry) -> str | None:
    return row.target if row.action.startswith("tenant.") else None


def _name_of_target(row: AuditEntry, names: Mapping[UUID, str]) -> str | None:
    if tenant := _tenant_of(row):
        return tenant_name(tenant)
    id_ = parse_uuid_or_none(row.target)
    return names.get(id_) if id_ else None


def _target_kind_of_entry(row: AuditEntry) -> str | None:
    """Return the kind of an entry's target. A denied request's action is its route's name."""
    prefix = row.action.partition(".")[0]
    return next(
        (kind for kind, name in _BLUEPRINT_BY_TARGET_KIND.items() if prefix in (kind, name)), None
    )


def _format_audit_param_value(name: str, value: object) -> str:
    if name == "filter":
        # Another version of Fencepost may have logged a list filter that this one cannot parse.
        with suppress(InvalidInputError):
            return DeliveryFilter.from_json(value).describe()
    return value if isinstance(value, str) else json.dumps(value)
