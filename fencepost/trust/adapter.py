"""Applies the TLS rules to a session of ``requests``."""

import ssl
from typing import Any

from requests.adapters import HTTPAdapter

from fencepost import trust


class SystemTrustAdapter(HTTPAdapter):
    """Verifies servers as workers do. ``REQUESTS_CA_BUNDLE`` replaces the default authorities."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401
        super().__init__(**options)
        self._contexts: dict[tuple[str, str | None], ssl.SSLContext] = {}

    def close(self) -> None:
        """Close the connections now. urllib3 would wait until no response refers to their pool."""
        for manager in (self.poolmanager, *self.proxy_manager.values()):
            for key in manager.pools.keys():  # noqa: SIM118 - pools has no __iter__
                manager.pools[key].close()
        super().close()

    def build_connection_pool_key_attributes(self, *args: Any) -> Any:  # noqa: ANN401
        """Make the connection pool use a TLS context that follows Fencepost's TLS rules."""
        target, options = super().build_connection_pool_key_attributes(*args)
        bundle = options.get("ca_certs") or options.get("ca_cert_dir")
        key = target["host"], bundle
        if key not in self._contexts:
            self._contexts[key] = _tls_context_for_host(*key)
        return target, {**options, "ssl_context": self._contexts[key]}


def _tls_context_for_host(host: str, bundle: str | None) -> ssl.SSLContext:
    if bundle:  # load no CAs here: urllib3 itself loads the CA bundle into the context
        return trust.tls_context_without_cas(has_underscore="_" in host)
    return trust.default_tls_context(host)
