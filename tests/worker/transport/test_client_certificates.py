"""A request shows its own client certificate and trusts its own authority, and never another's."""

import ssl
import subprocess
import threading
import uuid

import certifi
import pytest
import trustme

from fencepost.deliveries import customer_wording
from fencepost.errors import InvalidInputError
from fencepost.models import ErrorClass, Lease, OutgoingRequest
from fencepost.subscriptions.credentials import parse_client_certificate
from fencepost.worker.transport import base, tls
from support.sending import demanding, pem
from support.transports import Sent, server_context

VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])


def post(client, url, certificate=None, body=b"{}", authority=None):
    lease = Lease(uuid.uuid4(), "w", 1)
    sent = Sent(OutgoingRequest(lease, url, (), body, certificate=certificate, authority=authority))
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


@VERSIONS
def test_custom_ca_is_trusted_only_by_the_request_that_sets_it(
    make_client, serve, valid, trusted, version
):
    private = trustme.CA()
    context = server_context(private.issue_cert("127.0.0.1"))
    context.maximum_version = version
    theirs = serve(naming("Keep-Alive: timeout=20\r\n"), tls=context)
    public, client = serve(naming(), tls=valid), make_client(trust=trusted)
    own, other = (each.cert_pem.bytes().decode() for each in (private, trustme.CA()))
    tried = [(public, None), (theirs, own), (theirs, None), (theirs, other), (theirs, own)]
    tried += [(public, own), (public, None)]
    statuses = [post(client, server.url, authority=pem).status for server, pem in tried]
    assert statuses == [200, 200, None, None, 200, None, 200]


def test_a_self_signed_certificate_and_a_port_without_tls_are_told_apart(client, serve, tmp_path):
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    make = (
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run([*make.split(), "-keyout", key, "-out", certificate], check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    own = serve(naming(), tls=context)
    assert "is self-signed" in customer_wording.suggest_fix_for_failure(
        None, ErrorClass.TLS, post(client, own.url).message
    )
    assert post(client, own.url, authority=certificate.read_text()).status == 200

    def plain_http(peer):
        peer.send(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        peer.read_request()

    reply = post(client, serve(plain_http).url.replace("http:", "https:"))
    assert "plain HTTP" in customer_wording.suggest_fix_for_failure(
        None, reply.error, reply.detail["summary"]
    )


@pytest.fixture
def may_load(monkeypatch):
    """Client certificates load only once this event is set."""
    event = threading.Event()
    load = tls.create_tls_context

    def slowly(*args, **options):
        event.wait(30)
        return load(*args, **options)

    monkeypatch.setattr(tls, "create_tls_context", slowly)
    yield event
    event.set()


def test_others_do_not_wait_while_a_certificate_loads(
    make_client, serve, authority, trusted, valid, may_load
):
    client = make_client(trust=trusted)
    url = serve(naming(), tls=demanding(authority)).url
    waiting = client.start(url, certificate=pem(authority.issue_cert("a.test")))
    assert client.post(serve(naming(), tls=valid).url).status == 200
    assert not waiting.is_done
    may_load.set()
    assert waiting.reply().body == b"a.test"


def test_timeout_while_loading_a_certificate_is_a_local_error(
    make_client, serve, authority, trusted, may_load, monkeypatch
):
    client = make_client(trust=trusted)
    server = serve(naming(), tls=demanding(authority))
    certificate = pem(authority.issue_cert("a.test"))
    with monkeypatch.context() as patched:
        patched.setattr(base, "_TLS_LOAD_TIMEOUT_SECONDS", 0.05)
        assert post(client, server.url, certificate).error is ErrorClass.LOCAL_ERROR
    may_load.set()
    assert post(client, server.url, certificate).status == 200
    assert len(server.requests) == 1


def test_client_certificate_does_not_change_the_trusted_cas(client, serve, monkeypatch, tmp_path):
    authorities = {name: trustme.CA() for name in ("directory", "file", "certifi", "nowhere")}
    for name, authority in authorities.items():
        authority.cert_pem.write_to_path(tmp_path / name)
    ask = ["openssl", "x509", "-hash", "-noout", "-in", tmp_path / "directory"]
    hashed = subprocess.check_output(ask, text=True).strip()
    (tmp_path / f"{hashed}.0").symlink_to("directory")
    authorities["directory"].cert_pem.write_to_path(tmp_path / "file", append=True)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "file"))
    monkeypatch.setattr(certifi, "where", lambda: str(tmp_path / "certifi"))
    certificate = pem(trustme.CA().issue_cert("a.test"))
    servers = [
        serve(naming(), tls=server_context(each.issue_cert("127.0.0.1")))
        for each in authorities.values()
    ]
    assert [post(client, each.url, certificate).status for each in servers] == [200, 200, 200, None]
    parsed = tls.create_tls_context(
        None, tls.TlsContextSettings(certificate), legacy_ciphers=False
    ).get_ca_certs()
    assert len(parsed) == 2  # the directory's is read only when it is needed


def test_silent_close_suggests_the_client_certificate_only_if_configured(
    make_client, serve, authority, trusted, valid
):
    client = make_client(trust=trusted)
    url = serve(lambda peer: peer.close(), tls=valid).url
    reply = post(client, url, pem(authority.issue_cert("a.test")))
    assert "client certificate" in customer_wording.suggest_fix_for_failure(
        None, reply.error, reply.detail["summary"]
    )
    assert "certificate" not in post(client, url).message


def issued_by_openssl(authority, folder, *options):
    authority.cert_pem.write_to_path(folder / "ca.pem")
    authority.private_key_pem.write_to_path(folder / "ca.pem", append=True)
    make = "openssl req -CA ca.pem -nodes -keyout - -subj /CN=a -addext subjectAltName=DNS:a.test"
    return {
        "certificate": subprocess.check_output([*make.split(), *options], cwd=folder, text=True)
    }


@pytest.mark.programs
def test_validation_accepts_only_certificates_that_tls_can_use(
    make_client, serve, authority, trusted, tmp_path
):
    saved = parse_client_certificate(issued_by_openssl(authority, tmp_path, "-newkey", "rsa-pss"))
    url = serve(naming(), tls=demanding(authority)).url
    assert post(make_client(trust=trusted), url, (saved.certificate, saved.key)).body == b"a.test"
    with pytest.raises(InvalidInputError, match="TLS cannot use it"):
        parse_client_certificate(
            issued_by_openssl(
                authority, tmp_path, "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-192"
            )
        )
