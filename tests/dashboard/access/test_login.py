"""Login by password and by link: rate limits, sessions, cookies and redirects."""

import re
import threading
from collections.abc import Callable
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.access import passwords
from fencepost.dashboard.ui.errors import safe_redirect_path
from support.factories import stop_time
from support.records import PASSWORD, Records

Post = Callable[..., Any]


def test_a_right_password_opens_a_session(app: Flask, records: Records, post: Post) -> None:
    records.user("Dana", "viewer")
    client = app.test_client()
    answer = post(client, "/login", name=" dana ", password=PASSWORD)
    assert (answer.status_code, answer.location) == (303, "/overview")
    assert client.get("/overview").status_code == 200


def test_login_form_opened_before_another_tabs_login_is_still_usable(app, records, post, token):
    records.user()
    records.user("eve", "viewer")
    client = app.test_client()
    opened = {"csrf_token": token(client), "password": PASSWORD}
    post(client, "/login", name="dana", password=PASSWORD)
    same = client.post("/login?next=/dlq", data=opened | {"name": "Dana"})
    assert (same.status_code, same.location) == (303, "/dlq")
    other = client.post("/login", data=opened | {"name": "eve"})
    assert other.status_code == 403
    assert "dana" in client.get("/overview").text
    renewed = re.search(r'name="csrf_token" value="([^"]+)"', other.text)[1]
    client.post("/login", data={"csrf_token": renewed, "name": "eve", "password": PASSWORD})
    assert ">eve<" in client.get("/overview").text


def test_login_redirects_to_the_requested_page(app: Flask, records: Records, post: Post) -> None:
    records.user()
    client = app.test_client()
    asked = client.get("/deliveries?state=dlq&limit=25")
    assert asked.location == "/login?next=/deliveries?state%3Ddlq%26limit%3D25"
    answer = post(client, asked.location, name="dana", password=PASSWORD)
    assert answer.location == "/deliveries?state=dlq&limit=25"


@pytest.mark.bad_input(86)
def test_unknown_user_and_wrong_password_get_the_same_error(
    app: Flask, records: Records, post: Post
) -> None:
    records.user()
    client = app.test_client()
    tries = [("dana", "wrong"), ("nobody", "wrong"), ("dana", ""), ("", ""), ("dana", "x" * 2000)]
    for name, password in tries:
        answer = post(client, "/login", name=name, password=password)
        assert answer.status_code == 422
        assert "The name or the password is wrong." in answer.text
    assert records.value("SELECT count(*) FROM webhook_sessions") == 1  # the one made for the test


@pytest.mark.bad_input(86)
def test_one_megabyte_password_gets_422(app: Flask, post: Post) -> None:
    answer = post(app.test_client(), "/login", name="dana", password="x" * 1_000_000)
    assert answer.status_code == 422


def test_oversized_login_form_gets_413(app: Flask, post: Post) -> None:
    answer = post(app.test_client(), "/login", name="dana", password="x" * 3_000_000)
    assert answer.status_code == 413


@pytest.mark.bad_input(86)
def test_repeated_wrong_passwords_get_429(app: Flask, records: Records, post: Post) -> None:
    records.user()
    stop_time(records.conn, records.value("SELECT now()"))
    client = app.test_client()
    answers = [post(client, "/login", name="dana", password="guess") for _ in range(7)]
    assert answers[-1].status_code == 429
    assert int(answers[-1].headers["Retry-After"]) > 0
    right = post(client, "/login", name="dana", password=PASSWORD)
    assert right.status_code == 429


@pytest.mark.bad_input(86)
def test_known_device_can_log_in_while_its_user_is_rate_limited(
    app: Flask, records: Records, post: Post
) -> None:
    records.user()
    records.user("eve")
    stop_time(records.conn, records.value("SELECT now()"))
    known, other = app.test_client(), app.test_client()
    post(known, "/login", name="dana", password=PASSWORD)
    post(other, "/login", name="eve", password=PASSWORD)
    for client in (known, other):
        post(client, "/logout")
    for _ in range(7):
        post(app.test_client(), "/login", name="dana", password="guess")
    assert post(other, "/login", name="dana", password=PASSWORD).status_code == 429
    assert post(known, "/login", name="dana", password=PASSWORD).status_code == 303
    cookie = known.get_cookie("fencepost_device")
    assert cookie is not None
    forged = app.test_client()
    forged.set_cookie("fencepost_device", f"x{cookie.value}")
    assert post(forged, "/login", name="dana", password=PASSWORD).status_code == 429


def test_a_login_ends_the_session_that_was_open_in_the_browser(
    app: Flask, records: Records, post: Post
) -> None:
    before = records.user("eve")
    records.user()
    client, copied = app.test_client(), app.test_client()
    for each in (client, copied):
        each.set_cookie("fencepost_session", before)
    assert post(client, "/login", name="dana", password=PASSWORD).status_code == 303
    assert "dana" in client.get("/settings").text
    assert copied.get("/overview").status_code == 302


def test_login_gets_503_with_retry_after_when_the_hashing_queue_is_full(
    app: Flask, post: Post, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "_HASHING_QUEUE_SEMAPHORE", threading.BoundedSemaphore(1))
    with passwords._limit_concurrent_hashing():  # noqa: SLF001 - stands in for a slow concurrent login
        answer = post(app.test_client(), "/login", name="dana", password=PASSWORD)
    assert answer.status_code == 503
    assert int(answer.headers["Retry-After"]) > 0


