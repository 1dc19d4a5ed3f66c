"""``fencepost user``: who may log in to the dashboard."""

from __future__ import annotations

import sys
from datetime import timedelta

import click

from fencepost.accounts import ROLES, SCOPES, SHORTEST, hash_password
from fencepost.cli.root import Group
from fencepost.cli.session import actor, session
from fencepost.cli.terminal import json_option, print_facts, print_json, print_table, say
from fencepost.deliveries.filters import parse_id
from fencepost.deliveries.models import ApiToken
from fencepost.errors import NotFoundError
from fencepost.objects import new_token_json, token_json, user_json, user_with_sessions_json
from fencepost.store import people
from fencepost.store.logins import end_sessions, list_sessions
from fencepost.store.people import create_token, list_tokens, revoke_token

_NAME = click.argument("name")
_ROLE = click.option(
    "--role",
    type=click.Choice(ROLES),
    required=True,
    help="viewer looks, operator replays and discards too, admin configures.",
)
_PASSWORD = click.option(
    "--password-stdin", is_flag=True, help="Read the password from standard input."
)


@click.group("user", cls=Group)
def user_command() -> None:
    """Say who may log in to the dashboard, and what they may do there.

    Whoever gets another role or password is logged out everywhere.
    """


@user_command.command(
    "add",
    examples=(
        "fencepost user add dana --role operator",
        "pass show fencepost/dana | fencepost user add dana --role admin --password-stdin",
    ),
)
@_NAME
@_ROLE
@_PASSWORD
def add(name: str, role: str, *, password_stdin: bool) -> None:
    """Add the user NAME; the password is asked for, at least 12 characters of it."""
    password_hash = hash_password(_password(from_stdin=password_stdin))
    with session() as at:
        user = people.add_user(at.conn, name, password_hash=password_hash, role=role, actor=actor())
    click.echo(f"Added {user.name}, {user.role}.")


@user_command.command("list", examples=("fencepost user list", "fencepost user list --json"))
@json_option
def user_list(*, as_json: bool) -> None:
    """List everybody, disabled ones too."""
    with session() as at:
        found = people.list_users(at.conn)
    if as_json:
        print_json({"data": [user_json(one) for one in found], "next": None, "prev": None})
        return
    print_table(
        ("name", "role", "disabled", "added", "id"),
        [(one.name, one.role, one.disabled_at, one.created_at, one.id) for one in found],
    )


@user_command.command("show", examples=("fencepost user show dana",))
@_NAME
@json_option
def show(name: str, *, as_json: bool) -> None:
    """Show the user NAME, and where they are logged in."""
    with session() as at:
        found = people.find_user(at.conn, name)
        opened = list_sessions(at.conn, found.id)
    if as_json:
        print_json(user_with_sessions_json(found, opened))
        return
    print_facts(user_json(found))
    print_table(
        ("logged in from", "since", "last used", "with"),
        [(one.address, one.created_at, one.last_seen_at, one.agent) for one in opened],
    )


@user_command.command("set-role", examples=("fencepost user set-role dana --role admin",))
@_NAME
@_ROLE
def set_role(name: str, role: str) -> None:
    """Give the user NAME another role."""
    with session() as at:
        found = people.find_user(at.conn, name)
        changed = people.set_role(at.conn, found.id, role, actor=actor())
    click.echo(f"{changed.name} is {changed.role}.")


@user_command.command("set-password", examples=("fencepost user set-password dana",))
@_NAME
@_PASSWORD
def set_password(name: str, *, password_stdin: bool) -> None:
    """Give the user NAME another password."""
    password_hash = hash_password(_password(from_stdin=password_stdin))
    with session() as at:
        found = people.find_user(at.conn, name)
        people.set_password(at.conn, found.id, password_hash, actor=actor())
    click.echo(f"{found.name} has a new password.")


@user_command.command("link", examples=("fencepost user link dana",))
@_NAME
def link(name: str) -> None:
    """Print a path that lets the user NAME in once, within a day, whatever their password.

    They can choose another one then. Guesses of others cannot keep them out of it.
    """
    with session() as at:
        found = people.find_user(at.conn, name)
        secret = people.make_link(at.conn, found.id, actor=actor())
    click.echo(f"/login/{secret}")
    say("Put it behind the address of the dashboard.")


