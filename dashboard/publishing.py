"""Publishing on the node of a fleet where a tenant lives, also while it moves."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from typing import Final, TypeVar
from uuid import UUID

from flask import g
from sqlalchemy import select

from fencepost.dashboard import actions, fleet
from fencepost.dashboard.database import NodeAwayError, connection, sees_nodes
from fencepost.dashboard.models import Tenant, db
from fencepost.dashboard.pools import current_node, pools, refresh_fleet
from fencepost.errors import DatabaseUnavailableError, NotFoundError, WrongNodeError
from fencepost.store import edits
from fencepost.store.fleet import STALE_COPY, Node, is_from_stale_copy
from fencepost.store.subscriptions import get_subscription

T = TypeVar("T")
Homes = Mapping[str | None, Node | None]
"""The node of each tenant. Events without one go to the owner. A single database has no node."""

MOVE_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.05


class TenantMovingError(DatabaseUnavailableError):
    """No node took a tenant's events in time."""


class NodeBehindError(DatabaseUnavailableError):
    """A tenant's node lacks the tenant, or the subscription that a request names."""


def at_homes(tenants: Collection[str | None], publish: Callable[[Homes], T]) -> T:
    """Call ``publish`` with the tenants' nodes, and again while it raises WrongNodeError."""
    until, homes = time.monotonic() + MOVE_SECONDS, _find_homes(tenants)
    while True:
        try:
            result = publish(homes)
        except WrongNodeError as error:
            for stale in filter(None, tenants):
                pools().homes.pop(stale, None)
            named = _find_node(error.node)
            if named is None or time.monotonic() > until:
                raise _not_taken(error) from error
            db.session.close()  # do not hold a connection while waiting
            threading.Event().wait(_POLL_SECONDS)
            # The refusal is newer than any list, but does not say which tenant it is about.
            homes = dict.fromkeys(tenants, named) if len(tenants) == 1 else _find_homes(tenants)
        except Exception as error:
            if isinstance(error, NotFoundError) or getattr(error, "field", None) == "subscription":
                _require_subscriptions(homes)
            raise
        else:
            for tenant, node in homes.items():
                if tenant and node:
                    pools().note_home(tenant, node)
            return result


def _not_taken(refusal: WrongNodeError) -> DatabaseUnavailableError:
    message = "Events cannot be accepted right now. Try again shortly."
    if is_from_stale_copy(refusal):
        return NodeBehindError(STALE_COPY if sees_nodes() else message)
    return TenantMovingError(str(refusal) if sees_nodes() else message)


def _require_subscriptions(homes: Homes) -> None:
    """Raise NodeBehindError if a node may just not have a new subscription yet."""
    db.session.close()
    for tenant, node in homes.items():
        if node is not None and not node.is_owner:
            with fleet.on(node), pools().borrow(node) as conn:
                if edits.are_events_held(conn, tenant):
                    raise NodeBehindError("A recent change is still on its way. Try again shortly.")


def send_test(subscription_id: UUID, event_type: str | None) -> UUID:
    """Publish a test event on the node of the subscription's tenant, which also counts them."""

    def send(homes: Homes) -> UUID:
        with fleet.on(homes[tenant]):
            return actions.send_test(subscription_id, event_type)

    tenant = get_subscription(connection(), subscription_id).tenant if fleet.fleet() else None
    return at_homes([tenant], send)


def _find_homes(tenants: Collection[str | None]) -> Homes:
    if not fleet.fleet():
        return dict.fromkeys(tenants)
    if g.actor.tenant is not None:  # its view of the table has no nodes
        return dict.fromkeys(tenants, fleet.nodes()[0])
    homes: dict[str | None, Node | None] = dict.fromkeys(tenants, fleet.fleet().owner)
    if named := list(filter(None, tenants)):
        query = select(Tenant.id, Tenant.node).where(Tenant.id.in_(named))
        for tenant, name in fleet.failing_over(lambda: db.session.execute(query).all()):
            if name is not None:
                homes[tenant] = _find_node(name)
                if homes[tenant] is None:
                    raise NodeAwayError(name)
        if len({*homes.values(), current_node()}) > 1:
            db.session.close()  # do not hold a connection while using another node's
    return homes


def _find_node(name: str) -> Node | None:
    for read in (fleet.fleet, refresh_fleet):
        if found := next((node for node in read() if node.name == name), None):
            return found
    return None
