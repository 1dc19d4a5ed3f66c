"""A worker sends a subscription's method and the headers of its templates, in both transports."""

import base64
from functools import partial

import pytest

from fencepost.errors import InvalidInputError
from fencepost.store.configuration.subscriptions import rotate_signing_secret
from fencepost.store.history.deliveries import read_decrypted_response
from support.factories import describe
from support.receiver import Answer, Receiver, in_turn
from support.sending import Sending

pytestmark = pytest.mark.slow

PUBLISH = """SELECT webhook_publish_json('a.b', '{}', tenant => 'é', refs => '{"order": "7"}')"""


@pytest.fixture(params=["native", "requests"])
def sending(request, records, settings, db_url, endpoint_keyring):
    return Sending(records, partial(settings, db_url, transport=request.param), endpoint_keyring)


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
def test_retry_keeps_the_http_method_and_templated_headers(sending, method):
    lines = ["X-Parts: {event.tenant} {event.refs.order} {event.label}", "X-None: {event.refs.no}"]
    describe(sending.db, "a.b")
    sending.db.execute("UPDATE webhook_event_types SET label = 'A B'")
    with Receiver(in_turn(503, 200)) as receiver, sending.worker():
        sending.subscribe(receiver.url, tenant="*", http_method=method, header_templates=lines)
        sending.db.execute(PUBLISH)
        requests = receiver.wait_for(2)
    assert {(got.method, got.header("X-Parts")) for got in requests} == {(method, "%C3%A9 7 A B")}
    assert "X-None" not in dict(requests[0].headers)
    noted = "SELECT DISTINCT detail ->> 'method' FROM webhook_delivery_attempts WHERE state = %s"
    assert sending.db.execute(noted, ("ATTEMPTED",)).fetchall() == [(method,)]


def test_subscription_header_overrides_a_built_in_header(sending):
    own = {"headers": {"X-Acme-Token": "theirs"}, "header_templates": ["X-Acme-Attempt: n"]}
    with Receiver() as receiver, sending.worker(header_prefix="X-Acme-"):
        sending.subscribe(receiver.url, tenant="*", **own)
        sending.db.execute(PUBLISH)
        (got,) = receiver.wait_for(1)
    assert (got.header("X-Acme-Token"), got.header("X-Acme-Attempt")) == ("theirs", "n")


def test_a_secret_that_a_receiver_repeats_is_not_kept(sending, endpoint_keyring, caplog):
    def echo(got):
        token = got.header("X-Token")
        return Answer(400, {"X-Seen": token}, f"X-Token: {token}".encode())

    with Receiver(echo) as receiver, sending.worker():
        _, secret = sending.subscribe(
            receiver.url, tenant="*", header_templates=["X-Token: {secret}"]
        )
        sending.db.execute(PUBLISH)
        sending.rows("DLQ")
    ((delivery,),) = sending.db.execute("SELECT id FROM webhook_deliveries")
    kept = read_decrypted_response(sending.db, endpoint_keyring, delivery, 1)
    assert receiver.requests[0].header("X-Token") == secret
    assert dict(kept["headers"])["X-Seen"] == "***"
    assert base64.b64decode(kept["body"]) == b"X-Token: ***"
    assert secret not in caplog.text


def test_non_ascii_secret_is_rejected_if_a_header_template_uses_it(
    records, settings, db_url, endpoint_keyring
):
    sending = Sending(records, partial(settings, db_url), endpoint_keyring)
    lines = ["X-Token: {secret}"]
    plain, _ = sending.subscribe("https://a.example/", signature_scheme="github", secret="é")
    with pytest.raises(InvalidInputError, match="must be ASCII"):
        sending.change(plain, header_templates=lines)
    sub, _ = sending.subscribe(
        "https://a.example/", signature_scheme="custom", header_templates=lines
    )
    with pytest.raises(InvalidInputError, match="must be ASCII"), sending.db.transaction():
        rotate_signing_secret(sending.db, endpoint_keyring, sub.id, secret="é", actor="dana")
