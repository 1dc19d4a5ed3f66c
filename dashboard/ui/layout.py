"""What every page needs: navigation, template globals, display preferences and static assets."""

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from io import BytesIO
from pathlib import Path
from typing import Any, Final, cast
from urllib.parse import quote, urlencode

from flask import (
    Blueprint,
    Flask,
    Response,
    abort,
    current_app,
    g,
    redirect,
    request,
    send_file,
    url_for,
)
from werkzeug.wrappers import Response as BaseResponse

from fencepost import __version__
from fencepost import operations as ops
from fencepost.dashboard.access.cookies import portal_return_url
from fencepost.dashboard.auth import Actor, Role, also_in_portal, portal_only, requires_no_login
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import (
    cookie_name_prefix,
    event_type_display_name,
    is_in_iframe,
    is_portal_request,
    login_cookie_attributes,
    portal_or_dashboard_noun,
    portal_or_dashboard_path,
    process_services,
)
from fencepost.dashboard.ui import (
    branding,
    choices,
    filters,
    first_steps,
    incidents,
    log_filter,
    markdown,
    names,
    option_facts,
    presentation,
    refusals,
    replay_report,
    scope,
    statuses,
    tenant_field,
    zones,
)
from fencepost.dashboard.ui.actions import is_read_only
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.holds import Hold
from fencepost.deliveries.limits import list_sending_limits
from fencepost.errors import InvalidInputError
from fencepost.local import practice
from fencepost.models import Replay
from fencepost.resources import resource_path
from fencepost.settings.values import IMAGE_MIME_TYPES
from fencepost.store.configuration.subscriptions import MANAGED_MESSAGE
from fencepost.store.installation import environment
from fencepost.store.installation.environment import AcceptedEnvironments
from fencepost.store.relay.sources import list_sources
from fencepost.subscriptions.options import MAX_SUBSCRIPTION_NAME_LENGTH
from fencepost.subscriptions.urls import MAX_URL_CHARACTERS
from fencepost.text import (
    capitalize_first,
    escape_multiline_text,
    format_count_with_noun,
    warn_of_lookalike_tenant,
)

YEAR_SECONDS: Final = 365 * 86400
# CSS refers to font files by name, so their names contain a version instead of a content hash.
_FONT_FILE_EXTENSION: Final = ".woff2"
_STATIC_FILE_SUFFIXES: Final = frozenset({".css", ".js", ".svg", _FONT_FILE_EXTENSION})
# List the media types explicitly: not every Python's mimetypes module knows WebP and WOFF2.
_MEDIA_TYPES_BY_SUFFIX: Final = {**IMAGE_MIME_TYPES, _FONT_FILE_EXTENSION: "font/woff2"}
_JINJA_MACRO_FILES: Final = {
    "ui": "_ui.html",
    "fig": "_figures.html",
    "filters": "_filters.html",
    "list_of": "deliveries/_rows.html",
}
"""Macro files, registered as Jinja globals so that a block rendered on its own can use them."""
_NAV_SECTION_BY_BLUEPRINT: Final = {
    "discards": "dlq",
    "replays": "dlq",
    "holds": "overview",
    "events": "deliveries",
    "docs": "event_types",
}
"""For each blueprint without a navigation link, the blueprint whose link is highlighted instead."""
_PORTAL_NAV_BY_BLUEPRINT: Final = {"deliveries": "events"}


