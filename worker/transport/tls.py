"""TLS contexts for requests: which CAs they trust, and which client certificate they present."""

import os
import ssl
import time
from collections.abc import Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, cast

import certifi

from fencepost import trust
from fencepost.caches import put_with_eviction
from fencepost.trust.pem import (
    PEM_BLOCK_PATTERN,
    load_client_certificate,
    text_as_readable_pipe_path,
)
from fencepost.worker.transport import errors

MAX_CACHED_CONTEXTS: Final = 256
_MAX_CACHED_SESSIONS: Final = 1000
# How long a TLS session may be resumed. The time ends earlier if the server's certificate expires,
# because resuming a session does not verify the certificate again.
_SESSION_CACHE_SECONDS: Final = 3600


class TlsContextSettings(NamedTuple):
    """The settings for which an endpoint needs its own TLS context."""

    certificate: tuple[str, str] | None = None
    authority: str | None = None
    has_underscore: bool = False


class TlsContextWithSessions:
    """An ``SSLContext``, and for each host the session that it can resume."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.wrap_socket = context.wrap_socket
        self._sessions: dict[Hashable, tuple[ssl.SSLSession | None, float]] = {}

    def session_to_resume(self, host: Hashable) -> ssl.SSLSession | None:
        """Return the TLS session to resume with a host, or None for a full handshake."""
        session, until = self._sessions.get(host, (None, 0))
        return session if time.time() < until else None

    def remember_socket_session(self, host: Hashable, socket: ssl.SSLSocket) -> None:
        """Remember a connection's session, unless the host has recently failed to resume one."""
        previous, until = self._sessions.get(host, (None, 0))
        if previous is None and time.time() < until:
            return
        if (session := socket.session) and (certificate := socket.getpeercert()):
            expires = ssl.cert_time_to_seconds(cast("str", certificate["notAfter"]))
            self._set_session_cache_entry(
                host, session, min(expires, time.time() + _SESSION_CACHE_SECONDS)
            )

    def forget_session(self, host: Hashable) -> None:
        """Forget a host's TLS session, so that the next connection does a full handshake."""
        if self.session_to_resume(host):
            del self._sessions[host]

    def suspend_session_resumption(self, host: Hashable) -> None:
        """Do not resume TLS sessions with a host for an hour."""
        self._set_session_cache_entry(host, None, time.time() + _SESSION_CACHE_SECONDS)

    def _set_session_cache_entry(
        self, host: Hashable, session: ssl.SSLSession | None, until: float
    ) -> None:
        put_with_eviction(self._sessions, host, (session, until), limit=_MAX_CACHED_SESSIONS)


class TlsContextCache:
    """Caches TLS contexts. Custom ones are loaded in a thread, because that can take 100 ms."""

    def __init__(self, ca_file: Path | None, *, legacy_ciphers: bool) -> None:
        self._ca_file = ca_file
        self._legacy_ciphers = legacy_ciphers
        self._default_context = TlsContextWithSessions(
            _cached_tls_context(ca_file, TlsContextSettings(), legacy_ciphers=legacy_ciphers)
        )
        # Least recently used first.
        self._custom_contexts: dict[TlsContextSettings, Future[TlsContextWithSessions]] = {}
        self._loader = ThreadPoolExecutor(1, "certificates")

    def get(
        self, settings: TlsContextSettings
    ) -> TlsContextWithSessions | Future[TlsContextWithSessions]:
        """Return the TLS context for these settings, or a future while it is being loaded."""
        if not any(settings):
            return self._default_context
        future = self._custom_contexts.pop(settings, None)
        if future is None or (future.done() and future.exception()):
            future = self._start_loading_context(settings)
        self._custom_contexts[settings] = future
        while (
            len(self._custom_contexts) > MAX_CACHED_CONTEXTS
            and next(iter(self._custom_contexts.values())).done()
        ):
            del self._custom_contexts[next(iter(self._custom_contexts))]
        return future.result() if future.done() else future

    def close(self) -> None:
        """Stop the thread that loads contexts."""
        self._loader.shutdown(cancel_futures=True)

    def _start_loading_context(
        self, settings: TlsContextSettings
    ) -> Future[TlsContextWithSessions]:
        try:
            return self._loader.submit(self._load_context, settings)
        except RuntimeError:
            raise errors.WorkerSideError("no thread could be started") from None

    def _load_context(self, settings: TlsContextSettings) -> TlsContextWithSessions:
        return TlsContextWithSessions(
            create_tls_context(self._ca_file, settings, legacy_ciphers=self._legacy_ciphers)
        )


def create_tls_context(
    ca_file: Path | None, settings: TlsContextSettings, *, legacy_ciphers: bool
) -> ssl.SSLContext:
    """Create a context that trusts the endpoint's CA, or else ``ca_file``, or else the defaults."""
    context = trust.tls_context_without_cas(
        has_underscore=settings.has_underscore, legacy_ciphers=legacy_ciphers
    )
    if settings.authority:
        context.load_verify_locations(cadata=settings.authority)
    elif ca_file:
        context.load_verify_locations(ca_file)
    elif settings.certificate:
        _load_default_authorities_lazily(context)
    else:
        trust.load_default_ca_certs(context)
    if settings.certificate:
        load_client_certificate(context, *settings.certificate)
    # Let TLS 1.3 servers request a client certificate after the handshake, as those do that need
    # one only for certain URL paths.
    context.post_handshake_auth = True
    context.set_alpn_protocols(["http/1.1"])
    # Ignore an unexpected EOF, or OpenSSL 3 stops writing to a server that has shut down only its
    # sending side.
    context.options |= ssl.OP_IGNORE_UNEXPECTED_EOF
    return context


_cached_tls_context = cache(create_tls_context)


def _load_default_authorities_lazily(context: ssl.SSLContext) -> None:
    """Trust the default CAs, but parse only those missing from OpenSSL's certificate directory.

    Contexts cannot share parsed certificates, and all default CAs together take 1 MB.
    """
    paths = ssl.get_default_verify_paths()
    directories = os.environ.get(paths.openssl_capath_env, paths.openssl_capath)
    if directories:
        context.load_verify_locations(capath=directories)
    for pem in _bundle_certs_not_in_ca_dir(paths.capath, paths.cafile, certifi.where()):
        # Skip PEM blocks that do not load: a CA bundle may also contain a private key.
        with text_as_readable_pipe_path(pem) as path, suppress(ssl.SSLError):
            context.load_verify_locations(path)


@cache
def _bundle_certs_not_in_ca_dir(directory: str | None, *bundles: str | None) -> list[str]:
    """Return the bundles' certificates that are not in OpenSSL's hashed certificate directory."""
    hashed = Path(directory).glob("????????.0") if directory else ()
    present = {pem for path in hashed for pem in _read_pem_blocks(path)[:1]}
    wanted = [pem for bundle in bundles if bundle for pem in _read_pem_blocks(Path(bundle))]
    return [pem for pem in dict.fromkeys(wanted) if pem not in present]


def _read_pem_blocks(path: Path) -> list[str]:
    try:
        return PEM_BLOCK_PATTERN.findall(path.read_text("ascii", "ignore"))
    except FileNotFoundError, PermissionError:  # OpenSSL also skips missing or unreadable files
        return []
