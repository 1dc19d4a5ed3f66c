"""An idempotency key works on whichever node does the work."""

from support.dashboard import Api


def test_idempotency_key_works_for_a_tenant_on_another_node(shared, new_app, tenant):
    shared.tenant(tenant, "b")
    client = new_app(shared.a).test_client()
    for terms in ({}, {"tenant": tenant}):
        api = Api(client, {"admin": shared.a.records.token("admin", **terms)})
        shared.catch_up()

        def twice(path, api=api, **body):
            headers = {"Idempotency-Key": path}
            first, again = (api.call("POST", path, json=body, headers=headers) for _ in range(2))
            assert first.status_code < 300, first.text
            assert (again.status_code, again.json) == (first.status_code, first.json)
            return first.json["id"]

        sub = twice("/subscriptions", name="a", url="http://127.0.0.1:9009/", tenant=tenant)
        twice(f"/subscriptions/{sub}/test")
        twice("/replays", filter={})
    assert shared.b.value("SELECT count(*) FROM webhook_events") == 2
    assert shared.b.value("SELECT count(*) FROM webhook_subscriptions") == 2
