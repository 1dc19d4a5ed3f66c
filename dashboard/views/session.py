"""``/login`` and ``/logout``: by password, one-time link or single sign-on."""

import logging
from typing import Final

from flask import (
    Blueprint,
    Response,
    jsonify,
    make_response,
    redirect,
    render_template,
    request,
    url_for,
)
from flask_wtf.csrf import CSRFError
from werkzeug.exceptions import NotFound
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.access.identities import normalize_user_name
from fencepost.dashboard import auth
from fencepost.dashboard.access import cookies, tabs
from fencepost.dashboard.auth import also_in_portal, requires_no_login
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import (
    is_in_iframe,
    is_portal_request,
    login_cookie_attributes,
    portal_root_path,
)
from fencepost.dashboard.security import csrf_failure_response
from fencepost.dashboard.ui import layout
from fencepost.dashboard.ui.errors import (
    portal_logged_out_page,
    safe_redirect_path,
)
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.errors import ForbiddenError
from fencepost.models import User
from fencepost.settings import Settings
from fencepost.store.access import logins

log = logging.getLogger(__name__)

blueprint = Blueprint("session", __name__)

_WRONG_LOGIN_MESSAGE: Final = "The name or the password is wrong."
_MAX_NEXT_URL_BYTES: Final = 1500  # the URL to open after single sign-on must fit into a cookie


@blueprint.get("/login")
@requires_no_login
@also_in_portal
def login_form() -> BaseResponse:
    """Show the login form, or redirect a user who is logged in. The portal has no form."""
    if auth.actor_from_session() is not None:
        return redirect(_url_after_login(cookies.read_session_cookie()), 303)
    return portal_logged_out_page("out") if is_portal_request() else _render_login_form()


@blueprint.post("/login")
@requires_no_login
def log_in() -> BaseResponse:
    """Log in. An unknown name gets the same response and timing as a wrong password."""
    name = request.form.get("name", "")
    password = request.form.get("password", "")
    result = ops.logins.log_in(ctx, cookies.read_browser(), name, password)
    if result.wait_seconds:
        fault = ops.logins.TOO_MANY_ATTEMPTS_MESSAGE.format(seconds=result.wait_seconds)
        response = _render_login_form(fault, 429)
        response.headers["Retry-After"] = str(result.wait_seconds)
        return response
    if result.user is None or result.session is None:
        return _render_login_form(_WRONG_LOGIN_MESSAGE, 422)
    return _log_in_and_redirect(result.user, result.session)


@blueprint.errorhandler(CSRFError)
def renew_form(error: CSRFError) -> BaseResponse:
    """Handle a login form whose CSRF token is stale after a login or logout in another tab."""
    if request.endpoint != "session.log_in" or is_portal_request():
        return csrf_failure_response(error)
    actor = auth.actor_from_session()
    typed_name = request.form.get("name", "")
    if actor and normalize_user_name(actor.name) == normalize_user_name(typed_name):
        return redirect(_url_after_login(), 303)
    return _render_login_form("This form was out of date. Enter your password again.", 403)


@blueprint.get("/login/sso")
@requires_no_login
def start_sso() -> BaseResponse:
    """Redirect to the OpenID provider. This is a GET, as the CSP keeps forms on this site."""
    settings = _sso_settings()
    next_url = _url_after_login()
    if auth.actor_from_session() is not None:
        return redirect(next_url, 303)
    from fencepost.access import oidc  # noqa: PLC0415  # Authlib is large: load it only for SSO

    try:
        url, attempt = oidc.begin_login(settings, url_for(".finish_sso", _external=True))
    except oidc.ProviderError as error:
        return _render_sso_failure(str(error), next_url)
    if len(next_url.encode()) > _MAX_NEXT_URL_BYTES:
        next_url = safe_redirect_path(None, request.script_root)
    response = make_response(redirect(url, 303))
    new_login = {attempt.state: [attempt.nonce, attempt.verifier, next_url]}
    cookies.store_pending_sso_logins(response, cookies.pending_sso_logins() | new_login)
    return response


@blueprint.get("/login/sso/callback")
@requires_no_login
def finish_sso() -> BaseResponse:
    """Log in the person whom the provider sent back, if this browser began that login."""
    settings = _sso_settings()
    pending = cookies.pending_sso_logins()
    state = request.args.get("state", "")
    if state in pending:
        response = _redeem_sso_code(settings, state, *pending.pop(state))
        cookies.store_pending_sso_logins(response, pending)
        return response
    # The user may be logged in already, as after pressing the Back button.
    if auth.actor_from_session() is not None:
        return redirect(safe_redirect_path(None, request.script_root), 303)
    fault = "This login was cancelled, has expired, or began in another browser. Try again."
    return _render_login_form(status=400, sso_fault=fault)


@blueprint.get("/login/<token>")
@requires_no_login
@also_in_portal
def login_link_page(token: str) -> BaseResponse:
    """Show a one-time link's confirmation page, so that link previews do not use it up.

    In a frame, a script confirms automatically.
    """
    if not is_portal_request():
        return make_response(render_template("session/link.html"))
    if not logins.is_portal_link_usable(ctx.conn, token):
        return _respond_to_bad_portal_link(token)
    response = portal_logged_out_page("ready")
    if is_in_iframe():
        cookies.set_probe_cookie(response)
    return response