@user_command.command("disable", examples=("fencepost user disable dana",))
@_NAME
def disable(name: str) -> None:
    """Shut the user NAME out at once; what they did stays on record."""
    with session() as at:
        found = people.find_user(at.conn, name)
        people.disable_user(at.conn, found.id, actor=actor())
    click.echo(f"{found.name} is disabled.")


@user_command.command("enable", examples=("fencepost user enable dana",))
@_NAME
def enable(name: str) -> None:
    """Let the user NAME in again."""
    with session() as at:
        found = people.find_user(at.conn, name)
        people.enable_user(at.conn, found.id, actor=actor())
    click.echo(f"{found.name} may log in.")


@user_command.command("logout", examples=("fencepost user logout dana",))
@_NAME
def logout(name: str) -> None:
    """Log the user NAME out everywhere."""
    with session() as at:
        found = people.find_user(at.conn, name)
        ended = end_sessions(at.conn, found.id, actor=actor())
    click.echo(f"{ended} session{'' if ended == 1 else 's'} of {found.name} ended.")


def _password(*, from_stdin: bool) -> str:
    """Get a password without its ever being in an argument, where others could read it."""
    if from_stdin:
        return sys.stdin.readline().rstrip("\r\n")
    if not sys.stdin.isatty():
        raise click.UsageError("no terminal to ask for the password: pipe it in, --password-stdin")
    return str(
        click.prompt(
            f"Password (at least {SHORTEST} characters)",
            hide_input=True,
            confirmation_prompt=True,
            err=True,
        )
    )


# ``fencepost token``: how programs use the HTTP API.


@click.group("token", cls=Group)
def token_command() -> None:
    """Say which programs may use the HTTP API, and for what."""


@token_command.command(
    "create",
    examples=(
        "fencepost token create ci --role viewer --days 30",
        "TOKEN=$(fencepost token create shop --role operator --scope events)",
    ),
)
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(ROLES),
    required=True,
    help="viewer reads, operator publishes and replays too, admin configures.",
)
@click.option(
    "--scope",
    "scopes",
    type=click.Choice(SCOPES),
    multiple=True,
    help="For this part of the API alone; repeatable. Without it: all that the role may.",
)
@click.option("--days", type=click.IntRange(1, 3650), help="Until it expires; otherwise never.")
@json_option
def create(
    name: str, role: str, scopes: tuple[str, ...], days: int | None, *, as_json: bool
) -> None:
    """Make a token for the program NAME and print it: it is not shown again.

    Programs send it as `Authorization: Bearer TOKEN`.
    """
    life = None if days is None else timedelta(days=days)
    with session() as at:
        made, text = create_token(
            at.conn, name, role=role, scopes=scopes or None, life=life, actor=actor()
        )
    if as_json:
        print_json(new_token_json(made, text))
    else:
        click.echo(text)


@token_command.command("list", examples=("fencepost token list", "fencepost token list --json"))
@json_option
def token_list(*, as_json: bool) -> None:
    """List all tokens, the newest first, revoked and expired ones too."""
    with session() as at:
        found = list_tokens(at.conn)
    if as_json:
        print_json({"data": [token_json(one) for one in found], "next": None, "prev": None})
        return
    print_table(
        ("name", "role", "scopes", "last used", "expires", "revoked", "id"),
        [
            (
                one.name,
                one.role,
                one.scopes,
                one.last_used_at,
                one.expires_at,
                one.revoked_at,
                one.id,
            )
            for one in found
        ],
    )


@token_command.command("revoke", examples=("fencepost token revoke ci",))
@click.argument("which", metavar="NAME|ID")
def revoke(which: str) -> None:
    """End every token of a program at once, or the one with an id."""
    with session() as at:
        found = [one for one in list_tokens(at.conn) if _is_meant(one, which)]
        if not found:
            raise NotFoundError(f"There is no token {which!r} to revoke.")
        for one in found:
            revoke_token(at.conn, one.id, actor=actor())
    click.echo(f"Revoked {len(found)} token{'' if len(found) == 1 else 's'} of {found[0].name}.")


def _is_meant(one: ApiToken, which: str) -> bool:
    return one.revoked_at is None and (one.name == which or one.id == parse_id(which))
