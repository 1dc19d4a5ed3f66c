"""An endpoint's URL can contain a token, so it is masked for every role but admin."""

import base64
from collections.abc import Callable
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.dashboard.ui.revealing import endpoint_urls_if_admin
from fencepost.encryption.keyring import Keyring
from support.dashboard import portal_client
from support.records import Records

pytestmark = pytest.mark.slow

TOKEN = "T0kenInThePath123"
URL = f"https://hooks.example.test/in/{TOKEN}?key={TOKEN}"
MASKED = "https://hooks.example.test/in/***?***"


@pytest.mark.parametrize("role", ["viewer", "operator", "admin"])
def test_only_admins_see_the_unmasked_url(
    role: str, app: Flask, records: Records, as_role: Callable[[str], FlaskClient]
) -> None:
    sub = records.subscription(url=URL)
    (failed,) = records.deliveries(sub.id)
    records.send(failed, 503)
    page, delivery = f"/subscriptions/{sub.id}", f"/deliveries/{failed}"
    settings = f"{page}?tab=settings"
    browser, program = as_role(role), app.test_client()
    bearer = {"Authorization": f"Bearer {records.token(role)}"}
    found = {path: browser.get(path) for path in (
        page, "/subscriptions", "/subscriptions?sort=newest", delivery, f"{delivery}?tab=attempts",
        f"{delivery}?tab=audit", f"{delivery}/attempts/1", f"{delivery}/trail.csv", "/audit",
        "/deliveries", "/overview", settings,
    )}  # fmt: skip
    found |= {f"API {path}": program.get(f"/api/v1{path}", headers=bearer) for path in (
        "/subscriptions", page, f"{delivery}/attempts/1",
        f"{delivery}/timeline", "/audit", "/deliveries",
    )}  # fmt: skip
    assert {answer.status_code for answer in found.values()} == {200}
    unmasked = {path for path, answer in found.items() if TOKEN in answer.text}
    for_admins = {settings, f"API {page}", "API /subscriptions"}
    assert unmasked == (for_admins if role == "admin" else set())
    assert found[f"API {page}"].get_json()["url"] == (URL if role == "admin" else MASKED)


def test_patch_with_the_full_or_masked_url_keeps_the_url(app: Flask, records: Records) -> None:
    sub = records.subscription(url=URL)
    client, headers = app.test_client(), {"Authorization": f"Bearer {records.token('admin')}"}
    path = f"/api/v1/subscriptions/{sub.id}"
    read: Any = client.get(path, headers=headers).json
    for url in (read["url"], MASKED):
        changed: Any = client.patch(path, json={"name": "new", "url": url}, headers=headers).json
        assert (changed["name"], changed["url"]) == ("new", URL)


def test_url_stays_masked_if_its_encryption_key_is_missing(
    make_app: Callable[..., Flask], records: Records
) -> None:
    sub = records.subscription(url=URL)
    client = make_app(endpoint_keys=Keyring.generate_key_setting()).test_client()
    headers = {"Authorization": f"Bearer {records.token('admin')}"}
    told: Any = client.get(f"/api/v1/subscriptions/{sub.id}", headers=headers).json
    assert told["url"] == MASKED


@pytest.mark.parametrize("path", ["/hooks/catch/1234567/3bq9xkz/", "/wqhzkrtbnvxplm"])
def test_a_token_that_looks_like_a_word_is_neither_shown_nor_stored(app, records, viewer, path):
    url, token = f"https://hooks.example.test{path}", path.strip("/").rpartition("/")[2]
    sub = records.subscription(url=url, tenant="acme")
    (failed,) = records.deliveries(sub.id)
    records.send(failed, 503)
    settings = f"/subscriptions/{sub.id}?tab=settings"
    for page in (settings, "/subscriptions", f"/deliveries/{failed}?tab=attempts", "/audit"):
        assert token not in viewer.get(page).text
    for table in ("subscriptions", "operator_actions", "delivery_attempts"):
        assert token not in records.value(f"SELECT json_agg(t)::text FROM webhook_{table} t")
    assert url in portal_client(app, records).get(f"/portal{settings}").text


def test_a_token_that_cannot_reveal_secrets_sees_no_whole_url(app, records):
    sub = records.subscription(url=URL)
    for scope, urls in (("incidents", {}), ("subscriptions", {sub.id: URL})):
        bearer = {"Authorization": f"Bearer {records.token('admin', scopes=[scope])}"}
        with app.test_request_context(f"/api/v1/{scope}", headers=bearer):
            app.preprocess_request()
            assert endpoint_urls_if_admin([sub.id]) == urls


def test_a_response_that_was_stored_with_less_masking_shows_no_path(app, records):
    sub = records.subscription(url="https://hooks.example.test/wqhzkrtbnvxplm")
    (failed,) = records.deliveries(sub.id)
    records.send(failed, 404)
    records.answer(failed, 1, b"Cannot POST /wqhzkrtbnvxplm", location="/wqhzkrtbnvxplm/")
    bearer = {"Authorization": f"Bearer {records.token('operator')}"}
    shown = app.test_client().get(f"/api/v1/deliveries/{failed}/attempts/1", headers=bearer)
    assert base64.b64decode(shown.json["response"]["body_base64"]) == b"Cannot POST /***"
    assert "wqhzkrtbnvxplm" not in shown.text
