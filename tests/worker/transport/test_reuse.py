"""A connection is reused only while it is young and clean, and leaves nothing behind."""

import select
import ssl
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from fencepost.models import ErrorClass
from fencepost.worker.transport import call
from support.transports import OK, Client, MakeClient, Peer, Serve, answering, answering_once
from support.waiting import eventually


@pytest.mark.parametrize("body", [b"", b"{}"])
@pytest.mark.parametrize("is_tls", [False, True])
def test_a_request_is_not_resent_when_its_reused_connection_dies(
    make_client: MakeClient,
    serve: Serve,
    trusted: Path,
    valid: ssl.SSLContext,
    body: bytes,
    *,
    is_tls: bool,
) -> None:
    def play(peer: Peer) -> None:
        answering_once(OK)(peer)
        peer.read_request()

    client, server = make_client(trust=trusted), serve(play, tls=valid if is_tls else None)
    assert [client.post(server.url, body=body).error for _ in range(2)] == [None, ErrorClass.RESET]
    assert (len(server.requests), server.connections) == (2, 1)


@pytest.mark.parametrize("make_client", ["requests"], indirect=True)
def test_connection_closed_unnoticed_by_the_pool_is_reopened_without_error(
    client: Client, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    blind = SimpleNamespace(register=lambda *_: None, poll=lambda _: [])
    monkeypatch.setattr(call, "select", SimpleNamespace(poll=lambda: blind, POLLIN=select.POLLIN))
    monkeypatch.setattr(call.HttpExchange, "allows_connection_reuse", lambda _: True)
    watch = client.transport.set_socket_events
    monkeypatch.setattr(
        client.transport,
        "set_socket_events",
        lambda each, events: watch(each, events if each.call else 0),
    )

    def play(peer: Peer) -> None:
        answering_once(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")(peer)
        peer.close()
        closed.append(peer.number)

    closed: list[int] = []
    server = serve(play)
    assert client.post(server.url).status == 204
    eventually(lambda: closed)
    assert client.post(server.url).status == 204
    assert (len(server.requests), server.connections) == (2, 2)


@pytest.mark.slow
def test_an_idle_connection_is_closed_in_time(client: Client, serve: Serve) -> None:
    server = serve(answering(b"HTTP/1.1 204 No Content\r\nKeep-Alive: timeout=1\r\n\r\n"))
    began = time.monotonic()
    assert client.post(server.url).status == 204
    eventually(lambda: server.ended == 1, within=5)
    assert time.monotonic() - began >= 0.5


def test_dns_change_takes_effect_after_the_maximum_connection_age(
    make_client: MakeClient, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call, "MAX_CONNECTION_AGE_SECONDS", 0.3)
    old = serve(answering(OK))
    new = serve(answering(OK), address="127.0.0.2", port=old.port)
    answers = [["127.0.0.2"], ["127.0.0.1"]]
    client = make_client(names={"moved.test": answers.pop})
    eventually(lambda: client.post(f"http://moved.test:{old.port}/").detail["ip"] == "127.0.0.2")
    assert (old.connections, len(new.requests)) == (1, 1)


def test_nothing_of_a_request_carries_over_to_the_next(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    client.post(f"{server.url}/first?a", headers={"X-First": "1"}, body=b"first\0")
    assert client.post(f"{server.url}//a:b/", body=b"").detail["reused"]
    assert server.requests[1].startswith(b"POST //a:b/ HTTP/1.1\r\n")
    assert b"first" not in server.requests[1].lower()


@pytest.mark.parametrize("size", [2, 20_000])
@pytest.mark.parametrize("own_record", [False, True])
def test_stray_bytes_within_tls_are_not_the_next_answer(
    make_client: MakeClient,
    serve: Serve,
    trusted: Path,
    valid: ssl.SSLContext,
    size: int,
    *,
    own_record: bool,
) -> None:
    def play(peer: Peer) -> None:
        body, stray = b"x" * size, b"HTTP/1.1 500 Injected\r\nContent-Length: 0\r\n\r\n"
        while peer.read_request():
            peer.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
            peer.pause(0.02)
            try:
                for record in [body, stray] if own_record else [body + stray]:
                    peer.send(record)
                peer.pause(0.1)  # Nagle's algorithm may hold the last record back
            finally:
                answered.append(1)

    answered: list[int] = []
    client, server = make_client(trust=trusted), serve(play, tls=valid)
    assert client.post(server.url).status == 200
    eventually(lambda: answered)
    assert client.post(server.url).status == 200


@pytest.mark.parametrize("framing", [b"", b"Content-Length: 2\r\n"])
def test_a_closed_tls_connection_leaves_no_descriptor(
    make_client: MakeClient, serve: Serve, trusted: Path, valid: ssl.SSLContext, framing: bytes
) -> None:
    answer = b"HTTP/1.1 200 OK\r\nConnection: close\r\n" + framing + b"\r\nok"
    server = serve((answering if framing else answering_once)(answer), tls=valid)
    client = make_client(trust=trusted)
    before = len(list(Path("/dev/fd").iterdir()))
    for _ in range(5):
        reply = client.post(server.url)
        assert (reply.status, reply.body, reply.message) == (200, b"ok", None)
    eventually(lambda: len(list(Path("/dev/fd").iterdir())) <= before, within=5)


@pytest.mark.parametrize("ending", [Peer.pause, Peer.reset])
def test_the_first_failure_drops_the_hosts_idle_connections(client, serve, ending):
    all_open = threading.Barrier(4)

    def play(peer):
        peer.read_request()
        if peer.number <= 4:
            all_open.wait(10)
        peer.send(b"HTTP/1.1 204 No Content\r\nKeep-Alive: timeout=50\r\n\r\n")
        peer.read_request()
        ending(peer)

    url = serve(play).url
    assert [sent.reply().status for sent in [client.start(url) for _ in range(4)]] == [204] * 4
    assert client.start(url, deadline=0.2).reply().status is None
    reply = client.post(url)
    assert (reply.status, reply.detail["reused"]) == (204, False)
