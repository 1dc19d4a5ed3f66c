"""What both transports share: the queue, deadlines and checked connections.

One thread runs an event loop that opens every socket. The HTTP library gets a connected socket and
cannot open another, so it can neither reach an unchecked address nor silently resend a request.
"""

from __future__ import annotations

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
from fencepost.models import AttemptResult, ErrorClass, FailureCode, Lease, Outgoing
from fencepost.subscriptions.egress import EndpointRules
from fencepost.subscriptions.headers import is_valid_name, is_valid_value
from fencepost.subscriptions.urls import Endpoint, addresses_without_dns
from fencepost.worker.transport import connection_queues, errors, handshake_limit, proxy
from fencepost.worker.transport.call import (
    Call,
    Client,
    Connection,
    Done,
    EgressPolicy,
    Key,
    RequestPhase,
    UploadProgress,
)
from fencepost.worker.transport.dial import HappyEyeballsDialer, interleave_ip_families
from fencepost.worker.transport.errors import TransportError
from fencepost.worker.transport.head import MAX_LINE_BYTES
from fencepost.worker.transport.pool import Pool, idle_timeout_seconds
from fencepost.worker.transport.proxy import Proxy
from fencepost.worker.transport.resolver import Resolver
from fencepost.worker.transport.tls import Context, ContextCache, ContextSettings

log = logging.getLogger(__name__)

_MAX_STARTS_PER_ITERATION: Final = 32
"""How many requests are started before the loop reads responses again.

A fast receiver then needs few connections for a large batch, and its measured latency does not
include our work on the rest of the batch.
"""

_MIN_TIMEOUT_SCAN_SECONDS: Final = 0.01  # minimum time between two scans for timeouts
# The longest that a request waits for its TLS context to load. This wait is not part of the
# request's deadline, so it must be less than the margin by which leases outlast deadlines.
_TLS_CONTEXT_WAIT_SECONDS: Final = 5.0
# How often to poll a socket's send queue: no event signals that it is empty.
_SEND_QUEUE_POLL_SECONDS: Final = 0.02
_PAUSE_AFTER_ERROR_SECONDS: Final = 0.1  # pause after an unexpected exception in the loop


@lru_cache(maxsize=1024)
def _count_valid_header_names(*names: str) -> int:
    return len({name.lower() for name in names if is_valid_name(name)})


