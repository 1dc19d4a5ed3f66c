"""Logging in by password or link, throttling of failed logins, and session expiry."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.errors import NotFoundError, NotInTransactionError
from fencepost.store.access import identities, logins
from fencepost.store.access.logins import HttpClientInfo, RememberedDevice
from fencepost.store.history.audit import list_actions
from support.factories import ACTOR, HASH, HERE, PASSWORD, add, log_in, wait

pytestmark = pytest.mark.usefixtures("dashboards_rights")


def test_the_right_password_opens_a_session(db: Connection[Any]) -> None:
    user = add(db)
    login = log_in(db, "DANA")
    assert (login.user, login.wait_seconds) == (user, 0)
    assert login.session is not None
    assert logins.read_session(db, login.session) == user
    assert login.session not in repr(login)
    stored = db.execute("SELECT credential_hash FROM webhook_sessions").fetchall()
    assert stored == [(hashlib.sha256(login.session.encode()).digest(),)]
    logged = list_actions(db).rows[0]
    assert (logged.actor, logged.action, logged.target) == ("user Dana", "user.login", str(user.id))


@pytest.mark.parametrize(
    ("name", "password"),
    [("dana", "wrong"), ("nobody", PASSWORD), ("", ""), ("dana", "x" * 2000), ("\0", "\ud800")],
)
def test_unknown_name_and_wrong_password_give_identical_results(
    db: Connection[Any], name: str, password: str
) -> None:
    add(db)
    assert log_in(db, name, password) == logins.LoginResult()


def test_a_disabled_user_cannot_log_in(db: Connection[Any]) -> None:
    add(db, "root")
    identities.disable_user(db, add(db).id, actor=ACTOR)
    assert log_in(db, "dana").user is None


def test_no_connection_is_held_while_a_password_is_hashed(
    db: Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    add(db)
    is_open = False

    @contextmanager
    def transactions() -> Iterator[Connection[Any]]:
        nonlocal is_open
        is_open = True
        yield db
        is_open = False

    def is_password(*_: object) -> bool:
        assert not is_open
        return True

    monkeypatch.setattr(logins, "password_matches", is_password)
    assert logins.log_in(transactions, "dana", "any").user is not None


def test_login_fails_if_the_password_changes_during_the_check(
    db: Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    user = add(db)

    def is_password(*_: object) -> bool:
        identities.set_password(db, user.id, HASH + "x", actor=ACTOR)
        return True

    monkeypatch.setattr(logins, "password_matches", is_password)
    assert log_in(db, "dana") == logins.LoginResult()


# Throttling


@pytest.fixture
def clock(db: Connection[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeze the clock and skip password hashing, so that waits are exact."""
    wait(db, 0)
    monkeypatch.setattr(logins, "password_matches", lambda typed, kept: kept and typed == PASSWORD)


@pytest.mark.usefixtures("clock")
def test_failures_of_a_name_double_the_wait_from_any_address(db: Connection[Any]) -> None:
    add(db)
    for n in range(5):
        assert log_in(db, "dana", "wrong", address=f"198.51.{n}.1").wait_seconds == 0
    elsewhere = "203.0.113.1"
    assert log_in(db, "dana", address=elsewhere).wait_seconds == 1
    wait(db, 1.5)
    assert log_in(db, "dana", "wrong", address=elsewhere).wait_seconds == 0
    assert log_in(db, "dana", address=elsewhere).wait_seconds == 2
    for past in (100, 200, 300, 400, 500, 600, 700):
        wait(db, past)
        assert log_in(db, "Dana", "wrong", address=elsewhere).wait_seconds == 0
    assert log_in(db, "dana", address=elsewhere).wait_seconds == 60
    wait(db, 761)
    assert log_in(db, "dana", address=elsewhere).user is not None
    assert log_in(db, "dana", "wrong", address=elsewhere).wait_seconds == 0


@pytest.mark.usefixtures("clock")
def test_an_unknown_user_name_is_throttled_too(db: Connection[Any]) -> None:
    waits = [log_in(db, "ghost", "x", address=None).wait_seconds for _ in range(6)]
    assert waits == [0, 0, 0, 0, 0, 1]


@pytest.mark.usefixtures("clock")
def test_a_remembered_device_can_log_in_while_its_user_name_is_throttled(
    db: Connection[Any],
) -> None:
    user, other = add(db), add(db, "eve")
    own = RememberedDevice(user.id, "the laptop at home")
    for _ in range(30):
        log_in(db, "dana", "guess")
    assert log_in(db, "dana").wait_seconds > 0
    assert log_in(db, "dana", device=own).user == user
    assert log_in(db, "dana").wait_seconds > 0  # other devices are still throttled
    # A remembered device exempts only its own user, and has a throttle of its own.
    assert log_in(db, "dana", device=RememberedDevice(other.id, "eve's")).wait_seconds > 0
    waits = [log_in(db, "dana", "guess", device=own).wait_seconds for _ in range(6)]
    assert waits == [0, 0, 0, 0, 0, 1]


@pytest.mark.bad_input(86)
@pytest.mark.usefixtures("clock")
def test_failures_of_a_network_count_together_over_all_names(db: Connection[Any]) -> None:
    for n in range(20):
        address = f"2001:db8:1:2::{n}"
        assert log_in(db, f"user{n}", "x", address=address).wait_seconds == 0
    assert log_in(db, "fresh", "x", address="2001:db8:1:2:ffff::1").wait_seconds == 1
    assert log_in(db, "fresh", "x", address="2001:db8:1:3::1").wait_seconds == 0
    counted = db.execute(
        "SELECT failures FROM webhook_login_failures WHERE subject = 'name fresh'"
    ).fetchall()
    assert counted == [(1,)]


