"""The field in which a tenant is typed, by name or by id. ``_tenant_field.html`` draws it."""

from collections.abc import Sequence
from typing import Final

from flask import g, request

from fencepost.dashboard.auth import resolve_acting_tenant
from fencepost.dashboard.context import ctx
from fencepost.errors import InvalidInputError
from fencepost.events import TENANT_WILDCARD, check_tenant_id
from fencepost.models import Tenant
from fencepost.store.configuration.tenant_ids import refuse_new_id_with_spaces
from fencepost.store.configuration.tenant_names import find_tenants_named
from fencepost.store.configuration.tenants import is_known_tenant, search_tenants
from fencepost.text import tenant_label

_MAX_SUGGESTIONS: Final = 200
_MAX_NAMESAKES_LISTED: Final = 10


def list_suggestions() -> Sequence[Tenant]:
    """Return the tenants that the field offers. Any other can be typed."""
    return search_tenants(ctx.conn, "", limit=_MAX_SUGGESTIONS)


def find_typed_tenants(text: str) -> list[str]:
    """Return the tenant with this id, or else those that pages show with this text."""
    if "\0" in text:  # PostgreSQL cannot even look for it
        return []
    if is_known_tenant(ctx.conn, text):
        return [text]
    text = text.strip()
    if is_known_tenant(ctx.conn, text):
        return [text]
    name, _, id_ = text.removesuffix(")").rpartition(" (")
    if id_ in find_tenants_named(ctx.conn, name, limit=_MAX_SUGGESTIONS):
        return [id_]
    return find_tenants_named(ctx.conn, text, limit=_MAX_NAMESAKES_LISTED)


def read_tenant_field(*, may_create: bool = True) -> str | None:
    """Return the id of the form's tenant. Raise InvalidInputError if it is not clear who is meant.

    Saving creates a tenant that does not exist. So the form is refused once, and then says in
    ``new_tenant`` that the person was told. Pass ``may_create=False`` if nothing is saved.
    """
    text = request.form.get("tenant") or None
    if g.actor.tenant or text is None or text == TENANT_WILDCARD:
        return resolve_acting_tenant(text)
    ids = find_typed_tenants(text)
    if len(ids) > 1:
        labels = ", ".join(tenant_label(id_, text.strip()) for id_ in ids)
        raise InvalidInputError("tenant", f"Several tenants have this name. Type one of: {labels}.")
    if ids:
        return ids[0]
    refuse_new_id_with_spaces(ctx.conn, check_tenant_id(text))
    if may_create and request.form.get("new_tenant") != text:
        g.new_tenant = text
        raise InvalidInputError(
            "tenant",
            f"No tenant has the name or id “{text}”, so nothing was done. Correct it,"
            " or send the form again to create a tenant with this id.",
        )
    return text
