"""Assembles the Flask application."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

from flask import Flask, g, request

from fencepost.dashboard import auth, security, views
from fencepost.dashboard.api import openapi
from fencepost.dashboard.api.routes import blueprint as api
from fencepost.dashboard.db import database, fleet
from fencepost.dashboard.db.database import Replica
from fencepost.dashboard.db.models import db
from fencepost.dashboard.db.pools import Pools
from fencepost.dashboard.live import FleetSource, Hub
from fencepost.dashboard.runtime import Coalescer, Runtime
from fencepost.dashboard.server import admission
from fencepost.dashboard.ui import branding, errors, layout, window
from fencepost.dashboard.ui.indentation import CollapseWhitespace
from fencepost.encryption.kms import Purpose, WrappedKey
from fencepost.resources import resource
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore

FORM_BYTES = 2 * 1024 * 1024  # the API sets its own limits
_DELAY_PER_STREAM: Final = 0.01
_MAX_DELAY: Final = 0.25
"""Seconds a shared region waits to coalesce requests. Pages refresh about once a second, so a few
viewers barely wait, and any number of them cost the database no more than four do."""


class Dashboard(Flask):
    """A Flask app that retries a GET or HEAD on another fleet node if the request's node fails."""

    def dispatch_request(self, *args: Any) -> Any:  # noqa: ANN401 - Flask's signature
        """Run the view."""
        view = partial(super().dispatch_request, *args)
        if request.blueprint in {None, "assets"} or request.endpoint == "health.healthz":
            return view()  # these routes need no database
        return fleet.failing_over(view, may_repeat=request.method in {"GET", "HEAD"})


@dataclass(frozen=True, slots=True)
class KeyStore:
    """Stores KMS-wrapped keys on the fleet's owner, or on another node while the owner is down."""

    settings: Settings
    pools: Pools

    def read(self, purpose: Purpose) -> Sequence[WrappedKey]:
        """Return the keys for a purpose, newest first."""
        return self._store().read(purpose)

    def add(self, purpose: Purpose, key: WrappedKey) -> bool:
        """Add a key. Return False if another process took its number first."""
        return self._store().add(purpose, key)

    def _store(self) -> DatabaseKeyStore:
        settings = replace(self.settings, database_url=self.pools.reachable_url())
        return DatabaseKeyStore(settings, "dashboard")


def _region_delay(hub: Hub) -> float:
    """Return the seconds that a shared region waits for identical requests to join it.

    Tenants do not wait: the request would hold one of the tenant's slots, which the others need.
    """
    return 0 if g.actor.tenant else min(_MAX_DELAY, hub.viewers * _DELAY_PER_STREAM)


def create_app(settings: Settings, *, streams: int = 40) -> Flask:
    """Create the application without opening a connection, so that a server can fork afterwards.

    ``settings`` must include a database URL and the event, endpoint and cookie keys. ``streams``
    limits the live streams in this process, each of which holds a thread.
    """
    app = Dashboard(__name__, static_folder=None, template_folder=str(resource("templates")))
    app.config.update(
        SECRET_KEY=settings.secret(),
        MAX_CONTENT_LENGTH=FORM_BYTES,
        MAX_FORM_MEMORY_SIZE=FORM_BYTES,
        PERMANENT_SESSION_LIFETIME=timedelta(hours=12),
        PROPAGATE_EXCEPTIONS=False,
    )
    app.json.sort_keys = False  # type: ignore[attr-defined]  # keep the declared field order
    app.jinja_env.trim_blocks = True
    app.jinja_env.lstrip_blocks = True
    app.jinja_env.add_extension(CollapseWhitespace)
    app.url_map.strict_slashes = False
    security.mount_portal(app, settings.conventions.portal_cookie_prefix)
    if settings.proxy_hops:
        security.trust_proxies(app, settings.proxy_hops)
    security.check_hosts(app, settings.trusted_hosts)
    database.init_app(app, settings)
    pools: Pools = app.extensions["fencepost_pools"]
    with app.app_context():
        hub = Hub(FleetSource(db.engine, pools), limit=streams)
    key_store = KeyStore(settings, pools)
    app.extensions["fencepost"] = Runtime(
        settings=settings,
        keyring=settings.keyring(key_store),
        endpoint_keyring=settings.endpoint_keyring(key_store),
        secret=settings.secret(),
        hub=hub,
        coalescer=Coalescer(partial(_region_delay, hub)),
        replica=Replica(is_set=settings.replica_url is not None),
    )
    layout.serve_assets(app, branding.files(settings))
    security.add_headers(app)
    app.after_request(partial(fleet.disclose, settings.conventions))
    app.teardown_request(fleet.release_node_slot)
    errors.init_app(app)
    admission.init_app(app)
    auth.init_app(app)
    security.protect_forms(app)
    window.init_app(app)
    layout.init_app(app)
    views.register(app)
    app.register_blueprint(openapi.blueprint)
    app.register_blueprint(api)
    return app
