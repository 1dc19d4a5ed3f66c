"""A removal erases a tenant's name and people, and a new tenant with its id sees nothing older."""

import subprocess

import pytest
from psycopg import sql

from fencepost.errors import ConflictError
from fencepost.health.alerts import AlertKind
from fencepost.health.messages import alert_to_mail_item
from fencepost.local.postgres import packaged_bin_dir
from fencepost.store.configuration import tenants
from fencepost.store.connections import confine_to_tenant, views_of
from fencepost.store.health import alerts, mail
from fencepost.store.sending import discards
from support.caller import Caller, populate
from support.dashboard import Api, form_token
from support.factories import pass_time
from support.leaks import STEM, find, mark
from support.transitions import acting_as, follow_alerts, make_failing, track

IP, OPERATORS_IP = "203.0.113.77", "198.51.100.5"
ITEM = {"title": "Globex (globex)/erp fails", "about": "", "text": "", "is_good": False}


@pytest.fixture
def api(app, records):
    client = app.test_client()
    client.environ_base["REMOTE_ADDR"] = OPERATORS_IP
    return Api(client, {"admin": records.token("admin")})


def link(api, tenant="acme", status=200):
    terms = {
        "user": mark("user"), "user_name": mark("person"), "tenant_name": mark("company"),
        "user_email": f"{mark('address')}@acme.test",
    }  # fmt: skip
    return api.post(f"/tenants/{tenant}/portal-link", json=terms, status=status)


def log_in(app, api, tenant="acme"):
    client, url = app.test_client(), link(api, tenant)["url"]
    client.environ_base["REMOTE_ADDR"] = IP
    path = url[url.index("/portal/") :]
    assert client.post(path, data={"csrf_token": form_token(client.get(path).text)}).location
    client.environ_base["HTTP_X_CSRF_TOKEN"] = form_token(client.get("/portal/tokens").text)
    return client


def leave_traces(app, api, records):
    """Have acme's people do what they can, and have alerts and mail name it."""
    conn, why = records.conn, {"reason": mark("reason")}
    api.call("POST", "/tenants", json={"tenant": "acme", "contacts": [f"{mark('it')}@acme.test"]})
    records.beat()
    conn.execute("UPDATE webhook_workers SET sends_mail = true")
    sub = records.subscription(mark("endpoint"), tenant="acme").id
    replayed, discarded = records.dead(sub, 2)
    incident = make_failing(records, sub)
    guest = log_in(app, api)
    assert guest.post(f"/portal/deliveries/{replayed}/replay", data=why).status_code == 303
    assert guest.post("/portal/own-mail", data={"wanted": "on"}).status_code == 303
    assert guest.post("/portal/tokens", data={"name": mark("laptop")}).status_code == 201

    client = app.test_client()
    client.environ_base["REMOTE_ADDR"] = IP
    made = api.post(
        "/tokens", json={"name": mark("token"), "role": "admin", "tenant": "acme"}, status=201
    )
    own = Api(client, {"admin": made["token"]})
    own.post("/replays", json={"filter": {"state": "dlq", "q": mark("order")}} | why, status=201)
    draft = own.post("/discards", json={"filter": {"state": "dlq"}} | why, status=201)
    own.post(f"/discards/{draft['id']}/start", json=why)
    with conn.transaction():
        while running := discards.lock_running_discard(conn):
            discards.run_discard_batch(conn, running)
    track(conn)
    steps = "SELECT actor FROM webhook_incident_steps WHERE incident_id = %s AND is_by_customer"
    assert STEM in records.value(steps, incident)
    for scope in ({"tenant": "acme"}, {"sub": str(sub)}):
        for kind in ("replays", "discards"):
            api.post(f"/{kind}", json={"filter": {"state": "dlq"} | scope} | why, status=201)
    own.post(f"/deliveries/{discarded}/discard", json=why, status=409)
    own.post("/tenants/acme/pause", json=why, status=403)

    follow_alerts(conn, 3600)
    api.post("/tenants/acme/pause", json=why)
    follow_alerts(conn, 3 * 3600)
    own.post(f"/subscriptions/{sub}/pause", json=why)
    conn.execute(
        "INSERT INTO webhook_alerts (id, subscription_id, kind, value, note, since, seen_at)"
        " VALUES (gen_random_uuid(), gen_random_uuid(), 'deliveries.blocked', 3, %s, now(), now())",
        (f"{mark('former')} (acme)/{mark('endpoint')} and 2 more are blocked, because of a key",),
    )
    raised = alerts.list_alerts(conn)
    assert {AlertKind.TENANT_PAUSED, AlertKind.SUBSCRIPTION_FAILING} <= {a.kind for a in raised}
    with conn.transaction():
        items = [*map(alert_to_mail_item, raised), ITEM]
        mail.queue_mail_for_operators(conn, ["ops@shop.test"], items)
        mail.queue_mail_for_tenant(conn, "acme", [ITEM])
    api.post("/tenants/acme/end-sessions", json={"user": mark("user")})
    return len(items)


