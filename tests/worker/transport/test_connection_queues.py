"""When the pool is nearly full, requests queue for a host's connection instead of opening more."""

import threading

import pytest

from fencepost.worker.transport import connection_queues, pool
from support.transports import OK, answering
from support.waiting import eventually


@pytest.fixture(autouse=True)
def _crowded(monkeypatch):
    monkeypatch.setattr(pool, "POOL_NEARLY_FULL_CONNECTIONS", 0)
    monkeypatch.setattr(connection_queues, "MAX_EXPECTED_QUEUE_WAIT_SECONDS", 600)
    monkeypatch.setattr(connection_queues, "MAX_QUEUE_WAIT_SECONDS", 600)


@pytest.fixture
def go():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def server(serve, go):
    """Answers immediately, except that /held waits for ``go`` and /reset then resets."""

    def play(peer):
        while request := peer.read_request():
            if not request.startswith(b"POST / "):
                go.wait(20)
            if request.startswith(b"POST /reset"):
                return peer.reset()
            peer.send(OK)
        return None

    return serve(play)


def line_up(client, server, path, count):
    assert client.post(server.url).status == 200
    first = client.start(server.url + path)
    others = [client.start(server.url) for _ in range(count)]
    eventually(lambda: len(server.requests) > 1 and not client.transport._queued)  # noqa: SLF001
    return first, others


def test_a_burst_shares_a_connection(client, server, go):
    first, others = line_up(client, server, "/held", 5)
    go.set()
    assert [one.reply().status for one in (first, *others)] == [200] * 6
    assert (len(server.requests), server.connections) == (7, 1)


def test_requests_do_not_queue_while_few_connections_are_idle(client, server, monkeypatch):
    monkeypatch.setattr(pool, "POOL_NEARLY_FULL_CONNECTIONS", 2)
    first, (other,) = line_up(client, server, "/held", 1)
    assert (other.reply().status, first.is_done) == (200, False)


def test_queue_wait_behind_a_hanging_request_is_limited(client, server, monkeypatch):
    monkeypatch.setattr(connection_queues, "MAX_QUEUE_WAIT_SECONDS", 0.05)
    first, others = line_up(client, server, "/held", 3)
    assert ([one.reply().status for one in others], first.is_done) == ([200] * 3, False)


def test_connection_reset_does_not_fail_queued_requests(client, server, go):
    first, others = line_up(client, server, "/reset", 3)
    go.set()
    assert [one.reply().status for one in (first, *others)] == [None, 200, 200, 200]
    assert len(server.requests) == 5


def test_queued_request_is_not_sent_after_a_lost_lease_or_a_stop(client, server):
    _, (lost, stopped) = line_up(client, server, "/held", 2)
    client.transport.abort_request(lost.outgoing.lease)
    assert lost.reply().message == "lease lost"
    client.close()
    assert stopped.reply().message == "the worker stopped while waiting for a connection"
    assert len(server.requests) == 2


def test_a_host_that_closes_every_connection_is_not_waited_for(client, serve):
    together = threading.Barrier(3, timeout=10)

    def play(peer):
        if peer.number > 1:
            together.wait()
        answering(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")(peer)

    server = serve(play)
    assert client.post(server.url).status == 204
    sent = [client.start(server.url) for _ in range(3)]
    assert [one.reply().status for one in sent] == [204] * 3


def test_queue_length_is_limited_by_the_expected_wait(monkeypatch):
    monkeypatch.setattr(connection_queues, "MAX_EXPECTED_QUEUE_WAIT_SECONDS", 0.25)
    waiting = connection_queues.PerHostRequestQueues()
    for _ in range(4):
        waiting.record_request_start("host")
    waiting.record_request_end("host", 0.1)
    for n in range(6):
        assert waiting.is_expected_wait_short("host")
        waiting.enqueue_request("host", n)
    assert not waiting.is_expected_wait_short("host")
