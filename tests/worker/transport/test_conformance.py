"""Both transports and ``fencepost listen`` send the same requests and read responses alike."""

import gzip
import ssl
from dataclasses import replace
from ipaddress import ip_network
from uuid import uuid4

import pytest
import trustme

from fencepost.client import Fencepost
from fencepost.models import ErrorClass, Lease
from fencepost.worker.transport import tls
from fencepost.worker.transport.call import RequestKeepingLongResponse
from fencepost.worker.transport.forwarding import send_once_to_any_address
from support.ports import free_port
from support.sending import demanding, pem
from support.transports import (
    OK,
    RULES,
    TRANSPORTS,
    Sent,
    answering,
    answering_once,
    resolving,
    server_context,
)

LOOPBACK = replace(RULES, allow_networks=(ip_network("127.0.0.0/8"), ip_network("::1")))
HEADERS = {"User-Agent": "Fencepost/test", "Content-Type": "text/plain", "X-Empty": ""}
PACKED = gzip.compress(b"ok", mtime=0)


def through(name):
    def post(url, headers=HEADERS, deadline=10, certificate=None):
        if name == "listen":
            return send_once_to_any_address(url, headers, b"body", deadline=deadline)
        transport = TRANSPORTS[name](resolving({}, LOOPBACK), LOOPBACK, deadline, deadline, 1)
        pairs = tuple(headers.items())
        sent = Sent(
            RequestKeepingLongResponse(
                Lease(uuid4(), "w", 1), url, pairs, b"body", certificate=certificate
            )
        )
        transport.send(sent.outgoing, sent.done)
        try:
            return sent.reply()
        finally:
            transport.close(wait=0)

    return post


@pytest.fixture(params=[*TRANSPORTS, "listen"])
def post(request):
    return through(request.param)


@pytest.fixture
def system_trusts(trusted, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted))
    monkeypatch.setattr(tls, "_cached_tls_context", tls.create_tls_context)


def test_request_has_exactly_the_expected_target_headers_and_body(post, serve, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_port()}")
    server = serve(answering(OK))
    assert post(f"{server.url}/a/%7Eb%2F?c=%41+d").status == 200
    head, _, body = server.requests[0].decode().partition("\r\n\r\n")
    first, *lines = head.split("\r\n")
    assert (first, body) == ("POST /a/%7Eb%2F?c=%41+d HTTP/1.1", "body")
    assert sorted(line.strip() for line in lines) == [
        "Accept-Encoding: identity",
        "Accept: */*",
        "Content-Length: 4",
        "Content-Type: text/plain",
        f"Host: 127.0.0.1:{server.port}",
        "User-Agent: Fencepost/test",
        "X-Empty:",
    ]


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_localhost_subdomains_resolve_to_loopback(post, serve, address):
    server = serve(answering(OK), address=address)
    assert post(f"http://shop.localhost:{server.port}").status == 200
    assert f"Host: shop.localhost:{server.port}\r\n".encode() in server.requests[0]


def test_a_host_header_replaces_that_of_the_url(post, serve):
    server = serve(answering(OK))
    assert post(server.url, {"host": "shop.test"}).status == 200
    assert server.requests[0].lower().count(b"host: ") == 1
    assert b": shop.test\r\n" in server.requests[0]


def test_every_transport_parses_responses_identically(post, serve):
    cases = [
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK, 200, None, b"ok"),
        (b"HTTP/1.0 202 \r\n\r\nuntil the end", 202, None, b"until the end"),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
            200,
            None,
            b"ok",
        ),
        (b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + PACKED, 200, None, PACKED),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut", 200, None, b"cut"),
        (b"HTTP/1.1 200 OK\r\n\r\n" + bytes(70_000), 200, None, bytes(65_536)),
        (b"HTTP/1.1 307 \r\nLocation: /b\r\nContent-Length: 0\r\n\r\n", 307, None, b""),
        (b"SSH-2.0\r\n", None, ErrorClass.BAD_RESPONSE, b""),
        (b"", None, ErrorClass.RESET, b""),
    ]
    server = serve(lambda peer: answering_once(cases[peer.number - 1][0])(peer))
    for raw, *expected in cases:
        reply = post(server.url)
        assert [reply.status, reply.error, reply.body] == expected, raw[:60]


def test_every_transport_reports_connect_failures_and_timeouts(post, serve):
    assert post(f"http://127.0.0.1:{free_port()}").error is ErrorClass.CONNECT
    trickling = serve(lambda peer: peer.drip(b"HTTP/1.1 200 OK\r\nA: " + b"a" * 1000))
    assert post(trickling.url, deadline=0.3).error is ErrorClass.TIMEOUT


@pytest.mark.usefixtures("system_trusts")
def test_the_authorities_of_the_system_are_trusted_and_no_others(post, serve, authority, valid):
    assert post(serve(answering(OK), tls=valid).url).status == 200
    for wrong in (authority.issue_cert("other.test"), trustme.CA().issue_cert("127.0.0.1")):
        reply = post(serve(answering(OK), tls=server_context(wrong)).url)
        assert reply.error is ErrorClass.TLS
        assert reply.message.startswith("the certificate is not valid")


@pytest.mark.usefixtures("system_trusts")
@pytest.mark.parametrize("name", TRANSPORTS)
def test_a_client_certificate_is_shown_after_the_handshake(name, serve, authority):
    def asks_for_this_path(peer):
        peer.read_request()
        peer.ask_for_certificate()
        peer.send(OK)

    context = demanding(authority)
    context.minimum_version, context.post_handshake_auth = ssl.TLSVersion.TLSv1_3, True
    url = serve(asks_for_this_path, tls=context).url
    assert through(name)(url, certificate=pem(authority.issue_cert("a.test"))).status == 200
    assert "requires a client certificate" in through(name)(url).message


def test_listen_can_skip_tls_verification_and_use_url_credentials(serve, valid):
    server = serve(answering(OK), tls=valid)
    url = server.url.replace("//", "//a%40b:c@") + "/café au lait#top"
    assert send_once_to_any_address(url, {}, b"", deadline=10, verify=False).status == 200
    assert server.requests[0].startswith(b"POST /caf%C3%A9%20au%20lait HTTP")
    assert b"Authorization: Basic YUBiOmM=\r\n" in server.requests[0]


@pytest.mark.usefixtures("system_trusts")
def test_listen_trusts_the_system_cas_for_the_dashboard(serve, valid, monkeypatch):
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    server = serve(answering(OK.replace(b"ok", b"{}")), tls=valid)
    with Fencepost(server.url, "fp_a", retries=0) as client:
        assert client.listen() == {}
