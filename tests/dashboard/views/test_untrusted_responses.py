"""Arbitrary response and payload bytes are stored, and shown without running in the browser."""

import base64
import json
from typing import Any
from uuid import uuid4

import pytest
from flask import Flask
from flask.testing import FlaskClient
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from fencepost.deliveries.retry import classify_attempt_result
from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.models import AttemptResult, Lease, OutgoingRequest
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.worker.transport.call import HttpExchange
from support.records import Records

HOSTILE = b"<script>alert(1)</script>"
LINE = st.binary(max_size=60).map(lambda line: line.replace(b"\n", b"").replace(b"\r", b""))


def read_as_a_worker_does(raw: bytes) -> AttemptResult:
    """Parse a raw HTTP response with the worker's transport."""
    call = HttpExchange(OutgoingRequest(Lease(uuid4(), "w", 1), "https://a.test/", (), b""), print)
    while call.status is None:
        line, _, raw = raw.partition(b"\n")
        call.add_response_head_lines([line + b"\n"])
    call.add_response_body_chunk(raw)
    return call.build_attempt_result(None)


def keep(records: Records, keyring: Keyring, reply: AttemptResult) -> str:
    """Record an attempt with this result, as a worker does. Return its delivery's path."""
    (delivery_id,) = records.deliveries(records.subscription().id)
    lease = records.claim(delivery_id)
    records.attempt(lease)
    outcome = classify_attempt_result(reply, retry_statuses=(), no_retry_statuses=())
    kept = {
        "status": reply.status,
        "headers": reply.headers,
        "body": base64.b64encode(reply.body).decode(),
        "is_truncated": reply.body_truncated,
    }
    sealed = keyring.seal_with_context(
        json.dumps(kept).encode(), context=("response", str(delivery_id), "1")
    )
    settlement = LeaseOutcome(
        lease, State.ATTEMPTED, Cause.REJECT, status=outcome.status, latency_ms=1,
        error=outcome.error, message=outcome.message, detail=reply.detail, reason="not_retryable",
        response=sealed if reply.status else None,
    )  # fmt: skip
    (row,) = record_lease_outcomes(records.conn, [settlement], worker_id=lease.worker_id)
    assert row.settled
    return f"/deliveries/{delivery_id}"


@pytest.fixture
def api(app: Flask, records: Records) -> FlaskClient:
    """An API client with an operator's token."""
    client = app.test_client()
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {records.token('operator')}"
    return client


@pytest.mark.slow
@pytest.mark.bad_input(87, 88, 118)
@settings(
    deadline=None,
    max_examples=10,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(reason=LINE, headers=st.lists(LINE, max_size=4), body=st.binary(max_size=200))
@example(b"\x00\xff" + HOSTILE, [b"X-\x00: \xed\xa0\x80", b"Set-Cookie: a=b", HOSTILE], HOSTILE)
@example(b"", [b"Content-Type: text/html", b"X: \xe2\x80\xae\x1b[31m"], b"\x00\xed\xa0\x80\xff")
def test_arbitrary_response_bytes_are_stored_and_shown_escaped(
    operator: FlaskClient,
    api: FlaskClient,
    records: Records,
    endpoint_keyring: Keyring,
    reason: bytes,
    headers: list[bytes],
    body: bytes,
) -> None:
    head = b"\r\n".join([b"HTTP/1.1 404 " + reason, *headers])
    reply = read_as_a_worker_does(head + b"\r\n\r\n" + body)
    path = keep(records, endpoint_keyring, reply)
    for page in (path, f"{path}?tab=audit", f"{path}/attempts/1"):
        answer = operator.get(page)
        assert answer.status_code == 200
        assert "<script>alert" not in answer.text
        assert not any("a=b" in cookie for cookie in answer.headers.getlist("Set-Cookie"))
        assert answer.mimetype == "text/html"
    told: Any = api.get(f"/api/v1{path}/attempts/1").json
    if reply.status is not None:
        assert base64.b64decode(told["response"]["body_base64"]) == reply.body
        assert told["response"]["headers"] == [list(pair) for pair in reply.headers]


@pytest.mark.bad_input(87)
def test_payload_download_is_an_octet_stream_attachment(
    operator: FlaskClient, post: Any, records: Records
) -> None:
    (delivery_id,) = records.deliveries(records.subscription().id)
    records.give_payload(delivery_id, HOSTILE)
    path = f"/deliveries/{delivery_id}/payload/reveal"
    answer = post(operator, path, **{"as": "file"})
    assert answer.data == HOSTILE
    assert answer.mimetype == "application/octet-stream"
    assert answer.headers["Content-Disposition"].startswith("attachment;")
    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    assert "<script>alert" not in post(operator, path).text
