"""The filter bar's pickers, which find a tenant or a subscription among very many."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from flask import Blueprint, g, get_template_attribute, request
from sqlalchemy import ColumnElement, func, select

from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import Subscription, Tenant, db
from fencepost.dashboard.runtime import portal_or_dashboard_noun
from fencepost.dashboard.ui.names import (
    load_tenant_names,
    select_subscription_ids,
    subscription_names_by_id,
    tenant_name,
    tenant_name_and_id,
)
from fencepost.deliveries import filters
from fencepost.health.diagnosis import qualified_subscription_name
from fencepost.store.configuration.tenants import search_tenants
from fencepost.text import tenant_label

blueprint = Blueprint("choices", __name__)

MAX_MATCHES_SHOWN: Final = 12


@dataclass(frozen=True, slots=True)
class FilterDropdownState:
    """A picker's state: the chosen value of the parameter ``name``, and the search matches."""

    name: str
    label: str
    chosen: str
    # Each option's label by its value: "All", the current selection, and the search matches.
    choices: Mapping[str, str]
    wanted: str
    matches: Sequence[str]  # the values that match the search text, best match first
    is_open: bool  # the dropdown is rendered expanded, as after a search without JavaScript

    @property
    def has_more_matches(self) -> bool:
        """Whether there are more matches than the picker shows."""
        return len(self.matches) > MAX_MATCHES_SHOWN


@blueprint.get("/_f/choices/<any(tenant, sub):name>")
@requires_role("viewer")
@also_in_portal
def list_choices(name: str) -> str:
    """List the choices of a picker."""
    return str(
        get_template_attribute("_filters.html", "found")(build_filter_dropdown(name, is_open=True))
    )


def build_filter_dropdown(name: str, *, is_open: bool = False) -> FilterDropdownState:
    """Return the picker for ``tenant`` or ``sub``. It searches only while it is open."""
    search_text = _read_query_parameter(f"find_{name}")
    chosen = _read_query_parameter(name)
    is_open = is_open or bool(search_text) or request.args.get("find") == name
    search = _search_tenants if name == "tenant" else _search_subscriptions
    matches = search(search_text) if is_open else {}
    choices = {"": "All"}
    if chosen:
        choices[chosen] = (
            tenant_name_and_id(chosen) if name == "tenant" else _subscription_name(chosen)
        )
    choices |= dict(list(matches.items())[:MAX_MATCHES_SHOWN])
    label = "Tenant" if name == "tenant" else portal_or_dashboard_noun("Subscription")
    return FilterDropdownState(name, label, chosen, choices, search_text, list(matches), is_open)


def _read_query_parameter(name: str) -> str:
    return filters.parse_search_text(name, request.args.get(name, "").strip() or None) or ""


def _search_tenants(part: str) -> dict[str, str]:
    """Return the tenants with ``part`` in their id or name, with an exact id first."""
    tenants = search_tenants(
        current_request_connection(), part, first=[part], limit=MAX_MATCHES_SHOWN + 1
    )
    return {each.id: tenant_label(each.id, each.name) for each in tenants}


def _search_subscriptions(part: str) -> dict[str, str]:
    """Return the subscriptions with ``part`` in ``tenant/name``, within any chosen tenant."""
    tenant = g.actor.tenant or _read_query_parameter("tenant") or None
    matches = Subscription.name.icontains(part, autoescape=True)
    if part and not tenant:
        matches = _has_text_in_full_name(part)
    query = (
        select_subscription_ids(tenant)
        .add_columns(Subscription.name, Subscription.tenant)
        .where(matches)
        .order_by(Subscription.name, Subscription.id)
        .limit(MAX_MATCHES_SHOWN + 1)
    )
    rows = db.session.execute(query).all()
    if tenant:
        return {str(row.id): row.name for row in rows}
    load_tenant_names(row.tenant for row in rows)
    return {
        str(row.id): qualified_subscription_name(row.tenant, row.name, tenant_name(row.tenant))
        for row in rows
    }


def _has_text_in_full_name(text: str) -> ColumnElement[bool]:
    """Match ``tenant/name``, with the tenant's id or its name."""
    by_id = func.concat_ws("/", Subscription.tenant, Subscription.name)
    owner, _, start = text.partition("/")
    named = select(Tenant.id).where(func.strpos(func.lower(Tenant.name), func.lower(owner)) > 0)
    by_name = Subscription.tenant.in_(named) & Subscription.name.istartswith(start, autoescape=True)
    return by_id.icontains(text, autoescape=True) | by_name


def _subscription_name(text: str) -> str:
    id_ = filters.parse_uuid_or_none(text)
    if not id_:
        return text
    names = subscription_names_by_id([id_], with_tenants=not _read_query_parameter("tenant"))
    return names.get(id_) or text
