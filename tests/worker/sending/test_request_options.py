"""A worker applies a subscription's deadline, success rules and certificate, and the proxy."""

from datetime import UTC, datetime, timedelta
from functools import partial
from json import loads

import pytest
import trustme

from fencepost.store.health import notices
from support.factories import make_subscription, pass_time, publish
from support.ports import free_port
from support.proxy import tinyproxy
from support.receiver import Answer, Receiver, in_turn
from support.sending import Sending, demanding, pem
from support.transports import PeerServer

pytestmark = pytest.mark.slow

DAY = 86_400


@pytest.fixture(params=["native", "requests"])
def sending(request, records, settings, db_url, endpoint_keyring):
    return Sending(records, partial(settings, db_url, transport=request.param), endpoint_keyring)


def test_success_statuses_and_body_texts_decide_the_outcome(sending):
    far = b"x" * 10_000
    cases = [
        ({"success_statuses": [202, 409]}, Answer(200), Answer(409)),
        ({"success_text": "déjà"}, Answer(body=b"private"), Answer(body=far + "déjà".encode())),
        ({"failure_text": "oops"}, Answer(body=far + b"oops"), Answer(body=far)),
        ({"failure_text": "oops"}, Answer(body=b"oo", end="in_body"), Answer(204)),
        ({"transform": "slack"}, Answer(body=b"private failed"), Answer(body=b"ok")),
    ]
    scripts = {f"/{n}": in_turn(*answers) for n, (_, *answers) in enumerate(cases)}
    with Receiver(lambda got: scripts[got.target](got)) as receiver, sending.worker():
        for n, (rules, *_) in enumerate(cases):
            sending.subscribe(f"{receiver.url}/{n}", name=f"n{n}", user_agent="Acme/2 (x)", **rules)
        publish(sending.db, "invoice.paid")
        assert sorted(status for status, _ in sending.rows("DELIVERED", 5)) == [200] * 3 + [
            204,
            409,
        ]
    assert sorted(message for _, message in sending.rows("FAILED")) == [
        "200 OK, but its body contains the failure text",
        "200 OK, but its body lacks the success text",
        "200 OK, but its body reports a failure",
        "200 OK, but its body was cut off and may report a failure",
        "200 OK, but that is not a success status of this endpoint",
    ]
    assert {got.header("User-Agent") for got in receiver.requests} == {"Acme/2 (x)"}


def test_discord_retry_after_is_read_as_milliseconds(sending):
    limited = Answer(429, {"Retry-After": "1050"}, b'{"retry_after": 1050}')
    saved = Answer(body=b'{"content": "%s"}' % (b"x" * 5000))
    with Receiver(in_turn(limited, saved)) as receiver, sending.worker():
        sending.subscribe(f"{receiver.url}/api/webhooks/1/a", transform="discord")
        publish(sending.db, "invoice.paid")
        sending.rows("DELIVERED")
    query = "SELECT detail -> 'delay_ms' FROM webhook_delivery_attempts WHERE state = 'RETRIED'"
    assert sending.db.execute(query).fetchall() == [(1050,)]


def test_a_short_deadline_ends_the_request(sending):
    with Receiver(Answer(hold=True)) as receiver, sending.worker(deadline_seconds=300):
        sending.subscribe(receiver.url, deadline_seconds=0.3)
        publish(sending.db, "invoice.paid")
        assert sending.rows("FAILED")[0][1].startswith("the total deadline passed")


def test_subscription_deadline_overrides_the_default_and_extends_the_drain(sending, monkeypatch):
    monkeypatch.setattr("fencepost.worker.worker.OUTCOME_WRITE_GRACE_SECONDS", 1.0)
    with Receiver(Answer(delay=3)) as receiver:
        sending.subscribe(receiver.url, deadline_seconds=60)
        publish(sending.db, "invoice.paid")
        with sending.worker(deadline_seconds=0.2, connect_seconds=0.2) as running:
            receiver.wait_for(1)
            assert running.worker.in_flight.seconds_to_last_deadline() > 50
    assert (running.status, sending.rows("DELIVERED"), sending.attempts_used()) == (
        0,
        [(200, None)],
        1,
    )


