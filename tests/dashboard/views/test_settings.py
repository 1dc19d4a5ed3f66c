"""Display preferences, which are stored in cookies."""

from collections.abc import Callable
from typing import Any

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui.layout import PREFERENCES
from support.records import Records

pytestmark = pytest.mark.slow


def test_saved_preferences_apply_to_other_pages(
    viewer: FlaskClient, post: Callable[..., Any], records: Records
) -> None:
    records.deliveries(records.subscription().id, 30)
    answer = post(viewer, "/settings", theme="dark", times="UTC", shortcuts="off", rows="25")
    assert (answer.status_code, answer.headers["Location"]) == (303, "/settings?saved=1")
    page = viewer.get("/deliveries").text
    assert 'data-theme="dark" data-times="UTC" data-shortcuts="off"' in page
    assert page.count('data-testid="row-') == 25
    assert viewer.get("/deliveries?limit=50").text.count('data-testid="row-') == 30
    assert '<option value="dark" selected>' in viewer.get("/settings").text


def test_default_preference_leaves_no_cookie(viewer: FlaskClient, post: Callable[..., Any]) -> None:
    post(viewer, "/settings", theme="dark", rows="100")
    post(viewer, "/settings")
    assert viewer.get_cookie("fencepost_theme") is None
    assert viewer.get_cookie("fencepost_rows") is None
    assert "data-theme" not in viewer.get("/overview").text


@pytest.mark.parametrize("name", sorted(PREFERENCES))
def test_invalid_preference_gets_422_and_is_ignored_in_a_cookie(
    name: str, viewer: FlaskClient, post: Callable[..., Any]
) -> None:
    assert post(viewer, "/settings", **{name: "<b>"}).status_code == 422
    viewer.set_cookie(f"fencepost_{name}", "<b>")
    page = viewer.get("/deliveries")
    assert page.status_code == 200
    assert "<b>" not in page.text
