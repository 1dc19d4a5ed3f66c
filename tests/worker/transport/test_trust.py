"""Every TLS client of ours accepts the same certificates."""

import socket
import ssl
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.message import EmailMessage

import certifi
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from fencepost import trust
from fencepost.access import oidc
from fencepost.client import Fencepost
from fencepost.errors import FencepostError
from fencepost.worker.jobs import smtp
from fencepost.worker.transport import tls
from fencepost.worker.transport.forwarding import send_once_to_any_address
from fencepost.worker.transport.resolver import DnsResolver
from support.transports import RULES, TRANSPORTS, Client
from support.waiting import eventually

PAST = datetime(2020, 1, 1, tzinfo=UTC)
CLIENTS = [*TRANSPORTS, "listen", "mail", "api", "single sign-on"]


def plain_authority(folder, dns_name):
    """Make a CA with minimal extensions, as old guides do, and a server context signed by it."""
    keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(2)]
    names = [
        x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        for name in ("Private CA", "receiver.test")
    ]
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    host = x509.SubjectAlternativeName([x509.DNSName(dns_name)])
    extensions: list[x509.ExtensionType] = [constraints, host]
    for key, name, extension, file in zip(keys, names, extensions, ("ca", "leaf"), strict=True):
        certificate = (
            x509.CertificateBuilder()
            .issuer_name(names[0])
            .subject_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(PAST)
            .not_valid_after(PAST + timedelta(days=36_500))
            .add_extension(extension, critical=False)
            .sign(keys[0], hashes.SHA256())
        )
        (folder / f"{file}.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    unencrypted = keys[1].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "leaf.key").write_bytes(unencrypted)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "leaf.pem", folder / "leaf.key")
    return folder / "ca.pem", context


@pytest.fixture
def accepts(serve, settings, tmp_path, monkeypatch):
    """Return whether a client talks to a host that has a home-made certificate for a name."""
    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: look_up("127.0.0.1", *a, **k))
    monkeypatch.setattr(tls, "_cached_tls_context", tls.create_tls_context)
    monkeypatch.setenv("no_proxy", "*")
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)

    def connect(kind, url):
        match kind:
            case "listen":
                send_once_to_any_address(url, {}, b"", deadline=10)
            case "mail":
                smtp.send_email(url.replace("https", "smtps"), EmailMessage(), domain="shop.test")
            case "api":
                with Fencepost(url, "fp_a", retries=0) as client:
                    client.listen()
            case "single sign-on":
                oidc.begin_login(replace(settings(), oidc_issuer=url), "https://a.test/")
            case _:
                client = Client(TRANSPORTS[kind](DnsResolver(RULES), RULES, 10, 10, 1))
                client.post(url)
                client.close()

    def attempt(kind, host, name, *, variable="SSL_CERT_FILE"):
        def play(peer):
            if kind == "mail":
                peer.send(b"220 ready\r\n")
            heard.append(peer.read_some(4096))

        heard = []
        authority, context = plain_authority(tmp_path, name)
        monkeypatch.setenv(variable, str(authority))
        server = serve(play, tls=context)
        with suppress(FencepostError, OSError):  # the server hangs up
            connect(kind, f"https://{host}:{server.port}")
        eventually(lambda: server.ended)
        return any(heard)

    return attempt


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.parametrize(
    ("host", "name", "is_accepted"),
    [
        ("receiver.test", "receiver.test", True),
        ("receiver.test", "other.test", False),
        ("my_app.hooks.test", "*.hooks.test", True),
        ("my_app.hooks.test", "*.other.test", False),
    ],
)
def test_a_home_made_authority_is_accepted_and_the_name_is_checked(
    accepts, kind, host, name, is_accepted
):
    assert accepts(kind, host, name) is is_accepted


@pytest.mark.parametrize("kind", CLIENTS)
def test_unknown_ca_is_rejected_for_a_host_with_an_underscore(accepts, kind):
    assert not accepts(kind, "my_app.hooks.test", "*.hooks.test", variable="UNUSED")


@pytest.mark.parametrize("kind", ["api", "single sign-on"])
def test_requests_ca_bundle_works_for_a_host_with_an_underscore(accepts, kind):
    assert accepts(kind, "my_app.hooks.test", "*.hooks.test", variable="REQUESTS_CA_BUNDLE")


NAMES = [
    *("a-b.c-d.test", "A-B.C-D.TEST", "*.c-d.test", "*.C-D.test", "c-d.test", "*.test", "*"),
    *("*.*.test", "a*.c-d.test", "a-b.*.test", "*.a-b.c-d.test", "x.c-d.test", "a-b.c-d.test.x"),
]


@pytest.mark.slow
@pytest.mark.parametrize("host", ["a-b.c-d.test", "c-d.test", "x.a-b.c-d.test"])
def test_underscore_in_a_host_name_matches_like_a_hyphen_in_openssl(
    accepts, host, monkeypatch, trusted
):
    monkeypatch.setattr(certifi, "where", lambda: str(trusted))  # quicker to load
    by_openssl = [name for name in NAMES if accepts("native", host, name)]
    with_underscore = host.replace("-", "_")
    by_us = [name for name in NAMES if accepts("native", with_underscore, name.replace("-", "_"))]
    assert by_us == by_openssl != []


def test_the_common_name_counts_only_without_other_names():
    certificate = {"subject": ((("commonName", "my_app.test"),),)}
    assert trust.certificate_matches_host(certificate, "my_app.test")
    certificate["subjectAltName"] = (("DNS", "other.test"),)
    assert not trust.certificate_matches_host(certificate, "my_app.test")
