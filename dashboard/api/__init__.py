"""The HTTP API, version 1: what a page can do, a program can do here."""

from fencepost.dashboard.api import (  # noqa: F401  # importing them adds their routes
    bulk,
    deliveries,
    events,
    operations,
    people,
    subscriptions,
)
from fencepost.dashboard.api.routes import blueprint

__all__ = ["blueprint"]
