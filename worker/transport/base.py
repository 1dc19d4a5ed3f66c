"""What both transports share: the queue, deadlines and checked connections.

One thread runs an event loop that opens every socket. The HTTP library gets a connected socket and
cannot open another, so it can neither reach an unchecked address nor silently resend a request.
"""

import logging
import socket
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import InitVar, dataclass, replace
from functools import lru_cache, partial
from itertools import chain
from math import ceil, inf
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector
from time import monotonic
from typing import ClassVar, Final, cast

from fencepost.errors import InvalidInputError
from fencepost.models import AttemptResult, ErrorClass, FailureSubcategory, Lease, OutgoingRequest
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.headers import is_valid_name, is_valid_value
from fencepost.subscriptions.urls import ValidatedUrl, resolve_ip_or_loopback_name
from fencepost.worker.transport import connection_queues, errors, handshake_limit, proxy
from fencepost.worker.transport.call import (
    ConnectionPoolKey,
    EgressRulesAndResolver,
    HttpExchange,
    OutgoingConnection,
    RequestPhase,
    ResultCallback,
    SingleConnectionHttpClient,
    UploadProgress,
)
from fencepost.worker.transport.dial import HappyEyeballsDialer, interleave_ip_families
from fencepost.worker.transport.errors import TransportError
from fencepost.worker.transport.head import MAX_HEAD_LINE_BYTES
from fencepost.worker.transport.pool import IdleConnectionPool, max_seconds_in_pool
from fencepost.worker.transport.proxy import Proxy
from fencepost.worker.transport.resolver import DnsResolver
from fencepost.worker.transport.tls import (
    TlsContextCache,
    TlsContextSettings,
    TlsContextWithSessions,
)

log = logging.getLogger(__name__)

_MAX_NEW_REQUESTS_PER_ITERATION: Final = 32
"""How many requests are started before the loop reads responses again.

A fast receiver then needs few connections for a large batch, and its measured latency does not
include our work on the rest of the batch.
"""

_MIN_TIMEOUT_SCAN_INTERVAL_SECONDS: Final = 0.01  # minimum time between two scans for timeouts
# The longest that a request waits for its TLS context to load. This wait is not part of the
# request's deadline, so it must be less than OUTCOME_WRITE_GRACE_SECONDS, for which the lease is
# still renewed after the deadline.
_TLS_LOAD_TIMEOUT_SECONDS: Final = 5.0
# How often to poll a socket's send queue: no event signals that it is empty.
_SOCKET_SEND_QUEUE_POLL_SECONDS: Final = 0.02
_PAUSE_AFTER_ERROR_SECONDS: Final = 0.1  # pause after an unexpected exception in the loop


@lru_cache(maxsize=1024)
def _count_valid_header_names(*names: str) -> int:
    return len({name.lower() for name in names if is_valid_name(name)})


def _check_request_headers(headers: tuple[tuple[str, str], ...]) -> None:
    by_name = dict(headers)
    text = "".join(by_name.values())
    is_plain = text.isascii() and text.isprintable() and " " not in text
    are_values_valid = is_plain or all(map(is_valid_value, by_name.values()))
    if not are_values_valid or _count_valid_header_names(*by_name) < len(headers):
        raise InvalidInputError("headers", "a header is repeated or cannot be sent as it is")