@blueprint.post("/login/<token>")
@requires_no_login
@also_in_portal
def log_in_by_link(token: str) -> BaseResponse:
    """Log in by a one-time link."""
    if is_portal_request():
        return _log_in_to_portal(token)
    result = ops.logins.log_in_by_link(ctx, cookies.read_browser(), token)
    if result.user is None or result.session is None:
        fault = (
            "This link was used already, has expired, or was replaced by a newer one."
            " Portal links do not work here."
        )
        return make_response(render_template("session/link.html", fault=fault), 422)
    return _log_in_and_redirect(result.user, result.session)


@blueprint.post("/logout")
@requires_no_login
@also_in_portal
def logout() -> BaseResponse:
    """End the session."""
    response = make_response(redirect(url_for("session.login_form"), 303))
    ops.logins.log_out(ctx, cookies.read_browser())
    cookies.delete_session_cookies(response)
    return response


def _url_after_login(session: str | None = None) -> str:
    if is_portal_request() and session:
        return tabs.with_session_url_prefix(
            safe_redirect_path(request.args.get("next"), portal_root_path()), session
        )
    return safe_redirect_path(request.args.get("next"), request.script_root)


def _render_login_form(
    fault: str | None = None,
    status: int = 200,
    *,
    sso_fault: str | None = None,
    next_url: str | None = None,
) -> Response:
    settings = ctx.settings
    page = render_template(
        "session/login.html",
        fault=fault,
        name=request.form.get("name", "")[:200],
        next=next_url or request.args.get("next"),
        provider=settings.oidc_issuer and settings.oidc_name,
        sso_fault=sso_fault,
    )
    return make_response(page, status)


def _log_in_and_redirect(user: User, session: str) -> Response:
    response = make_response(redirect(_url_after_login(), 303))
    cookies.begin_session(response, session)
    cookies.remember_device(response, user.id)
    return response


def _sso_settings() -> Settings:
    if not ctx.settings.oidc_issuer:
        raise NotFound("Single sign-on is not set up.")
    return ctx.settings


def _redeem_sso_code(
    settings: Settings, state: str, nonce: str, verifier: str, next_url: str
) -> Response:
    from fencepost.access import oidc  # noqa: PLC0415  # Authlib is large: load it only for SSO

    if not (code := request.args.get("code")):
        reason = ": ".join(filter(None, map(request.args.get, ("error", "error_description"))))
        reason = escape_and_truncate(reason or "no code", limit=300)
        return _render_sso_failure(f"it did not log you in ({reason})", next_url, 403)
    attempt = oidc.PendingLoginSecrets(state, nonce, verifier)
    try:
        identity = oidc.finish_login(
            settings, url_for(".finish_sso", _external=True), attempt, code
        )
        session = ops.logins.log_in_by_sso(ctx, cookies.read_browser(), identity)
    except oidc.InvalidIdTokenError as error:
        ops.logins.audit_refused_sso_login(ctx, str(error))
        return _render_sso_failure(str(error), next_url, 403)
    except oidc.ProviderError as error:
        return _render_sso_failure(str(error), next_url)
    except ForbiddenError as error:
        return _render_login_form(status=403, sso_fault=str(error), next_url=next_url)
    response = make_response(redirect(next_url, 303))
    cookies.begin_session(response, session)
    return response


def _render_sso_failure(reason: str, next_url: str, status: int = 503) -> Response:
    log.warning("web.sso_failed reason=%r", reason)
    fault = f"Login with the identity provider failed: {reason}. You can still use a password."
    return _render_login_form(status=status, sso_fault=fault, next_url=next_url)


def _log_in_to_portal(token: str) -> BaseResponse:
    result = ops.logins.log_in_to_portal(ctx, token)
    if result.session is None:
        return _respond_to_bad_portal_link(token)
    url = _url_after_login(result.session)
    response = make_response(redirect(url, 303))
    # A script that logs in gets JSON instead of the redirect, because it navigates by itself.
    if request.accept_mimetypes.best == "application/json":
        root = tabs.session_root_path(result.session)
        form_token = tabs.csrf_token_of_session(result.session)
        response = jsonify(url=url, root=root, token=form_token, tenant=result.tenant)
    cookies.begin_session(response, result.session, result.tenant, result.role)
    if result.return_url:
        cookies.set_portal_return_cookie(response, result.session, result.return_url)
    if "theme" in request.args:
        response.set_cookie(
            layout.preference_cookie_name("theme"),
            layout.current_preferences()["theme"],
            **login_cookie_attributes(),
        )
    return response


def _respond_to_bad_portal_link(token: str) -> BaseResponse:
    """Respond to an unusable portal link. If this browser has used it, redirect to its session."""
    actor = auth.actor_from_session()
    if actor and actor.guest and actor.guest.link_hash == logins.hash_session_token(token):
        return redirect(_url_after_login(cookies.read_session_cookie()), 303)
    return portal_logged_out_page("gone", 410, current=actor)