@pytest.mark.programs
def test_a_certificate_that_is_added_takes_effect_through_the_proxy(sending, tmp_path):
    authority, trust = trustme.CA(), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(trust)
    certificate, key = pem(authority.issue_cert("fencepost.test"))
    with (
        Receiver(tls=demanding(authority)) as receiver,
        tinyproxy(tmp_path, receiver.port) as proxy,
        sending.worker(trust, outgoing_proxy=proxy.url),
    ):
        subscription, _ = sending.subscribe(receiver.url, max_attempts=50)
        publish(sending.db, "invoice.paid")
        sending.rows("FAILED")
        sending.change(subscription, client_certificate={"certificate": certificate, "key": key})
        assert sending.rows("DELIVERED") == [(200, None)]
        assert set(proxy.targets) == {f"127.0.0.1:{receiver.port}"}


@pytest.mark.programs
def test_a_proxy_that_is_down_uses_no_attempt(sending, tmp_path, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.prepare.MIN_MISSING_KEY_DELAY", timedelta())
    monkeypatch.setattr("fencepost.worker.sending.send.PROXY_FAILURE_PAUSE_SECONDS", 0.2)
    port = free_port()
    with (
        Receiver() as receiver,
        sending.worker(outgoing_proxy=f"http://dana:s3cret@127.0.0.1:{port}"),
    ):
        sending.subscribe(receiver.url, max_attempts=1)
        publish(sending.db, "invoice.paid")
        assert sending.rows("FAILED")[0][1].startswith("the proxy could not be reached")
        with tinyproxy(tmp_path, receiver.port, port=port):
            sending.rows("DELIVERED")
    assert sending.attempts_used() == 1


def test_a_worker_announces_an_expiring_certificate(
    records, settings, db_url, endpoint_keyring, caplog
):
    sending = Sending(records, partial(settings, db_url), endpoint_keyring)
    ends = datetime.now(UTC) + timedelta(days=20)
    certificate, key = pem(trustme.CA().issue_cert("a.test", common_name="ours", not_after=ends))
    with Receiver() as other, Receiver() as hook:
        sending.subscribe(hook.url, name="hook", event_types=["fencepost.certificate.*"])
        sending.subscribe(
            other.url, name="other", tenant="acme", event_types=["fencepost.endpoint.*"]
        )
        own = {"certificate": certificate, "key": key}
        sending.subscribe("https://a.test/", tenant="acme", client_certificate=own)
        with sending.worker():
            theirs, ours = (loads(each.wait_for(1)[0].body) for each in (other, hook))
    assert theirs["type"] == "fencepost.endpoint.certificate_expiring"
    assert ours == theirs | {"type": "fencepost.certificate.expiring", "tenant": "acme"}
    assert ours["certificate"]["expires_at"] == f"{ends:%Y-%m-%dT%H:%M:%SZ}"
    assert "CN=ours" in ours["certificate"]["subject"]
    assert "certificate.expiring subscription=" in caplog.text


def test_certificate_expiry_is_announced_once_at_30_7_and_0_days(records):
    db, ends = records.conn, datetime.now(UTC) + timedelta(days=40)
    make_subscription(db, certificate_expires_at=ends)

    def due(days):
        pass_time(db, days * DAY)
        with db.transaction():
            db.execute("SET LOCAL ROLE fencepost_worker")
            return [one.reason for one in notices.claim_due_notices(db)]

    assert [due(day) for day in (9, 11, 12, 34, 35)] == [[], ["expiring"], [], ["expiring"], []]
    assert notices.count_expiring_certs(db) == {30: 1, 7: 1, 0: 0}
    assert [due(41), due(42)] == [["expired"], []]
    db.execute(
        "UPDATE webhook_subscriptions SET certificate_expires_at = %s", (ends + timedelta(60),)
    )
    assert [due(43), due(71)] == [[], ["expiring"]]


def test_a_request_that_was_cut_short_is_delivered_only_if_its_receiver_hung_up(sending):
    def play(peer):
        peer.read_head()
        peer.send(b"HTTP/1.1 409 Seen\r\nContent-Length: 0\r\n\r\n")
        if peer.number == 1:
            peer.pause()

    rules = {"success_statuses": [409], "failure_text": "oops", "deadline_seconds": 1}
    with PeerServer(play).with_small_buffer() as server, sending.worker():
        sending.subscribe(server.url, **rules)
        sending.db.execute("SELECT webhook_publish_json('a.b', to_jsonb(repeat('x', 30000)))")
        note = "the receiver closed the connection without reading the whole request"
        assert sending.rows("DELIVERED") == [(409, note)]
    status, message = sending.rows("FAILED")[0]
    assert status is None
    assert message.endswith("(the server answered 409 but had not read the whole request)")
