"""A request shows its own client certificate, and never another's."""

from __future__ import annotations

import ssl
import uuid

import pytest
import trustme

from fencepost.models import ErrorClass, Lease, Outgoing
from support.sending import demanding, pem
from support.transports import Sent

VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])


def post(client, url, certificate=None, body=b"{}"):
    sent = Sent(Outgoing(Lease(uuid.uuid4(), "w", 1), url, (), body, certificate=certificate))
    client.transport.send(sent.outgoing, sent.done)
    return sent.reply()


def naming(headers=""):
    """Answer with the name in the client's certificate."""

    def play(peer):
        while peer.read_request():
            shown = peer.certificate()
            name = shown["subjectAltName"][0][1] if shown else "nobody"
            head = f"HTTP/1.1 200 OK\r\n{headers}Content-Length: {len(name)}\r\n\r\n"
            peer.send(f"{head}{name}".encode())

    return play


@VERSIONS
@pytest.mark.parametrize(
    ("headers", "connections"), [("Keep-Alive: timeout=20\r\n", 3), ("Connection: close\r\n", 6)]
)
def test_no_connection_or_session_is_shared_between_identities(
    make_client, serve, authority, trusted, version, headers, connections
):
    context = demanding(authority)
    context.verify_mode, context.maximum_version = ssl.CERT_OPTIONAL, version
    server, client = serve(naming(headers), tls=context), make_client(trust=trusted)
    with_intermediate = pem(authority.create_child_ca().issue_cert("b.test"))
    certificates = [pem(authority.issue_cert("a.test")), None, with_intermediate] * 2
    names = [post(client, server.url, one).body for one in certificates]
    assert (names, server.connections) == ([b"a.test", b"nobody", b"b.test"] * 2, connections)


@VERSIONS
@pytest.mark.parametrize("size", [2, 250_000])
def test_a_missing_or_rejected_certificate_is_named(
    make_client, serve, authority, trusted, version, size
):
    context = demanding(authority)
    context.maximum_version = version
    server, client = serve(naming(), tls=context), make_client(trust=trusted)
    missing = post(client, server.url, body=bytes(size))
    foreign = post(client, server.url, pem(trustme.CA().issue_cert("a.test")), bytes(size))
    assert missing.error is foreign.error is ErrorClass.TLS, (missing, foreign)
    assert "a client certificate" in missing.message
    assert foreign.message.endswith(
        ("rejected the client certificate: unknown ca", "may require another client certificate")
    )
