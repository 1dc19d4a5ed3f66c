"""Starting and releasing holds and discarding unsent events, by page and by command."""

import re

import pytest

from fencepost.store.sending import unsent
from support import factories
from support.commands import Commands, findings
from support.dashboard import Api, portal_client
from support.world import forms_of

UNSENT = {"type": "a.*", "from": "-1h"}


def test_an_operator_holds_discards_and_releases(operator, viewer, post, records):
    for type_ in ("a.b", "a.b", "c.d"):
        records.value("SELECT webhook_publish(%s::text, '{}')", type_)
    assert post(viewer, "/holds", reason="no").status_code == 403
    assert post(operator, "/holds", reason="").status_code == 422
    post(operator, "/holds", reason="<b>wrong", event_types="a.b, c.d")
    for path in ("/dlq", "/_f/holds", "/nowhere", "/deliveries?from=x"):
        assert "&lt;b&gt;wrong" in viewer.get(path).text
    hold = f"/holds/{records.value('SELECT id FROM webhook_sending_holds')}"
    assert "3 events awaiting" in operator.get(f"{hold}/confirm/release").text
    draft = post(operator, "/discards", unsent="1", **UNSENT).location
    assert "Discard 2<" in operator.get(draft).text
    assert post(operator, f"{draft}/start", reason="wrong", confirm="2").status_code == 303
    assert "2 events" in operator.get(draft).text
    assert "2 events that awaited" in operator.get(f"{draft}/confirm/cancel").text
    assert draft in operator.get("/holds").text
    assert "matches no known" not in operator.get("/holds").text
    assert "hold.start" in operator.get("/audit").text
    assert "1 event awaiting" in operator.get(f"{hold}/confirm/release").text
    post(operator, f"{hold}/release")
    assert 'data-testid="hold-banner"' not in viewer.get("/dlq").text


def test_unsent_discard_proposes_no_period_and_shows_whose_events_it_takes(operator, post, records):
    records.subscription(tenant="acme")
    publish = "SELECT webhook_publish('a.b', '{}', tenant => %s, idempotency_key => %s)"
    for number in range(8):
        records.value(publish, "acme" if number < 7 else "globex", f"key-{number}")
        if number < 7:
            factories.fan_out(records.conn)
    form = operator.get("/holds/discard?type=a.b").text
    assert re.search(r'name="from_at" value=""[^>]*step="1"', form)
    (shown,) = re.findall(r'name="shown" value="([^"]*)"', form)
    untouched = {"type": "a.b", "from": "custom", "from_at": "", "shown": shown}
    assert post(operator, "/discards", unsent="1", **untouched).status_code == 422
    page = operator.get(post(operator, "/discards", unsent="1", **UNSENT).location).text
    assert "By tenant: acme 7, globex 1." in page
    assert re.findall(r"a\.b key-(\d)", page) == list("012567")


def test_an_expired_unsent_discard_is_counted_again_as_one(operator, post, records):
    for type_ in ("a.b", "c.d", "e.f"):
        records.value("SELECT webhook_publish(%s::text, '{}')", type_)
    draft = post(operator, "/discards", unsent="1", type="a.* c.d", **{"from": "-1h"}).location
    records.conn.execute("UPDATE webhook_discards SET expires_at = fencepost_now()")
    (again,) = (each for each in forms_of(operator.get(draft).text) if each.label == "Count again")
    assert "Discard 2<" in operator.get(post(operator, again.action, **again.fields).location).text


def test_unsent_discard_can_be_confirmed_if_its_sample_is_too_slow(operator, post, monkeypatch):
    def time_out(conn, **_):
        conn.execute("DO 'BEGIN RAISE query_canceled; END'")

    monkeypatch.setattr(unsent, "preview_discard", time_out)
    draft = post(operator, "/discards", unsent="1", **UNSENT).location
    assert 'data-testid="discard-start"' in operator.get(draft).text


def test_tenants_neither_see_nor_make_holds(app, operator, post, records):
    records.subscription("shop", tenant="acme")
    post(operator, "/holds", reason="our secret")
    api = Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})
    api.get("/holds", status=403)
    api.post("/holds", json={"reason": "x"}, status=403)
    api.post("/discards", json={"filter": UNSENT, "unsent": True}, status=403)
    page = portal_client(app, records, "acme").get("/portal/events", follow_redirects=True)
    assert page.status_code == 200
    assert "our secret" not in page.text
    assert "our secret" not in portal_client(app, records, "acme").get("/portal/nowhere").text


