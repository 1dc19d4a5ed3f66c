"""The TLS contexts of requests: whom they trust, and which client certificate they show."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, lru_cache, partial
from pathlib import Path

import certifi

from fencepost.models import Outgoing
from fencepost.worker.transport import errors


class Contexts:
    """Loads the authorities once, and remembers the contexts of endpoints that have their own."""

    def __init__(self, trust: Path | None) -> None:
        self.usual = _shared_context(trust)
        self._own = lru_cache(maxsize=256)(partial(tls_context, trust))

    def of(self, request: Outgoing) -> ssl.SSLContext:
        """Return the context for a request's client certificate and authority."""
        own = request.certificate, request.authority
        return self._own(*own) if any(own) else self.usual


def tls_context(
    trust: Path | None, certificate: tuple[str, str] | None = None, authority: str | None = None
) -> ssl.SSLContext:
    """Create a context that trusts the system's and certifi's authorities, or the given one."""
    context = ssl.create_default_context(cafile=None if authority else trust, cadata=authority)
    if certificate:
        with _piped(certificate[0]) as chain, _piped(certificate[1]) as key:
            context.load_cert_chain(chain, key, password="")  # never prompt
    if trust is None and authority is None:
        context.load_verify_locations(certifi.where())
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.post_handshake_auth = True  # how TLS 1.3 servers ask for a certificate for one path
    context.set_alpn_protocols(["http/1.1"])
    # Verify as curl and browsers do. Python's defaults for both flags changed in 3.13.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


_shared_context = cache(tls_context)


@contextmanager
def _piped(text: str) -> Iterator[str]:
    """Yield a path from which the text can be read once: ``ssl`` takes keys only from files."""
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        with os.fdopen(writer, "wb", buffering=0) as pipe:
            os.set_blocking(writer, False)
            if pipe.write(text.encode()) != len(text):
                raise errors.LocalFaultError("the client certificate does not fit into a pipe")
        yield f"/dev/fd/{reader}"
