"""Tenant views omit the rows that a tenant may not see, and mask only the listed columns."""

import pytest
from psycopg import sql

from fencepost.publish import publish
from fencepost.store.connections import confine_to_tenant, views_of
from fencepost.store.history import events
from fencepost.store.sending import fanout
from support.caller import Caller, populate
from support.dashboard import Api
from support.leaks import STEM, find, mark

BLANKED = {
    "webhook_alerts": {"note"},
    "webhook_subscriptions": {"metadata"},
    "webhook_delivery_attempts": {
        "worker_id",
        "fencing_token",
        "address",
        "error_message",
        "detail",
    },
    "webhook_event_types": {"internal", "feature"},
    "webhook_events": {"idempotency_key", "node"},
    "webhook_incident_steps": {"actor"},
    "webhook_mail": {"last_error", "recipient"},
    "webhook_obstacles": {"message"},
    "webhook_payloads": {"sealed"},
    "webhook_refused_rows": {"error", "bulk_ids"},
    "webhook_releases": {"message"},
    "webhook_reported_slowdowns": {"since"},
    "webhook_tenant_outbox": {"payload"},
    "webhook_tenants": {"paused_reason", "portal_contacts"},
    "webhook_workers": {"worker_id", "node", "trouble"},
}
"""Before adding a column, check that no statement grants more because of the value put there."""


def list_views(records):
    query = "SELECT viewname, definition FROM pg_views WHERE schemaname = %s"
    return records.conn.execute(query, (views_of("public"),)).fetchall()


def test_tenant_views_mask_exactly_the_listed_columns(records):
    found = {}
    for name, definition in list_views(records):
        result = records.conn.execute(definition).pgresult
        columns = {result.fname(n).decode() for n in range(result.nfields) if not result.ftable(n)}
        if columns:
            found[name] = columns
    assert found == BLANKED


@pytest.mark.slow
def test_event_addressed_to_an_operators_subscription_is_hidden_from_tenants(app, records, token):
    own, state = populate(app, records, "ours", "acme"), app.extensions["fencepost"]
    archive = records.subscription("archive", tenant="*").id
    api = Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})
    cursor = api.post("/listen/poll", json={})["cursor"]

    def publish_to(subscription, word):
        with records.conn.transaction():
            return publish(
                records.conn, "ours", {"a": word}, idempotency_key=word, refs={"order": word},
                tenant="acme", subscription=subscription, producer=state.producer(),
            )  # fmt: skip

    hidden = [publish_to(archive, mark("sent"))]
    publish_to(None, "for-everyone")
    with records.conn.transaction():
        rows = fanout.read_outbox(records.conn, 2)
        fanout.fan_out(records.conn, [(row, None) for row in rows], worker_id="w")
        events.index_refs_for_search(records.conn, state.keyring, hidden)
    hidden.append(publish_to(archive, mark("waiting")))

    views = list_views(records)
    with records.conn.transaction():
        confine_to_tenant(records.conn, "acme")
        for name, _ in views:
            query = sql.SQL("SELECT r::text FROM {} r").format(sql.Identifier(name))
            rows = str(records.conn.execute(query).fetchall()).encode()
            assert not find(rows, STEM, *map(str, hidden)), name

    for answer in (
        api.call("POST", "/listen/poll", json={"cursor": cursor}),
        api.call("POST", "/subscriptions/try", json={"transform": "payload"}),
    ):
        assert find(answer.data, "for-everyone")
        assert not find(answer.data, STEM)
    caller, ids = Caller(app, records, "token", token), own | {"prefix": STEM[:8]}
    for route in caller.routes:
        if "<event_id>" in route.path:
            for event in hidden:
                assert caller.ask(route, ids | {"event_id": str(event)})[:3] == "404", route
        elif route.method == "GET":
            assert not find(caller.ask(route, ids).encode(), STEM, *map(str, hidden)), route
