"""``fencepost user`` and ``fencepost token``: dashboard users and API tokens."""

import sys
from copy import copy
from operator import attrgetter

import click

from fencepost import operations as ops
from fencepost.access.identities import TOKEN_ROLES, TOKEN_SCOPES, USER_ROLES
from fencepost.access.passwords import MIN_PASSWORD_LENGTH, hash_password
from fencepost.cli.new_tenants import refuse_name_as_id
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
from fencepost.models import ApiToken
from fencepost.settings import values
from fencepost.shapes.convert import (
    api_token_json,
    new_token_json,
    user_json,
    user_with_sessions_json,
)
from fencepost.store.access.identities import get_user_by_name, list_tokens, list_users
from fencepost.store.access.logins import list_sessions
from fencepost.store.configuration.tenant_names import read_tenant_names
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
    with open_session() as db:
        user = ops.users.add_user(db, name, role, password_hash)
    click.echo(f"Added {user.name}, {user.role}.")


@user_command.command("list", examples=("fencepost user list", "fencepost user list --json"))
@json_option
def user_list(*, as_json: bool) -> None:
    """List all users, including disabled ones."""
    with open_session() as db:
        users = list_users(db.conn)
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
        user = get_user_by_name(db.conn, name)
        logins = list_sessions(db.conn, user.id)
    if as_json:
        print_json(user_with_sessions_json(user, logins))
        return
    print_name_value_lines(user_json(user))
    print_table(
        ("logged in from", "since", "last used", "user agent"),
        [(login.address, login.created_at, login.last_seen_at, login.agent) for login in logins],
    )


@user_command.command("edit", examples=("fencepost user edit dana --role admin",))
@_USERNAME_ARGUMENT
@_ROLE_OPTION
def edit(name: str, role: str) -> None:
    """Change a user's role."""
    with open_session() as db:
        user = ops.users.set_role(db, get_user_by_name(db.conn, name).id, role)
    click.echo(f"{user.name} is {user.role}.")


@user_command.command("set-password", examples=("fencepost user set-password dana",))
@_USERNAME_ARGUMENT
@_PASSWORD_STDIN_OPTION
def set_password(name: str, *, password_stdin: bool) -> None:
    """Change a user's password."""
    password_hash = hash_password(_read_password(from_stdin=password_stdin))
    with open_session() as db:
        user = ops.users.set_password(db, get_user_by_name(db.conn, name).id, password_hash)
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
        secret = ops.users.make_login_link(db, get_user_by_name(db.conn, name).id)
    click.echo(f"{base_url}/login/{secret}")
    if not base_url:
        print_to_stderr(f"Append this path to the dashboard's URL, {db.settings.link_base_url}")


@user_command.command("disable", examples=("fencepost user disable dana",))
@_USERNAME_ARGUMENT
def disable(name: str) -> None:
    """Disable a user immediately.

    Users are never deleted, because the audit log names them. So `user remove` does the same.
    """
    with open_session() as db:
        user = ops.users.disable_user(db, get_user_by_name(db.conn, name).id)
    click.echo(f"{user.name} is disabled.")


# Every noun takes the verb `remove`.
_remove_user = copy(disable)
_remove_user.hidden = True
user_command.add_command(_remove_user, "remove")


@user_command.command("enable", examples=("fencepost user enable dana",))
@_USERNAME_ARGUMENT
def enable(name: str) -> None:
    """Re-enable a disabled user."""
    with open_session() as db:
        user = ops.users.enable_user(db, get_user_by_name(db.conn, name).id)
    click.echo(f"{user.name} may log in.")


@user_command.command("logout", examples=("fencepost user logout dana",))
@_USERNAME_ARGUMENT
def logout(name: str) -> None:
    """End all of a user's sessions."""
    with open_session() as db:
        user, session_count = ops.users.end_sessions(db, get_user_by_name(db.conn, name).id)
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
    "add",
    examples=(
        "fencepost token add ci --role viewer --days 30",
        "TOKEN=$(fencepost token add shop --role operator --scope events)",
        "fencepost token add acme-api --role customer --tenant acme",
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
def add_token(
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
    with open_session() as db:
        refuse_name_as_id(db.conn, tenant)
        token, text = ops.tokens.create_token(
            db, name, role=role, scopes=scopes or None, days=days, tenant=tenant
        )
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
        tenant_names = read_tenant_names(db.conn, (token.tenant for token in tokens))
    if as_json:
        print_json(
            {"data": [api_token_json(token) for token in tokens], "next": None, "prev": None}
        )
    else:
        _print_tokens(tokens, tenant_names)


def _print_tokens(tokens: list[ApiToken], tenant_names: dict[str, str]) -> None:
    fields = attrgetter("name", "role", "scopes", "last_used_at", "expires_at", "revoked_at", "id")
    columns = ("name", "role", "scopes", "last used", "expires", "revoked", "id")
    rows = [fields(token) for token in tokens]
    print_table_with_tenant_column(columns, rows, [token.tenant for token in tokens], tenant_names)


@token_command.command("remove", examples=("fencepost token remove ci",))
@click.argument("which", metavar="NAME|ID")
@_TENANT_OPTION
def remove_token(which: str, tenant: str | None) -> None:
    """Revoke one token by id, or all tokens with a name.

    If an unbound token has the name, or several tenants use it, a tenant's needs --tenant.
    Tokens that a revoked one has made stay valid, and are listed.
    """
    with open_session() as db:
        tokens, children = ops.tokens.revoke_matching_tokens(db, which, tenant)
        tenant_names = read_tenant_names(db.conn, (token.tenant for token in children))
    click.echo(f"Revoked {format_count_with_noun(len(tokens), 'token')} of {tokens[0].name}.")
    if children:
        click.echo("These tokens were made with it, and are still valid:")
        _print_tokens(children, tenant_names)
