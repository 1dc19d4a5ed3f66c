"""DNS lookups with a time limit, and the check of every address they return."""

import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from fencepost.caches import put_with_eviction
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.urls import resolve_ip_or_loopback_name
from fencepost.worker.transport import errors
from fencepost.worker.transport.errors import DnsLookupError, TransportError, WorkerSideError

SLOW_LOOKUP_SECONDS = 2.0
"""A lookup that takes longer has probably waited for an unresponsive name server."""

_REMEMBER_SLOW_HOST_SECONDS: Final = 300.0  # how long to remember that a host's lookup hung
_MAX_CACHED_HOSTS: Final = 4096


@dataclass(slots=True)
class DnsLookup:
    """One DNS query, shared by all requests that wait for it."""

    host: str
    addresses: tuple[str, ...] = ()
    failure: TransportError | None = None
    is_answered: threading.Event = field(default_factory=threading.Event)
    started_at: float | None = None  # None while the lookup waits for a thread
    callbacks: list[Callable[[], None]] = field(default_factory=list)
    waiting: int = 0
    tenant: str | None = None  # the tenant whose request started the lookup
    is_slow: bool = False  # whether the lookup took long; known only once it has ended

    @property
    def has_hung(self) -> bool:
        """Whether the lookup is still running, or has failed only after a long time."""
        return not self.is_answered.is_set() or (self.is_slow and self.failure is not None)


def _look_up_ip_addresses(host: str) -> Sequence[str]:
    return [str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]


