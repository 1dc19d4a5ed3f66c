"""Behaviour specific to the native transport: its event loop and TLS session resumption."""

import ssl
import threading
import time
import uuid
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace

import pytest

from fencepost.models import AttemptResult, ErrorClass, Lease, OutgoingRequest
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.worker.transport import base, tls
from fencepost.worker.transport.handshake_limit import HandshakeRateLimiter
from fencepost.worker.transport.native import NativeTransport
from fencepost.worker.transport.resolver import DnsResolver
from support.transports import (
    OK,
    RULES,
    Client,
    Peer,
    PeerServer,
    Serve,
    answering,
    answering_once,
    resolving,
    server_context,
    swallowing,
)
from support.waiting import eventually


def made(resolver: DnsResolver, rules: EndpointEgressRules = RULES, **options: object) -> Client:
    chosen: dict[str, object] = {
        "deadline": 10.0,
        "connect": 5.0,
        "concurrency": 8,
        **options,
    }
    return Client(NativeTransport(resolver, rules, **chosen))  # type: ignore[arg-type]


def test_forbidden_address_is_rejected_even_if_the_resolver_allowed_it(serve: Serve) -> None:
    server = serve(answering(OK))
    careless = resolving({"a.test": ["127.0.0.1"]})
    client = made(careless, replace(RULES, allow_networks=(ip_network("127.0.0.2"),)))
    reply = client.post(f"http://a.test:{server.port}/")
    client.close()
    assert (reply.status, reply.error) == (None, ErrorClass.ADDRESS_FORBIDDEN)
    assert reply.message == "127.0.0.1 is a loopback address"
    assert server.connections == 0


def test_a_connection_is_closed_as_soon_as_the_other_side_does(serve: Serve) -> None:
    server = serve(answering_once(OK))
    client = made(resolving({}))
    before = len(list(Path("/dev/fd").iterdir()))
    assert client.post(server.url).status == 200
    eventually(lambda: len(list(Path("/dev/fd").iterdir())) <= before)
    client.close()


def test_all_callbacks_run_on_the_transports_thread(serve: Serve) -> None:
    threads: set[str] = set()

    def done(_: OutgoingRequest, reply: AttemptResult) -> None:
        threads.add(threading.current_thread().name)
        statuses.append(reply.status)

    statuses: list[int | None] = []
    server = serve(answering(OK))
    client = made(resolving({}))
    for number in range(40):
        outgoing = OutgoingRequest(Lease(uuid.uuid4(), "worker", number), server.url, (), b"{}")
        client.transport.send(outgoing, done)
    eventually(lambda: len(statuses) == 40)
    client.close()
    assert set(statuses) == {200}
    assert threads == {"native"}


def test_callback_can_send_another_request(serve: Serve) -> None:
    server = serve(answering(OK))
    client = made(resolving({}), concurrency=1)
    statuses: list[int | None] = []

    def done(outgoing: OutgoingRequest, reply: AttemptResult) -> None:
        statuses.append(reply.status)
        if len(statuses) < 10:
            client.transport.send(outgoing, done)

    client.transport.send(
        OutgoingRequest(Lease(uuid.uuid4(), "worker", 1), server.url, (), b"{}"), done
    )
    eventually(lambda: len(statuses) == 10)
    client.close()
    assert set(statuses) == {200}
    assert server.connections == 1


