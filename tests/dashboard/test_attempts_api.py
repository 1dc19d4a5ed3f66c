"""Attempts, responses and payloads in the API: the roles that may read them, and auditing."""

import base64
import json
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from flask import Flask
from flask.testing import FlaskClient
from werkzeug.test import TestResponse

from fencepost.deliveries.states import Cause, State
from fencepost.models import RECEIVER_CLOSED_EARLY_REASON
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support.dashboard import portal_client
from support.records import Records
from support.samples import TRACE, VALID

pytestmark = pytest.mark.slow

Ask = Callable[..., TestResponse]


@pytest.fixture
def delivery(records: Records) -> UUID:
    (found,) = records.deliveries(records.subscription(headers={"X-Key": "hidden-value"}).id)
    records.send(found, 503)
    return found


@pytest.fixture
def ask(app: Flask, records: Records, delivery: UUID) -> Ask:
    """Send an API request to a path under the delivery's URL."""
    client: FlaskClient = app.test_client()

    def send(path: str, *, role: str = "operator", method: str = "GET") -> TestResponse:
        headers = {"Authorization": f"Bearer {records.token(role)}"}
        return client.open(f"/api/v1/deliveries/{delivery}{path}", method=method, headers=headers)

    return send


def test_attempt_is_returned_with_secret_headers_masked(ask: Ask, delivery: UUID) -> None:
    found: Any = ask("/attempts/1").json
    assert (found["delivery_id"], found["attempt"]) == (str(delivery), 1)
    assert found["url"] == "https://hooks.example.test/in"
    assert ["X-Key", "••••"] in found["headers"]
    assert ["Fencepost-Attempt", "1"] in found["headers"]
    assert [row["state"] for row in found["rows"]] == ["LEASED", "ATTEMPTED", "FAILED", "RETRIED"]
    assert (found["response"], found["response_fault"]) == (None, None)
    assert "hidden-value" not in json.dumps(found)


def test_attempt_and_event_page_show_the_trace_context(
    ask: Ask, records: Records, viewer: FlaskClient
) -> None:
    event = records.value(
        "UPDATE webhook_events SET traceparent = %s, tracestate = 'a=1' RETURNING id", VALID[0]
    )
    sent = dict(ask("/attempts/1").json["headers"])  # type: ignore[index]
    assert (sent["traceparent"], sent["tracestate"]) == (VALID[0], "a=1")
    assert TRACE in viewer.get(f"/events/{event}").text


@pytest.mark.parametrize("number", ["0", "2", "x", "-1", "9" * 30])
def test_unknown_attempt_number_gets_404(ask: Ask, number: str) -> None:
    assert ask(f"/attempts/{number}").status_code == 404


def test_stored_response_is_returned_to_operators_but_not_viewers(
    ask: Ask, records: Records, delivery: UUID
) -> None:
    records.answer(delivery, 1, b"\x00try later")
    body = base64.b64encode(b"\x00try later").decode()
    assert ask("/attempts/1", role="viewer").json["response"] is None  # type: ignore[index]
    told: Any = ask("/attempts/1").json
    assert told["response"] == {
        "status": 503, "headers": [["Server", "x"]], "body_base64": body, "is_truncated": True
    }  # fmt: skip
    records.conn.execute("UPDATE webhook_responses SET sealed = 'spoilt'")
    spoilt: Any = ask("/attempts/1").json
    assert spoilt["response"] is None
    assert "cannot be opened" in spoilt["response_fault"]


def test_payload_reveal_needs_an_operator_and_is_audited(
    ask: Ask, records: Records, delivery: UUID
) -> None:
    acts = "SELECT count(*) FROM webhook_operator_actions WHERE action = 'payload.reveal'"
    payload = b'{"amount": 12345678901234567890, "note": "\xc3\xbc"}'
    records.give_payload(delivery, payload)
    reveal = "/payload/reveal"
    assert ask(reveal).status_code == 405
    assert ask(reveal, role="viewer", method="POST").status_code == 403
    assert records.value(f"{acts} AND outcome = 'done'") == 0
    answer = ask(reveal, method="POST")
    assert answer.headers["Cache-Control"] == "no-store"
    told: Any = answer.json
    assert base64.b64decode(told["payload_base64"]) == payload
    assert (told["bytes"], told["content_type"]) == (len(payload), "application/json")
    assert records.value(f"{acts} AND outcome = 'done' AND target = %s", str(delivery)) == 1


def test_undecryptable_payload_gets_409_and_is_audited_as_refused(
    ask: Ask, records: Records
) -> None:
    answer = ask("/payload/reveal", method="POST")
    assert answer.status_code == 409
    assert "cannot be decrypted" in answer.text
    assert (
        records.value("SELECT outcome FROM webhook_operator_actions ORDER BY id DESC") == "refused"
    )


def test_receivers_early_close_is_shown_to_operator_and_customer(app, records, viewer):
    (delivery,) = records.deliveries(records.subscription(tenant="acme").id)
    lease = records.claim(delivery, "worker-a")
    records.attempt(lease)
    detail = {"reason": RECEIVER_CLOSED_EARLY_REASON}
    success = LeaseOutcome(lease, State.ATTEMPTED, Cause.SUCCEED, status=200, detail=detail)
    record_lease_outcomes(records.conn, [success], worker_id="worker-a")
    page = viewer.get(f"/deliveries/{delivery}").text
    assert "It hung up without reading the whole request." in page
    assert "delivered 200, not read to its end" in page
    page = portal_client(app, records, "acme").get(f"/portal/deliveries/{delivery}").text
    assert "Your server answered 200, and hung up" in page
    assert "Read the body first." in page
