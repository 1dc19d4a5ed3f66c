"""Managing tenants, and the tenant of a subscription."""

import pytest

from support.transitions import make_failing

NEW = {"name": "shop", "url": "https://hooks.example.test/in"}


def bound(records, tenant):
    return {"Authorization": f"Bearer {records.token('admin', tenant=tenant)}"}


def test_the_list_pages_both_ways_and_includes_tenants_with_only_events(api):
    for tenant in "13":
        api.call("POST", "/tenants", json={"tenant": tenant}, status=201)
    for tenant in "23445":
        api.call("POST", f"/events/a.b?tenant={tenant}", json={}, status=202)
    api.call("DELETE", "/tenants/2", status=202)
    assert api.call("POST", "/tenants/5/pause").json["state"] == "paused"
    assert api.call("GET", "/tenants/4").json["endpoints"] == 0
    first = api.call("GET", "/tenants?limit=2").json
    second = api.call("GET", f"/tenants?limit=2&after={first['next']}").json
    assert [each["tenant"] for each in first["data"] + second["data"]] == list("1345")
    assert api.call("GET", f"/tenants?limit=2&before={second['prev']}").json == first
    for method, path in (("DELETE", "0"), ("POST", "0/pause"), ("PATCH", "0"), ("GET", "0")):
        api.call(method, f"/tenants/{path}", status=404)


def test_tenant_token_reads_its_own_status_until_the_tenant_is_removed(api, records):
    sub, headers = records.subscription(tenant="shown"), bound(records, "shown")
    records.dead(sub.id, 2)
    records.send(records.deliveries(sub.id, 4)[0], 200)
    make_failing(records, sub.id)
    shown = api.call("GET", "/tenants/shown", headers=headers, status=200).json
    assert shown == api.call("GET", "/tenants/shown").json
    assert (shown["endpoints"], shown["backlog"], shown["dead_letters"]) == (1, 4, 2)
    assert shown["failing_since"] < shown["last_success_at"]  # since the first dead letter
    listed = api.call("GET", "/tenants", headers=headers).json["data"]
    assert [each["tenant"] for each in listed] == ["shown"]
    api.call("DELETE", "/tenants/shown", status=202)
    api.call("GET", "/tenants/shown", headers=headers, status=401)
    api.call("POST", "/tenants/shown/pause", status=409)
    api.call("POST", "/subscriptions", json={**NEW, "tenant": "shown"}, status=409)
    api.call(
        "PATCH", f"/subscriptions/{records.subscription().id}", json={"tenant": "shown"}, status=409
    )


@pytest.mark.parametrize("tenant", ["", " ", "a\n", "x" * 129, 7.5, ["a"]])
def test_an_invalid_id_is_refused(api, tenant):
    for path, body in (("/subscriptions", NEW), ("/tenants", {})):
        answer = api.call("POST", path, json={**body, "tenant": tenant}, status=422)
        assert answer.json["field"] == "tenant"
    if isinstance(tenant, str):
        api.call("GET", "/subscriptions", query_string={"tenant": tenant}, status=422)


def test_tenant_is_assigned_once_and_cannot_redirect_earlier_deliveries(api, records):
    sub = records.subscription(max_in_flight=7)
    (earlier,) = records.deliveries(sub.id)
    path, moved = f"/subscriptions/{sub.id}", {"url": "https://heir.example.test/"}
    for _ in range(2):
        given = api.call("PATCH", path, json={"tenant": "heir"}, status=200).json
        assert (given["tenant"], given["max_in_flight"]) == ("heir", 7)
    for other in (None, "*", "another"):
        assert api.call("PATCH", path, json={"tenant": other}, status=422).json["field"] == "tenant"
    headers = bound(records, "heir")
    api.call("PATCH", path, json=moved, headers=headers, status=409)
    api.call("PATCH", path, json={"name": "renamed"}, headers=headers, status=200)
    api.call("PATCH", path, json={"url": "https://fixed.example.test/"}, status=200)
    records.discard(earlier)
    api.call("PATCH", path, json=moved, headers=headers, status=200)


def test_bound_token_creates_subscriptions_only_for_its_own_tenant(api, records):
    headers = bound(records, "self")
    assert api.call("POST", "/subscriptions", json=NEW, headers=headers).json["tenant"] == "self"
    for other in ("*", "another"):
        api.call(
            "POST", "/subscriptions", json={**NEW, "tenant": other}, headers=headers, status=403
        )


def test_refused_calls_log_no_addresses_or_names(api, owner):
    api.call("POST", "/tenants", json={"tenant": "left"}, status=201)
    api.call("DELETE", "/tenants/left", status=202)
    api.call("PATCH", "/tenants/left", json={"contacts": ["dana@example.com"]}, status=409)
    person = {"user": "7", "user_name": "dana"}
    api.call("POST", "/tenants/left/portal-link", json=person, status=409)
    logged = owner.execute(
        "SELECT params FROM webhook_operator_actions WHERE target = 'left' AND outcome = 'refused'"
    ).fetchall()
    assert len(logged) == 2
    assert "dana" not in str(logged)
