"""A worker stores and logs no credential that a receiver repeats."""

import base64
import json
from functools import partial

import pytest

from fencepost.store.history.deliveries import read_decrypted_response
from support.factories import publish
from support.receiver import Answer, Receiver
from support.sending import Sending

pytestmark = pytest.mark.slow

HEADERS = {"Authorization": "Bearer hidden/1+key", "X-Api-Key": "hidden2", "X-Version": "1"}


@pytest.fixture(params=["native", "requests"])
def sending(request, records, settings, db_url, endpoint_keyring):
    return Sending(records, partial(settings, db_url, transport=request.param), endpoint_keyring)


def echo(status, got):
    seen = {"target": got.target, **dict(got.headers)}
    headers = {"X-Seen": got.header("Authorization"), "Location": "/login/hidden2"}
    return Answer(status, headers, json.dumps(seen).replace("/", "\\/").encode())


def kept_response(sending, endpoint_keyring):
    ((delivery,),) = sending.db.execute("SELECT id FROM webhook_deliveries")
    kept = read_decrypted_response(sending.db, endpoint_keyring, delivery, 1)
    return dict(kept["headers"]), json.loads(base64.b64decode(kept["body"]))


@pytest.mark.parametrize(("status", "end"), [(400, "DLQ"), (302, "DLQ"), (200, "DELIVERED")])
def test_headers_and_the_url_are_masked(sending, endpoint_keyring, caplog, status, end):
    with Receiver(partial(echo, status)) as receiver, sending.worker(keep_responses="all"):
        url = f"{receiver.url}/in/hidden33?token=hidden4"
        sending.subscribe(url, headers=HEADERS, max_attempts=1, success_text="hidden2")
        publish(sending.db, "invoice.paid")
        sending.rows(end)
    headers, seen = kept_response(sending, endpoint_keyring)
    assert (headers["X-Seen"], seen["Authorization"]) == ("Bearer ***", "Bearer ***")
    assert (seen["X-Api-Key"], seen["X-Version"]) == ("***", "1")
    assert seen["target"].endswith("/in/***?token=***")
    trail = sending.db.execute("SELECT a::text FROM webhook_delivery_attempts a").fetchall()
    assert "hidden" not in f"{headers} {seen} {trail} {caplog.text}"


def test_an_oauth2_token_is_masked(sending, endpoint_keyring):
    with (
        Receiver(Answer(body=b'{"access_token": "hidden.token"}')) as issuer,
        Receiver(partial(echo, 400)) as receiver,
        sending.worker(),
    ):
        client = {"token_url": issuer.url, "client_id": "a", "client_secret": "hush"}
        sending.subscribe(receiver.url, oauth2=client)
        publish(sending.db, "invoice.paid")
        sending.rows("DLQ")
    headers, seen = kept_response(sending, endpoint_keyring)
    assert (headers["X-Seen"], seen["Authorization"]) == ("Bearer ***", "Bearer ***")