def _check_headers(headers: tuple[tuple[str, str], ...]) -> None:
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
    resolver: Resolver
    rules: EndpointRules
    deadline: float  # a request's total time limit in seconds, from DNS lookup to the last byte
    connect: float  # how many seconds of the deadline the TCP and TLS handshakes may use
    concurrency: InitVar[int]
    trust: Path | None = None  # a CA file to use instead of the system's and certifi's
    proxy: Proxy | None = None
    legacy_ciphers: bool = False

    def __post_init__(self, concurrency: int) -> None:
        self.capacity = concurrency  # the most requests in flight; further requests are queued
        tenant_rules = self.rules.for_customers()
        self._own_zone = EgressPolicy(self.rules, self.resolver)
        self._tenant_zone = EgressPolicy(tenant_rules, replace(self.resolver, rules=tenant_rules))
        self._proxy_answers = proxy.ProxyResponseClassifier(self.proxy)
        self._queued: deque[Call] = deque()
        self._running: set[Call] = set()
        self._dials: dict[Call, HappyEyeballsDialer] = {}
        self._lost: deque[Lease] = deque()
        self._tasks: deque[Callable[[], None]] = deque()
        self._pool: Pool[Connection] = Pool()
        self._lines: connection_queues.ConnectionQueues[Call] = connection_queues.ConnectionQueues()
        self.pace = handshake_limit.HandshakeRateLimiter()
        # The host of each finished request that other requests are queued behind.
        self._freed: deque[Key] = deque()
        self._scans_at = inf
        self._stops_at = inf
        self._is_closed = False
        self._is_woken = False
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._selector = DefaultSelector()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._selector.register(self._wake_reader, EVENT_READ)
        self._make_client = self._set_up()
        self._contexts = ContextCache(self.trust, legacy_ciphers=self.legacy_ciphers)

    @abstractmethod
    def _set_up(self) -> Callable[[Connection, Endpoint], Client]:
        """Initialize the HTTP library, and return a function that makes a connection's client."""

    def _tear_down(self) -> None:
        self._contexts.close()

    def _drive(self, _ready: list[Connection], /) -> float:
        """Let the HTTP client handle the ready sockets. Return the seconds until its next run."""
        return inf

    def send(self, outgoing: Outgoing, done: Done) -> None:
        """Queue a request. ``done`` is called once, from any thread, and must not block."""
        call = Call(outgoing, done)
        with self._lock:
            if not self._is_closed:
                self._thread = self._thread or start_thread(self.name, self._run)
                if self._thread:
                    self._queued.append(call)
                    self._wake()
                    return
        reason = "the transport is closed" if self._is_closed else "no thread could be started"
        refuse = partial(_report, call, AttemptResult(None, ErrorClass.LOCAL_ERROR, reason))
        if not start_thread(self.name, refuse):
            refuse()

    def abort(self, lease: Lease) -> None:
        """Abort the request of a lost lease. It fails as RESET, unless its status has arrived."""
        self._lost.append(lease)
        self._wake()

    def close(self, *, wait: float) -> None:
        """Wait up to ``wait`` seconds, then abort what is left. Later requests get LOCAL_ERROR."""
        with self._lock:
            self._stops_at = min(self._stops_at, monotonic() + wait)
            self._is_closed |= self._thread is None
        if self._thread:
            self._wake()
            self._thread.join()
        self._tear_down()
        for resource in (self._selector, self._wake_writer, self._wake_reader):
            resource.close()

    def post(self, task: Callable[[], None]) -> None:
        """Schedule a function to run in the event loop's thread."""
        self._tasks.append(task)
        self._wake()

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            with suppress(OSError):  # the transport may already have closed the wake-up socket
                self._wake_writer.send(b"\0")

    def _run(self) -> None:
        calls = self._queued, self._running
        while self._stops_at == inf or (any(calls) and monotonic() < self._stops_at):
            try:
                self._turn()
            except Exception:  # keep the event loop alive: every request in flight depends on it
                log.exception("transport.turn_failed")
                threading.Event().wait(_PAUSE_AFTER_ERROR_SECONDS)
        with self._lock:
            self._is_closed = True
        for call in [*self._queued, *self._running]:
            self.finish(call, errors.aborted(f"the worker stopped while {call.phase}"))
        for connection in self._pool.expired(inf):
            self._discard(connection)

    def _turn(self) -> None:
        if self._lost:
            self._abort_lost()
        while self._freed:
            if first := self._lines.first(self._freed.popleft()):
                self._step(self._leave_host_queue, first)
        free_slots = self.capacity - len(self._running)
        for _ in range(min(_MAX_STARTS_PER_ITERATION, len(self._queued), free_slots)):
            self._step(self._begin, self._queued.popleft())
        max_wait = 60 if self._stops_at == inf else _MIN_TIMEOUT_SCAN_SECONDS
        wait = min(self._drive([]), self._scans_at - monotonic(), max_wait)
        may_begin = self._queued and len(self._running) < self.capacity
        if may_begin or self._tasks or self._freed:
            wait = 0
        self._drive(self._select(wait))
        while self._tasks:
            self._tasks.popleft()()
        if monotonic() >= self._scans_at:
            self._handle_timeouts()

    def _select(self, wait: float) -> list[Connection]:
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
                self._discard(connection)
            elif connection.client is None:
                self._step(self._dial_ready, connection.call, connection)
            elif connection.call.phase is RequestPhase.FLUSH:
                self.skip_input(connection)
            else:
                ready.append(connection)
        return ready

    def _abort_lost(self) -> None:
        leases = {self._lost.popleft() for _ in range(len(self._lost))}
        for call in [*self._queued.copy(), *self._running]:
            if call.outgoing.lease in leases:
                self.finish(call, errors.aborted("lease lost"))

    def _handle_timeouts(self) -> None:
        """Handle every timeout that is due, and schedule the next scan."""
        now = monotonic()
        for call in list(self._running):
            if now >= call.phase_ends_at or now >= call.ends_at:
                self._step(self._on_timer, call, now)
        for connection in self._pool.expired(now):
            self._discard(connection)
        due = (min(call.ends_at, call.phase_ends_at) for call in self._running)
        self._scans_at = max(
            now + _MIN_TIMEOUT_SCAN_SECONDS, min(chain(due, [self._pool.next_expiry()]))
        )

    def _on_timer(self, call: Call, now: float) -> None:
        if call.phase is RequestPhase.IN_LINE:
            self._on_host_queue_timer(call, now)
        elif call.lookup:
            self._on_lookup_ended(call)
        elif call.phase is RequestPhase.LOAD:
            raise errors.LocalFaultError("this worker was still loading endpoints' certificates")
        elif now >= call.ends_at and call.phase is RequestPhase.PROXY:
            raise proxy.fault("could not be reached: no answer")
        elif now >= call.ends_at:
            raise errors.timeout(f"the total deadline passed while {call.phase}")
        elif dial := self._dials.get(call):
            dial.on_timer()
            self._set_phase_timer(call, dial.wakes_at)
        elif call.phase is RequestPhase.FLUSH:
            self.end_exchange(call)
        else:
            raise errors.timeout(f"the time to connect passed while {call.phase}")

    def _set_phase_timer(self, call: Call, ends_at: float) -> None:
        call.phase_ends_at = ends_at
        self._scans_at = min(self._scans_at, ends_at)

    def _step(self, step: Callable[..., None], call: Call, *args: object) -> None:
        try:
            step(call, *args)
        except Exception as error:  # noqa: BLE001 - becomes the reply
            self.finish(call, error)

    def _begin(self, call: Call) -> None:
        self._running.add(call)
        call.phase = RequestPhase.SEND
        _check_headers(call.outgoing.headers)
        call.zone = self._tenant_zone if call.outgoing.is_to_tenant else self._own_zone
        call.endpoint, call.target = call.zone.parse_url(call.outgoing.url)
        endpoint = call.endpoint
        request = call.outgoing
        call.key = call.zone, endpoint.origin, endpoint.host, request.certificate, request.authority
        if self._join_host_queue(call):
            call.enter(RequestPhase.IN_LINE)
            self._set_phase_timer(call, call.phase_at + connection_queues.MAX_WAIT_SECONDS)
        else:
            self._find_connection(call)

    def _join_host_queue(self, call: Call) -> bool:
        """Queue a request behind its host's busy connections, unless it is better to connect."""
        now = monotonic()
        if not self._lines.is_busy(call.key) or self._pool.find(call.key, now):
            return False
        is_worth_waiting = self._pool.has_many_idle_connections and self._lines.is_short(call.key)
        if not is_worth_waiting and self._may_connect(call, now):
            return False
        self._lines.join(call.key, call)
        return True

    def _may_connect(self, call: Call, now: float) -> bool:
        return call.endpoint.scheme != "https" or self.pace.admit(now)

    def _on_host_queue_timer(self, call: Call, now: float) -> None:
        if self._may_connect(call, now) or now - call.phase_at >= handshake_limit.MAX_WAIT_SECONDS:
            self._leave_host_queue(call)
        else:
            self._set_phase_timer(call, now + connection_queues.MAX_WAIT_SECONDS)

    def _leave_host_queue(self, call: Call) -> None:
        self._lines.leave(call.key, call)
        self._find_connection(call)

    def _find_connection(self, call: Call) -> None:
        """Start the request's deadline, and send the request on an idle or a new connection."""
        self._lines.start(call.key)
        call.enter(RequestPhase.SEND)
        self._start_deadline(call)
        while connection := self._pool.take(call.key, call.started_at):
            connection.idle_seconds = call.started_at - connection.idle_since
            if connection.client and not connection.poller.poll(0):
                call.connection = connection
                connection.call = call
                call.detail = {"reused": True, **connection.route}
                connection.client.start(call)
                return
            self._pool.note_closed_by_host(call.key, connection.idle_seconds)
            self._discard(connection)
        self._open_connection(call)

    def _start_deadline(self, call: Call) -> None:
        call.started_at = call.phase_at
        call.ends_at = call.started_at + (call.outgoing.deadline or self.deadline)
        self._scans_at = min(self._scans_at, call.ends_at)

    def _open_connection(self, call: Call) -> None:
        call.detail = {"reused": False}
        if call.endpoint.scheme == "https":
            context = self._tls_context(call)
            if isinstance(context, Future):
                call.enter(RequestPhase.LOAD)
                self._set_phase_timer(call, call.phase_at + _TLS_CONTEXT_WAIT_SECONDS)
                on_loaded = partial(self._step, self._context_loaded, call, context)
                context.add_done_callback(lambda _: self.post(on_loaded))
                return
            call.tls = context
        self._resolve(call)

    def _tls_context(self, call: Call) -> Context | Future[Context]:
        request = call.outgoing
        has_underscore = "_" in call.endpoint.host
        return self._contexts.get(
            ContextSettings(request.certificate, request.authority, has_underscore)
        )

    def _context_loaded(self, call: Call, context: Future[Context]) -> None:
        if call in self._running:
            call.tls = context.result()
            call.enter(RequestPhase.LOOK_UP)
            # Restart the deadline: time spent loading the TLS context is not the receiver's fault.
            self._start_deadline(call)
            self._resolve(call)

    def _resolve(self, call: Call) -> None:
        call.enter(RequestPhase.LOOK_UP)
        host = call.endpoint.host
        if self.proxy and self.proxy.serves(host):
            call.proxy = self.proxy
            call.detail["proxy"] = True
            if self.proxy.resolves and not addresses_without_dns(host, call.zone.rules):
                self._begin_to_connect(call, [host])
                return
        self._look_up(call, host)

    def _look_up(self, call: Call, host: str) -> None:
        on_resolved = partial(self._step, self._on_lookup_signal, call)
        # A lookup of the proxy's own name counts against no tenant's quota.
        tenant = call.outgoing.tenant if call.phase is RequestPhase.LOOK_UP else None
        call.lookup = call.zone.resolver.begin(host, partial(self.post, on_resolved), tenant=tenant)
        lookup_started_at = call.lookup.started_at or monotonic()
        self._set_phase_timer(call, lookup_started_at + self.resolver.budget)
        on_resolved()

    def _on_lookup_signal(self, call: Call) -> None:
        # Ignore the callback unless the current DNS lookup has ended: an earlier one may call too.
        if call.lookup and call.lookup.is_answered.is_set():
            self._on_lookup_ended(call)

    def _on_lookup_ended(self, call: Call) -> None:
        lookup = call.lookup
        call.lookup = None
        if lookup is None:
            return
        resolver = call.zone.resolver
        if call.phase is not RequestPhase.PROXY:
            if lookup.has_hung:
                call.detail["cause"] = ErrorClass.TIMEOUT
            self._begin_to_connect(
                call, interleave_ip_families(resolver.finish(lookup, call.endpoint.port))
            )
            return
        try:
            call.proxy_addresses = interleave_ip_families(resolver.finish_lookup_unchecked(lookup))
        except TransportError as error:
            raise proxy.fault(f"could not be reached: {error}") from None
        self._dial(call)

    def _begin_to_connect(self, call: Call, addresses: list[str]) -> None:
        call.addresses = addresses
        if call.proxy:
            call.enter(RequestPhase.PROXY, "dns_ms")
            self._look_up(call, call.proxy.host)
        else:
            call.enter(RequestPhase.CONNECT, "dns_ms")
            self._dial(call)

    def _dial(self, call: Call) -> None:
        """Start connecting. The connect timeout covers TCP and TLS, but not DNS lookups."""
        seconds = min(self.connect, call.outgoing.deadline or inf)
        dial = HappyEyeballsDialer(call, seconds, self.watch, self._discard, self._proxy_answers)
        self._dials[call] = dial
        dial.start()
        self._set_phase_timer(call, dial.wakes_at)

    def _dial_ready(self, call: Call, connection: Connection) -> None:
        dial = self._dials[call]
        if not dial.on_socket_ready(connection):
            self._set_phase_timer(call, dial.wakes_at)
            return
        del self._dials[call]
        call.connection = connection
        connection.route = call.route()
        next_phase = RequestPhase.TLS if call.endpoint.scheme == "https" else RequestPhase.SEND
        call.enter(next_phase, "connect_ms")
        if call.phase is RequestPhase.TLS:
            self._set_phase_timer(call, dial.ends_at)
        connection.client = self._make_client(connection, call.endpoint)
        connection.client.start(call)

    def end_exchange(self, call: Call) -> None:
        """End a request whose response has been read, once the receiver has the whole request.

        After an early response, closing the socket could drop what is still in its send queue.
        """
        connection = call.connection
        if not (
            connection
            and call.is_accepted
            and call.refresh_upload_progress() is UploadProgress.WRITTEN
        ):
            self.finish(call, call.error)
            return
        if call.phase is not RequestPhase.FLUSH:
            call.phase = RequestPhase.FLUSH
            self.watch(connection, EVENT_READ)
        self._set_phase_timer(call, monotonic() + _SEND_QUEUE_POLL_SECONDS)

    def skip_input(self, connection: Connection) -> None:
        """Discard bytes that follow a response: a receiver blocked on writing may stop reading."""
        try:
            data = connection.socket.recv(MAX_LINE_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        connection.is_reusable = False
        if not data:
            self.watch(connection, connection.events & ~EVENT_READ)

    def finish(self, call: Call, error: BaseException | None) -> None:
        """End a call and report its reply, unless it has already ended."""
        calls = self._queued if call.phase is RequestPhase.QUEUED else self._running
        if call not in calls:
            return
        if call.connection and isinstance(error, errors.NothingSentError):
            self._discard(call.connection)
            self._step(self._open_connection, call)
            return
        reply = call.reply(error)
        calls.remove(call)
        try:
            first_byte_seconds = self._release(call, reply)
        finally:
            _report(call, reply)
        if call.phase is RequestPhase.IN_LINE:
            self._lines.leave(call.key, call)
        elif call.ends_at < inf and self._lines.end(call.key, first_byte_seconds):
            self._freed.append(call.key)

    def _release(self, call: Call, reply: AttemptResult) -> float | None:
        """Free a call's resources. If its connection is kept, return the seconds to first byte."""
        if connection := call.connection:
            is_clean = connection.is_reusable and not reply.message and call.keeps_connection()
            if is_clean and call.refresh_upload_progress() is UploadProgress.ACKNOWLEDGED:
                self._keep(connection, call.head.idle_seconds)
                return cast("float", call.detail["first_byte_ms"]) / 1000
            self._discard(connection)
            if reply.status is None:
                self._drop_idle(connection, reply)
        elif call.lookup:
            call.zone.resolver.leave(call.lookup)
            call.lookup = None
        elif dial := self._dials.pop(call, None):
            dial.close()
        return None

    def _drop_idle(self, failed: Connection, reply: AttemptResult) -> None:
        """Close a host's idle connections after a timeout or reset: a failover kills them all."""
        if reply.error is ErrorClass.TIMEOUT:
            self._pool.note_unanswered_reuse(failed.key, failed.idle_seconds, monotonic())
        elif reply.error is ErrorClass.RESET and reply.detail.get("code") != FailureCode.ABORTED:
            self._pool.note_closed_by_host(failed.key, failed.idle_seconds)
        else:
            return
        for connection in self._pool.take_host_connections(failed.key):
            self._discard(connection)

    def watch(self, connection: Connection, events: int) -> None:
        """Set the selector events to wait for on a connection."""
        if connection.events == events:
            return
        if connection.events:
            self._selector.unregister(connection.socket)
        if events:
            self._selector.register(connection.socket, events, connection)
        connection.events = events

    def _keep(self, connection: Connection, keep_alive_seconds: float | None) -> None:
        connection.call = None
        connection.idle_since = now = monotonic()
        self.watch(connection, EVENT_READ)
        surplus = self._pool.add(
            connection,
            connection.key,
            now,
            announced=keep_alive_seconds,
            until=connection.expires_at,
        )
        seconds = idle_timeout_seconds(keep_alive_seconds)
        self._scans_at = min(self._scans_at, ceil(min(now + seconds, connection.expires_at)))
        if surplus:
            self._discard(surplus)

    def _discard(self, connection: Connection) -> None:
        self._pool.remove(connection, monotonic())
        self.watch(connection, 0)
        with connection.socket, suppress(OSError):  # shutdown() fails if never connected
            connection.socket.shutdown(socket.SHUT_RDWR)
        if connection.client:
            connection.client.close()
        if connection.call:
            connection.call.connection = None
        connection.call = connection.client = None


def start_thread(name: str, target: Callable[[], None]) -> threading.Thread | None:
    """Start a daemon thread. Return None if the process cannot have another."""
    thread = threading.Thread(target=target, name=name, daemon=True)
    with suppress(RuntimeError):
        thread.start()
    return thread if thread.ident else None


def _report(call: Call, reply: AttemptResult) -> None:
    try:
        call.done(call.outgoing, reply)
    except Exception:
        log.exception("transport.done_failed delivery=%s", call.outgoing.lease.delivery_id)