class NavigationBarData:
    """Navigation data, loaded lazily so that fragments do not query it."""

    max_replays_shown: Final = 3

    @cached_property
    def dead_letter_counts(self) -> tuple[int, int]:
        """The number of dead letters that its link opens, and of all, each up to a limit."""

        def count(chosen: DeliveryFilter) -> int:
            dead = filters.narrow_to_dead_letters(chosen)
            return ops.dead_letters.count_matching_deliveries(ctx, dead)

        total = count(DeliveryFilter())
        if total and scope.read_scope():
            with suppress(InvalidInputError):
                return count(DeliveryFilter.from_json(scope.read_scope())), total
        return total, total

    @cached_property
    def open_incident_count(self) -> int:
        """The number of open incidents, counted up to a limit."""
        return ops.incidents.count_open_incidents(ctx)

    @cached_property
    def database_environment_mismatch(self) -> AcceptedEnvironments | None:
        """The environments that the database accepts, if a mismatch with ours stops the workers."""
        name = process_services().settings.environment
        accepted = environment.read_accepted_environments(ctx.conn, name)
        return accepted if accepted and accepted.mismatch_message else None

    @cached_property
    def holds(self) -> Sequence[Hold]:
        """The standing holds."""
        return ops.holds.list_standing_holds(ctx)

    @cached_property
    def has_selectable_tenants(self) -> bool:
        """Whether there are tenants to choose from."""
        return g.actor.tenant is None and names.any_tenant_exists()

    @cached_property
    def has_sources(self) -> bool:
        """Whether there is a source."""
        return bool(list_sources(ctx.conn))

    @cached_property
    def running_replays(self) -> Sequence[Replay]:
        """The bulk replays that are running or paused, up to one more than the banner shows."""
        return ops.bulk.list_running_actions(ctx, Replay, self.max_replays_shown + 1)


def init_app(app: Flask) -> None:
    """Register the template globals and context."""
    app.jinja_env.finalize = _escape_bidi_and_surrogates
    app.jinja_env.filters.update(
        markdown=markdown.as_html,
        plain=markdown.as_plain_text,
        type_name=event_type_display_name,
        tenant_name=names.tenant_name,
        capitalize_first=capitalize_first,
    )
    app.jinja_env.globals.update(
        present=presentation,
        count_with_noun=format_count_with_noun,
        version=__version__,
        max_name=MAX_SUBSCRIPTION_NAME_LENGTH,
        max_url=MAX_URL_CHARACTERS,
        portal=is_portal_request,
        site_root=portal_or_dashboard_path,
        word=portal_or_dashboard_noun,
        logo=_logo_url,
        delivery_list_endpoint=log_filter.delivery_list_endpoint,
        has_scope=scope.has_scope,
        read_scope=scope.read_scope,
        read_ignored_scope=scope.read_ignored_scope,
        status_looks=statuses.read_status_styles,
        describe_replay=replay_report.describe_replay,
        replay_look=replay_report.replay_look,
        backlog_parts=statuses.list_backlog_parts,
        url_without_scope=scope.url_without_scope,
        list_sending_limits=list_sending_limits,
        list_option_facts=option_facts.list_option_facts,
        picker=choices.build_filter_dropdown,
        opened=names.side_panel_delivery_id,
        full_name_of=names.full_name_of,
        tenant_name=names.tenant_name,
        tenant_name_and_id=names.tenant_name_and_id,
        tenant_suggestions=tenant_field.list_suggestions,
        word_fault=refusals.word_fault,
        warn_of_lookalike_tenant=warn_of_lookalike_tenant,
        framed=is_in_iframe,
        way_back=portal_return_url,
        stage_look=incidents.incident_status_badge,
        cause_of=incidents.describe_last_failure,
        lasted=incidents.format_failure_duration,
        first_event=first_steps.example_publish_urls,
        has_practice=first_steps.is_practice_receiver_offered,
        is_practice=first_steps.sends_to_practice_receiver,
        practice_status=first_steps.practice_receiver_http_status,
        practice_statuses=practice.OUTCOME_BY_HTTP_STATUS,
        asset=_asset_url,
        query_string=partial(urlencode, doseq=True, safe="/", quote_via=quote),
    )
    # Load the macro files last: each sees only the Jinja globals defined before it.
    for name, template in _JINJA_MACRO_FILES.items():
        app.jinja_env.globals[name] = app.jinja_env.get_template(template).module
    app.register_blueprint(choices.blueprint)
    app.url_defaults(scope.pass_scope_on)
    app.context_processor(_shared_template_context)


