"""Without a name, ``Inbox`` tells endpoints apart by what ``verify`` has proved."""

import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from fencepost.receiver import Inbox, verify
from fencepost.subscriptions.signing import generate_secret
from fencepost.worker.worker import Worker
from support import signatures
from support.factories import subscribe
from support.receiver import Answer, Receiver
from support.waiting import eventually
from support.workers import WorkerThread

OLD, NEW, OTHER = (generate_secret() for _ in range(3))


@pytest.fixture
def url(receivers_url):
    with psycopg.connect(receivers_url) as conn:
        conn.execute(Inbox.ddl)
    return receivers_url


def sign(secrets, delivery, header="Fencepost-Delivery"):
    now = int(time.time())
    signature = signatures.sign(
        "standard", secrets=secrets, message_id="copied", timestamp=now, body=b""
    )
    headers = {"webhook-id": "copied", "webhook-timestamp": str(now), **dict([signature])}
    return headers | ({header: delivery} if delivery else {})


def handle(url, headers, secrets=(OLD, NEW, OTHER), body=b""):
    verify(body, headers, secrets)
    with psycopg.connect(url) as conn:
        return Inbox(conn).once(headers)


def test_each_endpoint_of_one_receiver_handles_the_event_once(
    url, db_url, records, settings, endpoint_keyring
):
    secrets, handled = [], []

    def answer(got):
        is_first = handle(url, got.headers, secrets, got.body)
        handled.append((got.target, is_first))
        return Answer(503 if is_first else 204)

    with Receiver(answer) as receiver:
        for path in ("/a", "/b"):
            address = receiver.url + path
            secrets.append(subscribe(records.conn, endpoint_keyring, address)[1])
        records.conn.execute("SELECT webhook_publish_json('a.b', '{}')")
        with WorkerThread(Worker(settings(db_url))):
            eventually(lambda: len(handled) == 4)
    assert sorted(handled) == [("/a", False), ("/a", True), ("/b", False), ("/b", True)]


@pytest.mark.parametrize("forged", ["d2", None])
def test_a_captured_request_with_other_unsigned_headers_is_a_duplicate(url, forged):
    assert handle(url, sign([OLD, NEW], "d1"))
    assert not handle(url, sign([OLD], forged))
    assert not handle(url, sign([NEW], forged))


@pytest.mark.parametrize("header", ["Fencepost-Delivery", "X-Acme-Delivery", "Unknown"])
def test_a_replay_after_a_rotation_is_a_duplicate(url, header):
    assert handle(url, sign([OLD], "d1", header), [OLD])
    assert not handle(url, sign([NEW], "d1", header), [NEW])


def test_a_row_without_an_endpoint_counts_for_all(url):
    with psycopg.connect(url) as conn:
        conn.execute("INSERT INTO webhook_inbox (endpoint, webhook_id) VALUES ('', 'copied')")
        assert not Inbox(conn, endpoint="billing").once({"webhook-id": "copied"})
    assert not handle(url, sign([OLD], "d1"))
    assert not handle(url, sign([OTHER], "d2"))


def test_another_events_verification_proves_nothing(url):
    verify(b"", sign([OLD], "d1"), OLD)
    with psycopg.connect(url) as conn:
        assert Inbox(conn).once({"webhook-id": "e2", "Fencepost-Delivery": "d1"})
        verify(b"", sign([OTHER], "d2"), OTHER)
        assert not Inbox(conn).once({"webhook-id": "e2", "Fencepost-Delivery": "d2"})


def test_requests_may_be_verified_in_another_thread_and_before_any_is_handled(url):
    requests = [sign([OLD], "d1"), sign([OTHER], "d2")]
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(lambda headers: verify(b"", headers, [OLD, OTHER]), requests))
    with psycopg.connect(url) as conn:
        assert [Inbox(conn).once(each) for each in requests * 2] == [True, True, False, False]
