"""Version 1 of the HTTP API, which covers everything the dashboard can do."""

from fencepost.dashboard.api import (  # noqa: F401  # importing them adds their routes
    bulk,
    deliveries,
    event_types,
    events,
    incidents,
    listen,
    mail,
    nodes,
    operations,
    people,
    sources,
    subscriptions,
    tenants,
)
from fencepost.dashboard.api.routes import blueprint

__all__ = ["blueprint"]