def test_unsent_discard_shows_its_period_later_events_and_unknown_types(
    environ, db_url, operator, post, records
):
    records.value("SELECT webhook_publish('a.b'::text, '{}')")
    period = ("--from", "2020-01-01", "--to", "2020-01-02")
    types = ("--event-type", "a.*", "--event-type", "typo.*")
    said = Commands(environ, db_url).run("dlq", "discard", "--unsent", *types, *period, "--yes")
    assert "from 2020-01-01T00:00:00Z to 2020-01-02T00:00:00Z" in said.stderr
    assert "1 waiting event of these types, published after" in said.stderr
    assert "typo.* matches no known" in said.stderr
    assert "a.* matches no known" not in said.stderr
    draft = post(operator, "/discards", unsent="1", **UNSENT | {"type": "typo.*"}).location
    assert "typo.* matches no known" in operator.get(draft).text


@pytest.mark.parametrize(
    ("scope", "field"),
    [
        ({"from": "-1h"}, "type"),
        ({"type": "a.b"}, "from"),
        (UNSENT | {"to": "2999-01-01T00:00Z"}, "to"),
        (UNSENT | {"tenant": "acme"}, "tenant"),
    ],
)
def test_unsent_events_are_selected_by_type_and_past_time_only(app, records, scope, field):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    answer = api.post("/discards", json={"filter": scope, "unsent": True}, status=422)
    assert answer["field"] == field


def test_the_command_releases_one_of_overlapping_holds(environ, db_url, records):
    fencepost = Commands(environ, db_url)
    records.deliveries(records.subscription("shop").id, 2)
    first = fencepost.json("hold", "start", "--reason", "one")
    fencepost.run("hold", "start", "--reason", "two")
    assert first["id"] in fencepost.run("hold", "list").stdout
    assert sum("on hold" in line for line in findings(fencepost)) == 2
    fencepost.run("hold", "release", status=2, one_line=False)
    assert "0 deliveries" in fencepost.run("hold", "release", first["id"]).stdout
    assert "2 deliveries" in fencepost.run("hold", "release").stdout
    fencepost.run("hold", "release", status=1)


def test_a_release_says_what_stays_paused(environ, db_url, operator, records):
    fencepost = Commands(environ, db_url)
    records.deliveries(records.subscription("shop").id, 2)
    records.deliveries(records.subscription("erp").id, 22)
    fencepost.run("subscription", "pause", "erp")
    hold = fencepost.json("hold", "start", "--reason", "one")
    page = operator.get(f"/holds/{hold['id']}/confirm/release").text
    for said in (page, fencepost.run("hold", "release").stdout):
        assert re.search(r"\b2 deliveries.*22 more stay paused", said, re.DOTALL)


def test_after_a_failed_discard_a_release_needs_force(environ, db_url, operator, post, records):
    fencepost = Commands(environ, db_url)
    first, second, third, unrelated = (
        fencepost.json("hold", "start", "--reason", "x", "--event-type", glob)["id"]
        for glob in ("*", "a.b", "a.b*", "c.*")
    )
    records.value("SELECT webhook_publish('a.b'::text, '{}')")
    draft = post(operator, "/discards", unsent="1", **UNSENT).location
    assert "discard-gap" not in operator.get("/holds").text
    post(operator, f"{draft}/start", reason="wrong", confirm="1")
    records.conn.execute(
        "UPDATE webhook_discards SET state = 'FAILED', failure = 'x', finished_at = fencepost_now()"
    )
    assert draft in operator.get("/holds").text
    assert "failed" in fencepost.run("hold", "list").stderr
    fencepost.run("hold", "release", unrelated)

    assert 'name="force"' in operator.get(f"/holds/{first}/confirm/release").text
    assert post(operator, f"/holds/{first}/release").status_code == 409
    assert post(operator, f"/holds/{first}/release", force="1").status_code == 303
    assert "failed" in fencepost.run("hold", "release", second, status=1).stderr
    fencepost.run("hold", "release", second, "--force")

    for since, status in (("-5m", 1), ("-2h", 0)):
        fencepost.run("dlq", "discard", "--unsent", "--event-type", "a.*", "--from", since, "--yes")
        fencepost.run("hold", "release", third, status=status)
