"""``fencepost user`` and ``fencepost token``: dashboard accounts and API tokens."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import timedelta
from operator import attrgetter

import click

from fencepost.access.accounts import (
    MIN_PASSWORD_LENGTH,
    TOKEN_ROLES,
    TOKEN_SCOPES,
    USER_ROLES,
    hash_password,
)
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_table_with_tenant_column,
    print_to_stderr,
    tenant_option,
)
from fencepost.deliveries.filters import parse_uuid_or_none
from fencepost.errors import ConflictError, NotFoundError
from fencepost.models import ApiToken
from fencepost.settings import values
from fencepost.shapes.convert import (
    api_token_json,
    new_token_json,
    user_json,
    user_with_sessions_json,
)
from fencepost.store.access import accounts
from fencepost.store.access.accounts import create_token, list_tokens, revoke_token
from fencepost.store.access.duplicate_tokens import refuse_duplicate_token
from fencepost.store.access.logins import end_user_sessions, list_sessions
from fencepost.text import format_count_with_noun

_USERNAME_ARGUMENT = click.argument("name")
_ROLES_HELP = (
    "A viewer can read, an operator can also publish, replay and discard, and an admin can also"
    " change the configuration."
)
_ROLE_OPTION = click.option(
    "--role", type=click.Choice(USER_ROLES), required=True, help=_ROLES_HELP
)
_TENANT_OPTION = tenant_option("Only this tenant's tokens.")
_PASSWORD_STDIN_OPTION = click.option(
    "--password-stdin", is_flag=True, help="Read the password from standard input."
)


@click.group("user", cls=GroupWithExamples)
def user_command() -> None:
    """Manage dashboard users.

    Changing a user's role or password ends all their sessions.
    """


@user_command.command(
    "add",
    examples=(
        "fencepost user add dana --role operator",
        "pass show fencepost/dana | fencepost user add dana --role admin --password-stdin",
    ),
)
@_USERNAME_ARGUMENT
@_ROLE_OPTION
@_PASSWORD_STDIN_OPTION
def add(name: str, role: str, *, password_stdin: bool) -> None:
    """Add a user.

    Prompts for a password of at least 12 characters.
    """
    password_hash = hash_password(_read_password(from_stdin=password_stdin))
    with (
        open_session() as db,
        db.audited_transaction("user.add", request_params={"name": name}) as (conn, actor),
    ):
        user = accounts.add_user(conn, name, password_hash=password_hash, role=role, actor=actor)
    click.echo(f"Added {user.name}, {user.role}.")


@user_command.command("list", examples=("fencepost user list", "fencepost user list --json"))
@json_option
def user_list(*, as_json: bool) -> None:
    """List all users, including disabled ones."""
    with open_session() as db:
        users = accounts.list_users(db.conn)
    if as_json:
        print_json({"data": [user_json(user) for user in users], "next": None, "prev": None})
        return
    print_table(
        ("name", "role", "login", "disabled", "added", "id"),
        [
            (u.name, u.role, "sso" if u.issuer else "password", u.disabled_at, u.created_at, u.id)
            for u in users
        ],
    )


@user_command.command("show", examples=("fencepost user show dana",))
@_USERNAME_ARGUMENT
@json_option
def show(name: str, *, as_json: bool) -> None:
    """Show a user and their active sessions."""
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        logins = list_sessions(db.conn, user.id)
    if as_json:
        print_json(user_with_sessions_json(user, logins))
        return
    print_name_value_lines(user_json(user))
    print_table(
        ("logged in from", "since", "last used", "user agent"),
        [(login.address, login.created_at, login.last_seen_at, login.agent) for login in logins],
    )


@user_command.command("set-role", examples=("fencepost user set-role dana --role admin",))
@_USERNAME_ARGUMENT
@_ROLE_OPTION
def set_role(name: str, role: str) -> None:
    """Change a user's role."""
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        with db.audited_transaction("user.set_role", user.id) as (conn, actor):
            updated_user = accounts.set_role(conn, user.id, role, actor=actor)
    click.echo(f"{updated_user.name} is {updated_user.role}.")


