"""HTTP transports: our own, and ``requests`` as the fallback.

Both speak only HTTP/1.1, because HTTP/2 costs more CPU for requests this small.
"""

import resource
import sys
from contextlib import suppress

from fencepost.settings import Settings
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.native import NativeTransport
from fencepost.worker.transport.proxy import Proxy
from fencepost.worker.transport.resolver import DnsResolver


def make_transport(settings: Settings) -> Transport:
    """Create the configured transport."""
    transport_class: type[Transport] = NativeTransport
    if settings.transport != "requests":
        sys.setswitchinterval(0.0005)  # the only sending thread must not wait 5 ms for the GIL
    else:
        from fencepost.worker.transport.requests import RequestsTransport  # noqa: PLC0415

        transport_class = RequestsTransport
    # Raise the open-file limit: each connection takes two descriptors, and defaults are often low.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    rules = settings.endpoint_url_rules
    deadline = settings.deadline_seconds
    proxy = None
    if settings.outgoing_proxy:
        resolves = settings.outgoing_proxy_resolves
        bypass = settings.outgoing_proxy_bypass
        proxy = Proxy.parse(settings.outgoing_proxy, resolves=resolves, bypass=bypass)
    connect = settings.connect_seconds
    concurrency = settings.concurrency
    return transport_class(
        DnsResolver(rules),
        rules,
        deadline,
        connect,
        concurrency,
        proxy=proxy,
        legacy_ciphers=settings.legacy_ciphers,
    )