@pytest.mark.usefixtures("clock")
def test_a_successful_login_does_not_reset_its_networks_failure_count(db: Connection[Any]) -> None:
    add(db)
    for _ in range(3):
        log_in(db, "ghost", "x")
    log_in(db, "dana", address="192.0.2.200")
    failures = db.execute(
        "SELECT failures FROM webhook_login_failures WHERE subject = 'network 192.0.2.0/24'"
    ).fetchall()
    assert failures == [(3,)]


@pytest.mark.usefixtures("clock")
def test_failures_are_forgotten_after_an_hour(db: Connection[Any]) -> None:
    add(db)
    for _ in range(5):
        log_in(db, "dana", "wrong")
    wait(db, 3601)
    assert log_in(db, "dana", "wrong").wait_seconds == 0
    assert log_in(db, "dana", "wrong").wait_seconds == 0


# sessions and links


def test_a_session_expires_after_30_idle_minutes_or_12_hours(db: Connection[Any]) -> None:
    user = add(db)
    session = logins.open_session(db, user.id)
    wait(db, 29 * 60)
    assert logins.read_session(db, session) == user
    wait(db, 58 * 60)
    assert logins.read_session(db, session) == user
    wait(db, 89 * 60)
    assert logins.read_session(db, session) is None
    session = logins.open_session(db, user.id)
    for minutes in range(110, 89 + 12 * 60, 20):
        wait(db, minutes * 60)
        assert logins.read_session(db, session) == user
    wait(db, (89 + 12 * 60 + 1) * 60)
    assert logins.read_session(db, session) is None
    assert logins.list_sessions(db, user.id) == []


def test_a_user_can_list_and_end_their_own_sessions(db: Connection[Any]) -> None:
    user, other = add(db), add(db, "eve")
    here = logins.open_session(db, user.id, client=HttpClientInfo(HERE, "Firefox\0/" + "x" * 500))
    there = logins.open_session(db, user.id)
    wait(db, 61)
    assert logins.read_session(db, here) == user
    first, second = logins.list_sessions(db, user.id, current=logins.hash_session_token(here))
    assert (first.address, first.is_current, second.is_current) == (HERE, True, False)
    assert first.agent is not None
    assert first.agent.startswith(r"Firefox\x00/")
    assert len(first.agent) == 200
    for mistaken in (user.id, uuid4()):
        with pytest.raises(NotFoundError):
            logins.end_session(db, user.id, mistaken, actor=ACTOR)
    with pytest.raises(NotFoundError):  # another user's session
        logins.end_session(db, other.id, second.id, actor=ACTOR)
    logins.end_session(db, user.id, second.id, actor=ACTOR)
    assert logins.read_session(db, there) is None
    again = [logins.open_session(db, user.id) for _ in range(3)]
    assert (
        logins.end_user_sessions(db, user.id, actor=ACTOR, but=logins.hash_session_token(here)) == 3
    )
    assert logins.read_session(db, here) == user
    assert [logins.read_session(db, each) for each in again] == [None] * 3
    assert logins.end_user_sessions(db, user.id, actor=ACTOR) == 1
    assert logins.read_session(db, here) is None


def test_logging_out_ends_one_session_and_is_logged_once(db: Connection[Any]) -> None:
    user = add(db)
    one, other = logins.open_session(db, user.id), logins.open_session(db, user.id)
    for _ in range(2):
        logins.log_out(db, one)
    assert logins.read_session(db, one) is None
    assert logins.read_session(db, other) == user
    assert [row.action for row in list_actions(db).rows] == ["user.logout", "user.add"]


@pytest.mark.parametrize("token", ["", "garbage", "\0", "\ud800", "x" * 5000])
def test_an_invalid_token_is_rejected_as_a_session_and_as_a_login_link(
    db: Connection[Any], token: str
) -> None:
    assert logins.read_session(db, token) is None
    assert logins.redeem_login_link(db, token) == logins.LoginResult()


def test_a_login_link_works_once_and_expires(db: Connection[Any]) -> None:
    user = add(db)
    older, link = (logins.make_login_link_token(db, user.id) for _ in range(2))
    assert logins.redeem_login_link(db, older).user is None
    assert logins.redeem_login_link(db, link).user == user
    assert logins.redeem_login_link(db, link).user is None
    late = logins.make_login_link_token(db, user.id, life=timedelta(minutes=5))
    wait(db, 301)
    assert logins.redeem_login_link(db, late).user is None


def test_a_login_deletes_expired_sessions_links_and_failure_counts(db: Connection[Any]) -> None:
    user = add(db)
    logins.open_session(db, user.id)
    logins.make_login_link_token(db, user.id)
    log_in(db, "ghost", "x")
    wait(db, 13 * 3600)
    assert log_in(db, "dana", address=None).user == user
    left = db.execute(
        "SELECT (SELECT count(*) FROM webhook_sessions),"
        " (SELECT count(*) FROM webhook_login_links),"
        " (SELECT count(*) FROM webhook_login_failures WHERE failures > 0)"
    ).fetchone()
    assert left == (1, 0, 0)


def test_login_outside_a_transaction_is_rejected(db_url: str) -> None:
    with psycopg.connect(db_url, autocommit=True) as conn, pytest.raises(NotInTransactionError):
        log_in(conn, "dana")