@user_command.command("set-password", examples=("fencepost user set-password dana",))
@_USERNAME_ARGUMENT
@_PASSWORD_STDIN_OPTION
def set_password(name: str, *, password_stdin: bool) -> None:
    """Change a user's password."""
    password_hash = hash_password(_read_password(from_stdin=password_stdin))
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        with db.audited_transaction("user.set_password", user.id) as (conn, actor):
            accounts.set_password(conn, user.id, password_hash, actor=actor)
    click.echo(f"{user.name} has a new password.")


@user_command.command(
    "link",
    examples=(
        "fencepost user link dana",
        "fencepost user link dana --base-url https://webhooks.example.com",
    ),
)
@_USERNAME_ARGUMENT
@click.option(
    "--base-url",
    type=values.parse_base_url,
    default="",
    metavar="URL",
    help="The dashboard's URL. With it, the whole link is printed instead of its path.",
)
def link(name: str, base_url: str) -> None:
    """Print a one-time login link for a user.

    It is valid for a day, works even after too many failed logins, and allows the user to choose a
    new password.
    """
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        with db.audited_transaction("user.make_link", user.id) as (conn, actor):
            secret = accounts.issue_audited_login_link(conn, user.id, actor=actor)
    click.echo(f"{base_url}/login/{secret}")
    if not base_url:
        print_to_stderr(f"Append this path to the dashboard's URL, {db.settings.link_base_url}")


@user_command.command("disable", examples=("fencepost user disable dana",))
@_USERNAME_ARGUMENT
def disable(name: str) -> None:
    """Disable a user immediately, keeping their audit history."""
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        with db.audited_transaction("user.disable", user.id) as (conn, actor):
            accounts.disable_user(conn, user.id, actor=actor)
    click.echo(f"{user.name} is disabled.")


@user_command.command("enable", examples=("fencepost user enable dana",))
@_USERNAME_ARGUMENT
def enable(name: str) -> None:
    """Re-enable a disabled user."""
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        with db.audited_transaction("user.enable", user.id) as (conn, actor):
            accounts.enable_user(conn, user.id, actor=actor)
    click.echo(f"{user.name} may log in.")


@user_command.command("logout", examples=("fencepost user logout dana",))
@_USERNAME_ARGUMENT
def logout(name: str) -> None:
    """End all of a user's sessions."""
    with open_session() as db:
        user = accounts.get_user_by_name(db.conn, name)
        with db.audited_transaction("user.end_sessions", user.id) as (conn, actor):
            session_count = end_user_sessions(conn, user.id, actor=actor)
    click.echo(f"{format_count_with_noun(session_count, 'session')} of {user.name} ended.")


def _read_password(*, from_stdin: bool) -> str:
    """Read a password from a prompt or stdin. An argument would show in the process list."""
    if from_stdin:
        return sys.stdin.readline(65_536).rstrip("\r\n")
    if not sys.stdin.isatty():
        raise click.UsageError("no terminal to ask for the password: pipe it in, --password-stdin")
    prompt = f"Password (at least {MIN_PASSWORD_LENGTH} characters)"
    return str(click.prompt(prompt, hide_input=True, confirmation_prompt=True, err=True))


@click.group("token", cls=GroupWithExamples)
def token_command() -> None:
    """Manage API tokens."""


