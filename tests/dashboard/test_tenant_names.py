"""A tenant's name: who sets it, where it is read, and that it goes with its tenant."""

import html
import re
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from fencepost.store.health import mail
from support.dashboard import Api, portal_client
from support.transitions import make_failing

NAME = "Müller <b>& Co"
UUID_ID = "7d444840-9dc0-11d1-b245-5ffdce74fad2"


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


def link(api, name, tenant="17"):
    api.post(f"/tenants/{tenant}/portal-link", json={"tenant_name": name})
    return api.get(f"/tenants/{tenant}")["name"]


def rename(api, name, tenant="17"):
    return api.call("PATCH", f"/tenants/{tenant}", json={"name": name}, status=200).json["name"]


def text_of(client, url):
    page = client.get(url, follow_redirects=True)
    assert page.status_code == 200, url
    assert "<b>& Co" not in page.text
    return " ".join(html.unescape(re.sub("<[^>]*>", "", page.text)).split())


def test_links_name_a_tenant_until_an_operator_does(app, api, records):
    assert [link(api, name) for name in (None, "Acme", "Acme Tools", " ")] == [
        None, "Acme", "Acme Tools", "Acme Tools",
    ]  # fmt: skip
    assert rename(api, "Acme Ltd") == "Acme Ltd"
    api.call("PATCH", "/tenants/17", json={"max_in_flight": 3}, status=200)
    assert link(api, "Acme Tools") == "Acme Ltd"
    labelled = portal_client(app, records, "17", tenant_name="Acme Tools")
    assert "Logged in as Acme Tools" in labelled.get("/portal/events").text
    assert "Logged in as Acme Ltd" in portal_client(app, records, "17").get("/portal/events").text
    assert rename(api, None) is None
    assert link(api, "Acme Tools") == "Acme Tools"


@pytest.mark.parametrize("name", ["a\x00b", "x" * 129, " ", 17, "a\u202eb"])
def test_an_operators_bad_name_is_refused(api, name):
    assert api.call("PATCH", "/tenants/17", json={"name": name}, status=422).json["field"] == "name"


def test_links_that_rename_a_tenant_at_once_all_work(app, records):
    token = records.token("admin")

    def make(number):
        link(Api(app.test_client(), {"admin": token}), f"Acme {number}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(make, range(12)))


@pytest.mark.parametrize("tenant", ["17", UUID_ID])
def test_pages_show_the_name_and_programs_keep_the_id(api, admin, records, tenant):
    sub = records.subscription(tenant=tenant).id
    incident = make_failing(records, sub)
    (dead,) = records.dead(sub, 1)
    records.token("viewer", tenant=tenant)
    rename(api, NAME, tenant)
    event = api.get(f"/deliveries/{dead}")["event_id"]
    for url in (
        "/overview", "/deliveries", "/dlq", "/subscriptions", f"/subscriptions/{sub}", "/tenants",
        f"/tenants/{tenant}", "/incidents", f"/incidents/{incident}", f"/deliveries/{dead}",
        f"/events/{event}", "/audit", "/settings/tokens", "/replays/new",
        "/_f/choices/tenant?find_tenant=müll", "/_f/choices/sub?find_sub=Co/ord",
    ):  # fmt: skip
        text = text_of(admin, url)
        assert NAME in text, url
        assert f"{tenant}/orders" not in text, url
    assert api.get(f"/deliveries/{dead}")["tenant"] == tenant
    assert api.get(f"/incidents/{incident}")["summary"].startswith(f"{NAME} ({tenant})/orders")
    assert NAME not in admin.get("/deliveries/export.csv").text


@pytest.mark.parametrize(
    "typed", ["Acme Tools", "acme tools", "acme", "tools", "Acme Tools/orders"]
)
def test_one_search_finds_a_tenant_by_name(api, viewer, records, typed):
    (ours,), (other,) = (
        records.deliveries(records.subscription(tenant=id_).id) for id_ in ("17", "18")
    )
    link(api, "Acme Tools")
    page = viewer.get("/search", query_string={"q": typed}, follow_redirects=True).text
    assert (str(ours) in page, str(other) in page) == (True, False)


def test_tenants_with_one_name_are_told_apart_by_id(api, viewer):
    for tenant in ("17", "18"):
        link(api, "Acme", tenant)
    for url in ("/search?q=acme", "/_f/choices/tenant?find_tenant=acme"):
        assert set(re.findall(r"Acme \((\d+)\)", text_of(viewer, url))) == {"17", "18"}


def test_a_page_reads_all_its_names_at_once(api, admin, records, monkeypatch):
    for number in range(6):
        records.dead(records.subscription(tenant=str(number)).id, 1)
        records.token("viewer", tenant=str(number))
        link(api, f"Shop {number}", number)
    reads, execute = [], psycopg.Connection.execute

    def note(conn, query, *args, **options):
        reads.append("SELECT id, name FROM webhook_tenants" in str(query))
        return execute(conn, query, *args, **options)

    monkeypatch.setattr(psycopg.Connection, "execute", note)
    counts = []
    for url in ("/overview", "/deliveries", "/dlq", "/subscriptions", "/audit", "/settings/tokens"):
        reads.clear()
        assert "Shop 3" in text_of(admin, url), url
        counts.append(sum(reads))
    assert max(counts) == 1


@pytest.mark.parametrize("by_earlier_release", [False, True])
def test_a_removed_tenants_name_is_nowhere(api, records, by_earlier_release):
    conn = records.conn
    link(api, "Acme Tools")
    rename(api, "Acme Tools")
    conn.execute(
        "INSERT INTO webhook_alerts (id, subscription_id, kind, value, note, since, seen_at)"
        " VALUES (gen_random_uuid(), gen_random_uuid(),"
        " 'tenant.paused', 1, 'tenant Acme Ltd (17) is paused', now(), now())"
    )
    with conn.transaction():
        item = {"title": "Acme Tools (17)/erp fails", "about": "", "text": "", "is_good": False}
        mail.queue_mail_for_operators(conn, ["ops@shop.test"], [item])
    conn.execute("UPDATE webhook_mail SET sent_at = now(), next_attempt_at = NULL")
    if by_earlier_release:
        conn.execute(
            "UPDATE webhook_tenants SET removed_at = now(); DELETE FROM webhook_tenant_sessions"
        )
    else:
        api.call("DELETE", "/tenants/17", status=202)
    api.post("/tenants/17/portal-link", json={"tenant_name": "Acme Tools"}, status=409)
    for table in ("tenants", "tenant_sessions", "operator_actions", "alerts", "mail"):
        query = f"SELECT count(*) FROM webhook_{table} t WHERE t::text ~ 'Acme'"
        assert records.value(query) == 0, table
    assert records.value("SELECT note FROM webhook_alerts") == "tenant 17 is paused"
