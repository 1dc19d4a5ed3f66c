"""Which retry schedule a subscription gets, through each interface."""

import json

import pytest

from fencepost.store.configuration.snapshot import read_all_subscriptions
from fencepost.subscriptions import schedules
from fencepost.subscriptions.options import SCHEDULE_FIELDS
from support.commands import Commands
from support.dashboard import portal_client

URL = "https://a.example/in"
DEFAULT = ("three-days", 24, 15, 43_200)
CASES = [
    ({}, DEFAULT),
    ({"ordered": True}, DEFAULT),
    ({"retry_preset": None}, DEFAULT),
    ({"retry_preset": "three-days", "max_attempts": 24}, DEFAULT),
    ({"backoff_cap_seconds": 600}, ("three-days", 1000, 15, 600)),
    ({"backoff_cap_seconds": 3600}, ("three-days", 1000, 15, 3600)),
    ({"retry_preset": None, "backoff_base_seconds": 1}, ("three-days", 1000, 1, 3600)),
    ({"retry_preset": "three-days", "backoff_base_seconds": 1}, ("three-days", 1000, 1, 3600)),
    ({"max_attempts": 5}, (None, 5, 15, 3600)),
    ({"retry_preset": None, "max_attempts": 24}, (None, 24, 15, 3600)),
    ({"max_attempts": 3, "backoff_cap_seconds": 60, "ordered": True}, (None, 3, 15, 60)),
    ({"retry_preset": "standard-webhooks"}, ("standard-webhooks", 10, 15, 3600)),
]


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


def stored(records):
    return {
        sub.name: tuple(schedules.stored(sub).values())
        for sub in read_all_subscriptions(records.conn)
    }


@pytest.mark.parametrize(("fields", "expected"), CASES)
def test_adding_editing_and_applying_agree(subscriptions_api, fencepost, records, fields, expected):
    added = subscriptions_api("POST", name="added", url=URL, **fields)
    subscriptions_api("PATCH", f"/{added['id']}", **{name: added[name] for name in SCHEDULE_FIELDS})
    edited = subscriptions_api("POST", name="edited", url=URL)
    assert subscriptions_api("PATCH", f"/{edited['id']}", **fields)["warnings"] == []
    for entry in ({"max_attempts": 2}, fields):
        file = {"subscriptions": [{"name": "applied", "url": f"{URL}/2", **entry}]}
        fencepost.run("apply", "-f", "-", stdin=json.dumps(file))
    assert stored(records) == dict.fromkeys(["added", "edited", "applied"], expected)
    fencepost.run("apply", "-f", "-", "--exit-code", stdin=fencepost.run("export").stdout)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"backoff_base_seconds": 2}, (None, 3, 2, 60)),
        ({"retry_preset": None}, (None, 3, 15, 60)),
        ({"max_attempts": None}, ("three-days", 1000, 15, 60)),
        ({"max_attempts": None, "backoff_cap_seconds": None}, DEFAULT),
        ({"retry_preset": "three-days"}, DEFAULT),
    ],
)
def test_an_edit_keeps_what_was_asked_for_unless_it_names_a_preset(
    subscriptions_api, records, fields, expected
):
    added = subscriptions_api("POST", name="a", url=URL, max_attempts=3, backoff_cap_seconds=60)
    subscriptions_api("PATCH", f"/{added['id']}", **fields)
    assert stored(records) == {"a": expected}


@pytest.mark.parametrize(("attempts", "expected"), [("24", (None, 24, 15, 43_200)), ("", DEFAULT)])
def test_no_preset_in_the_form_saves_the_attempts_that_it_shows_and_keeps_the_delays(
    admin, post, records, attempts, expected
):
    path = f"/subscriptions/{records.subscription('a').id}"
    assert 'value="24"' in admin.get(f"{path}/edit").text
    assert post(admin, f"{path}/update", retry_preset="", max_attempts=attempts).status_code == 303
    assert stored(records) == {"a": expected}
    assert post(admin, f"{path}/update", max_attempts="").status_code == 303
    assert stored(records) == {"a": DEFAULT}


@pytest.mark.slow
def test_forms_commands_and_imports_give_the_default(
    app, admin, post, records, fencepost, tmp_path
):
    post(admin, "/subscriptions", name="form", url=URL, ordered="1")
    portal_client(app, records).post("/portal/subscriptions", data={"url": URL})
    fencepost.run("subscription", "add", "command", URL, "--ordered")
    table = tmp_path / "table.csv"
    table.write_text(f"tenant,url,secret,event_types\nglobex,{URL},whsec_{'a' * 32},a.b\n")
    fencepost.run("import", "csv", table, "-o", tmp_path / "out.yaml")
    fencepost.run("apply", "-f", tmp_path / "out.yaml")
    assert list(stored(records).values()) == [DEFAULT] * 4


def test_pages_name_the_statuses_that_are_retried(app, admin, subscriptions_api, records):
    portal = portal_client(app, records)
    assert "308, 401, 403, 404, 405, 408, 425" in portal.get("/portal/docs").text
    own = {"retry_statuses": [409], "no_retry_statuses": [403, 404]}
    id_ = subscriptions_api("POST", name="a", url=URL, tenant="acme", **own)["id"]
    assert "308, 401, 405, 408, 409, 425" in portal.get("/portal/docs").text
    assert "not after 403, 404" in admin.get(f"/subscriptions/{id_}?tab=settings").text