def dump(records, *options):
    command = [packaged_bin_dir() / "pg_dump", "--data-only", *options, records.url]
    return subprocess.check_output(command)


@pytest.mark.slow
def test_a_dump_has_no_name_or_address_of_a_removed_tenant(app, api, records):
    item_count = leave_traces(app, api, records)
    entries = "SELECT array_agg(id || action || outcome ORDER BY id) FROM webhook_operator_actions"
    before = records.value(entries)
    assert len(find(dump(records), STEM, IP)) > 10

    assert api.call("DELETE", "/tenants/acme", status=202).json["state"] == "removed"
    link(api, status=409)
    api.post("/tenants/acme/end-sessions", json={"user": mark("user")})

    # Deliveries and their immutable trails end with their retention.
    assert not find(dump(records, "--exclude-table-data=*.webhook_deliver*"), STEM, IP)
    assert records.value(entries)[: len(before)] == before
    pause = api.get("/audit?action=tenant.pause&outcome=done")["data"][0]
    assert (pause["actor"], pause["address"]) == ("token ci admin", OPERATORS_IP)
    waiting = records.value("SELECT items FROM webhook_mail WHERE next_attempt_at IS NOT NULL")
    assert (len(waiting), waiting[-1]) == (item_count, ITEM)
    note = records.value("SELECT note FROM webhook_alerts WHERE kind = 'deliveries.blocked'")
    assert note == "acme/(erased) and 2 more are blocked, because of a key"


@pytest.mark.slow
def test_operators_pages_open_after_a_removal(app, api, as_role, records):
    leave_traces(app, api, records)
    api.call("DELETE", "/tenants/acme", status=202)
    admin = as_role("admin")
    paths = ["/audit", "/tenants/acme", "/overview", "/replays", "/settings/tokens"]
    for table in ("deliveries", "replays", "discards", "incidents", "subscriptions"):
        paths += records.value(f"SELECT array_agg('/{table}/' || id) FROM webhook_{table}")
    for path in paths:
        assert admin.get(path).status_code == 200, path


def test_other_tenants_keep_their_people(app, api):
    for tenant in ("acme", "acme/eu"):
        log_in(app, api, tenant)
    api.call("DELETE", "/tenants/acme", status=202)
    logins = api.get("/audit?action=guest.login")["data"]
    assert [(each["actor"], each["address"]) for each in logins] == [
        (f"guest acme/eu/{mark('user')} ({mark('person')})", IP),
        ("guest (erased)", None),
    ]


