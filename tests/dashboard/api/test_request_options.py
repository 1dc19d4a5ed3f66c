"""Filters, transformations, credentials and public keys through the API."""

import base64
import json
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from joserfc.jwk import KeySet

from fencepost.subscriptions.spec import WRITABLE_FIELDS
from support.dashboard import Api
from support.programs import Program
from support.receiver import Receiver

pytestmark = pytest.mark.slow


@pytest.fixture
def tenant():
    return f"tenant-{uuid4().hex}"


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as receiver:
        yield receiver


def certificate():
    key, name = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=client")
    now, day, pem = datetime.now(UTC), timedelta(days=1), serialization.Encoding.PEM
    made = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return {
        "certificate": made.sign(key, None).public_bytes(pem).decode(),
        "key": key.private_bytes(pem, *plain).decode(),
    }


def test_subscription_json_hides_credentials_and_can_be_patched_back(api, receiver):
    url = receiver.url.replace("http:", "https:")
    options = {
        "filter": "payload.n > 1", "transform": "slack", "deadline_seconds": 2.5,
        "user_agent": "Shop/1", "success_statuses": [200, 302], "success_text": "ok",
        "failure_text": "no",
    }  # fmt: skip
    oauth2 = {"token_url": url, "client_id": "id", "client_secret": "hunter2"}
    oauth2 |= (more := {"resource": "urn:api", "parameters": {"organization": "org_7"}})
    pair = certificate()
    made = api.subscribe(url=url, oauth2=oauth2, client_certificate=pair, **options)
    path = f"/subscriptions/{made['id']}"
    shown = api.get(path)
    assert shown.items() >= options.items()
    assert shown["oauth2"].items() >= (more | {"parameters": {"organization": "••••"}}).items()
    for bad in ({"unsaved": "••••"}, {"scope": "a"}, {"a b": "c"}, {"a": 1}, {"a": "\0"}, ["a"]):
        refused = api.call("PATCH", path, json={"oauth2": oauth2 | {"parameters": bad}})
        assert (refused.status_code, "oauth2" in refused.text) == (422, True), refused.text
    assert (shown["oauth2"]["client_id"], shown["client_certificate"]["subject"]) == (
        "id", "CN=client",
    )  # fmt: skip
    assert (
        api.call("PATCH", path, json={name: shown[name] for name in WRITABLE_FIELDS}).json == shown
    )
    everything = json.dumps([made, api.get("/subscriptions"), api.get("/audit")])
    assert "hunter2" not in everything
    assert "org_7" not in everything
    assert pair["key"].splitlines()[1] not in everything
    removed = api.call("PATCH", path, json={"oauth2": None, "client_certificate": None}).json
    assert (removed["oauth2"], removed["client_certificate"]) == (None, None)


def test_event_lists_filtered_subscriptions_and_body_reveal_is_audited(
    api, environment, receiver, tenant, tmp_path
):
    with Program(environment, tmp_path / "log", name="worker"):
        picky = api.subscribe(
            tenant=tenant, url=receiver.url, filter="payload.n > 0 && payload.n > 5"
        )
        api.subscribe(tenant=tenant, url=receiver.url, transform='{"m": payload.n}')
        event = api.publish(f"a.b?tenant={tenant}", b'{"n": 1}')["id"]
        (request,) = receiver.wait_for(1)
    shown = api.get(f"/events/{event}")
    assert shown["filtered"] == [
        {"subscription_id": picky["id"], "name": "orders", "condition": "payload.n > 5"}
    ]
    delivery = shown["deliveries"][0]["id"]
    api.post(f"/deliveries/{delivery}/body/reveal", role="viewer", status=403)
    body = api.post(f"/deliveries/{delivery}/body/reveal", role="operator")
    assert base64.b64decode(body["body_base64"]) == request.body
    entries = api.get(f"/audit?action=body.reveal&target={delivery}")["data"]
    assert [each["outcome"] for each in entries] == ["done", "denied"]


def test_expression_trial_shows_only_events_that_the_token_may_read(api, app, records, tenant):
    def client(**terms):
        return Api(app.test_client(), {"admin": records.token("operator", **terms)})

    ids = [api.publish(f"a.b?tenant={tenant}", body)["id"] for body in (b'{"n":1}', b'{"n":2}')]
    api.publish("a.b?tenant=globex", b'{"n":3}')
    trial, bound = {"filter": "payload.n > 1", "transform": "[payload.n]"}, client(tenant=tenant)
    found = {
        each["event_id"]: each for each in bound.post("/subscriptions/try", json=trial)["data"]
    }
    assert {id_: each["outcome"] for id_, each in found.items()} == {
        ids[0]: "filtered", ids[1]: "sent",
    }  # fmt: skip
    assert base64.b64decode(found[ids[1]]["body"]["body_base64"]) == b"[2]"
    (entry,) = api.get(f"/audit?action=subscription.try&target={tenant}")["data"]
    assert set(entry["params"]["event_ids"]) == set(ids)
    for other in ("globex", "*"):
        bound.post("/subscriptions/try", json={"tenant": other}, status=403)
    client(scopes=["subscriptions"]).post("/subscriptions/try", status=403)
    client(scopes=["subscriptions", "deliveries"]).post("/subscriptions/try")
    assert api.post("/subscriptions/try", json={"filter": "1 >"}, status=422)["field"] == "filter"


def test_public_keys_need_no_token_and_their_404s_are_identical(api):
    made, shared = api.subscribe(signature_scheme="ed25519"), api.subscribe()
    path = f"/subscriptions/{made['id']}"
    rotated = api.post(f"{path}/rotate-secret")
    answer = api.call("GET", f"{path}/public-keys", role=None, status=200)
    assert (answer.cache_control.public, answer.cache_control.max_age) == (True, 300)
    keys = [rotated["secret"], made["secret"]]
    assert [(each["key"], bool(each["expires_at"])) for each in answer.json["data"]] == [
        (keys[0], False), (keys[1], True),
    ]  # fmt: skip
    for jwk, key in zip(KeySet.import_key_set(answer.json), keys, strict=True):
        assert jwk.public_key.public_bytes_raw() == base64.b64decode(key.removeprefix("whpk_"))
        assert jwk.kid == jwk.thumbprint()
    api.post(f"{path}/revoke-secret")
    assert len(api.get(f"{path}/public-keys", role=None)["keys"]) == 1
    api.call("DELETE", path, status=204)
    refusals = {
        str(api.get(f"/subscriptions/{id_}/public-keys", role=None, status=404) | {"request_id": 0})
        for id_ in (made["id"], shared["id"], uuid4(), "nonsense")
    }
    assert len(refusals) == 1
