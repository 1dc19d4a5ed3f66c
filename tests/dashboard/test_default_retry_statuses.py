"""Which subscriptions get ``FENCEPOST_RETRY_STATUSES``, through each interface."""

import json

import pytest

from fencepost.errors import SettingsError
from fencepost.store.configuration.snapshot import read_all_subscriptions
from support.commands import Commands
from support.dashboard import portal_client

URL = "https://a.example/in"
SETTING = {"retry_statuses": "404, 302"}
BOTH = [302, 404]
CASES = [
    ({}, BOTH),
    ({"retry_statuses": None}, BOTH),
    ({"transform": "slack"}, BOTH),
    ({"retry_preset": "three-days", "max_attempts": 24}, BOTH),
    ({"retry_statuses": []}, []),
    ({"retry_statuses": [409], "ordered": True}, [409]),
    ({"ordered": True}, []),
    ({"ordered": True, "retry_preset": "three-days"}, []),
    ({"retry_preset": "standard-webhooks"}, []),
    ({"retry_preset": None, "backoff_cap_seconds": 60}, []),
    ({"max_attempts": 3}, []),
    ({"no_retry_statuses": [404]}, [302]),
    ({"success_statuses": [200, 302]}, [404]),
]


@pytest.fixture
def app(make_app):
    return make_app(**SETTING)


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


@pytest.fixture
def apply(fencepost, records):
    def run(**fields):
        file = {"subscriptions": [{"name": "a", "url": "https://applied.example/", **fields}]}
        fencepost.run("apply", "-f", "-", stdin=json.dumps(file), **SETTING)
        return stored(records)["a"]

    return run


def stored(records):
    return {sub.name: list(sub.retry_statuses) for sub in read_all_subscriptions(records.conn)}


@pytest.mark.parametrize(("fields", "expected"), CASES)
def test_adding_editing_and_applying_agree(subscriptions_api, apply, fields, expected):
    assert subscriptions_api("POST", name="b", url=URL, **fields)["retry_statuses"] == expected
    id_ = subscriptions_api("POST", name="c", url=URL)["id"]
    assert subscriptions_api("PATCH", f"/{id_}", **fields)["retry_statuses"] == expected
    assert apply() == BOTH
    assert apply(**fields) == expected


@pytest.mark.parametrize("fields", [{"ordered": True}, {"success_statuses": [302]}])
def test_the_default_returns_when_its_obstacle_goes(subscriptions_api, apply, fields):
    id_ = subscriptions_api("POST", name="b", url=URL, retry_preset="three-days", **fields)["id"]
    assert subscriptions_api("PATCH", f"/{id_}", **dict.fromkeys(fields))["retry_statuses"] == BOTH
    apply(**fields)
    assert apply() == BOTH


@pytest.mark.parametrize("own", [[], [409]])
def test_other_changes_keep_a_subscriptions_own_statuses(subscriptions_api, apply, own):
    id_ = subscriptions_api("POST", name="b", url=URL, retry_statuses=own)["id"]
    for fields in ({"name": "c"}, {"ordered": True}):
        assert subscriptions_api("PATCH", f"/{id_}", **fields)["retry_statuses"] == own
    apply(retry_statuses=own)
    assert apply(max_in_flight=2) == own
    assert apply(retry_statuses=None) == BOTH


@pytest.mark.slow
def test_forms_commands_and_imports_give_the_default(
    app, admin, post, records, fencepost, tmp_path
):
    post(admin, "/subscriptions", name="form", url=URL)
    portal_client(app, records).post("/portal/subscriptions", data={"url": URL})
    fencepost.run("subscription", "add", "command", URL, **SETTING)
    table = tmp_path / "table.csv"
    table.write_text(f"tenant,url,secret,event_types\nglobex,{URL},whsec_{'a' * 32},a.b\n")
    fencepost.run("import", "csv", table, "-o", tmp_path / "out.yaml", **SETTING)
    fencepost.run("apply", "-f", tmp_path / "out.yaml", **SETTING)
    assert list(stored(records).values()) == [BOTH] * 4


def test_pages_name_the_statuses_that_are_retried(app, admin, subscriptions_api, records):
    portal = portal_client(app, records)
    assert "302, 404, 408" in portal.get("/portal/docs").text
    id_ = subscriptions_api("POST", name="a", url=URL, tenant="acme", retry_statuses=[401, 403])[
        "id"
    ]
    assert "401, 403, 408" in portal.get("/portal/docs").text
    assert "401, 403" in admin.get(f"/subscriptions/{id_}?tab=settings").text


@pytest.mark.parametrize("text", ["200", "4xx", "404,", ",".join(map(str, range(300, 401)))])
def test_the_setting_refuses_what_the_option_would(settings, text):
    with pytest.raises(SettingsError, match="FENCEPOST_RETRY_STATUSES"):
        settings(retry_statuses=text)