def _escape_bidi_and_surrogates(value: object) -> object:
    """Escape bidirectional controls and characters that UTF-8 cannot encode."""
    # Test the exact type, because text that is already escaped is a subclass of str.
    return escape_multiline_text(value) if type(value) is str else value


def _asset_url(name: str) -> str:
    return _hashed_static_files().url(name)


def _logo_url() -> str:
    settings = process_services().settings
    if not settings.portal_logo or branding.external_logo_url_origin(settings):
        return settings.portal_logo
    return _asset_url(branding.logo_file_name(settings))


def _may_see_operator_details(actor: Actor | None) -> bool:
    """Return whether a page may show details that are meant only for operators.

    A request with a rejected token has no actor, but may come from a tenant.
    """
    if actor is None:
        return not is_portal_request() and "Authorization" not in request.headers
    return actor.tenant is None


def _shared_template_context() -> dict[str, Any]:
    actor: Actor | None = g.get("actor")
    name = request.blueprint or ""
    nav_sections = _PORTAL_NAV_BY_BLUEPRINT if is_portal_request() else _NAV_SECTION_BY_BLUEPRINT
    return {
        "actor": actor,
        "may": lambda role: actor is not None and actor.role.is_at_least(Role(role)),
        "is_read_only": lambda sub: actor is None or is_read_only(sub, actor),
        "managed_message": MANAGED_MESSAGE,
        "environment": process_services().settings.environment
        if _may_see_operator_details(actor)
        else "",
        "notice": process_services().settings.notice
        if actor and _may_see_operator_details(actor)
        else None,
        "company": process_services().settings.portal_name,
        "accent": process_services().settings.portal_accent,
        "cookie_prefix": cookie_name_prefix(),
        "is_partitioned": login_cookie_attributes()["partitioned"],
        "nav": NavigationBarData(),
        "now": g.get("now"),
        "section": f"{nav_sections.get(name, name)}.index",  # the navigation link to highlight
        "prefs": current_preferences(),
        "own_zone": zones.preferred_zone_name(),
    }


# Display preferences: stored in cookies, and never used for access control


@dataclass(frozen=True, slots=True)
class DisplayPreference:
    """A display setting, with its allowed values and their labels."""

    label: str
    values: Mapping[str, str]

    @property
    def default(self) -> str:
        """The default, which is the first of the allowed values."""
        return next(iter(self.values))


PREFERENCES: Final[Mapping[str, DisplayPreference]] = {
    "theme": DisplayPreference("Theme", {"system": "system", "light": "light", "dark": "dark"}),
    "times": DisplayPreference(
        "Times",
        {
            "relative": "relative: 12 s ago",
            "local": "date and time",
            "UTC": "date and time, always in UTC",
        },
    ),
    "zone": DisplayPreference(
        "Time zone",
        {"browser": "this browser's", "UTC": "UTC"}
        | {name: name.replace("_", " ") for name in sorted(zones.known_zone_names())},
    ),
    "shortcuts": DisplayPreference("Single-key shortcuts", {"on": "on", "off": "off"}),
    "rows": DisplayPreference("Rows per page", {"50": "50", "25": "25", "100": "100"}),
}
"""Each preference is stored in the cookie ``fencepost_<name>``, which ``app.js`` also writes."""


def current_preferences() -> Mapping[str, str]:
    """Return this browser's preferences, with defaults for missing or invalid values."""
    cookies = {name: request.cookies.get(preference_cookie_name(name), "") for name in PREFERENCES}
    if is_portal_request():  # the embedding application may pass its own page's theme in the URL
        cookies["theme"] = request.args.get("theme", cookies["theme"])
    values = {}
    for name, preference in PREFERENCES.items():
        is_valid = cookies[name] in preference.values
        values[name] = cookies[name] if is_valid else preference.default
    return values


def rows_per_page() -> int:
    """Return the preferred page size."""
    return int(current_preferences()["rows"])


