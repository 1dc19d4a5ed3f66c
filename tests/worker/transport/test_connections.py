"""The bytes of a request, connection reuse, concurrency limits and broken connections."""

import threading
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import pytest

from fencepost.models import ErrorClass
from fencepost.worker.transport import pool
from support.transports import (
    OK,
    RULES,
    Client,
    MakeClient,
    Peer,
    PeerServer,
    Serve,
    answering,
    answering_once,
    refusing,
)
from support.waiting import eventually

# request contents


def test_request_has_the_given_path_headers_and_body(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    body = bytes(range(256))
    client.post(f"{server.url}//a/%2e/b?x=1&x=2", headers={"X-Custom": "a  b"}, body=body)
    head, _, sent = server.requests[0].partition(b"\r\n\r\n")
    line, *headers = head.split(b"\r\n")
    assert line == b"POST //a/%2E/b?x=1&x=2 HTTP/1.1"
    assert sent == body
    assert sorted(headers) == sorted(
        [
            f"Host: 127.0.0.1:{server.port}".encode(),
            b"Accept: */*",
            b"Accept-Encoding: identity",
            b"User-Agent: Fencepost/test",
            b"Content-Type: application/json",
            b"X-Custom: a  b",
            b"Content-Length: 256",
        ]
    )


def test_empty_body_is_sent_with_content_length_zero(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    assert client.post(server.url, body=b"").status == 200
    assert b"Content-Length: 0\r\n" in server.requests[0]


def test_a_subscription_can_have_an_accept_header_of_its_own(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    assert client.post(server.url, headers={"accept": "text/plain"}).status == 200
    accepted = [line for line in server.requests[0].lower().split(b"\r\n") if b"accept:" in line]
    assert accepted == [b"accept: text/plain"]


def test_large_body_is_sent_whole_without_an_expect_header(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    body = bytes(range(256)) * (1 << 14)
    assert client.post(server.url, body=body).status == 200
    assert server.requests[0].endswith(body)
    assert b"\r\nexpect:" not in server.requests[0][:1000].lower()


@pytest.mark.bad_input(64, 65, 66, 67)
@pytest.mark.parametrize(
    "headers",
    [{"X-A": "a\nb"}, {"X-A": "ž"}, {"X-A": "a\x00"}, {"X A": "v"}, {"": "v"}, {"user-agent": "2"}],
)
def test_a_header_that_cannot_be_sent_stops_the_request(
    client: Client, serve: Serve, headers: dict[str, str]
) -> None:
    server = serve(answering(OK))
    reply = client.post(server.url, headers=headers)
    assert (reply.status, reply.error) == (None, ErrorClass.INVALID_HEADER)
    assert server.connections == 0


@pytest.mark.parametrize(
    "url",
    [
        "http://127.0.0.2:{port}/",
        "http://[::ffff:127.0.0.2]:{port}/",
        "http://2130706434:{port}/",
        "http://127.2:{port}/",
        "http://127.0.0.1:{port}99999/",
        "http://127.0.0.1 :{port}/",
        "http://me@127.0.0.1:{port}/",
        "ftp://127.0.0.1:{port}/",
        "127.0.0.1:{port}",
        "http:///x",
        "",
    ],
)
def test_invalid_or_forbidden_url_is_rejected_without_connecting(
    make_client: MakeClient, serve: Serve, url: str
) -> None:
    allowed = serve(answering(OK))
    forbidden = serve(answering(OK), address="127.0.0.2", port=allowed.port)
    client = make_client(rules=replace(RULES, allow_networks=(ip_network("127.0.0.1"),)))
    reply = client.post(url.format(port=allowed.port))
    assert (reply.status, reply.error) == (None, ErrorClass.INVALID_URL)
    assert (allowed.connections, forbidden.connections) == (0, 0)


def test_plain_http_is_refused_without_the_setting(make_client: MakeClient, serve: Serve) -> None:
    server = serve(answering(OK))
    reply = make_client(rules=replace(RULES, allow_http=False)).post(server.url)
    assert reply.error is ErrorClass.INVALID_URL
    assert server.connections == 0


def test_proxy_environment_variables_and_netrc_are_ignored(
    client: Client, serve: Serve, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    server, proxy = serve(answering(OK)), serve(answering(OK))
    netrc = tmp_path / ".netrc"
    netrc.write_text("machine 127.0.0.1 login root password hunter2\n")
    netrc.chmod(0o600)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("NETRC", str(netrc))
    for name in ("HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, proxy.url)
    assert client.post(server.url).status == 200
    assert client.post(server.url, headers={"Authorization": "Bearer x"}).status == 200
    assert proxy.connections == 0
    assert b"authorization" not in server.requests[0].lower()
    assert b"Authorization: Bearer x\r\n" in server.requests[1]


@pytest.mark.bad_input(123)
def test_a_cookie_is_never_sent_back(client: Client, serve: Serve) -> None:
    cookie = b"HTTP/1.1 200 OK\r\nSet-Cookie: a=b; Path=/\r\nContent-Length: 0\r\n\r\n"
    server = serve(answering(cookie))
    for _ in range(3):
        assert client.post(server.url).status == 200
    assert all(b"cookie" not in request.lower() for request in server.requests)


# connection reuse


def test_a_clean_connection_is_used_again(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    replies = [client.post(server.url) for _ in range(5)]
    assert server.connections == 1
    assert [reply.detail["reused"] for reply in replies] == [False, True, True, True, True]
    assert {"ip", "dns_ms", "connect_ms", "first_byte_ms"} <= replies[0].detail.keys()
    assert replies[1].detail.keys() == {"ip", "reused", "first_byte_ms"}
    assert all(reply.detail["ip"] == "127.0.0.1" for reply in replies)


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 500 No\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n",
    ],
)
def test_connection_is_reused_after_a_clearly_framed_response(
    client: Client, serve: Serve, answer: bytes
) -> None:
    server = serve(answering(answer))
    for _ in range(3):
        client.post(server.url)
    assert server.connections == 1


@pytest.mark.bad_input(117)
@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 205 Reset\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n",
        b"HTTP/1.1 204 No Content\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\n\r\nok",
        (
            b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"2\r\nok\r\n0\r\n\r\n"
        ),
        b"HTTP/1.1 200 OK\r\nContent-Length: 70000\r\n\r\n" + b"x" * 70000,
    ],
)
def test_connection_is_closed_after_an_ambiguous_or_closing_response(
    client: Client, serve: Serve, answer: bytes
) -> None:
    server = serve(answering(answer))
    for _ in range(2):
        assert client.post(server.url).status in {200, 204, 205}
    assert server.connections == 2


@pytest.mark.bad_input(122)
def test_reset_of_a_reused_connection_fails_only_the_current_request(
    client: Client, serve: Serve
) -> None:
    def play(peer: Peer) -> None:
        peer.read_request()
        peer.send(OK)
        peer.read_request()

    server = serve(play)
    replies = [client.post(server.url) for _ in range(3)]
    assert [reply.status for reply in replies] == [200, None, 200]
    assert replies[1].error is ErrorClass.RESET
    assert len(server.requests) == 3  # one each, and none of them twice


def test_a_connection_that_was_closed_meanwhile_is_not_used(client: Client, serve: Serve) -> None:
    server = serve(answering_once(OK))
    for _ in range(3):
        reply = client.post(server.url)
        assert (reply.status, reply.detail["reused"]) == (200, False)
        eventually(lambda: server.ended == server.connections)
    assert len(server.requests) == 3


@pytest.mark.parametrize(("keep_alive", "connections"), [("timeout=5, max=9", 1), ("timeout=0", 2)])
def test_a_connection_is_kept_for_as_long_as_the_receiver_says(
    client: Client, serve: Serve, keep_alive: str, connections: int
) -> None:
    head = f"HTTP/1.1 200 OK\r\nKeep-Alive: {keep_alive}\r\nContent-Length: 0\r\n\r\n"
    server = serve(answering(head.encode()))
    for _ in range(2):
        assert client.post(server.url).status == 200
    assert server.connections == connections


@pytest.mark.slow
def test_connection_is_not_reused_after_a_timeout(hasty: Client, serve: Serve) -> None:
    def play(peer: Peer) -> None:
        while peer.read_request():
            if peer.number == 1:
                peer.pause(2)
            peer.send(OK)

    server = serve(play)
    assert hasty.post(server.url).error is ErrorClass.TIMEOUT
    reply = hasty.post(server.url)
    assert (reply.status, reply.detail["reused"]) == (200, False)


# limits


def test_no_more_requests_are_in_flight_than_allowed(make_client: MakeClient, serve: Serve) -> None:
    release = threading.Event()

    def play(peer: Peer) -> None:
        while peer.read_request():
            release.wait(10)
            peer.send(OK)

    server = serve(play)
    client = make_client(concurrency=3)
    assert client.transport.capacity == 3
    sent = [client.start(server.url) for _ in range(9)]
    eventually(lambda: len(server.requests) == 3)
    assert server.connections == 3
    release.set()
    assert [one.reply().status for one in sent] == [200] * 9
    assert server.connections == 3


def test_idle_connections_are_limited_across_hosts(
    make_client: MakeClient, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "MAX_IDLE_CONNECTIONS", 2)
    names = {f"host{number}.test": ["127.0.0.1"] for number in range(12)}
    client = make_client(names=names)
    server = serve(answering(OK))
    before = open_descriptors()
    for name in names:
        assert client.post(f"http://{name}:{server.port}/").status == 200
    # Both ends of a connection are in this process, and ours may have a second descriptor, by which
    # it can be cut; the last one's may be closing still.
    eventually(lambda: open_descriptors() - before <= 2 * 3, within=2)


def test_no_descriptor_is_left_open(make_client: MakeClient) -> None:
    plays: list[Callable[[Peer], None]] = [
        answering(OK),
        answering_once(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\ncut"),
        answering_once(b"rubbish\r\n\r\n"),
        answering_once(b"HTTP/1.1 302 Found\r\nLocation: http://[x\r\n\r\n"),
        lambda peer: peer.reset(),
        lambda peer: peer.drip(OK, every=0.1),
    ]
    before = open_descriptors()
    client = make_client(
        deadline=0.2,
        connect=0.2,
        names={"mixed.test": ["127.0.0.1", "127.0.0.2"], "closed.test": ["127.0.0.1"]},
        rules=replace(RULES, allow_networks=(ip_network("127.0.0.1"),)),
    )
    servers = [PeerServer(play) for play in plays]
    urls = [server.url for server in servers]
    gone = PeerServer(answering(OK))
    gone.__exit__()
    urls += [f"http://{host}.test:{gone.port}/" for host in ("mixed", "closed", "none")]
    urls += ["rubbish"]
    with refusing(gone.port, "127.0.0.1", "127.0.0.2"):
        for sent in [client.start(url) for url in urls * 5]:
            sent.reply()
    for server in servers:
        server.__exit__()
    client.close()
    eventually(lambda: open_descriptors() <= before)


def open_descriptors() -> int:
    return len(list(Path("/dev/fd").iterdir()))


# broken connections


@pytest.mark.parametrize("records", range(0, len(OK) - 2, 7))
@pytest.mark.parametrize("ending", ["close", "reset"])
def test_disconnect_within_the_response_head_is_reported_as_a_reset(
    client: Client, serve: Serve, records: int, ending: str
) -> None:
    def play(peer: Peer) -> None:
        peer.read_request()
        peer.send(OK[:records])
        if ending == "reset":
            peer.pause(0.02)  # let the bytes arrive before the RST throws them away
            peer.reset()

    server = serve(play)
    reply = client.post(server.url)
    assert (reply.status, reply.error) == (None, ErrorClass.RESET)
    assert len(server.requests) == 1


def test_reset_during_the_upload_is_reported_as_a_reset(client: Client, serve: Serve) -> None:
    def play(peer: Peer) -> None:
        peer.read_some(1)
        peer.reset()

    reply = client.post(serve(play).url, body=b"x" * (1 << 20))
    assert (reply.status, reply.error) == (None, ErrorClass.RESET)


def test_a_closed_port_is_a_failure_to_connect(client: Client, serve: Serve) -> None:
    server = serve(answering(OK))
    server.__exit__()
    with refusing(server.port, "127.0.0.1"):
        reply = client.post(server.url)
    assert (reply.status, reply.error) == (None, ErrorClass.CONNECT)
    assert reply.message == f"127.0.0.1 port {server.port}: Connection refused"
    assert reply.detail["ip"] == "127.0.0.1"


@pytest.mark.parametrize("host", ["a.test", "localhost"])
def test_tenant_request_reuses_no_address_check_or_operator_connection(make_client, serve, host):
    server = serve(answering(OK))
    client, url = make_client(names={"a.test": ["127.0.0.1"]}), f"http://{host}:{server.port}/"
    for _ in range(2):
        assert client.post(url).status == 200
        refused = client.start(url, is_to_tenant=True).reply()
        assert refused.message == f"{host} is not allowed; use a server with a public address"
        assert "ip" not in refused.detail


def test_network_allowed_for_tenants_is_not_allowed_for_the_operator(make_client, serve):
    rules = replace(RULES, allow_networks=(), tenant_networks=RULES.allow_networks)
    client = make_client(names={"a.test": ["127.0.0.1"]}, rules=rules)
    url = f"http://a.test:{serve(answering(OK)).port}/"
    assert client.start(url, is_to_tenant=True).reply().status == 200
    assert client.post(url).error is ErrorClass.ADDRESS_FORBIDDEN


def test_a_failed_lookup_for_a_tenant_does_not_block_the_operator(make_client, serve):
    names = {"a.test": []}
    client, url = make_client(names=names), f"http://a.test:{serve(answering(OK)).port}/"
    assert client.start(url, is_to_tenant=True).reply().error is ErrorClass.DNS
    names["a.test"] = ["127.0.0.1"]
    assert client.post(url).status == 200
