"""A success counts only if the receiver has the whole request, or has itself hung up."""

import random

import pytest

from fencepost.deliveries import customer_wording
from fencepost.models import RECEIVER_CLOSED_EARLY_REASON, ErrorClass
from support.transports import OK
from support.waiting import eventually

pytestmark = pytest.mark.slow

QUEUED = random.Random(1).randbytes(40_000)  # fits into our socket's send queue
LARGE = QUEUED * 150  # does not
BODIES = pytest.mark.parametrize("body", [QUEUED, LARGE], ids=["queued", "large"])
RESPONSES = {
    "keep-alive": OK,
    "close": b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
    "half-close": b"HTTP/1.0 200 OK\r\n\r\nok",
    "broken chunks": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nZZ\r\n",
    "over the limit": b"HTTP/1.1 200 OK\r\nContent-Length: 150000\r\n\r\n" + bytes(150_000),
    "own success status": b"HTTP/1.1 409 Seen\r\nContent-Length: 0\r\n\r\n",
}


@pytest.fixture
def client(make_client, trusted):
    return make_client(trust=trusted)


@pytest.fixture(params=["http", "https"])
def receiver(request, serve, valid):
    tls = valid if request.param == "https" else None
    return lambda play: serve(play, tls=tls).with_small_buffer()


def never_reading(peer):
    peer.read_head()
    peer.send(OK)
    peer.pause()


@BODIES
@pytest.mark.parametrize("kind", RESPONSES)
def test_a_receiver_that_answers_first_gets_the_whole_request(client, receiver, body, kind):
    def play(peer):
        head = peer.read_head()
        peer.send(RESPONSES[kind])
        if kind == "half-close":
            peer.stop_sending()
        peer.pause(0.05)
        peer.read_body(head)
        peer.pause()

    server = receiver(play)
    reply = client.start(server.url, body=body, success_statuses=[200, 409]).reply()
    client.close()
    assert reply.status in {200, 409}
    assert "reason" not in reply.detail
    is_whole = eventually(lambda: server.requests, within=10)[0].endswith(body)
    assert is_whole


@BODIES
def test_connection_is_reused_after_an_early_response(client, receiver, body):
    def play(peer):
        while head := peer.read_head():
            peer.send(OK)
            peer.pause(0.03)
            peer.read_body(head)

    server = receiver(play)
    assert [client.post(server.url, body=body).status for _ in range(2)] == [200, 200]
    assert server.connections == 1


@BODIES
@pytest.mark.parametrize("wait", [0, 0.05])
def test_early_200_and_close_is_a_success_with_a_note(client, receiver, body, wait):
    def play(peer):
        peer.read_head()
        peer.send(OK)
        peer.pause(wait)

    reply = client.post(receiver(play).url, body=body)
    assert (reply.status, reply.body, reply.body_truncated) == (200, b"ok", False)
    assert reply.detail["reason"] == RECEIVER_CLOSED_EARLY_REASON
    assert reply.message == "the receiver closed the connection without reading the whole request"


@BODIES
def test_a_success_without_reading_or_hanging_up_is_a_timeout(client, receiver, body):
    reply = client.start(receiver(never_reading).url, body=body, deadline=1).reply()
    assert (reply.status, reply.error) == (None, ErrorClass.TIMEOUT)
    if body is QUEUED or client.transport.name == "native":  # requests reads only after writing
        assert "answered 200 but had not read the whole request" in reply.message
        assert "to its end" in customer_wording.suggest_fix_for_failure(
            None, reply.error, reply.message
        )


@pytest.mark.parametrize("why", ["lease lost", "the worker stopped"])
def test_aborted_upload_fails_despite_an_early_200(client, receiver, why):
    sent = client.start(receiver(never_reading).url, body=QUEUED)
    running = client.transport._running  # noqa: SLF001
    eventually(lambda: sent.is_done or any(call.status for call in list(running)))
    if why == "lease lost":
        client.transport.abort_request(sent.outgoing.lease)
    else:
        client.close()
    reply = sent.reply()
    assert (reply.status, reply.error) == (None, ErrorClass.RESET)
    assert reply.message.startswith(why)


def test_early_413_is_reported_although_the_connection_broke(client, receiver):
    def play(peer):
        peer.read_head()
        peer.send(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")

    url = receiver(play).url
    assert {client.post(url, body=LARGE).status for _ in range(10)} == {413}


def test_request_rejected_unread_does_not_block_the_next_request(client, receiver):
    def play(peer):
        peer.read_head()
        peer.send(b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n" if peer.number == 1 else OK)
        peer.pause()

    url = receiver(play).url
    assert [client.post(url, body=body).status for body in (QUEUED, b"{}")] == [403, 200]
