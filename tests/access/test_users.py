"""Adding users, changing their roles and passwords, and disabling them."""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.access.passwords import hash_password
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError, NotInTransactionError
from fencepost.models import User
from fencepost.store.access import identities, logins
from fencepost.store.history.audit import list_actions
from support.factories import ACTOR, HASH, add, log_in

pytestmark = pytest.mark.usefixtures("dashboards_rights")

Change = Callable[[Connection[Any], User], object]
NEW_PASSWORD = "a new one for today"


@pytest.mark.bad_input(86)
def test_user_names_are_unique_ignoring_case_spacing_and_unicode_form(db: Connection[Any]) -> None:
    found = add(db, " Dana  Scully ")
    assert found.name == "Dana Scully"
    for alike in ("dana scully", "DANA SCULLY", "\uff24\uff41na Scully"):
        assert identities.get_user_by_name(db, alike) == found
        with pytest.raises(ConflictError, match="already"):
            add(db, alike)
    assert identities.list_users(db) == [found]
    assert identities.get_user_by_id(db, found.id) == found


@pytest.mark.parametrize("name", ["", " ", "a\0b", "x" * 65, "\ud800", "a\x1b[0m"])
def test_a_blank_too_long_or_unprintable_user_name_is_rejected(
    db: Connection[Any], name: str
) -> None:
    with pytest.raises(InvalidInputError) as caught:
        add(db, name)
    assert caught.value.field == "name"
    with pytest.raises(NotFoundError):
        identities.get_user_by_name(db, name)


def test_an_unknown_role_is_rejected(db: Connection[Any]) -> None:
    with pytest.raises(InvalidInputError) as caught:
        add(db, role="root")
    assert caught.value.field == "role"


@pytest.mark.bad_input(84)
def test_the_last_admin_cannot_be_demoted_or_disabled(db: Connection[Any]) -> None:
    dana, eve = add(db, "dana").id, add(db, "eve", role="operator").id
    with pytest.raises(ConflictError, match="last admin"):
        identities.set_role(db, dana, "viewer", actor=ACTOR)
    with pytest.raises(ConflictError, match="last admin"):
        identities.disable_user(db, dana, actor=ACTOR)
    assert identities.set_role(db, dana, "admin", actor=ACTOR).role == "admin"
    identities.set_role(db, eve, "admin", actor=ACTOR)
    assert identities.set_role(db, dana, "viewer", actor=ACTOR).role == "viewer"
    with pytest.raises(ConflictError, match="last admin"):
        identities.disable_user(db, eve, actor=ACTOR)
    identities.set_role(db, dana, "admin", actor=ACTOR)
    assert identities.disable_user(db, eve, actor=ACTOR).disabled_at is not None
    with pytest.raises(ConflictError, match="last admin"):
        identities.set_role(db, dana, "operator", actor=ACTOR)
    assert identities.enable_user(db, eve, actor=ACTOR).disabled_at is None


def test_two_admins_cannot_demote_each_other_concurrently(superuser_url: str) -> None:
    with psycopg.connect(superuser_url) as one, psycopg.connect(superuser_url) as other:
        dana, eve = add(one, "dana").id, add(one, "eve").id
        one.commit()
        identities.set_role(one, eve, "viewer", actor=ACTOR)
        other.execute("SET lock_timeout = '50ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            identities.set_role(other, dana, "viewer", actor=ACTOR)
        other.rollback()
        one.commit()
        with pytest.raises(ConflictError):
            identities.set_role(other, dana, "viewer", actor=ACTOR)


CHANGES: dict[str, Change] = {
    "user.set_role": lambda db, user: identities.set_role(db, user.id, "viewer", actor=ACTOR),
    "user.set_password": lambda db, user: identities.set_password(
        db, user.id, hash_password(NEW_PASSWORD), actor=ACTOR
    ),
    "user.reset_password": lambda db, user: identities.reset_password(
        db, user.id, "-", actor=ACTOR
    ),
    "user.disable": lambda db, user: identities.disable_user(db, user.id, actor=ACTOR),
    "user.enable": lambda db, user: identities.enable_user(db, user.id, actor=ACTOR),
}


@pytest.mark.parametrize("action", CHANGES)
def test_changing_a_user_ends_their_sessions_and_is_audited(
    db: Connection[Any], action: str
) -> None:
    other = add(db, "root")
    user = add(db)
    theirs, not_theirs = logins.open_session(db, user.id), logins.open_session(db, other.id)
    link = logins.make_login_link_token(db, user.id)
    CHANGES[action](db, user)
    assert logins.read_session(db, theirs) is None
    assert logins.read_session(db, not_theirs) == other
    assert logins.redeem_login_link(db, link) == logins.LoginResult()
    logged = next(row for row in list_actions(db).rows if row.action == action)
    assert (logged.actor, logged.target) == (ACTOR, str(user.id))
    assert "argon2" not in str(logged)


@pytest.mark.parametrize("action", CHANGES)
def test_an_unknown_user_is_not_found(db: Connection[Any], action: str) -> None:
    user = add(db)
    nobody = User(uuid4(), "nobody", "admin", None, user.created_at)
    with pytest.raises(NotFoundError):
        CHANGES[action](db, nobody)


def test_setting_an_unchanged_role_keeps_the_users_sessions(db: Connection[Any]) -> None:
    user = add(db)
    session = logins.open_session(db, user.id)
    assert identities.set_role(db, user.id, "admin", actor=ACTOR) == user
    assert logins.read_session(db, session) == user


def test_a_password_reset_invalidates_the_password_and_returns_a_login_link(
    db: Connection[Any],
) -> None:
    user = add(db)
    _, link = identities.reset_password(db, user.id, hash_password(NEW_PASSWORD), actor=ACTOR)
    assert log_in(db, "dana").user is None
    entered = logins.redeem_login_link(db, link)
    assert entered.user == user
    assert [one.by_link for one in logins.list_sessions(db, user.id)] == [True]
    add(db, "root")
    identities.disable_user(db, user.id, actor=ACTOR)
    with pytest.raises(ConflictError, match="disabled"):
        identities.reset_password(db, user.id, HASH, actor=ACTOR)


def test_adding_a_user_outside_a_transaction_is_rejected(db_url: str) -> None:
    with psycopg.connect(db_url, autocommit=True) as conn, pytest.raises(NotInTransactionError):
        add(conn)
