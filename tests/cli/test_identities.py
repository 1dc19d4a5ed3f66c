"""``fencepost user`` and ``fencepost token``."""

import os
import pty
import subprocess
import sys
from typing import Any

import psycopg
import pytest

from fencepost.store.access.identities import authenticate_token, create_token
from support.commands import Commands
from support.factories import HERE, log_in

PASSWORD = "correct horse battery"


def test_a_user_can_log_in_with_the_password_from_stdin(fencepost: Commands, db_url: str) -> None:
    added = ("user", "add", "Dana", "--role", "operator", "--password-stdin")
    assert fencepost.run(*added, stdin=f"{PASSWORD}\n").stdout == "Added Dana, operator.\n"
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_dashboard")
        user = log_in(conn, "dana", PASSWORD).user
    assert user is not None
    assert user.role == "operator"
    again = fencepost.run(*added, stdin=f"{PASSWORD}\n", status=1)
    assert "There is a user named 'Dana' already" in again.stderr


@pytest.mark.parametrize(
    ("args", "stdin", "says"),
    [
        (("dana", "--role", "operator", "--password-stdin"), "short\n", "at least 12"),
        (("dana", "--role", "operator"), "", "--password-stdin"),
        (("dana", "--role", "root", "--password-stdin"), PASSWORD, "--role"),
        (("dana", "--role", "viewer", "--password", PASSWORD), "", "No such option"),
    ],
)
def test_user_add_rejects_bad_arguments_without_echoing_the_password(
    fencepost: Commands, args: tuple[str, ...], stdin: str, says: str
) -> None:
    stderr = fencepost.run("user", "add", *args, stdin=stdin, status=2).stderr
    assert says in stderr
    assert PASSWORD not in stderr


@pytest.mark.slow
def test_on_a_terminal_the_password_is_asked_for_twice_and_not_shown(
    environ: Any, db_url: str
) -> None:
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "fencepost", "user", "add", "dana", "--role", "viewer"],
        stdin=theirs,
        stdout=subprocess.PIPE,
        stderr=theirs,
        env=environ(db_url),
        start_new_session=True,
    )
    os.close(theirs)
    shown = b""
    for _ in range(2):
        while not shown.endswith(b": "):
            shown += os.read(ours, 1)
        os.write(ours, f"{PASSWORD}\n".encode())
        shown += os.read(ours, 1)
    stdout, _ = process.communicate(timeout=60)
    os.close(ours)
    assert (process.returncode, stdout) == (0, b"Added dana, viewer.\n")
    assert PASSWORD.encode() not in shown


def test_a_token_is_printed_once_and_works(fencepost: Commands, db_url: str) -> None:
    text = fencepost.run("token", "add", "ci", "--role", "viewer", "--days", "30").stdout.strip()
    as_json = fencepost.json("token", "add", "ci", "--role", "admin")
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_dashboard")
        found, admin = authenticate_token(conn, text), authenticate_token(conn, as_json["token"])
    assert found is not None
    assert admin is not None
    assert (found.name, found.role, admin.role) == ("ci", "viewer", "admin")
    assert found.expires_at is not None
    assert admin.expires_at is None


def test_a_token_is_listed_and_revoked_by_name_or_id(fencepost: Commands) -> None:
    for name, scope in zip(("ci", "ci", "shop"), ("events", "stats", "events"), strict=True):
        fencepost.run("token", "add", name, "--role", "operator", "--scope", scope)
    listed = fencepost.json("token", "list")["data"]
    assert [(one["name"], one["scopes"]) for one in listed] == [
        ("shop", ["events"]), ("ci", ["stats"]), ("ci", ["events"])
    ]  # fmt: skip
    assert fencepost.run("token", "remove", "ci").stdout == "Revoked 2 tokens of ci.\n"
    assert "no token 'ci'" in fencepost.run("token", "remove", "ci", status=1).stderr
    assert "1 token of shop" in fencepost.run("token", "remove", listed[0]["id"]).stdout
    assert fencepost.run("token", "list").stdout.count("events") == 2


def test_user_commands_show_change_log_out_and_disable_a_user(
    fencepost: Commands, db_url: str
) -> None:
    for name in ("Dana", "Eve"):
        fencepost.run(
            "user", "add", name, "--role", "admin", "--password-stdin", stdin=f"{PASSWORD}\n"
        )
    assert fencepost.run("user", "edit", "eve", "--role", "viewer").stdout == "Eve is viewer.\n"
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_dashboard")
        assert log_in(conn, "eve").user is not None
    assert fencepost.json("user", "show", "eve")["sessions"][0]["address"] == HERE
    assert HERE in fencepost.run("user", "show", "eve").stdout
    assert fencepost.run("user", "logout", "eve").stdout == "1 session of Eve ended.\n"
    assert fencepost.run("user", "link", "eve").stdout.startswith("/login/")
    new = ("user", "set-password", "eve", "--password-stdin")
    assert fencepost.run(*new, stdin="another horse battery\n").stdout.startswith("Eve has a new")
    assert "disabled" in fencepost.run("user", "disable", "eve").stdout
    listed = {one["name"]: one for one in fencepost.json("user", "list")["data"]}
    assert listed["Eve"]["disabled_at"] is not None
    assert "Eve" in fencepost.run("user", "list").stdout
    assert "enable them first" in fencepost.run("user", "link", "eve", status=1).stderr
    assert fencepost.run("user", "enable", "eve").stdout == "Eve may log in.\n"
    assert "last admin" in fencepost.run("user", "disable", "dana", status=1).stderr
    assert "no user named" in fencepost.run("user", "show", "nobody", status=1).stderr


def test_revoking_a_token_name_that_tenants_share_needs_a_tenant(fencepost: Commands) -> None:
    create = ("token", "add", "ci", "--role", "operator", "--tenant")
    for tenant in ("acme", "globex"):
        assert fencepost.json(*create, tenant)["tenant"] == tenant
    assert "--tenant" in fencepost.run("token", "remove", "ci", status=1).stderr
    assert "1 token" in fencepost.run("token", "remove", "ci", "--tenant", "acme").stdout
    listed = fencepost.run("token", "list", "--tenant", "globex").stdout
    assert "globex" in listed
    assert "acme" not in listed


def test_revoking_a_token_lists_the_tokens_it_created(fencepost: Commands, db_url: str) -> None:
    text = fencepost.json("token", "add", "ci", "--role", "admin")["token"]
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_dashboard")
        create_token(
            conn, "its child", role="viewer", actor="ci", parent=authenticate_token(conn, text)
        )
    assert "its child" in fencepost.run("token", "remove", "ci").stdout


def test_a_customers_token_needs_a_tenant(fencepost: Commands) -> None:
    create = ("token", "add", "api", "--role", "customer")
    assert fencepost.json(*create, "--tenant", "acme")["role"] == "customer"
    assert "needs a tenant" in fencepost.run(*create, status=2).stderr


def test_revoking_spares_another_tenants_token_with_a_matching_name(fencepost: Commands) -> None:
    create = ("token", "add", "--role", "viewer")
    bound = fencepost.json(*create, "bound", "--tenant", "acme")["id"]
    fencepost.run(*create, "ci")
    for name in ("ci", bound):
        fencepost.run(*create, name, "--tenant", "globex")
        assert "1 token" in fencepost.run("token", "remove", name).stdout
        fencepost.run("token", "remove", name, status=1)
    theirs = fencepost.json("token", "list", "--tenant", "globex")["data"]
    assert [one["revoked_at"] for one in theirs] == [None, None]
