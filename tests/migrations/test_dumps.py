"""Every release's stored database opens whole, passes ``verify`` and sends what waited."""

from contextlib import ExitStack
from functools import partial
from uuid import UUID

import psycopg
import pytest

from fencepost import publish
from fencepost.producer import Producer
from fencepost.store.history.events import read_decrypted_payload
from fencepost.store.installation.migration import migrate
from fencepost.text import mask_url
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dumps import RELEASES, Dump, Tunnel
from support.factories import log_in
from support.host_app import as_login, run
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = [pytest.mark.slow, pytest.mark.versions]

KEYS_OF_HISTORY = {
    "webhook_events": "id",
    "webhook_deliveries": "id",
    "webhook_delivery_attempts": "delivery_id, seq",
    "webhook_operator_actions": "id",
}
UNFINISHED = """
    SELECT 1 FROM webhook_tenant_outbox
    UNION ALL SELECT 1 FROM webhook_deliveries WHERE current_state IN ('LEASED', 'ATTEMPTED')"""


def read_history(url):
    """Return each table's rows, as dictionaries."""
    return {
        table: run(url, f"SELECT to_jsonb(t) FROM {table} t ORDER BY {key}")
        for table, key in KEYS_OF_HISTORY.items()
    }


def check_history_is_unchanged(before, after):
    for table, rows in before.items():
        assert rows, table
        for old, new in zip(rows, after[table], strict=True):
            if old.get("event_type") == "fencepost.test" and old.get("next_attempt_at"):
                old["max_attempts"] = new["max_attempts"]  # its next attempt becomes its last
            elif old.get("max_attempts") == 5 and old["next_attempt_at"]:
                assert new["max_attempts"] in {24, 1000}  # it gets three days
                old["max_attempts"] = new["max_attempts"]
            if table == "webhook_events":
                old["sealed_by"] = old["sealed_by"] or "fan-out"  # it was still waiting for that
            fields = old.get("params") or old.get("detail") or {}
            for name in {"url", "endpoint_masked"} & fields.keys():
                fields[name] = mask_url(fields[name])  # the path counts as secret
            assert {column: new[column] for column in old} == old, table


def check_events_decrypt_and_deduplicate(dump, url):
    producer = Producer(dump.keyring)
    with psycopg.connect(url) as conn:
        for id_, event in dump.record["events"].items():
            if event["type"] == "orders.in_source":
                continue
            body = event["body"].encode()
            assert read_decrypted_payload(conn, dump.keyring, UUID(id_)) == body
            if key := event.get("idempotency_key"):
                terms = {"tenant": event["tenant"], "refs": event.get("refs")}
                again = partial(publish, conn, event["type"], body, idempotency_key=key, **terms)
                assert again(producer=producer) == UUID(id_)


def check_logins(dump, url, client):
    for name, token in dump.record["tokens"].items():
        path = "/api/v1/tenants" if name == "tenants" else "/api/v1/deliveries"
        response = client.get(path, headers={"Authorization": f"Bearer {token['token']}"})
        assert response.status_code == 200, name
        if token["tenant"]:
            assert {row["tenant"] for row in response.json["data"]} == {token["tenant"]}
    with psycopg.connect(url) as conn:
        for name, password in dump.record["users"].items():
            assert log_in(conn, name, password).user.name == name


def check_references_find_their_events(dump, client):
    token = {"Authorization": f"Bearer {dump.record['tokens']['admin']['token']}"}
    for id_, event in dump.record["events"].items():
        if event["type"] == "orders.sent" and "refs" in event:
            found = client.get(f"/api/v1/events?q=order:{event['refs']['order']}", headers=token)
            assert [row["id"] for row in found.json["data"]] == [id_]


@pytest.mark.parametrize("release", RELEASES)
def test_a_releases_database_opens_whole_and_sends_what_waited(
    release, restored, fresh_database, environ, settings, make_app
):
    dump, url = Dump(release), restored(release)
    admin = as_login(url, "postgres")
    before = read_history(admin)

    migrate(url)

    check_history_is_unchanged(before, read_history(admin))
    check_events_decrypt_and_deduplicate(dump, admin)
    with ExitStack() as stack:
        tunnel = stack.enter_context(Tunnel())
        chosen = dump.settings(tunnel)
        fencepost = partial(Commands(environ, url).run, **chosen)
        client = make_app(url, **chosen).test_client()
        check_logins(dump, admin, client)
        check_references_find_their_events(dump, client)
        fencepost("verify", "--all")
        if run(admin, "SELECT name FROM webhook_sources"):
            dump.restore_source(url, stack.enter_context(fresh_database("template0")))

        def check_sent(*statuses):
            expected = dump.deliveries(*statuses)
            eventually(lambda: dump.arrived(tunnel) >= expected and not run(admin, UNFINISHED))
            assert dump.arrived(tunnel) == expected

        assert client.get("/statusz").json == {"status": "stopped", "code": "restored"}
        fencepost("environment", "confirm", "--yes")
        with WorkerThread(Worker(settings(url, **chosen))):
            check_sent("waiting")
            for hold in dump.record["holds"]:
                fencepost("hold", "release", hold)
            for id_ in run(admin, "SELECT id FROM webhook_subscriptions WHERE state <> 'active'"):
                fencepost("subscription", "resume", id_, "--waiting=send")
            check_sent("waiting", "stopped")
            fencepost("dlq", "replay", "--yes")
            check_sent("waiting", "stopped", "dead")
        fencepost("verify", "--all")
    assert dump.arrived(tunnel) == dump.deliveries("waiting", "stopped", "dead")
