"""The filter bar's pickers, which find a tenant or a subscription among very many."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from flask import Blueprint, g, get_template_attribute, request
from sqlalchemy import func

from fencepost.dashboard.auth import in_portal, requires
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.db.models import Subscription, db
from fencepost.dashboard.runtime import word
from fencepost.dashboard.ui.names import names_of, subscriptions_of
from fencepost.deliveries import filters
from fencepost.health.diagnosis import full_name
from fencepost.store.configuration.tenants import find_tenants

blueprint = Blueprint("choices", __name__)

MAX_SHOWN: Final = 12


@dataclass(frozen=True, slots=True)
class Picker:
    """A picker's state: the chosen value of the parameter ``name``, and the search matches."""

    name: str
    label: str
    chosen: str
    choices: Mapping[str, str]  # labels by value: "All", the chosen one and the matches
    wanted: str
    matches: Sequence[str]  # values, the best first
    is_open: bool  # a search was submitted without JavaScript

    @property
    def is_cut(self) -> bool:
        """Whether there are more matches than the picker shows."""
        return len(self.matches) > MAX_SHOWN


@blueprint.get("/_f/choices/<any(tenant, sub):name>")
@requires("viewer")
@in_portal
def find(name: str) -> str:
    """List the choices of a picker."""
    return str(get_template_attribute("_filters.html", "found")(picker(name, is_open=True)))


def picker(name: str, *, is_open: bool = False) -> Picker:
    """Return the picker for ``tenant`` or ``sub``. It searches only while it is open."""
    wanted = _text(f"find_{name}")
    chosen = _text(name)
    is_open = is_open or bool(wanted) or request.args.get("find") == name
    found = (_tenants if name == "tenant" else _subscriptions)(wanted) if is_open else {}
    choices = {"": "All"}
    if chosen:
        choices[chosen] = chosen if name == "tenant" else _name_of(chosen)
    choices |= dict(list(found.items())[:MAX_SHOWN])
    label = "Tenant" if name == "tenant" else word("Subscription")
    return Picker(name, label, chosen, choices, wanted, list(found), is_open)


def _text(name: str) -> str:
    return filters.text(name, request.args.get(name, "").strip() or None) or ""


def _tenants(part: str) -> dict[str, str]:
    """Return the tenants whose id contains ``part``, with an exact match first."""
    found = find_tenants(connection(), part, first=[part], limit=MAX_SHOWN + 1)
    return {each.id: each.id for each in found}


def _subscriptions(part: str) -> dict[str, str]:
    """Return the subscriptions with ``part`` in ``tenant/name``, within any chosen tenant."""
    tenant = g.actor.tenant or _text("tenant") or None
    name = (
        Subscription.name if tenant else func.concat_ws("/", Subscription.tenant, Subscription.name)
    )
    query = (
        subscriptions_of(tenant)
        .add_columns(Subscription.name, Subscription.tenant)
        .where(name.icontains(part, autoescape=True))
        .order_by(Subscription.name, Subscription.id)
        .limit(MAX_SHOWN + 1)
    )
    rows = db.session.execute(query)
    return {str(row.id): row.name if tenant else full_name(row.tenant, row.name) for row in rows}


def _name_of(text: str) -> str:
    id_ = filters.parse_id(text)
    return (names_of([id_], with_tenants=not _text("tenant")).get(id_) if id_ else None) or text
