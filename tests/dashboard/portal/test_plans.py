"""A tenant's ``max_endpoints``, and the rate and concurrency that a customer sets."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from fencepost.store.configuration import subscriptions
from fencepost.worker.worker import Worker
from support.dashboard import Api, assert_nothing_internal, portal_client
from support.receiver import Answer, Receiver
from support.transitions import track
from support.waiting import eventually
from support.workers import WorkerThread
from support.world import forms_of

pytestmark = pytest.mark.slow

HOME = "/portal/subscriptions"
URL = "https://acme.test/in"


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def theirs(app, records):
    return Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})


@pytest.fixture
def customer(app, records):
    return portal_client(app, records)


@pytest.fixture
def downgraded(api, records):
    """The ids of three endpoints on a plan for two. The third is off, with an event waiting."""
    ids = [records.subscription(name, tenant="acme").id for name in "abc"]
    records.deliveries(ids[2])
    api.patch("/tenants/acme", json={"max_endpoints": 2})
    api.post(f"/subscriptions/{ids[2]}/pause", json={"off": True})
    return ids


def read(client, path):
    answer = client.get(path)
    assert answer.status_code == 200
    assert_nothing_internal(answer.text)
    return answer.text


def states(records):
    return records.value(
        "SELECT array_agg(state ORDER BY name) FROM webhook_subscriptions WHERE removed_at IS NULL"
    )


def test_only_an_operator_sets_the_limit_and_it_stays_until_named(app, api, admin, post, records):
    def limit():
        return api.get("/tenants/acme")["max_endpoints"]

    api.post("/tenants", json={"tenant": "acme", "max_endpoints": 0}, status=201)
    api.patch("/tenants/acme", json={"max_in_flight": 3})
    for bad in (-1, 1.5, True, "2", 100_001):
        api.patch("/tenants/acme", json={"max_endpoints": bad}, status=422)
    assert post(admin, "/tenants/acme/update", max_endpoints="1.5").status_code == 422
    for role in ("admin", "customer"):
        bound = Api(app.test_client(), {"admin": records.token(role, tenant="acme")})
        bound.patch("/tenants/acme", json={"max_endpoints": 9}, status=403)
        bound.post("/tenants", json={"tenant": "acme", "max_endpoints": 9}, status=403)
    assert limit() == 0
    assert 'value="0"' in admin.get("/tenants/acme/confirm/update").text
    for typed, saved in (("", None), ("7", 7)):
        assert post(admin, "/tenants/acme/update", max_endpoints=typed).status_code == 303
        assert limit() == saved
    api.call("DELETE", "/tenants/acme", status=202)
    assert limit() is None


def test_a_tenants_own_limit_replaces_the_setting(make_app, api, records):
    customer = portal_client(make_app(tenant_max_endpoints=1), records)
    api.patch("/tenants/acme", json={"max_endpoints": 2})
    assert customer.post(HOME, data={"url": f"{URL}/1"}).status_code == 201
    assert "1 of 2 endpoints used" in read(customer, HOME)
    assert customer.post(HOME, data={"url": f"{URL}/2"}).status_code == 201
    assert customer.post(HOME, data={"url": f"{URL}/3"}).status_code == 409
    assert "/subscriptions/new" not in read(customer, HOME)


def test_zero_reads_not_on_your_plan(api, theirs, customer):
    api.patch("/tenants/acme", json={"max_endpoints": 0})
    for path in (HOME, f"{HOME}/new"):
        page = read(customer, path)
        assert page.count("not on your plan") == 1
        assert 'name="url"' not in page
    refusal = theirs.post("/subscriptions", json={"name": "a", "url": URL}, status=409)
    assert "not on your plan" in refusal["detail"]
    api.subscribe(tenant="acme", url=URL)


def test_a_customer_over_the_limit_turns_nothing_on(api, theirs, customer, downgraded, records):
    path = f"/subscriptions/{downgraded[2]}"
    for verb, body in (("resume", {}), ("resume", {"waiting": "discard"}), ("pause", {})):
        theirs.post(f"{path}/{verb}", json=body, status=409)
        assert customer.post(f"/portal{path}/{verb}", data=body).status_code == 409
    theirs.patch(path, json={"event_types": ["a.*"]})
    theirs.post("/subscriptions", json={"name": "d", "url": URL}, status=409)
    assert states(records) == ["active", "active", "off"]
    assert records.value("SELECT count(*) FROM webhook_discards") == 0
    for each in (HOME, f"/portal{path}", f"/portal{path}/confirm/resume"):
        page = read(customer, each)
        assert "To turn this one on, turn off 1 first" in page
        assert f"{path}/confirm/resume" not in page
        assert f"{path}/resume" not in page
    assert api.post(f"{path}/resume")["state"] == "active"


def test_a_customer_chooses_which_are_on_and_can_always_resume(api, theirs, downgraded, records):
    first, second, third = (f"/subscriptions/{each}" for each in downgraded)
    theirs.post(f"{first}/pause")
    theirs.post(f"{third}/resume", status=409)
    theirs.post(f"{first}/pause", json={"off": True})
    theirs.post(f"{third}/resume")
    api.patch("/tenants/acme", json={"max_endpoints": 1})
    api.post(f"{second}/pause")
    theirs.post(f"{second}/resume")
    assert states(records) == ["off", "active", "active"]
    for path in (second, third):
        theirs.call("DELETE", path, status=204)
    theirs.post("/subscriptions", json={"name": "d", "url": URL}, status=409)
    assert theirs.post(f"{first}/resume")["state"] == "active"


def test_managed_endpoints_are_outside_the_count(theirs, downgraded, records):
    manage = "UPDATE webhook_subscriptions SET managed = true WHERE id = ANY (%s)"
    records.conn.execute(manage, (downgraded[:2],))
    theirs.post(f"/subscriptions/{downgraded[2]}/resume")
    theirs.post("/subscriptions", json={"name": "d", "url": URL}, status=201)
    theirs.post("/subscriptions", json={"name": "e", "url": URL}, status=409)


def test_two_requests_at_once_turn_on_only_one(app, api, downgraded, records):
    api.post(f"/subscriptions/{downgraded[1]}/pause", json={"off": True})
    clients = [portal_client(app, records) for _ in range(2)]
    waiting = "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    with ThreadPoolExecutor() as pool, records.conn.transaction():
        subscriptions.serialize_tenant_limit_checks(records.conn, "acme")
        answers = [
            pool.submit(client.post, f"{HOME}/{id_}/resume")
            for client, id_ in zip(clients, downgraded[1:], strict=True)
        ]
        eventually(lambda: records.value(f"{waiting} AND NOT granted") == 2)
    assert sorted(each.result().status_code for each in answers) == [303, 409]
    assert states(records).count("off") == 1


def test_an_incident_turns_nothing_on_beyond_the_limit(api, theirs, customer, records):
    records.subscription("a", tenant="acme")
    sub = records.subscription("b", tenant="acme", off_when_gone=True).id
    records.send(records.deliveries(sub)[0], 410)
    track(records.conn)
    path = f"/incidents/{records.value('SELECT id FROM webhook_incidents')}"
    assert "/send-missing" in read(customer, f"/portal{path}")
    api.patch("/tenants/acme", json={"max_endpoints": 1})
    page = read(customer, f"/portal{path}")
    assert "Your plan allows 1 endpoint" in page
    assert "/send-missing" not in page
    theirs.post(f"{path}/send-missing", status=409)
    assert states(records) == ["active", "off"]
    assert records.value("SELECT count(*) FROM webhook_replays") == 0


def test_neither_partys_form_overwrites_the_others_limits(api, theirs, customer, admin, records):
    path = f"/subscriptions/{records.subscription(tenant='acme').id}"

    def open_form(client, root=""):
        page = client.get(f"{root}{path}/edit").text
        return next(form for form in forms_of(page) if form.action.endswith("/update"))

    operators, customers = open_form(admin), open_form(customer, "/portal")
    typed = {"customer_rate_limit_per_second": "2.5", "customer_max_in_flight": "0"}
    assert customer.post(customers.action, data=customers.fields | typed).status_code == 422
    typed |= {"customer_max_in_flight": "8", "max_in_flight": "99"}
    assert customer.post(customers.action, data=customers.fields | typed).status_code == 303
    assert api.get(path)["max_in_flight"] is None
    typed = {"name": "orders", "rate_limit_per_second": "10", "max_in_flight": "4"}
    assert admin.post(operators.action, data=operators.fields | typed).status_code == 303
    theirs.patch(path, json={"rate_limit_per_second": None}, status=403)
    page = " ".join(admin.get(f"{path}?tab=settings").text.split())
    assert '2.5 per second <span class="muted">set by the customer; yours is 10<' in page
    assert '4 in flight <span class="muted">set by you; the customer&#39;s is 8<' in page
    assert "set by you; ours is 10" in read(customer, f"/portal{path}")
    read(customer, f"/portal{path}/edit")


def test_receivers_get_no_more_than_the_lower_limit(make_app, records, settings, db_url):
    chosen = {"tenant_allow_networks": "127.0.0.0/8"}
    client = make_app(**chosen).test_client()
    api = Api(client, {"admin": records.token("admin")})
    theirs = Api(client, {"admin": records.token("customer", tenant="acme")})
    limits = {
        "only-theirs": ({}, {"customer_max_in_flight": 2}),
        "theirs": ({"max_in_flight": 5}, {"customer_max_in_flight": 1}),
        "ours": ({"max_in_flight": 1}, {"customer_max_in_flight": 5}),
        "their-rate": ({"rate_limit_per_second": 1000}, {"customer_rate_limit_per_second": 4}),
        "our-rate": ({"rate_limit_per_second": 4}, {"customer_rate_limit_per_second": 1000}),
    }
    with Receiver(Answer(delay=0.1)) as receiver:
        for name, (ours, own) in limits.items():
            sub = api.subscribe(name=name, url=f"{receiver.url}/{name}", tenant="acme", **ours)
            theirs.patch(f"/subscriptions/{sub['id']}", json=own)
        records.conn.execute(
            "SELECT webhook_publish('a.b', '{}', tenant => 'acme') FROM generate_series(1, 8)"
        )
        with WorkerThread(Worker(settings(db_url, **chosen))):
            requests = receiver.wait_for(8 * len(limits))
    got = {name: [r for r in requests if r.target.endswith(f"/{name}")] for name in limits}
    for name, most in (("only-theirs", 2), ("theirs", 1), ("ours", 1)):
        assert max(each.crowd for each in got[name]) <= most
    for name in ("their-rate", "our-rate"):  # two may go at once, and the other six take 1.5 s
        assert got[name][-1].at - got[name][0].at > 0.9
