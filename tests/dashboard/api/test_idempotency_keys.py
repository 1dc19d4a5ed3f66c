"""A creating call that is made twice with one ``Idempotency-Key`` takes effect once."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from uuid import uuid4

import pytest

from fencepost.client import Fencepost
from fencepost.dashboard import idempotency
from fencepost.dashboard.api.openapi import describe_api
from fencepost.worker.jobs.upkeep import delete_expired_records
from fencepost.worker.loop import ReconnectingDbConnection
from support.dashboard import Api
from support.receiver import Answer, Receiver, in_turn

URL = "http://127.0.0.1:9009/hook"
MAKE_NOTHING = {
    "publish_event", "publish_batch",  # events have their own keys
    "try_subscription", "poll_events", "reveal_secret", "reveal_payload", "reveal_transformed_body",
    "import_event_types", "erase_event", "discard_delivery", "revoke_secret", "revoke_token",
    "pause_subscription", "resume_subscription", "pause_tenant", "resume_tenant",
    "start_replay", "pause_replay", "resume_replay", "cancel_replay", "start_discard",
    "cancel_discard", "set_role", "disable_user", "enable_user", "end_sessions",
    "end_portal_sessions", "pause_source", "resume_source", "retry_refused_rows",
    "discard_refused_rows", "start_hold", "release_hold",
    "discard_missing",  # discards nothing twice
    "send_missing",  # finds the replay that it has started
}  # fmt: skip


def name():
    return f"n{uuid4().hex}"


def subscription(api):
    return f"/subscriptions/{api.subscribe()['id']}"


def dead_letter(records):
    return records.dead(records.subscription(name()).id, 1)[0]


def cancelled_replay(api, records):
    dead_letter(records)
    path = "/replays/" + api.post("/replays", json={"filter": {}}, status=201)["id"]
    api.post(f"{path}/start", json={"reason": "fixed"})
    api.post(f"{path}/cancel")
    return path


def user(api):
    return "/users/" + api.post("/users", json={"name": name(), "role": "viewer"}, status=201)["id"]


CALLS = {
    "add_event_type": lambda *_: ("/event-types", {"name": name()}),
    "add_user": lambda *_: ("/users", {"name": name(), "role": "viewer"}),
    "create_portal_link": lambda *_: ("/tenants/acme/portal-link", {}),
    "create_subscription": lambda *_: ("/subscriptions", {"name": name(), "url": URL}),
    "create_tenant": lambda *_: ("/tenants", {"tenant": name()}),
    "create_token": lambda *_: ("/tokens", {"name": name(), "role": "viewer"}),
    "draft_backfill": lambda api, _: (f"{subscription(api)}/backfill", {"since": "-1h"}),
    "draft_discard": lambda *_: ("/discards", {"filter": {}}),
    "draft_replay": lambda *_: ("/replays", {"filter": {}}),
    "redraft_replay": lambda api, records: (f"{cancelled_replay(api, records)}/redraft", {}),
    "replay_delivery": lambda _, records: (f"/deliveries/{dead_letter(records)}/replay", {}),
    "reset_password": lambda api, _: (f"{user(api)}/reset-password", {}),
    "rotate_secret": lambda api, _: (f"{subscription(api)}/rotate-secret", {}),
    "send_test_mail": lambda *_: ("/mail/tests", {"recipient": "ops@example.com"}),
    "test_subscription": lambda api, _: (f"{subscription(api)}/test", {}),
}


def send(api, key, path="/subscriptions", **options):
    options.setdefault("json", {"name": key, "url": URL})
    return api.call("POST", path, headers={"Idempotency-Key": key}, **options)


def count(owner, table):
    return owner.execute(f"SELECT count(*) FROM webhook_{table}").fetchone()[0]


def with_token(api, **terms):
    made = api.post("/tokens", json={"name": name(), "role": "admin", **terms}, status=201)
    return Api(api.client, {"admin": made["token"]})


def test_every_creating_post_accepts_an_idempotency_key(app):
    posts = [path["post"] for path in describe_api(app)["paths"].values() if "post" in path]
    for post in posts:
        if post["operationId"] not in MAKE_NOTHING:
            assert f"api.{post['operationId']}" in idempotency.ROUTES_ACCEPTING_KEY
            assert "Idempotency-Key" in [each["name"] for each in post["parameters"]]


@pytest.mark.parametrize("endpoint", sorted(idempotency.ROUTES_ACCEPTING_KEY))
def test_repeated_request_gets_the_saved_response_and_has_no_effect(endpoint, api, records, owner):
    path, body = CALLS[endpoint.removeprefix("api.")](api, records)
    key = name()
    first = send(api, key, path, json=body)
    assert first.status_code < 300, first.text
    actions = count(owner, "operator_actions")
    again = send(api, key, path, json=dict(reversed(body.items())), status=first.status_code)
    assert (again.json, again.location) == (first.json, first.location)
    assert again.headers["Idempotent-Replayed"] == "true"
    assert send(api, key, status=409).json["code"] == "idempotency_key_reused"
    assert count(owner, "operator_actions") == actions


def test_concurrent_requests_with_one_key_create_one_subscription(app, role_tokens, owner):
    key, before = name(), count(owner, "subscriptions")
    clients = [Api(app.test_client(), role_tokens) for _ in range(6)]
    with ThreadPoolExecutor(6) as pool:
        answers = list(pool.map(lambda api: send(api, key, status=201).text, clients))
    assert len(set(answers)) == 1
    assert count(owner, "subscriptions") == before + 1


def test_duplicates_without_a_key_are_accepted_and_a_blank_key_is_a_422(api):
    assert api.subscribe()["id"] != api.subscribe()["id"]
    blank = send(api, "", json={"name": "a", "url": URL}, status=422)
    assert blank.json["field"] == "Idempotency-Key"


def test_a_refused_call_leaves_its_key_free(api):
    key, taken = name(), {"name": name()}
    api.post("/event-types", json=taken, status=201)
    send(api, key, "/event-types", json=taken, status=409)
    send(api, key, status=201)


def test_each_tenant_has_its_own_keys(api):
    key = name()
    acme, also_acme, globex = (with_token(api, tenant=t) for t in ("acme", "acme", "globex"))
    made = [send(each, key, status=201).json["id"] for each in (api, acme, globex, also_acme)]
    assert len(set(made)) == 3
    assert made[1] == made[3]


def test_saved_token_response_is_returned_only_to_its_creator(api):
    key, body = name(), {"name": name(), "role": "admin"}
    send(api, key, "/tokens", json=body, status=201)
    send(with_token(api, days=1), key, "/tokens", json=body, status=409)


def test_saved_responses_are_encrypted_and_expire(api, owner, database):
    key = name()
    first = send(api, key, status=201).json
    for (answer,) in owner.execute("SELECT answer FROM webhook_answers"):
        assert first["secret"].encode() not in answer
    owner.execute("UPDATE webhook_answers SET created_at = created_at - interval '24 hours'")
    assert send(api, key, status=201).json["id"] != first["id"]
    with closing(ReconnectingDbConnection(database, schema="public", name="upkeep")) as db:
        delete_expired_records(db, keep=timedelta(days=30))
    assert count(owner, "answers") == 1


def test_customer_and_admin_tokens_of_a_tenant_have_separate_keys(api):
    key = name()
    send(with_token(api, tenant="acme", role="customer"), key, status=201)
    send(with_token(api, tenant="acme"), key, json={"name": "other", "url": URL}, status=201)


def test_removing_a_tenant_deletes_its_saved_responses(api, owner):
    tenant, before = name(), count(owner, "answers")
    send(with_token(api, tenant=tenant), name(), status=201)
    api.call("DELETE", f"/tenants/{tenant}", status=202)
    assert count(owner, "answers") == before


def test_repeat_of_a_request_whose_response_was_not_saved_is_a_409(api, owner):
    key = name()
    send(api, key, status=201)
    owner.execute("UPDATE webhook_answers SET answer = NULL, created_at = now() - interval '2 min'")
    assert send(api, key, status=409).json["code"] == "answer_lost"
    owner.execute("DELETE FROM webhook_answers")


def test_the_client_retries_with_the_same_key():
    script = in_turn(Answer(503, {"Retry-After": "0"}), Answer(201, body=b"{}"))
    with Receiver(script) as server, Fencepost(server.url, "t") as client:
        client.subscriptions.create("a", URL)
        client.subscriptions.create("a", URL)
        first, retry, other = (each.header("Idempotency-Key") for each in server.requests)
    assert first == retry != other