@dataclass(eq=False)
class DnsResolver:
    """Runs one query per host, each in a daemon thread: ``getaddrinfo`` cannot be cancelled.

    The system decides when to give up: by default glibc waits 5 seconds for each of up to three
    name servers, twice. A slow result is cached, so that the retry can use a result that arrived
    after the request's deadline.
    """

    rules: EndpointEgressRules
    budget: float = 60.0  # seconds until a DNS query is abandoned, if no deadline comes first
    # The most concurrent DNS lookups. Hosts whose lookup recently hung may use half of them, and
    # one tenant a quarter.
    max_lookups: int = 512
    remember: float = 2.0  # seconds for which a failed lookup is cached
    keep: float = 60.0  # seconds for which a slow lookup's result is cached
    look_up: Callable[[str], Sequence[str]] = _look_up_ip_addresses

    def __post_init__(self) -> None:
        self.running: dict[str, DnsLookup] = {}  # by host, including lookups that nobody waits for
        self._lock = threading.Lock()
        self._lookups_by_tenant: Counter[str | None] = Counter()  # running lookups by tenant
        self._queued: dict[str, DnsLookup] = {}
        self._cached_lookups: dict[str, tuple[float, DnsLookup]] = {}
        self._slow_hosts: dict[str, tuple[float, DnsLookup]] = {}

    def start_lookup(
        self, host: str, callback: Callable[[], None] = lambda: None, *, tenant: str | None = None
    ) -> DnsLookup:
        """Start or join a host's lookup, which the caller must later finish or abandon.

        The callback is called when the lookup ends, and must not block.
        """
        if addresses := resolve_ip_or_loopback_name(host, self.rules):
            lookup = DnsLookup(host, addresses)
            lookup.is_answered.set()
            return lookup
        with self._lock:
            if host in self._cached_lookups and time.monotonic() < self._cached_lookups[host][0]:
                return self._cached_lookups[host][1]
            lookup = self.running.get(host) or self._queued.setdefault(
                host, DnsLookup(host, tenant=tenant)
            )
            lookup.waiting += 1
            lookup.callbacks.append(callback)
            if lookup.started_at is None:
                self._try_start_lookup(lookup)
            return lookup

    def collect_addresses_if_allowed(self, lookup: DnsLookup, port: int) -> tuple[str, ...]:
        """Stop waiting for a lookup. Return its addresses if allowed, or raise a TransportError."""
        # Reject the host if any of its addresses is forbidden: a mix is an attack or a mistake.
        for ip in self.addresses_without_egress_check(lookup):
            if reason := self.rules.reason_ip_and_port_blocked(ip, port):
                detailed_message = f"{lookup.host} leads to {escape_and_truncate(ip)}, {reason}"
                raise errors.forbidden_address_error(self.rules, lookup.host, detailed_message)
        return lookup.addresses

    def addresses_without_egress_check(self, lookup: DnsLookup) -> tuple[str, ...]:
        """Return a lookup's addresses without the egress check, for a trusted host like a proxy."""
        host = lookup.host
        if not lookup.is_answered.is_set():
            self.abandon_lookup(lookup)
            if lookup.started_at is None:
                is_tenant_at_fault = self._is_at_lookup_quota(lookup.tenant)
                error_class = DnsLookupError if is_tenant_at_fault else WorkerSideError
                raise error_class(f"{host} was not looked up: too many other names hang")
            with self._lock:
                _cache_lookup(self._slow_hosts, lookup, _REMEMBER_SLOW_HOST_SECONDS)
            raise DnsLookupError(f"{host} could not be resolved in time")
        if lookup.failure is not None:
            # Raise a copy of the error: tracebacks would pile up on the one that waiters share.
            raise type(lookup.failure)(*lookup.failure.args)
        return lookup.addresses

    def abandon_lookup(self, lookup: DnsLookup) -> None:
        """Stop waiting for a lookup. If it has not started and nobody else waits, drop it."""
        with self._lock:
            lookup.waiting -= 1
            if not lookup.waiting:
                lookup.callbacks.clear()
                if lookup.started_at is None:
                    self._queued.pop(lookup.host, None)

    def _is_at_lookup_quota(self, tenant: str | None) -> bool:
        return tenant is not None and self._lookups_by_tenant[tenant] >= self.max_lookups / 4

    def _try_start_lookup(self, lookup: DnsLookup) -> None:
        if self._is_at_lookup_quota(lookup.tenant):
            return
        host = lookup.host
        now = time.monotonic()
        is_slow = host in self._slow_hosts and now < self._slow_hosts[host][0]
        limit = self.max_lookups // 2 if is_slow else self.max_lookups
        if len(self.running) >= limit:
            return
        self.running[host] = self._queued.pop(host)
        self._lookups_by_tenant[lookup.tenant] += 1
        lookup.started_at = now
        try:
            threading.Thread(
                target=self._run_lookup, args=(lookup,), name="lookup", daemon=True
            ).start()
        except RuntimeError:
            lookup.failure = WorkerSideError("no thread for a look-up could be started")
            self._mark_answered_and_notify(lookup)

    def _run_lookup(self, lookup: DnsLookup) -> None:
        try:
            lookup.addresses = tuple(dict.fromkeys(self.look_up(lookup.host)))
            if not lookup.addresses:
                lookup.failure = DnsLookupError(f"{lookup.host} has no address")
        except Exception as error:  # noqa: BLE001 - passed on to the waiters
            lookup.failure = _dns_error_to_transport_error(lookup.host, error)
        seconds = time.monotonic() - (lookup.started_at or 0)
        lookup.is_slow = seconds >= min(SLOW_LOOKUP_SECONDS, self.budget)
        with self._lock:
            if isinstance(lookup.failure, DnsLookupError):
                _cache_lookup(self._cached_lookups, lookup, self.remember)
                if lookup.is_slow:
                    _cache_lookup(self._slow_hosts, lookup, _REMEMBER_SLOW_HOST_SECONDS)
            elif not lookup.is_slow:
                self._slow_hosts.pop(lookup.host, None)
            elif lookup.failure is None:
                _cache_lookup(self._cached_lookups, lookup, self.keep)
            self._mark_answered_and_notify(lookup)
            for queued in list(self._queued.values()):
                self._try_start_lookup(queued)

    def _mark_answered_and_notify(self, lookup: DnsLookup) -> None:
        del self.running[lookup.host]
        self._lookups_by_tenant -= Counter([lookup.tenant])
        lookup.is_answered.set()
        while lookup.callbacks:
            lookup.callbacks.pop(0)()


def _cache_lookup(
    cache: dict[str, tuple[float, DnsLookup]], lookup: DnsLookup, seconds: float
) -> None:
    put_with_eviction(
        cache, lookup.host, (time.monotonic() + seconds, lookup), limit=_MAX_CACHED_HOSTS
    )


def _dns_error_to_transport_error(host: str, error: Exception) -> TransportError:
    is_local = (
        errors.is_out_of_local_resources(error) or getattr(error, "errno", 0) == socket.EAI_MEMORY
    )
    try:
        # Test for a free file descriptor, because glibc reports running out as "no such name".
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM).close()
    except OSError:
        is_local = True
    if is_local:
        return WorkerSideError(f"{host} was not looked up: this machine is out of resources")
    reason = getattr(error, "strerror", None) or type(error).__name__
    return DnsLookupError(f"{host} could not be resolved: {escape_and_truncate(reason)}")