@dataclass(eq=False)
class Transport(ABC):
    """Sends each request at most once. Other threads may call send, abort, close and post."""

    name: ClassVar[str]
    resolver: DnsResolver
    rules: EndpointEgressRules
    deadline: float  # a request's total time limit in seconds, from DNS lookup to the last byte
    connect: float  # how many seconds of the deadline the TCP and TLS handshakes may use
    concurrency: InitVar[int]
    trust: Path | None = None  # a CA file to use instead of the system's and certifi's
    proxy: Proxy | None = None
    legacy_ciphers: bool = False

    def __post_init__(self, concurrency: int) -> None:
        self.capacity = concurrency  # the most requests in flight; further requests are queued
        tenant_rules = self.rules.with_customer_safe_errors()
        self._operator_policy = EgressRulesAndResolver(self.rules, self.resolver)
        self._tenant_policy = EgressRulesAndResolver(
            tenant_rules, replace(self.resolver, rules=tenant_rules)
        )
        self._proxy_classifier = proxy.ProxyResponseClassifier(self.proxy)
        self._queued: deque[HttpExchange] = deque()
        self._running: set[HttpExchange] = set()
        self._dialers: dict[HttpExchange, HappyEyeballsDialer] = {}
        self._lost_leases: deque[Lease] = deque()
        self._tasks: deque[Callable[[], None]] = deque()
        self._pool: IdleConnectionPool[OutgoingConnection] = IdleConnectionPool()
        self._host_queues: connection_queues.PerHostRequestQueues[HttpExchange] = (
            connection_queues.PerHostRequestQueues()
        )
        self.pace = handshake_limit.HandshakeRateLimiter()
        # The host of each finished request that other requests are queued behind.
        self._freed_hosts: deque[ConnectionPoolKey] = deque()
        self._next_timeout_scan_at = inf
        self._stops_at = inf
        self._is_closed = False
        self._is_woken = False
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._selector = DefaultSelector()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._selector.register(self._wake_reader, EVENT_READ)
        self._make_client = self._make_http_client_factory()
        self._contexts = TlsContextCache(self.trust, legacy_ciphers=self.legacy_ciphers)

    @abstractmethod
    def _make_http_client_factory(
        self,
    ) -> Callable[[OutgoingConnection, ValidatedUrl], SingleConnectionHttpClient]:
        """Initialize the HTTP library, and return a function that makes a connection's client."""

    def _clean_up_after_event_loop(self) -> None:
        self._contexts.close()

    def _handle_ready_sockets(self, _ready: list[OutgoingConnection], /) -> float:
        """Let the HTTP client handle the ready sockets. Return the seconds until its next run."""
        return inf

    def send(self, outgoing: OutgoingRequest, done: ResultCallback) -> None:
        """Queue a request. ``done`` is called once, from any thread, and must not block."""
        call = HttpExchange(outgoing, done)
        with self._lock:
            if not self._is_closed:
                self._thread = self._thread or try_start_daemon_thread(
                    self.name, self._run_event_loop
                )
                if self._thread:
                    self._queued.append(call)
                    self._wake_event_loop()
                    return
        reason = "the transport is closed" if self._is_closed else "no thread could be started"
        refuse = partial(
            _call_result_callback, call, AttemptResult(None, ErrorClass.LOCAL_ERROR, reason)
        )
        if not try_start_daemon_thread(self.name, refuse):
            refuse()

    def abort_request(self, lease: Lease) -> None:
        """Abort the request of a lost lease. It fails as RESET, unless its status has arrived."""
        self._lost_leases.append(lease)
        self._wake_event_loop()

    def close(self, *, wait: float) -> None:
        """Wait up to ``wait`` seconds, then abort what is left. Later requests get LOCAL_ERROR."""
        with self._lock:
            self._stops_at = min(self._stops_at, monotonic() + wait)
            self._is_closed |= self._thread is None
        if self._thread:
            self._wake_event_loop()
            self._thread.join()
        self._clean_up_after_event_loop()
        for resource in (self._selector, self._wake_writer, self._wake_reader):
            resource.close()

    def call_soon_threadsafe(self, task: Callable[[], None]) -> None:
        """Schedule a function to run in the event loop's thread."""
        self._tasks.append(task)
        self._wake_event_loop()

    def _wake_event_loop(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            with suppress(OSError):  # the transport may already have closed the wake-up socket
                self._wake_writer.send(b"\0")

    def _run_event_loop(self) -> None:
        calls = self._queued, self._running
        while self._stops_at == inf or (any(calls) and monotonic() < self._stops_at):
            try:
                self._run_loop_iteration()
            except Exception:  # keep the event loop alive: every request in flight depends on it
                log.exception("transport.turn_failed")
                threading.Event().wait(_PAUSE_AFTER_ERROR_SECONDS)
        with self._lock:
            self._is_closed = True
        for call in [*self._queued, *self._running]:
            self.finish_request(
                call, errors.aborted_by_worker_error(f"the worker stopped while {call.phase}")
            )
        for connection in self._pool.expired_connections(inf):
            self._close_connection(connection)

    def _run_loop_iteration(self) -> None:
        if self._lost_leases:
            self._abort_requests_of_lost_leases()
        while self._freed_hosts:
            if first := self._host_queues.oldest_queued_request(self._freed_hosts.popleft()):
                self._run_step_or_fail_request(self._dequeue_and_connect, first)
        free_slots = self.capacity - len(self._running)
        for _ in range(min(_MAX_NEW_REQUESTS_PER_ITERATION, len(self._queued), free_slots)):
            self._run_step_or_fail_request(self._begin_request, self._queued.popleft())
        max_wait = 60 if self._stops_at == inf else _MIN_TIMEOUT_SCAN_INTERVAL_SECONDS
        wait = min(
            self._handle_ready_sockets([]), self._next_timeout_scan_at - monotonic(), max_wait
        )
        may_begin = self._queued and len(self._running) < self.capacity
        if may_begin or self._tasks or self._freed_hosts:
            wait = 0
        self._handle_ready_sockets(self._wait_for_ready_sockets(wait))
        while self._tasks:
            self._tasks.popleft()()
        if monotonic() >= self._next_timeout_scan_at:
            self._handle_timeouts()

    def _wait_for_ready_sockets(self, wait: float) -> list[OutgoingConnection]:
        ready = []
        for key, _ in self._selector.select(wait):
            if (connection := key.data) is None:
                self._wake_reader.recv(4096)
                # Clear the flag only after draining the wake-up socket, or a wake-up could be lost.
                self._is_woken = False
            elif not connection.events:
                continue  # handling an earlier socket of this select() closed the connection
            elif connection.call is None:
                # An idle connection is readable if the receiver closed it or sent stray bytes.
                self._pool.remove(connection, monotonic(), by_host=True)
                self._close_connection(connection)
            elif connection.client is None:
                self._run_step_or_fail_request(
                    self._on_dialer_socket_ready, connection.call, connection
                )
            elif connection.call.phase is RequestPhase.FLUSH:
                self.discard_bytes_after_response(connection)
            else:
                ready.append(connection)
        return ready

    def _abort_requests_of_lost_leases(self) -> None:
        leases = {self._lost_leases.popleft() for _ in range(len(self._lost_leases))}
        for call in [*self._queued.copy(), *self._running]:
            if call.outgoing.lease in leases:
                self.finish_request(call, errors.aborted_by_worker_error("lease lost"))

    def _handle_timeouts(self) -> None:
        """Handle every timeout that is due, and schedule the next scan."""
        now = monotonic()
        for call in list(self._running):
            if now >= call.phase_ends_at or now >= call.ends_at:
                self._run_step_or_fail_request(self._on_request_phase_timer, call, now)
        for connection in self._pool.expired_connections(now):
            self._close_connection(connection)
        due = (min(call.ends_at, call.phase_ends_at) for call in self._running)
        self._next_timeout_scan_at = max(
            now + _MIN_TIMEOUT_SCAN_INTERVAL_SECONDS,
            min(chain(due, [self._pool.next_expiry_time()])),
        )

    def _on_request_phase_timer(self, call: HttpExchange, now: float) -> None:
        if call.phase is RequestPhase.IN_LINE:
            self._on_host_queue_timer(call, now)
        elif call.lookup:
            self._connect_after_dns_lookup(call)
        elif call.phase is RequestPhase.LOAD:
            raise errors.WorkerSideError("this worker was still loading endpoints' certificates")
        elif now >= call.ends_at and call.phase is RequestPhase.PROXY:
            raise proxy.make_proxy_failure_error("could not be reached: no answer")
        elif now >= call.ends_at:
            raise errors.deadline_exceeded_error(f"the total deadline passed while {call.phase}")
        elif dial := self._dialers.get(call):
            dial.on_timer()
            self._set_phase_timer(call, dial.wakes_at)
        elif call.phase is RequestPhase.FLUSH:
            self.finish_when_upload_acked(call)
        else:
            raise errors.deadline_exceeded_error(f"the time to connect passed while {call.phase}")

    def _set_phase_timer(self, call: HttpExchange, ends_at: float) -> None:
        call.phase_ends_at = ends_at
        self._next_timeout_scan_at = min(self._next_timeout_scan_at, ends_at)

    def _run_step_or_fail_request(
        self, step: Callable[..., None], call: HttpExchange, *args: object
    ) -> None:
        try:
            step(call, *args)
        except Exception as error:  # noqa: BLE001 - becomes the reply
            self.finish_request(call, error)

    def _begin_request(self, call: HttpExchange) -> None:
        self._running.add(call)
        call.phase = RequestPhase.SEND
        _check_request_headers(call.outgoing.headers)
        call.zone = self._tenant_policy if call.outgoing.is_to_tenant else self._operator_policy
        call.endpoint, call.target = call.zone.parse_url(call.outgoing.url)
        endpoint = call.endpoint
        request = call.outgoing
        call.key = call.zone, endpoint.origin, endpoint.host, request.certificate, request.authority
        if self._queue_for_host_if_worthwhile(call):
            call.enter_phase(RequestPhase.IN_LINE)
            self._set_phase_timer(call, call.phase_at + connection_queues.MAX_QUEUE_WAIT_SECONDS)
        else:
            self._reuse_or_open_connection(call)

    def _queue_for_host_if_worthwhile(self, call: HttpExchange) -> bool:
        """Queue a request behind its host's busy connections, unless it is better to connect."""
        now = monotonic()
        if not self._host_queues.has_running_request(
            call.key
        ) or self._pool.find_reusable_connection(call.key, now):
            return False
        is_worth_waiting = self._pool.is_nearly_full and self._host_queues.is_expected_wait_short(
            call.key
        )
        if not is_worth_waiting and self._try_reserve_tls_handshake(call, now):
            return False
        self._host_queues.enqueue_request(call.key, call)
        return True

    def _try_reserve_tls_handshake(self, call: HttpExchange, now: float) -> bool:
        return call.endpoint.scheme != "https" or self.pace.try_start_handshake(now)

    def _on_host_queue_timer(self, call: HttpExchange, now: float) -> None:
        if (
            self._try_reserve_tls_handshake(call, now)
            or now - call.phase_at >= handshake_limit.MAX_WAIT_FOR_HANDSHAKE_SECONDS
        ):
            self._dequeue_and_connect(call)
        else:
            self._set_phase_timer(call, now + connection_queues.MAX_QUEUE_WAIT_SECONDS)

    def _dequeue_and_connect(self, call: HttpExchange) -> None:
        self._host_queues.remove_queued_request(call.key, call)
        self._reuse_or_open_connection(call)

    def _reuse_or_open_connection(self, call: HttpExchange) -> None:
        """Start the request's deadline, and send the request on an idle or a new connection."""
        self._host_queues.record_request_start(call.key)
        call.enter_phase(RequestPhase.SEND)
        self._set_request_deadline(call)
        while connection := self._pool.take_reusable_connection(call.key, call.started_at):
            connection.idle_seconds = call.started_at - connection.idle_since
            if connection.client and not connection.poller.poll(0):
                call.connection = connection
                connection.call = call
                call.detail = {"reused": True, **connection.route}
                connection.client.start_request(call)
                return
            self._pool.record_closed_by_host(call.key, connection.idle_seconds)
            self._close_connection(connection)
        self._open_connection(call)

    def _set_request_deadline(self, call: HttpExchange) -> None:
        call.started_at = call.phase_at
        call.ends_at = call.started_at + (call.outgoing.deadline or self.deadline)
        self._next_timeout_scan_at = min(self._next_timeout_scan_at, call.ends_at)

    def _open_connection(self, call: HttpExchange) -> None:
        call.detail = {"reused": False}
        if call.endpoint.scheme == "https":
            context = self._tls_context_for_request(call)
            if isinstance(context, Future):
                call.enter_phase(RequestPhase.LOAD)
                self._set_phase_timer(call, call.phase_at + _TLS_LOAD_TIMEOUT_SECONDS)
                on_loaded = partial(
                    self._run_step_or_fail_request, self._on_tls_context_loaded, call, context
                )
                context.add_done_callback(lambda _: self.call_soon_threadsafe(on_loaded))
                return
            call.tls = context
        self._choose_proxy_and_look_up_host(call)

    def _tls_context_for_request(
        self, call: HttpExchange
    ) -> TlsContextWithSessions | Future[TlsContextWithSessions]:
        request = call.outgoing
        has_underscore = "_" in call.endpoint.host
        return self._contexts.get(
            TlsContextSettings(request.certificate, request.authority, has_underscore)
        )

    def _on_tls_context_loaded(
        self, call: HttpExchange, context: Future[TlsContextWithSessions]
    ) -> None:
        if call in self._running:
            call.tls = context.result()
            call.enter_phase(RequestPhase.LOOK_UP)
            # Restart the deadline: time spent loading the TLS context is not the receiver's fault.
            self._set_request_deadline(call)
            self._choose_proxy_and_look_up_host(call)

    def _choose_proxy_and_look_up_host(self, call: HttpExchange) -> None:
        call.enter_phase(RequestPhase.LOOK_UP)
        host = call.endpoint.host
        if self.proxy and self.proxy.is_used_for_host(host):
            call.proxy = self.proxy
            call.detail["proxy"] = True
            if self.proxy.resolves and not resolve_ip_or_loopback_name(host, call.zone.rules):
                self._connect_directly_or_by_proxy(call, [host])
                return
        self._start_dns_lookup(call, host)

    def _start_dns_lookup(self, call: HttpExchange, host: str) -> None:
        on_resolved = partial(self._run_step_or_fail_request, self._continue_if_dns_answered, call)
        # A lookup of the proxy's own name counts against no tenant's limit on concurrent lookups.
        tenant = call.outgoing.tenant if call.phase is RequestPhase.LOOK_UP else None
        call.lookup = call.zone.resolver.start_lookup(
            host, partial(self.call_soon_threadsafe, on_resolved), tenant=tenant
        )
        lookup_started_at = call.lookup.started_at or monotonic()
        self._set_phase_timer(call, lookup_started_at + self.resolver.budget)
        on_resolved()

    def _continue_if_dns_answered(self, call: HttpExchange) -> None:
        # Go on only if the current DNS lookup has ended: a lookup that this request started earlier
        # may also call this method when it ends.
        if call.lookup and call.lookup.is_answered.is_set():
            self._connect_after_dns_lookup(call)

    def _connect_after_dns_lookup(self, call: HttpExchange) -> None:
        lookup = call.lookup
        call.lookup = None
        if lookup is None:
            return
        resolver = call.zone.resolver
        if call.phase is not RequestPhase.PROXY:
            if lookup.has_hung:
                call.detail["cause"] = ErrorClass.TIMEOUT
            self._connect_directly_or_by_proxy(
                call,
                interleave_ip_families(
                    resolver.collect_addresses_if_allowed(lookup, call.endpoint.port)
                ),
            )
            return
        try:
            call.proxy_addresses = interleave_ip_families(
                resolver.addresses_without_egress_check(lookup)
            )
        except TransportError as error:
            raise proxy.make_proxy_failure_error(f"could not be reached: {error}") from None
        self._start_dialer(call)

    def _connect_directly_or_by_proxy(self, call: HttpExchange, addresses: list[str]) -> None:
        call.addresses = addresses
        if call.proxy:
            call.enter_phase(RequestPhase.PROXY, "dns_ms")
            self._start_dns_lookup(call, call.proxy.host)
        else:
            call.enter_phase(RequestPhase.CONNECT, "dns_ms")
            self._start_dialer(call)

    def _start_dialer(self, call: HttpExchange) -> None:
        """Start connecting. The connect timeout covers TCP and TLS, but not DNS lookups."""
        seconds = min(self.connect, call.outgoing.deadline or inf)
        dial = HappyEyeballsDialer(
            call, seconds, self.set_socket_events, self._close_connection, self._proxy_classifier
        )
        self._dialers[call] = dial
        dial.start()
        self._set_phase_timer(call, dial.wakes_at)

    def _on_dialer_socket_ready(self, call: HttpExchange, connection: OutgoingConnection) -> None:
        dial = self._dialers[call]
        if not dial.on_socket_ready(connection):
            self._set_phase_timer(call, dial.wakes_at)
            return
        del self._dialers[call]
        call.connection = connection
        connection.route = call.ip_and_proxy_details()
        next_phase = RequestPhase.TLS if call.endpoint.scheme == "https" else RequestPhase.SEND
        call.enter_phase(next_phase, "connect_ms")
        if call.phase is RequestPhase.TLS:
            self._set_phase_timer(call, dial.ends_at)
        connection.client = self._make_client(connection, call.endpoint)
        connection.client.start_request(call)

    def finish_when_upload_acked(self, call: HttpExchange) -> None:
        """End a request whose response has been read, once the receiver has the whole request.

        After an early response, closing the socket could drop what is still in its send queue.
        """
        connection = call.connection
        if not (
            connection
            and call.has_success_status
            and call.refresh_upload_progress() is UploadProgress.WRITTEN
        ):
            self.finish_request(call, call.error)
            return
        if call.phase is not RequestPhase.FLUSH:
            call.phase = RequestPhase.FLUSH
            self.set_socket_events(connection, EVENT_READ)
        self._set_phase_timer(call, monotonic() + _SOCKET_SEND_QUEUE_POLL_SECONDS)

    def discard_bytes_after_response(self, connection: OutgoingConnection) -> None:
        """Discard bytes that follow a response: a receiver blocked on writing may stop reading."""
        try:
            data = connection.socket.recv(MAX_HEAD_LINE_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        connection.is_reusable = False
        if not data:
            self.set_socket_events(connection, connection.events & ~EVENT_READ)

    def finish_request(self, call: HttpExchange, error: BaseException | None) -> None:
        """End a call and report its reply, unless it has already ended."""
        calls = self._queued if call.phase is RequestPhase.QUEUED else self._running
        if call not in calls:
            return
        if call.connection and isinstance(error, errors.NothingSentError):
            self._close_connection(call.connection)
            self._run_step_or_fail_request(self._open_connection, call)
            return
        reply = call.build_attempt_result(error)
        calls.remove(call)
        try:
            first_byte_seconds = self._free_request_resources(call, reply)
        finally:
            _call_result_callback(call, reply)
        if call.phase is RequestPhase.IN_LINE:
            self._host_queues.remove_queued_request(call.key, call)
        elif call.ends_at < inf and self._host_queues.record_request_end(
            call.key, first_byte_seconds
        ):
            self._freed_hosts.append(call.key)

    def _free_request_resources(self, call: HttpExchange, reply: AttemptResult) -> float | None:
        """Free a call's resources. If its connection is kept, return the seconds to first byte."""
        if connection := call.connection:
            is_clean = (
                connection.is_reusable and not reply.message and call.allows_connection_reuse()
            )
            if is_clean and call.refresh_upload_progress() is UploadProgress.ACKNOWLEDGED:
                self._return_connection_to_pool(connection, call.head.idle_seconds)
                return cast("float", call.detail["first_byte_ms"]) / 1000
            self._close_connection(connection)
            if reply.status is None:
                self._evict_host_pool_on_failure(connection, reply)
        elif call.lookup:
            call.zone.resolver.abandon_lookup(call.lookup)
            call.lookup = None
        elif dial := self._dialers.pop(call, None):
            dial.close()
        return None

    def _evict_host_pool_on_failure(self, failed: OutgoingConnection, reply: AttemptResult) -> None:
        """Close a host's idle connections after a timeout or reset: a failover kills them all."""
        if reply.error is ErrorClass.TIMEOUT:
            self._pool.record_timeout_after_reuse(failed.key, failed.idle_seconds, monotonic())
        elif (
            reply.error is ErrorClass.RESET
            and reply.detail.get("code") != FailureSubcategory.ABORTED
        ):
            self._pool.record_closed_by_host(failed.key, failed.idle_seconds)
        else:
            return
        for connection in self._pool.pop_all_for_host(failed.key):
            self._close_connection(connection)

    def set_socket_events(self, connection: OutgoingConnection, events: int) -> None:
        """Set the selector events to wait for on a connection."""
        if connection.events == events:
            return
        if connection.events:
            self._selector.unregister(connection.socket)
        if events:
            self._selector.register(connection.socket, events, connection)
        connection.events = events

    def _return_connection_to_pool(
        self, connection: OutgoingConnection, keep_alive_seconds: float | None
    ) -> None:
        connection.call = None
        connection.idle_since = now = monotonic()
        self.set_socket_events(connection, EVENT_READ)
        surplus = self._pool.add(
            connection,
            connection.key,
            now,
            announced=keep_alive_seconds,
            until=connection.expires_at,
        )
        seconds = max_seconds_in_pool(keep_alive_seconds)
        self._next_timeout_scan_at = min(
            self._next_timeout_scan_at, ceil(min(now + seconds, connection.expires_at))
        )
        if surplus:
            self._close_connection(surplus)

    def _close_connection(self, connection: OutgoingConnection) -> None:
        self._pool.remove(connection, monotonic())
        self.set_socket_events(connection, 0)
        with connection.socket, suppress(OSError):  # shutdown() fails if never connected
            connection.socket.shutdown(socket.SHUT_RDWR)
        if connection.client:
            connection.client.close()
        if connection.call:
            connection.call.connection = None
        connection.call = connection.client = None


def try_start_daemon_thread(name: str, target: Callable[[], None]) -> threading.Thread | None:
    """Start a daemon thread. Return None if the process cannot have another."""
    thread = threading.Thread(target=target, name=name, daemon=True)
    with suppress(RuntimeError):
        thread.start()
    return thread if thread.ident else None


def _call_result_callback(call: HttpExchange, reply: AttemptResult) -> None:
    try:
        call.done(call.outgoing, reply)
    except Exception:
        log.exception("transport.done_failed delivery=%s", call.outgoing.lease.delivery_id)
