"""One set of TLS rules for deliveries, mail, single sign-on and the API's client.

Python's defaults differ between its versions and builds, so every option is set explicitly.
"""

import ssl
from typing import Any, Final

import certifi

_FORWARD_SECRECY_CIPHERS: Final = (
    "ECDHE+AESGCM:ECDHE+CHACHA20:DHE+AESGCM:DHE+CHACHA20:ECDHE+AES:DHE+AES"
)
_RSA_KEY_EXCHANGE_CIPHERS: Final = "kRSA+AESGCM:kRSA+AES"
_EXCLUDED_CIPHERS: Final = "!aNULL:!aDSS:!AESCCM8"


def default_tls_context(host: str) -> ssl.SSLContext:
    """Create a TLS context that trusts the default CAs, for a server that the operator chose."""
    context = tls_context_without_cas(has_underscore="_" in host)
    load_default_ca_certs(context)
    return context


def tls_context_without_cas(*, has_underscore: bool, legacy_ciphers: bool = True) -> ssl.SSLContext:
    """Create a TLS context that verifies certificates as curl does, and trusts no CA yet.

    Args:
        has_underscore: whether the server's host name contains an underscore.
        legacy_ciphers: whether to offer RSA key exchange last. It has no forward secrecy.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    ciphers = _FORWARD_SECRECY_CIPHERS
    if legacy_ciphers:
        ciphers += f":{_RSA_KEY_EXCHANGE_CIPHERS}"
    context.set_ciphers(f"@SECLEVEL=2:{ciphers}:{_EXCLUDED_CIPHERS}")
    # Leave VERIFY_X509_STRICT off, because it rejects most self-made CA certificates.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    if has_underscore:
        context.check_hostname = False
        context.sslsocket_class = _HostnameCheckingSocket
    return context


def load_default_ca_certs(context: ssl.SSLContext) -> None:
    """Trust certifi's CAs, and also the system's CAs or those in ``SSL_CERT_FILE``."""
    context.load_default_certs()
    context.load_verify_locations(certifi.where())


class _HostnameCheckingSocket(ssl.SSLSocket):
    """Checks the server's name itself, because OpenSSL lets no wildcard match an underscore."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002
        super().do_handshake(block)
        host = self.server_hostname or ""
        if not certificate_matches_host(self.getpeercert() or {}, host):
            reason = f"Hostname mismatch, certificate is not valid for '{host}'."
            error = ssl.SSLCertVerificationError(1, f"[SSL: CERTIFICATE_VERIFY_FAILED] {reason}")
            error.verify_message = reason
            raise error


def certificate_matches_host(certificate: dict[str, Any], host: str) -> bool:
    """Return whether a certificate names a host. A wildcard stands for the whole first label."""
    names = [name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS"]
    if not names:
        subject = [pair for part in certificate.get("subject", ()) for pair in part]
        names = [name for kind, name in subject if kind == "commonName"]
    accepted = {host.lower()}
    parent = host.lower().partition(".")[2]
    if "." in parent:  # never accept a wildcard such as *.com
        accepted.add(f"*.{parent}")
    return any(name.isascii() and name.lower() in accepted for name in names)