@token_command.command(
    "create",
    examples=(
        "fencepost token create ci --role viewer --days 30",
        "TOKEN=$(fencepost token create shop --role operator --scope events)",
        "fencepost token create acme-api --role customer --tenant acme",
    ),
)
@_USERNAME_ARGUMENT
@click.option(
    "--role",
    type=click.Choice(TOKEN_ROLES),
    required=True,
    help=f"{_ROLES_HELP} A customer has the portal's powers, and needs --tenant.",
)
@click.option(
    "--scope",
    "scopes",
    type=click.Choice(TOKEN_SCOPES),
    multiple=True,
    help="Restrict the token to this part of the API. Repeatable. Default: all the role allows.",
)
@click.option("--days", type=click.IntRange(1, 3650), help="Days until expiry. Default: no expiry.")
@tenant_option("Limit the token to what concerns this tenant.")
@json_option
def create(
    name: str,
    role: str,
    scopes: tuple[str, ...],
    days: int | None,
    *,
    tenant: str | None,
    as_json: bool,
) -> None:
    """Create an API token and print it.

    The token is shown only once. Clients send it as `Authorization: Bearer TOKEN`.
    """
    life = None if days is None else timedelta(days=days)
    with (
        open_session() as db,
        db.audited_transaction("token.create", request_params={"name": name}) as (conn, actor),
    ):
        token, text = create_token(
            conn, name, role=role, scopes=scopes or None, life=life, tenant=tenant, actor=actor
        )
        refuse_duplicate_token(conn, token)
    if as_json:
        print_json(new_token_json(token, text))
    else:
        click.echo(text)


@token_command.command("list", examples=("fencepost token list", "fencepost token list --json"))
@_TENANT_OPTION
@json_option
def token_list(*, tenant: str | None, as_json: bool) -> None:
    """List all tokens, including revoked and expired ones."""
    with open_session() as db:
        tokens = list_tokens(db.conn, tenant=tenant)
    if as_json:
        print_json(
            {"data": [api_token_json(token) for token in tokens], "next": None, "prev": None}
        )
    else:
        _print_tokens(tokens)


def _print_tokens(tokens: list[ApiToken]) -> None:
    fields = attrgetter("name", "role", "scopes", "last_used_at", "expires_at", "revoked_at", "id")
    columns = ("name", "role", "scopes", "last used", "expires", "revoked", "id")
    rows = [fields(token) for token in tokens]
    print_table_with_tenant_column(columns, rows, [token.tenant for token in tokens])


@token_command.command("revoke", examples=("fencepost token revoke ci",))
@click.argument("which", metavar="NAME|ID")
@_TENANT_OPTION
def revoke(which: str, tenant: str | None) -> None:
    """Revoke one token by id, or all tokens with a name.

    If an unbound token has the name, or several tenants use it, a tenant's needs --tenant.
    Tokens that a revoked one has made stay valid, and are listed.
    """
    with open_session() as db, db.audited_transaction("token.revoke", which) as (conn, actor):
        tokens = _find_tokens_to_revoke(list_tokens(db.conn, tenant=tenant), which)
        for token in tokens:
            revoke_token(conn, token.id, actor=actor)
        children = {
            child.id: child
            for parent in tokens
            for child in accounts.list_descendant_tokens(db.conn, parent.id)
        }
    click.echo(f"Revoked {format_count_with_noun(len(tokens), 'token')} of {tokens[0].name}.")
    if children:
        click.echo("These tokens were made with it, and are still valid:")
        _print_tokens(list(children.values()))


def _find_tokens_to_revoke(all_tokens: Sequence[ApiToken], name_or_id: str) -> list[ApiToken]:
    """Return the unrevoked tokens with this id or name. Raise if they span several tenants."""
    matches = [token for token in all_tokens if token.id == parse_uuid_or_none(name_or_id)]
    matches = matches or [token for token in all_tokens if token.name == name_or_id]
    # An unbound token takes precedence even if it is revoked, so that repeating the command
    # cannot revoke a tenant's token of the same name.
    unbound = [token for token in matches if token.tenant is None]
    tokens = [token for token in unbound or matches if token.revoked_at is None]
    if len({token.tenant for token in tokens}) > 1:
        raise ConflictError(
            f"Several tenants have a token {name_or_id!r}; give --tenant or its id."
        )
    if not tokens:
        raise NotFoundError(f"There is no token {name_or_id!r} to revoke.")
    return tokens
