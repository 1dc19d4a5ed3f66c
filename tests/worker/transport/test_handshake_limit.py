"""While the time budget for TLS handshakes is spent, requests wait for an open connection."""

import threading
import time

import pytest

from fencepost.worker.transport import connection_queues, handshake_limit
from support.transports import OK
from support.waiting import eventually


@pytest.fixture
def go():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def host(serve, valid, go):
    """Starts a server that responds immediately, except that /held waits for ``go``."""

    def play(peer):
        while request := peer.read_request():
            if request.startswith(b"POST /held"):
                go.wait(20)
            peer.send(OK)

    return lambda tls=valid: serve(play, tls=tls)


@pytest.fixture
def client(make_client, trusted, monkeypatch):
    """A client that has just spent ten minutes on a handshake."""
    monkeypatch.setattr(connection_queues, "MAX_QUEUE_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(handshake_limit, "MAX_WAIT_FOR_HANDSHAKE_SECONDS", 600)
    client = make_client(trust=trusted)
    client.transport.pace.record_handshake_duration(600)
    assert client.transport.pace.try_start_handshake(time.monotonic())
    return client


def hold(client, server):
    held = client.start(server.url + "/held")
    eventually(lambda: server.requests)
    return held


def test_burst_shares_a_connection_while_new_hosts_still_connect(client, host, go):
    busy = host()
    burst = [hold(client, busy), *(client.start(busy.url) for _ in range(5))]
    assert client.post(host().url).status == 200
    assert len(busy.requests) == 1
    go.set()
    assert [one.reply().status for one in burst] == [200] * 6
    assert busy.connections == 1


def test_waiting_request_connects_once_the_handshake_budget_allows(client, host):
    busy = host()
    held, waiting = hold(client, busy), client.start(busy.url)
    assert client.post(host().url).status == 200
    client.transport.pace = handshake_limit.HandshakeRateLimiter()
    assert (waiting.reply().status, held.is_done) == (200, False)


def test_no_request_waits_longer_than_the_limit(client, host, monkeypatch):
    monkeypatch.setattr(handshake_limit, "MAX_WAIT_FOR_HANDSHAKE_SECONDS", 0.05)
    busy = host()
    held = hold(client, busy)
    assert (client.post(busy.url).status, held.is_done) == (200, False)


def test_plain_http_never_waits(client, host):
    busy = host(None)
    held = hold(client, busy)
    assert (client.post(busy.url).status, held.is_done) == (200, False)


@pytest.mark.parametrize("cost", [0.001, 0.01])
def test_handshakes_are_limited_to_a_fraction_of_the_threads_time(cost):
    bucket = handshake_limit.HandshakeRateLimiter()
    for _ in range(200):
        bucket.record_handshake_duration(cost)
    admitted = sum(bucket.try_start_handshake(1 + tick / 10_000) for tick in range(100_000))
    assert admitted * cost == pytest.approx(
        10 * handshake_limit.MAX_THREAD_TIME_FRACTION + handshake_limit.BURST_BUDGET_THREAD_SECONDS,
        rel=0.01,
    )