@pytest.mark.bad_input(85)
def test_logout_invalidates_copies_of_the_session_cookie(
    app: Flask, records: Records, post: Post
) -> None:
    cookie = records.user()
    client, copied = app.test_client(), app.test_client()
    for each in (client, copied):
        each.set_cookie("fencepost_session", cookie)
    assert post(client, "/logout").location == "/login"
    assert copied.get("/overview").status_code == 302


def test_login_invalidates_the_earlier_csrf_token(
    app: Flask, records: Records, post: Post, token: Callable[[FlaskClient], str]
) -> None:
    records.user()
    client = app.test_client()
    before = token(client)
    post(client, "/login", name="dana", password=PASSWORD)
    assert client.post("/logout", data={"csrf_token": before}).status_code == 403


@pytest.mark.bad_input(85)
@pytest.mark.parametrize("cookie", ["", "garbage", "x" * 5000, "\N{SNOWMAN}"])
def test_invalid_session_cookie_is_treated_as_logged_out(app: Flask, cookie: str) -> None:
    client = app.test_client(use_cookies=False)
    sent = f"fencepost_session={cookie}".encode().decode("latin-1")
    assert client.get("/overview", headers={"Cookie": sent}).status_code == 302


@pytest.mark.bad_input(85)
def test_disabled_user_loses_access_on_the_next_request(app: Flask, records: Records) -> None:
    client = app.test_client()
    client.set_cookie("fencepost_session", records.user())
    assert client.get("/overview").status_code == 200
    records.conn.execute("UPDATE webhook_users SET disabled_at = fencepost_now()")
    assert client.get("/overview").status_code == 302


@pytest.mark.bad_input(85)
def test_demoted_user_loses_rights_on_the_next_request(
    records: Records, admin: FlaskClient
) -> None:
    assert admin.get("/subscriptions/new").status_code == 200
    records.conn.execute("UPDATE webhook_users SET role = 'viewer'")
    assert admin.get("/subscriptions/new").status_code == 403


def test_login_link_works_only_once(app: Flask, records: Records, post: Post) -> None:
    link = f"/login/{records.link()}"
    client = app.test_client()
    for _ in range(2):  # a GET does not consume the link
        assert "Log in" in client.get(link).text
    assert post(client, link).location == "/overview"
    assert client.get("/overview").status_code == 200
    again = post(app.test_client(), link)
    assert again.status_code == 422
    assert "used already" in again.text


def test_session_cookie_over_http_has_no_prefix_or_secure_flag(
    app: Flask, records: Records, post: Post
) -> None:
    records.user()
    answer = post(app.test_client(), "/login", name="dana", password=PASSWORD)
    (cookie,) = session_cookies(answer, "fencepost_session")
    assert "HttpOnly" in cookie
    assert "SameSite=Lax" in cookie
    assert "Secure" not in cookie


def test_a_cookie_behind_tls_is_bound_to_the_host(
    make_app: Callable[..., Flask], records: Records
) -> None:
    records.user()
    client = make_app(proxy_hops=1).test_client()
    tls = {"X-Forwarded-Proto": "https"}
    page = client.get("/login", headers=tls)
    assert all("Secure" in cookie for cookie in page.headers.getlist("Set-Cookie"))
    token = page.text.split('name="csrf_token" value="')[1].split('"')[0]
    answer = client.post(
        "/login",
        data={"name": "dana", "password": PASSWORD, "csrf_token": token},
        headers=tls,
        base_url="https://localhost",
    )
    (cookie,) = session_cookies(answer, "__Host-fencepost_session")
    assert {"Secure", "Path=/", "HttpOnly"} <= set(cookie.split("; "))
    assert "Domain" not in cookie
    assert "max-age" in answer.headers["Strict-Transport-Security"]


def session_cookies(answer: Any, name: str) -> list[str]:
    return [each for each in answer.headers.getlist("Set-Cookie") if each.startswith(f"{name}=")]


@pytest.mark.bad_input(80, 81)
@pytest.mark.parametrize(
    "wanted",
    [
        None, "", "//evil.com", "/\\evil.com", "////evil.com", "/\t/evil.com", "https:evil.com",
        "\\\\evil.com", "javascript:alert(1)", "@evil.com", "http://evil.com/x", "evil.com",
        "/a\r\nSet-Cookie: x=1", "/a b", "/%0a\x00", "///",
    ],
)  # fmt: skip
def test_unsafe_redirect_target_becomes_the_overview(wanted: str | None) -> None:
    assert safe_redirect_path(wanted) == "/overview"


@pytest.mark.parametrize("wanted", ["/dlq", "/deliveries?state=dlq&q=%2F%2Fx", "/replays/1#x"])
def test_local_redirect_target_is_kept(wanted: str) -> None:
    assert safe_redirect_path(wanted) == wanted


@pytest.mark.bad_input(80, 81)
def test_login_never_redirects_to_an_external_next_url(
    app: Flask, records: Records, post: Post
) -> None:
    records.user()
    for wanted in ("////evil.com", "/%5Cevil.com", "//evil.com", "/a%0d%0aX: y", "https:evil.com"):
        answer = post(app.test_client(), f"/login?next={wanted}", name="dana", password=PASSWORD)
        assert answer.location == "/overview"
