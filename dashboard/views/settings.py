"""``/settings``: display preferences, password, sessions and key ids."""

from collections.abc import Mapping

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard import auth
from fencepost.dashboard.access import cookies
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import layout
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.dashboard.ui.revealing import kms_errors_by_setting, list_encryption_key_ids
from fencepost.errors import InvalidInputError
from fencepost.store.access.logins import list_sessions

blueprint = Blueprint("settings", __name__)


@blueprint.get("/settings")
@requires_role("viewer")
def index() -> Response:
    """Show the settings page."""
    sessions = []
    if g.actor.kind == "user":
        sessions = list_sessions(ctx.conn, g.actor.id, current=auth.session_token_hash())
    return render_page_or_fragment(
        "settings/index.html",
        preferences=layout.PREFERENCES,
        sessions=sessions,
        needs_password=ops.logins.needs_current_password(sessions),
        faults={},
        keys=list_encryption_key_ids(),
        troubles=kms_errors_by_setting(),
    )


@blueprint.post("/settings")
@requires_role("viewer")
def save() -> BaseResponse:
    """Store the preferences in cookies. Default values need no cookie."""
    response = redirect_after_post(url_for(".index", saved=1))
    for name, value in layout.read_preferences_form().items():
        if value == layout.PREFERENCES[name].default:
            response.delete_cookie(layout.preference_cookie_name(name), samesite="Lax")
            continue
        response.set_cookie(
            layout.preference_cookie_name(name),
            value,
            max_age=layout.YEAR_SECONDS,
            secure=request.is_secure,
            samesite="Lax",
        )
    return response


@blueprint.get("/settings/password")
@requires_role("viewer")
def choose_password() -> Response:
    """Ask for a password. An invitation's link leads here."""
    return _render_password_page({})


def _render_password_page(faults: Mapping[str, str]) -> Response:
    sessions = list_sessions(ctx.conn, g.actor.id, current=auth.session_token_hash())
    return render_page_or_fragment(
        "settings/password.html",
        status=422 if faults else 200,
        needs_password=ops.logins.needs_current_password(sessions),
        faults=faults,
    )


@blueprint.post("/settings/password")
@requires_role("viewer")
def change_password() -> BaseResponse:
    """Change the password and end all other sessions.

    The current password is required unless this session came from a one-time link.
    """
    current = request.form.get("current", "")
    new = request.form.get("password", "")
    try:
        session = ops.logins.change_own_password(
            ctx, cookies.read_browser(), g.actor.id, name=g.actor.name, current=current, new=new
        )
    except InvalidInputError as error:
        return _render_password_page({error.field: str(error)})
    response = redirect_after_post(url_for("settings.index", saved=1))
    cookies.begin_session(response, session)
    cookies.remember_device(response, g.actor.id)
    return response


@blueprint.post("/settings/end-sessions")
@requires_role("viewer")
def end_sessions() -> BaseResponse:
    """End one of the user's sessions, or all except the current one."""
    text = request.form.get("session_id")
    session_id = parse_path_id(text, "session") if text else None
    ops.logins.end_own_sessions(ctx, cookies.read_browser(), g.actor.id, session_id)
    return redirect_after_post(url_for("settings.index", saved=1))
