"""Version 1 of the HTTP API, which covers everything the dashboard can do."""

from fencepost.dashboard.api import (  # noqa: F401  # importing a module registers its routes
    bulk,
    deliveries,
    event_types,
    events,
    holds,
    identities,
    incidents,
    listen,
    mail,
    monitoring,
    sources,
    subscriptions,
    tenants,
)
from fencepost.dashboard.api.routes import blueprint

__all__ = ["blueprint"]
