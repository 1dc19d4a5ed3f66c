"""Every interface gives a subscription the same defaults, and the same warnings."""

import pytest

from fencepost.store.configuration.snapshot import read_all_subscriptions
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.subscriptions.urls import url_warnings
from support.commands import Commands
from support.dashboard import portal_client

URL = "https://a.example/in"
OURS = {
    "header_prefix": "X-Acme-",
    "signature_scheme": "stripe",
    "standard_signature": True,
    "header_templates": "X-Event: {event.type}",
    "http_method": "PUT",
    "off_when_gone": True,
}


@pytest.fixture
def app(make_app):
    return make_app(**OURS)


def test_null_selects_the_default_when_adding_and_editing(subscriptions_api):
    nulls = {name: None for name, option in OPTIONS_BY_NAME.items() if option.has_setting}
    usual = subscriptions_api("POST", name="a", url=URL)
    other = subscriptions_api(
        "POST",
        name="b",
        url=URL,
        signature_header="X-Sig",
        standard_signature=False,
        header_templates=[],
        http_method="PATCH",
        off_when_gone=False,
    )
    for sub in (
        subscriptions_api("POST", name="c", url=URL, **nulls),
        subscriptions_api("PATCH", f"/{other['id']}", **nulls),
    ):
        assert {name: sub[name] for name in nulls} == {name: usual[name] for name in nulls}


def test_chat_and_alert_subscriptions_default_to_http_post(subscriptions_api, admin, post, records):
    subscriptions_api("POST", name="alert", url=URL, event_types=["fencepost.*"])
    subscriptions_api("POST", name="chosen", url=URL, transform="slack", http_method="PUT")
    subscriptions_api("POST", name="usual", url=URL)
    subscriptions_api(
        "PATCH", "/" + subscriptions_api("POST", name="edited", url=URL)["id"], transform="teams"
    )
    post(admin, "/subscriptions", name="form", url=URL, transform_kind="slack", http_method="PUT")
    posting = {
        sub.name for sub in read_all_subscriptions(records.conn) if sub.http_method == "POST"
    }
    assert posting == {"alert", "edited", "form"}
    form = admin.get("/subscriptions/new").text
    assert 'value="PUT" selected' in form
    assert "get POST in place of PUT" in form


@pytest.mark.slow
def test_every_interface_warns_of_a_placeholder_in_the_url(
    app, subscriptions_api, admin, post, records, environ, db_url
):
    url = URL + "/{event.id}"
    fencepost = Commands(environ, db_url)
    added = subscriptions_api("POST", name="api", url=url)
    (warning,) = added["warnings"]
    for shown in (
        admin.get(f"/subscriptions/{added['id']}?tab=settings").text,
        post(admin, "/subscriptions", name="form", url=url).text,
        portal_client(app, records).post("/portal/subscriptions", data={"url": url}).text,
        fencepost.run("subscription", "add", "cli", url).stderr,
        fencepost.run("subscription", "edit", "cli", "--url", url).stderr,
        fencepost.json("subscription", "add", "json", url)["warnings"],
        fencepost.run("apply", "-f", "-", stdin=f"alerts: [{{name: a, url: '{url}'}}]").stderr,
    ):
        assert warning in shown


def test_only_a_name_in_brackets_is_a_placeholder():
    for path in ("/{id}", "?a={{%20event.id%20}}", "/${ID}", "/%7Bpayload.a[0]%7D", "/{{.Id}}"):
        assert url_warnings(URL + path), path
    for path in ("/{event:id}", "/{0}", "/<event_id>"):
        assert url_warnings(URL + path), path
    for path in ("", "/{}", '?q={"a":1}', "/{a1940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f}"):
        assert not url_warnings(URL + path), path
