"""The tick with which a person in the portal asks for the tenant's e-mail."""

import re

import pytest

from fencepost.store.configuration import tenants
from fencepost.store.connections import confine_to_tenant
from fencepost.store.health import mail
from support.commands import Commands
from support.dashboard import Api, assert_nothing_internal, portal_client
from support.transitions import make_failing

KIM, LEE = "kim@acme.test", "lee@acme.test"


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def log_in(app, records):
    records.subscription(tenant="acme")
    records.beat()
    records.conn.execute("UPDATE webhook_workers SET sends_mail = true")

    def log_in(address, user=None, tenant="acme", **terms):
        user = user or address.partition("@")[0]
        return portal_client(app, records, tenant, user=user, user_email=address, **terms)

    return log_in


def tick(client, **form):
    return client.post("/portal/own-mail", data={"wanted": "on", **form}).status_code


def box(client):
    found = re.search(
        r'<input type="checkbox" id="mail-me"[^>]*', client.get("/portal/subscriptions").text
    )
    return found and set(re.findall("checked|disabled", found[0]))


def asked(api, tenant="acme"):
    return api.get(f"/tenants/{tenant}")["portal_contacts"]


def test_a_tick_lasts_beyond_the_login_and_follows_the_address(api, log_in):
    kim = log_in(KIM)
    assert box(kim) == set()
    assert tick(kim, address=LEE, user_email=LEE) == 303
    api.post("/tenants/acme/end-sessions", json={"user": "kim"})
    assert (asked(api), api.get("/tenants/acme")["contacts"]) == ([KIM], [])
    assert box(log_in(KIM)) == {"checked"}
    log_in("support@shop.test", "kim", read_only=True)
    assert asked(api) == [KIM]
    moved = log_in("kim@new.test")
    assert (asked(api), box(moved)) == (["kim@new.test"], {"checked"})
    moved.post("/portal/own-mail")
    assert asked(api) == []


def test_a_new_address_that_is_not_valid_ends_the_mail_to_the_former(api, log_in):
    tick(log_in(KIM))
    log_in("", "kim")
    assert asked(api) == [KIM]
    log_in("kim at acme", "kim")
    assert asked(api) == []


def test_people_who_share_an_address_each_have_a_tick(api, log_in):
    tick(log_in(KIM))
    lee = log_in(KIM, "lee")
    assert (box(lee), tick(lee)) == (set(), 303)
    log_in(LEE, "lee")
    assert asked(api) == [KIM, LEE]
    log_in(KIM, "lee").post("/portal/own-mail")
    assert asked(api) == []


def test_only_the_latest_workers_say_whether_mail_is_set_up(log_in, records):
    kim = log_in(KIM)
    records.conn.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '5 minutes'")
    assert box(kim) == set()
    records.beat("without-mail")
    assert box(kim) is None


def test_there_is_no_tick_without_an_address_or_a_mail_server(api, log_in, records):
    for client in (log_in("", "kim"), log_in("kim at acme")):
        assert (box(client), tick(client)) == (None, 404)
    kim = log_in(KIM)
    records.conn.execute("UPDATE webhook_workers SET sends_mail = false")
    assert (box(kim), tick(kim)) == (None, 404)
    refusal = api.post("/tenants/acme/portal-link", json={"user_email": KIM}, status=422)
    assert refusal["field"] == "user"


def test_a_read_only_link_and_a_contact_cannot_change_it(api, log_in):
    reader = log_in(KIM, read_only=True)
    assert (box(reader), tick(reader), asked(api)) == ({"disabled"}, 403, [])
    api.call("PATCH", "/tenants/acme", json={"contacts": [LEE]}, status=200)
    assert box(log_in(LEE)) == {"checked", "disabled"}


def test_customers_read_no_other_persons_address(app, log_in, records):
    tick(log_in(KIM))
    incident = make_failing(records, records.subscription("erp", tenant="acme").id)
    item = {"title": "a", "about": "", "text": "", "is_good": False, "incident_id": str(incident)}
    with records.conn.transaction():
        mail.queue_mail_for_tenant(records.conn, "acme", [item])
    lee = log_in(LEE)
    for path in ("/subscriptions", f"/incidents/{incident}"):
        assert_nothing_internal(lee.get(f"/portal{path}").text, KIM)
    bound = Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})
    answers = str([bound.get("/tenants/acme"), bound.get(f"/incidents/{incident}")])
    assert (KIM in answers, "people of your team" in answers) == (False, True)
    assert not records.value("SELECT count(*) FROM webhook_operator_actions a WHERE a::text ~ '@'")


def test_the_database_refuses_another_tenants_or_a_read_only_login(api, log_in, records):
    log_in(KIM, tenant="globex")
    log_in(LEE, read_only=True)
    conn = records.conn
    for (guest,) in conn.execute("SELECT id FROM webhook_tenant_sessions").fetchall():
        with conn.transaction():
            confine_to_tenant(conn, "acme")
            assert not records.value("SELECT webhook_set_portal_contact(%s, true, 9)", guest)
    assert asked(api) == asked(api, "globex") == []


def test_a_tenant_has_a_limit_of_addresses(api, log_in, monkeypatch):
    monkeypatch.setattr(tenants, "MAX_PORTAL_CONTACTS", 1)
    kim, lee = log_in(KIM), log_in(LEE)
    assert [tick(kim), tick(kim), tick(lee)] == [303, 303, 409]
    refusal = lee.post(
        "/portal/own-mail",
        data={"wanted": "on"},
        headers={"HX-Request": "true", "HX-Request-Type": "partial"},
    )
    assert "the limit" in refusal.text
    assert "checked" not in refusal.text
    assert asked(api) == [KIM]


def test_operators_remove_an_address_and_a_removal_erases_all(api, admin, post, log_in, records):
    for address in (KIM, LEE, "max@acme.test"):
        tick(log_in(address))
    assert KIM in admin.get("/tenants/acme").text
    assert post(admin, "/tenants/acme/stop-mail", address=KIM).status_code == 303
    api.call("PATCH", "/tenants/acme", json={"remove_portal_contacts": [LEE]}, status=200)
    api.call("PATCH", "/tenants/acme", json={"contacts": None}, status=200)
    assert asked(api) == ["max@acme.test"]
    api.call("DELETE", "/tenants/acme", status=202)
    assert asked(api) == []
    assert not records.value("SELECT count(*) FROM webhook_operator_actions a WHERE a::text ~ '@'")


def test_a_move_to_another_installation_warns_that_they_stay_behind(log_in, environ, db_url):
    tick(log_in(KIM))
    fencepost = Commands(environ, db_url)
    exported = fencepost.run("export", "--seal-for", fencepost.run("keys", "public").stdout)
    assert "portal contacts of tenant acme do not move" in exported.stderr