def test_a_request_that_ends_after_the_removal_leaves_no_name(api, records):
    records.subscription(tenant="acme")
    api.call("DELETE", "/tenants/acme", status=202)
    late = records.value(
        "INSERT INTO webhook_operator_actions AS o (actor, action, target, params, outcome,"
        " address, tenant) VALUES (%s, 'delivery.replay', '-', %s, 'done', %s, 'acme')"
        " RETURNING o::text",
        f"guest acme/{mark('user')}", f'{{"reason": "{mark("reason")}"}}', IP,
    )  # fmt: skip
    assert not find(late.encode(), STEM, IP)


def test_workers_finish_a_long_audit_log_before_the_id_is_used_again(records):
    conn = records.conn
    records.subscription(tenant="acme")
    conn.execute(
        "INSERT INTO webhook_operator_actions (actor, action, target, outcome, address, tenant)"
        " SELECT 'guest acme/kim', 'payload.reveal', '-', 'done', %s, 'acme'"
        " FROM generate_series(1, 1100)",
        (IP,),
    )
    with conn.transaction():
        tenants.remove_tenant(conn, "acme", actor="test")
    assert tenants.erase_batch(conn, "acme", 10)
    with pytest.raises(ConflictError, match="still erasing"), conn.transaction():
        tenants.create_tenant(conn, "acme", {}, actor="test")
    with conn.transaction(), acting_as(conn, "worker"):
        while tenants.erase_batch(conn, "acme", 10):
            pass
    assert tenants.get_tenant(conn, "acme").state == "removed"
    assert not records.value("SELECT true FROM webhook_operator_actions WHERE address = %s", IP)


@pytest.fixture
def former(app, api, records):
    """The ids of what a removed tenant had, whose id is in use again."""
    ids = populate(app, records, "former", "acme")
    log_in(app, api)
    api.call("DELETE", "/tenants/acme", status=202)
    api.call("POST", "/tenants", json={"tenant": "acme"})
    assert api.get("/tenants/acme")["state"] == "active"
    return {name: id_ for name, id_ in ids.items() if name != "tenant"}


@pytest.mark.usefixtures("former")
def test_a_new_tenants_views_are_as_empty_as_those_of_an_unused_id(api, records):
    api.call("POST", "/tenants", json={"tenant": "globex"})
    query = "SELECT array_agg(viewname) FROM pg_views WHERE schemaname = %s"
    views = records.value(query, views_of("public"))

    def count_rows(tenant):
        with records.conn.transaction():
            confine_to_tenant(records.conn, tenant)
            count = sql.SQL("SELECT count(*) FROM {}")
            return {name: records.value(count.format(sql.Identifier(name))) for name in views}

    assert count_rows("acme") == count_rows("globex")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by", "role"), [("token", "admin"), ("token", "customer"), ("session", "")]
)
def test_no_route_shows_a_new_tenant_what_the_removed_one_had(
    app, records, former, token, by, role
):
    own = populate(app, records, "ours", "acme") | {"prefix": former["delivery_id"][:6]}
    caller = Caller(app, records, by, token, role=role)
    for route in sorted(caller.routes, key=lambda route: route.method != "GET"):
        if route.method == "GET":
            answer = caller.ask(route, own)
            assert not find(answer.encode(), STEM, IP, "(erased)", *former.values()), route
        for kind in (kind for kind in former if f"<{kind}>" in route.path):
            assert caller.ask(route, own | {kind: former[kind]})[:3] in {"403", "404"}, route


def test_a_tenant_that_was_added_under_a_fast_clock_sees_its_own_rows(app, api, records):
    records.subscription(tenant="acme")
    api.call("DELETE", "/tenants/acme", status=202)
    pass_time(records.conn, 86_400)
    api.call("POST", "/tenants", json={"tenant": "acme"})
    pass_time(records.conn, 0)
    records.conn.execute("SELECT webhook_correct_future_times()")
    own = Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})
    sub = records.subscription(tenant="acme").id
    own.post(f"/subscriptions/{sub}/pause", json={})
    assert [each["id"] for each in own.get("/subscriptions")["data"]] == [str(sub)]
