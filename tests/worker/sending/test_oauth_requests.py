"""How often a worker asks for a token, over days on a clock that the test moves."""

import json
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

from fencepost.models import AttemptResult, ErrorClass, Lease
from fencepost.store.sending.leases import ClaimedDelivery
from fencepost.subscriptions.credentials import OAuth2Client
from fencepost.worker.sending.oauth import TokenCache
from fencepost.worker.sending.prepare import DecryptedEndpoint, PreparedDelivery

HOUR, DAY = 3600, 86_400
CLIENT = OAuth2Client(token_url="https://a.test/", client_id="a", client_secret="hush")
SEALED = SimpleNamespace(
    signature_format=None,
    header_templates=(),
    id=uuid4(),
    deadline_seconds=None,
    user_agent=None,
    has_tenant=False,
    certificate_authority=None,
)
ENDPOINT = DecryptedEndpoint(SEALED, "https://b.test/", (), (), CLIENT)


class Worker:
    """A TokenCache whose fake server returns ``refusal``, or the current time as the token."""

    deadline = 15

    def __init__(self):
        self.now, self.asked, self.refusal = 0, [], None
        self.tokens = TokenCache(self, in_flight=Mock(), on_answer=Mock(), clock=lambda: self.now)

    def send(self, request, done):
        self.asked.append(self.now)
        body = json.dumps({"access_token": str(self.now), "expires_in": DAY}).encode()
        done(request, self.refusal or AttemptResult(200, body=body))

    def attempt(self, now, *, attempts=1, is_replay=False, event_type="a"):
        self.now = now
        began = None if is_replay else datetime(2026, 1, 1, tzinfo=UTC)
        claimed = ClaimedDelivery(
            Lease(SEALED.id, "w", 1),
            SEALED.id,
            event_type,
            SEALED.id,
            attempts,
            0,
            24,
            began,
            False,
        )
        (one,) = self.tokens.attach_tokens_or_queue(
            [PreparedDelivery(claimed, ENDPOINT, "text/plain", b"")]
        )
        return one


def issued_at(one):
    return int(dict(one.endpoint.headers)["Authorization"].removeprefix("Bearer "))


def test_endpoint_that_rejects_every_token_causes_few_token_requests():
    worker = Worker()
    for now in range(0, 2 * DAY, 20):
        assert worker.tokens.record_missing_or_rejected(worker.attempt(now)).total_seconds() <= 60
    assert worker.asked[:3] == [0, 20, 40]
    assert len(worker.asked) <= 21
    assert issued_at(worker.attempt(2 * DAY, is_replay=True)) == 2 * DAY


def test_token_that_expires_early_is_replaced_after_one_rejection():
    worker, refused = Worker(), 0
    for now in range(0, DAY, 60):
        one = worker.attempt(now)
        if now - issued_at(one) >= 600:
            refused += 1
            worker.tokens.record_missing_or_rejected(one)
    assert refused == len(worker.asked) - 1 > 100


def test_a_failing_server_is_asked_once_a_minute_but_sooner_for_a_last_attempt():
    worker = Worker()
    worker.refusal = AttemptResult(503)
    for now in range(HOUR):
        assert worker.attempt(now).failure.error is ErrorClass.TOKEN_UNAVAILABLE
    assert len(worker.asked) < 85
    worker.refusal, later = None, worker.asked[-1] + 10
    assert worker.tokens.record_missing_or_rejected(worker.attempt(later)).total_seconds() == 50
    assert issued_at(worker.attempt(later, attempts=23)) == later


def test_retry_after_of_the_token_server_is_obeyed():
    worker = Worker()
    worker.refusal = AttemptResult(429, headers=(("Retry-After", "600"),))
    assert worker.tokens.record_missing_or_rejected(worker.attempt(0)).total_seconds() == 600
    worker.attempt(599, is_replay=True)
    worker.attempt(600)
    assert worker.asked == [0, 600]


def test_token_rejected_for_a_test_event_is_renewed_only_for_test_events():
    worker = Worker()
    worker.tokens.record_missing_or_rejected(worker.attempt(0, event_type="fencepost.test"))
    assert issued_at(worker.attempt(20)) == 0
    worker.refusal = AttemptResult(503)
    worker.attempt(30, event_type="fencepost.test")
    assert issued_at(worker.attempt(31)) == 0
    worker.refusal = None
    assert issued_at(worker.attempt(60, event_type="fencepost.test")) == 60