def test_connection_is_not_reused_after_a_partly_sent_request(serve: Serve) -> None:
    def play(peer: Peer) -> None:
        if peer.number == 1:
            peer.read_some(1000)
            peer.send(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
            peer.pause()
        answering(OK)(peer)

    server = serve(play)
    client = made(resolving({}))
    assert client.post(server.url, body=b"x" * (8 << 20)).status == 413
    reply = client.post(server.url)
    client.close()
    assert (reply.status, reply.detail["reused"]) == (200, False)


def test_a_connection_that_was_closed_before_the_loop_could_see_it_is_not_used(
    serve: Serve,
) -> None:
    server = serve(answering_once(OK))
    client = made(resolving({}), concurrency=1)
    replies: list[AttemptResult] = []

    def done(_: OutgoingRequest, reply: AttemptResult) -> None:
        replies.append(reply)
        eventually(lambda: server.ended == len(replies))  # holds the loop up

    for number in range(4):
        outgoing = OutgoingRequest(Lease(uuid.uuid4(), "worker", number), server.url, (), b"{}")
        client.transport.send(outgoing, done)
    eventually(lambda: len(replies) == 4)
    client.close()
    assert [(reply.status, reply.detail["reused"]) for reply in replies] == [(200, False)] * 4


def test_lost_lease_aborts_a_pending_dns_lookup_or_connect() -> None:
    hangs = threading.Event()

    def hanging() -> list[str]:
        hangs.wait(30)
        return []

    client = made(resolving({"hang.test": hanging}))
    with swallowing(0, "127.0.0.1") as listener:
        port = listener.getsockname()[1]
        sent = [
            client.start(f"http://hang.test:{port}/"),
            client.start(f"http://127.0.0.1:{port}/"),
        ]
        began = time.monotonic()
        for one in sent:
            client.transport.abort_request(one.outgoing.lease)
        assert [one.reply().message for one in sent] == ["lease lost"] * 2
        assert time.monotonic() - began < 2
    hangs.set()
    client.close()


def test_event_loop_logs_and_survives_an_unexpected_exception(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    server = serve(answering(OK))
    client = made(resolving({}))
    monkeypatch.setattr(base, "_PAUSE_AFTER_ERROR_SECONDS", 0.01)
    broken = [True]
    turn = NativeTransport._run_loop_iteration  # noqa: SLF001

    def breaking(transport: NativeTransport) -> None:
        if broken:
            broken.pop()
            raise RuntimeError("of the test")
        turn(transport)

    monkeypatch.setattr(NativeTransport, "_run_loop_iteration", breaking)
    assert client.post(server.url).status == 200
    client.close()
    assert "transport.turn_failed" in caplog.text


def test_a_transport_that_never_sent_closes() -> None:
    client = made(resolving({}))
    client.close()
    client.close()
    with PeerServer(answering(OK)) as server:
        assert client.post(server.url).error is ErrorClass.LOCAL_ERROR


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_operators_tls_session_is_not_resumed_for_a_tenant(serve, authority, trusted, version):
    context = server_context(authority.issue_cert("127.0.0.1"))
    context.maximum_version = version
    server = serve(answering_once(b"HTTP/1.1 204 No\r\nConnection: close\r\n\r\n"), tls=context)
    client = made(
        resolving({}), replace(RULES, tenant_networks=RULES.allow_networks), trust=trusted
    )
    resumed = []
    for is_to_tenant in (False, False, False, True):
        assert client.start(server.url, is_to_tenant=is_to_tenant).reply().status == 204
        resumed.append(context.session_stats()["hits"])
    client.close()
    assert resumed == [0, 1, 2, 2]


def test_tls_session_is_not_resumed_after_its_certificate_expires(
    serve, authority, trusted, monkeypatch
):
    expires = datetime.now(UTC) + timedelta(minutes=10)
    context = server_context(authority.issue_cert("127.0.0.1", not_after=expires))
    server = serve(answering_once(b"HTTP/1.1 204 No\r\nConnection: close\r\n\r\n"), tls=context)
    client, resumed = made(resolving({}), RULES, trust=trusted), []
    for seconds in (-600, -5, 5):
        now = expires.timestamp() + seconds
        monkeypatch.setattr(tls, "time", SimpleNamespace(time=lambda now=now: now))
        assert client.post(server.url).status == 204
        resumed.append(context.session_stats()["hits"])
    client.close()
    assert resumed == [0, 1, 1]


CLOSING = b"HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


def test_a_refused_session_costs_no_attempt_and_is_not_offered_again(serve, authority, trusted):
    def refuse_resumption(connection, _name, _context):
        return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR if connection.session_reused else None

    context = server_context(authority.issue_cert("127.0.0.1"))
    context.sni_callback = refuse_resumption
    server = serve(answering_once(CLOSING % 200), tls=context)
    client = made(resolving({}), trust=trusted)
    statuses = [client.post(server.url).status for _ in range(5)]
    client.close()
    assert statuses == [200] * 5
    assert (len(server.requests), server.connections) == (5, 6)


@pytest.mark.parametrize("failure", [CLOSING % 403, b""])
def test_tls_session_is_not_resumed_after_a_failed_request(serve, authority, trusted, failure):
    def play(peer):
        answering_once(failure if peer.number == 2 else CLOSING % 200)(peer)

    context = server_context(authority.issue_cert("127.0.0.1"))
    server = serve(play, tls=context)
    client = made(resolving({}), trust=trusted)
    resumed = []
    for _ in range(4):
        client.post(server.url)
        resumed.append(context.session_stats()["hits"])
    client.close()
    assert resumed == [0, 1, 1, 2]


def test_handshake_duration_is_reported_to_the_rate_limiter(serve, valid, trusted, monkeypatch):
    client = made(resolving({}), trust=trusted)
    noted = []
    monkeypatch.setattr(
        HandshakeRateLimiter, "record_handshake_duration", lambda _, seconds: noted.append(seconds)
    )
    server = serve(answering(OK), tls=valid)
    replies = [client.post(server.url) for _ in range(2)]
    client.close()
    (seconds,) = noted
    assert 0 < seconds * 1000 <= replies[0].detail["tls_ms"] + 0.1
