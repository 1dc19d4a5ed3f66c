"""Assembles the Flask application."""

from datetime import timedelta
from functools import partial
from typing import Final

from flask import Flask, g, request

from fencepost.dashboard import auth, security, views
from fencepost.dashboard.api import openapi
from fencepost.dashboard.api.routes import blueprint as api
from fencepost.dashboard.choices import SettingsInForce
from fencepost.dashboard.db import database
from fencepost.dashboard.db.database import ReplicaReadRouter
from fencepost.dashboard.db.models import db
from fencepost.dashboard.live import DatabaseChangePoller, StreamHub
from fencepost.dashboard.runtime import CallCoalescer, ProcessServices, RecentResult
from fencepost.dashboard.server import admission
from fencepost.dashboard.ui import branding, errors, layout, window
from fencepost.dashboard.ui.indentation import WhitespaceCollapsingExtension
from fencepost.resources import resource_path
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore

MAX_FORM_BYTES = 2 * 1024 * 1024  # limits HTML forms only; API routes set their own limits
_COALESCE_DELAY_PER_STREAM: Final = 0.01
_MAX_COALESCE_DELAY_SECONDS: Final = 0.25
"""The longest that a request for a page fragment waits for identical requests to share its result.

Pages refresh about once a second, so any number of viewers cost the database no more than four do.
"""


def _coalescing_delay_seconds(hub: StreamHub) -> float:
    """Return how long a request for a page fragment waits for identical requests to join it.

    A tenant's request does not wait, as it would hold a quota slot that its other requests need.
    """
    if g.actor.tenant:
        return 0
    return min(_MAX_COALESCE_DELAY_SECONDS, hub.stream_count * _COALESCE_DELAY_PER_STREAM)


def _refresh_settings(in_force: SettingsInForce) -> None:
    """A request that may write is refused until the installation's choices are known."""
    if request.blueprint != "assets" and request.endpoint not in admission.HEALTH_PROBE_ROUTES:
        in_force.refresh(must_know=request.method not in {"GET", "HEAD", "OPTIONS"})


def create_app(settings: Settings, *, streams: int = 40) -> Flask:
    """Create the application without opening a connection, so that a server can fork afterwards.

    ``settings`` must include a database URL and the event, endpoint and cookie keys. ``streams``
    limits the live streams in this process, each of which holds a thread.
    """
    app = Flask(__name__, static_folder=None, template_folder=str(resource_path("templates")))
    app.config.update(
        SECRET_KEY=settings.cookie_signing_key(),
        MAX_CONTENT_LENGTH=MAX_FORM_BYTES,
        MAX_FORM_MEMORY_SIZE=MAX_FORM_BYTES,
        PERMANENT_SESSION_LIFETIME=timedelta(hours=12),
        PROPAGATE_EXCEPTIONS=False,
    )
    app.json.sort_keys = False  # type: ignore[attr-defined]  # keep the declared field order
    app.jinja_env.trim_blocks = True
    app.jinja_env.lstrip_blocks = True
    app.jinja_env.add_extension(WhitespaceCollapsingExtension)
    app.url_map.strict_slashes = False
    in_force = SettingsInForce(settings)
    security.mount_portal(app, lambda: in_force.current.conventions.portal_cookie_prefix)
    if settings.proxy_hops:
        security.trust_proxies(app, settings.proxy_hops)
    security.install_trusted_host_check(app, settings.trusted_hosts)
    database.init_app(app, settings)
    with app.app_context():
        hub = StreamHub(DatabaseChangePoller(db.engine), limit=streams)
    key_store = DatabaseKeyStore(settings, "dashboard")
    app.extensions["fencepost"] = ProcessServices(
        in_force=in_force,
        keyring=settings.keyring(key_store),
        endpoint_keyring=settings.endpoint_keyring(key_store),
        secret=settings.cookie_signing_key(),
        hub=hub,
        coalescer=CallCoalescer(partial(_coalescing_delay_seconds, hub)),
        replica=ReplicaReadRouter(is_set=settings.replica_url is not None),
        stoppage=RecentResult(seconds=10),
    )
    layout.register_asset_routes(app, branding.branded_static_files(settings))
    security.install_security_headers(app)
    errors.init_app(app)
    admission.init_app(app)
    app.before_request(partial(_refresh_settings, in_force))
    auth.init_app(app)
    security.install_csrf_protection(app)
    window.init_app(app)
    layout.init_app(app)
    views.register_blueprints(app)
    app.register_blueprint(openapi.blueprint)
    app.register_blueprint(api)
    return app
