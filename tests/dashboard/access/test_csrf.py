"""CSRF protection: tokens, origin checks, and no changes by GET."""

from collections.abc import Callable
from typing import Any

import pytest
from flask.testing import FlaskClient

from support.records import Records


@pytest.fixture
def path(records: Records) -> str:
    return f"/subscriptions/{records.subscription().id}/pause"


@pytest.fixture
def is_untouched(records: Records) -> Callable[[], bool]:
    def check() -> bool:
        return bool(records.value("SELECT bool_and(state = 'active') FROM webhook_subscriptions"))

    return check


@pytest.mark.bad_input(82)
@pytest.mark.parametrize("given", [{}, {"csrf_token": ""}, {"csrf_token": "nonsense"}])
def test_post_without_a_valid_csrf_token_gets_403(
    operator: FlaskClient, path: str, given: dict[str, str], is_untouched: Callable[[], bool]
) -> None:
    assert operator.post(path, data=given).status_code == 403
    assert is_untouched()


@pytest.mark.bad_input(82)
def test_a_token_of_another_browser_is_refused(
    as_role: Callable[[str], FlaskClient],
    token: Callable[[FlaskClient], str],
    path: str,
    is_untouched: Callable[[], bool],
) -> None:
    mine, theirs = as_role("operator"), as_role("admin")
    token(mine)
    assert mine.post(path, data={"csrf_token": token(theirs)}).status_code == 403
    assert is_untouched()


def test_htmx_sends_the_token_in_a_header(
    operator: FlaskClient, token: Callable[[FlaskClient], str], path: str, records: Records
) -> None:
    headers = {"HX-Request": "true", "X-CSRF-Token": token(operator)}
    answer = operator.post(path, headers=headers)
    assert answer.status_code == 204
    assert answer.headers["HX-Redirect"].startswith("/subscriptions/")
    assert records.value("SELECT state FROM webhook_subscriptions") == "paused"


@pytest.mark.bad_input(82)
@pytest.mark.parametrize(
    "headers",
    [
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "null"},
        {"Origin": "https://evil.example"},
        {"Origin": "https://localhost"},
        {"Origin": "http://localhost:81"},
        {"Sec-Fetch-Site": "same-origin", "Origin": "https://evil.example"},
    ],
)
def test_cross_origin_post_gets_403_despite_a_valid_token(
    operator: FlaskClient,
    token: Callable[[FlaskClient], str],
    path: str,
    headers: dict[str, str],
    is_untouched: Callable[[], bool],
) -> None:
    answer = operator.post(path, data={"csrf_token": token(operator)}, headers=headers)
    assert answer.status_code == 403
    assert is_untouched()


def test_same_origin_post_with_a_valid_token_is_accepted(
    operator: FlaskClient, token: Callable[[FlaskClient], str], path: str
) -> None:
    headers = {"Sec-Fetch-Site": "same-origin", "Origin": "http://localhost"}
    answer = operator.post(path, data={"csrf_token": token(operator)}, headers=headers)
    assert answer.status_code == 303


@pytest.mark.bad_input(83)
def test_get_on_an_action_route_returns_405(admin: FlaskClient, records: Records) -> None:
    sub = records.subscription().id
    for action in ("pause", "resume", "test", "rotate-secret", "revoke-secret", "remove"):
        assert admin.get(f"/subscriptions/{sub}/{action}").status_code == 405
    for action in ("replay", "discard"):
        assert admin.get(f"/deliveries/{sub}/{action}").status_code == 405
    for action in ("start", "pause", "resume", "cancel"):
        assert admin.get(f"/replays/{sub}/{action}").status_code == 405
    assert admin.get("/logout").status_code == 405


def test_the_api_ignores_cookies(admin: FlaskClient, post: Callable[..., Any]) -> None:
    answer = post(admin, "/api/v1/events/invoice.paid", payload="1")
    assert answer.status_code == 401