def read_preferences_form() -> Mapping[str, str]:
    """Parse the preferences form. Raises InvalidInputError."""
    values = {name: request.form.get(name, one.default) for name, one in PREFERENCES.items()}
    for name, value in values.items():
        if name == "zone" and value not in PREFERENCES[name].values:
            raise InvalidInputError(name, "zone is browser, UTC or a name such as Europe/Berlin")
        if value not in PREFERENCES[name].values:
            raise InvalidInputError(name, f"{name} is one of {', '.join(PREFERENCES[name].values)}")
    return values


def preference_cookie_name(name: str) -> str:
    """Return the name of a preference's cookie."""
    return cookie_name_prefix() + name


# Static assets: names include a content hash, so browsers can cache them forever

blueprint = Blueprint("assets", __name__)


class HashedStaticFiles:
    """The static folder's files, plus the ``added`` files. ``build`` is a hash of them all."""

    def __init__(self, folder: Path, added: Mapping[str, bytes] | None = None) -> None:
        self.names: dict[str, str] = {}  # maps each file's name to its name with a content hash
        self._files: dict[str, bytes] = {}
        paths = (path for path in sorted(folder.rglob("*")) if path.suffix in _STATIC_FILE_SUFFIXES)
        folder_files = {str(path.relative_to(folder)): path.read_bytes() for path in paths}
        for name, content in {**folder_files, **(added or {})}.items():
            stem, _, suffix = name.rpartition(".")
            hashed = f"{stem}.{hashlib.sha256(content).hexdigest()[:12]}.{suffix}"
            self.names[name] = name if name.endswith(_FONT_FILE_EXTENSION) else hashed
            self._files[self.names[name]] = content
        self.build = hashlib.sha256(" ".join(self._files).encode()).hexdigest()[:12]

    def url(self, name: str) -> str:
        """Return a file's URL, without a login's prefix. Raises KeyError for an unknown file."""
        url = url_for("assets.static_file", name=self.names[name])
        return portal_or_dashboard_path() + url.removeprefix(request.script_root)

    def content_by_hashed_name(self, hashed: str) -> bytes | None:
        """Return the file with a hashed name. Only files indexed at startup are served."""
        return self._files.get(hashed)


def register_asset_routes(app: Flask, added: Mapping[str, bytes]) -> HashedStaticFiles:
    """Register the static routes."""
    assets = HashedStaticFiles(resource_path("static"), added)
    app.extensions["fencepost_assets"] = assets
    app.register_blueprint(blueprint)
    return assets


@blueprint.get("/static/<path:name>")
@requires_no_login
@also_in_portal
def static_file(name: str) -> Response:
    """Serve a static file as immutable."""
    content = _hashed_static_files().content_by_hashed_name(name)
    if content is None:
        abort(404)
    media = _MEDIA_TYPES_BY_SUFFIX.get(Path(name).suffix)
    response = send_file(
        BytesIO(content), media, download_name=Path(name).name, etag=name, max_age=YEAR_SECONDS
    )
    response.headers["Cache-Control"] = f"public, max-age={YEAR_SECONDS}, immutable"
    return response


@blueprint.get("/embed.js")
@requires_no_login
@portal_only
def embed_script() -> Response:
    """Serve the portal's embed script at a stable URL, without a content hash."""
    response = static_file(_hashed_static_files().names["embed.js"])
    response.headers["Cache-Control"] = "public, max-age=600"
    del response.headers["Expires"], response.headers["Content-Disposition"]
    return response


@blueprint.get("/favicon.ico")
@requires_no_login
def favicon() -> BaseResponse:
    """Redirect browsers that request the default icon path."""
    return redirect(_asset_url("favicon.svg"))


@blueprint.get("/robots.txt")
@requires_no_login
def robots() -> Response:
    """Keep crawlers out of all but public documentation."""
    allow = (
        f"Allow: {request.script_root}/portal/docs\n"
        if process_services().settings.public_docs
        else ""
    )
    return Response(f"User-agent: *\n{allow}Disallow: /\n", mimetype="text/plain")


def _hashed_static_files() -> HashedStaticFiles:
    return cast("HashedStaticFiles", current_app.extensions["fencepost_assets"])
