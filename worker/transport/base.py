"""What both transports share: the queue, deadlines and checked connections.

One thread runs an event loop that opens every socket. The HTTP library gets a connected socket and
cannot open another, so it can neither reach an unchecked address nor silently resend a request.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import InitVar, dataclass, replace
from functools import lru_cache, partial
from itertools import chain, zip_longest
from math import ceil, inf
from pathlib import Path
from selectors import EVENT_READ, EVENT_WRITE, DefaultSelector
from time import monotonic
from typing import ClassVar, Final, cast

from fencepost.deliveries.retry import clean_text
from fencepost.errors import InvalidInputError
from fencepost.models import ErrorClass, Lease, Outgoing, Reply
from fencepost.subscriptions.egress import EndpointRules, read_address
from fencepost.subscriptions.headers import is_name, is_value
from fencepost.subscriptions.urls import Endpoint, known_addresses
from fencepost.worker.transport import errors, lines, proxy
from fencepost.worker.transport.call import Call, Client, Connection, Done, Key, Phase, Zone
from fencepost.worker.transport.errors import TransportError
from fencepost.worker.transport.head import MAX_LINE_BYTES, Head
from fencepost.worker.transport.pool import LONGEST_IDLE_SECONDS, Pool
from fencepost.worker.transport.proxy import Proxy, Refusal
from fencepost.worker.transport.resolver import Resolver

log = logging.getLogger(__name__)

MAX_ADDRESSES: Final = 4  # tried per host

_BURST: Final = 32
"""Requests started before responses are read again. A fast receiver then needs few connections for
a large batch, and its latency does not include our work on the rest."""

_TICK_SECONDS: Final = 0.01  # least time between two scans for timeouts
_PAUSE_SECONDS: Final = 0.1  # after a bug in the loop


def _to_try(ips: tuple[str, ...]) -> list[str]:
    """Alternate between IPv6 and IPv4, since either may be broken (RFC 8305)."""
    preferred = [ip for ip in ips if (":" in ip) == (":" in ips[0])]
    pairs = zip_longest(preferred, [ip for ip in ips if (":" in ip) != (":" in ips[0])])
    return [ip for ip in chain(*pairs) if ip][:MAX_ADDRESSES]


@lru_cache(maxsize=1024)
def _count_names(*names: str) -> int:
    return len({name.lower() for name in names if is_name(name)})


def _check_headers(headers: tuple[tuple[str, str], ...]) -> None:
    by_name = dict(headers)
    text = "".join(by_name.values())
    is_plain = text.isascii() and text.isprintable() and " " not in text
    are_values = is_plain or all(map(is_value, by_name.values()))
    if not are_values or _count_names(*by_name) < len(headers):
        raise InvalidInputError("headers", "a header is repeated or cannot be sent as it is")


@dataclass(eq=False)
class Transport(ABC):
    """Sends each request at most once. Other threads may call send, abort, close and post."""

    name: ClassVar[str]
    resolver: Resolver
    rules: EndpointRules
    deadline: float  # seconds from the lookup to the last byte
    connect: float  # seconds of those for TCP and TLS
    concurrency: InitVar[int]
    trust: Path | None = None  # a CA file to use instead of the system's and certifi's
    proxy: Proxy | None = None

    def __post_init__(self, concurrency: int) -> None:
        self.capacity = concurrency  # requests in flight; further ones are queued
        strict = self.rules.for_customers()
        self._own_zone = Zone(self.rules, self.resolver)
        self._tenant_zone = Zone(strict, replace(self.resolver, rules=strict))
        self._proxy_answers = proxy.Answers(self.proxy)
        self._queued: deque[Call] = deque()
        self._running: set[Call] = set()
        self._lost: deque[Lease] = deque()
        self._tasks: deque[Callable[[], None]] = deque()
        self._pool: Pool[Connection] = Pool()
        self._lines: lines.Lines[Call] = lines.Lines()
        self._freed: deque[Key] = deque()  # one for each ended request that others waited for
        self._scans_at = self._stops_at = inf
        self._is_closed = self._is_woken = False
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._selector = DefaultSelector()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._selector.register(self._wake_reader, EVENT_READ)
        self._make_client = self._set_up()

    @abstractmethod
    def _set_up(self) -> Callable[[Connection, Endpoint], Client]:
        """Initialize the library, and return its client factory."""

    @abstractmethod
    def _tear_down(self) -> None: ...

    def _drive(self, _ready: list[Connection], /) -> float:
        """Run a non-blocking library. Return the seconds until it must run again."""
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
        refuse = partial(_report, call, Reply(None, ErrorClass.LOCAL_ERROR, reason))
        if not start_thread(self.name, refuse):
            refuse()

    def abort(self, lease: Lease) -> None:
        """End the request of a lost lease: as RESET, unless its status has already arrived."""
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
        """Run a task in the loop's thread."""
        self._tasks.append(task)
        self._wake()

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            with suppress(OSError):  # already closed
                self._wake_writer.send(b"\0")

    def _run(self) -> None:
        calls = self._queued, self._running
        while self._stops_at == inf or (any(calls) and monotonic() < self._stops_at):
            try:
                self._turn()
            except Exception:  # every request in flight depends on this thread
                log.exception("transport.turn_failed")
                threading.Event().wait(_PAUSE_SECONDS)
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
                self._step(self._leave_line, first)
        for _ in range(min(_BURST, len(self._queued), self.capacity - len(self._running))):
            self._step(self._begin, self._queued.popleft())
        longest = 60 if self._stops_at == inf else _TICK_SECONDS
        wait = min(self._drive([]), self._scans_at - monotonic(), longest)
        may_begin = self._queued and len(self._running) < self.capacity
        self._drive(self._select(0 if may_begin or self._tasks or self._freed else wait))
        while self._tasks:
            self._tasks.popleft()()
        if monotonic() >= self._scans_at:
            self._scan()

    def _select(self, wait: float) -> list[Connection]:
        ready = []
        for key, _ in self._selector.select(wait):
            if (connection := key.data) is None:
                self._wake_reader.recv(4096)
                self._is_woken = False  # only after reading, or a wake-up could be lost
            elif connection.call is None:  # idle: the receiver closed it or sent stray bytes
                self._pool.remove(connection, monotonic(), by_host=True)
                self._discard(connection)
            elif connection.call.phase is Phase.TUNNEL:
                self._step(self._tunnel_answered, connection.call, connection)
            elif connection.client is None:
                self._step(self._connected, connection.call, connection)
            else:
                ready.append(connection)
        return ready

    def _abort_lost(self) -> None:
        leases = {self._lost.popleft() for _ in range(len(self._lost))}
        for call in [*self._queued.copy(), *self._running]:
            if call.outgoing.lease in leases:
                self.finish(call, errors.aborted("lease lost"))

    def _scan(self) -> None:
        """Handle every timeout that is due, and schedule the next scan."""
        now = monotonic()
        for call in list(self._running):
            if call.phase is Phase.IN_LINE:
                if now >= call.phase_ends_at:
                    self._step(self._leave_line, call)
            elif call.lookup and now >= min(call.ends_at, call.phase_ends_at):
                self._step(self._resolved, call)
            elif now >= call.ends_at and call.phase is Phase.PROXY:
                self.finish(call, proxy.fault("could not be reached: no answer"))
            elif now >= call.ends_at:
                self.finish(call, errors.timeout(f"the total deadline passed while {call.phase}"))
            elif now < call.phase_ends_at:
                continue
            elif call.phase in {Phase.CONNECT, Phase.PROXY, Phase.TUNNEL}:
                self._step(self._connect_failed, call, errno.ETIMEDOUT)
            else:
                self.finish(call, errors.timeout(f"the time to connect passed while {call.phase}"))
        for connection in self._pool.expired(now):
            self._discard(connection)
        due = (min(call.ends_at, call.phase_ends_at) for call in self._running)
        self._scans_at = max(now + _TICK_SECONDS, min(chain(due, [self._pool.next_expiry()])))

    def _limit_phase(self, call: Call, ends_at: float) -> None:
        call.phase_ends_at = ends_at
        self._scans_at = min(self._scans_at, ends_at)

    def _step(self, step: Callable[..., None], call: Call, *args: object) -> None:
        try:
            step(call, *args)
        except Exception as error:  # noqa: BLE001 - becomes the reply
            self.finish(call, error)

    def _begin(self, call: Call) -> None:
        self._running.add(call)
        call.phase = Phase.SEND
        _check_headers(call.outgoing.headers)
        call.zone = self._tenant_zone if call.outgoing.is_to_tenant else self._own_zone
        call.endpoint, call.target = call.zone.parse_url(call.outgoing.url)
        to, request = call.endpoint, call.outgoing
        call.key = call.zone, to.origin, to.host, request.certificate, request.authority
        is_thrifty = self._pool.is_crowded and not self._pool.find(call.key, monotonic())
        if is_thrifty and self._lines.join(call.key, call):
            call.phase = Phase.IN_LINE
            self._limit_phase(call, monotonic() + lines.LONGEST_SECONDS)
        else:
            self._find_connection(call)

    def _leave_line(self, call: Call) -> None:
        self._lines.leave(call.key, call)
        self._find_connection(call)

    def _find_connection(self, call: Call) -> None:
        """Start the request's time, on an idle connection or else a new one."""
        self._lines.start(call.key)
        call.enter(Phase.SEND)
        now = call.started_at = call.phase_at
        call.ends_at = now + (call.outgoing.deadline or self.deadline)
        self._scans_at = min(self._scans_at, call.ends_at)
        while connection := self._pool.take(call.key, now):
            if connection.client and not connection.poller.poll(0):
                call.connection, connection.call = connection, call
                call.detail = {"reused": True, **connection.route}
                connection.client.start(call)
                return
            self._discard(connection)
        self._resolve(call)

    def _resolve(self, call: Call) -> None:
        call.detail = {"reused": False}
        call.enter(Phase.LOOK_UP)
        host = call.endpoint.host
        if self.proxy and self.proxy.serves(host):
            call.proxy, call.detail["proxy"] = self.proxy, True
            if self.proxy.resolves and not known_addresses(host, call.zone.rules):
                self._begin_to_connect(call, [host])
                return
        self._look_up(call, host)

    def _look_up(self, call: Call, host: str) -> None:
        resolved = partial(self._step, self._resolved_if_answered, call)
        tenant = call.outgoing.tenant if call.phase is Phase.LOOK_UP else None  # not the proxy's
        call.lookup = call.zone.resolver.begin(host, partial(self.post, resolved), tenant=tenant)
        self._limit_phase(call, (call.lookup.started_at or monotonic()) + self.resolver.budget)
        resolved()

    def _resolved_if_answered(self, call: Call) -> None:
        if call.lookup and call.lookup.is_answered.is_set():  # else the signal is an earlier one's
            self._resolved(call)

    def _resolved(self, call: Call) -> None:
        lookup, call.lookup = call.lookup, None
        if lookup is None:
            return
        resolver = call.zone.resolver
        if call.phase is not Phase.PROXY:
            if lookup.has_hung:
                call.detail["cause"] = ErrorClass.TIMEOUT
            self._begin_to_connect(call, _to_try(resolver.finish(lookup, call.endpoint.port)))
            return
        try:
            call.proxy_addresses = _to_try(resolver.finish_unchecked(lookup))
        except TransportError as error:
            raise proxy.fault(f"could not be reached: {error}") from None
        self._allow_connecting(call)
        self._connect(call)

    def _begin_to_connect(self, call: Call, addresses: list[str]) -> None:
        call.addresses = addresses
        call.enter(Phase.PROXY if call.proxy else Phase.CONNECT, "dns_ms")
        if call.proxy:
            self._look_up(call, call.proxy.host)
        else:
            self._allow_connecting(call)
            self._connect(call)

    def _allow_connecting(self, call: Call) -> None:
        """Start the time for TCP and TLS. Lookups use none of it."""
        call.connects_by = monotonic() + min(self.connect, call.outgoing.deadline or inf)

    def _connect(self, call: Call) -> None:
        """Connect to the first of the remaining addresses, or to the proxy on the way there."""
        ip, port = call.addresses[0], call.endpoint.port
        if not _proxy_looks_up(call):
            call.detail["ip"] = ip
            if reason := call.zone.rules.refusal(ip, port):
                raise errors.forbidden(call.zone.rules, call.endpoint.host, f"{ip} is {reason}")
        if call.proxy:
            call.phase, ip, port = Phase.PROXY, call.proxy_addresses[0], call.proxy.port
        self._limit_to_share(call, call.proxy_addresses if call.proxy else call.addresses)
        try:
            call.connection = Connection(call, ip)
            with suppress(BlockingIOError):
                call.connection.socket.connect((ip, port))
            self.watch(call.connection, EVENT_WRITE)
        except OSError as error:
            if errors.is_local_fault(error):
                raise
            self._connect_failed(call, error.errno or errno.EIO)

    def _limit_to_share(self, call: Call, addresses: list[str]) -> None:
        """Split the time, so that an address that drops packets leaves some for the others."""
        now = monotonic()
        self._limit_phase(call, now + (call.connects_by - now) / len(addresses))

    def _connect_failed(self, call: Call, code: int, refusal: Refusal | None = None) -> None:
        if call.connection:
            self._discard(call.connection)
        addresses = call.proxy_addresses if call.phase is Phase.PROXY else call.addresses
        failed = addresses.pop(0)
        if not addresses:
            kind = ErrorClass.TIMEOUT if code == errno.ETIMEDOUT else ErrorClass.CONNECT
            reason = "no answer" if code == errno.ETIMEDOUT else os.strerror(code)
            if refusal:
                is_told = refusal.says and not call.zone.rules.is_discreet
                kind, reason = refusal.error_class, refusal.reason
                reason += f": {refusal.says}" if is_told else ""
            if call.phase is Phase.PROXY:
                raise proxy.fault(f"could not be reached: {reason}")
            told = {"summary": clean_text(reason)} if kind is ErrorClass.CONNECT else {}
            raise TransportError(f"{failed} port {call.endpoint.port}: {reason}", kind, **told)
        self._connect(call)

    def _connected(self, call: Call, connection: Connection) -> None:
        if code := connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._connect_failed(call, code)
        elif call.proxy:
            call.phase, call.proxy_answer = Phase.TUNNEL, b""
            if _proxy_looks_up(call):
                call.phase_ends_at = inf  # as for a lookup of our own, only the deadline counts
            else:
                self._limit_to_share(call, call.addresses)
            with suppress(OSError):  # reading reports it
                connection.socket.sendall(call.proxy.request(call.addresses[0], call.endpoint.port))
            self.watch(connection, EVENT_READ)
        else:
            self._start(call, connection)

    def _tunnel_answered(self, call: Call, connection: Connection) -> None:
        data, head = b"", Head()
        with suppress(ConnectionError):
            data = connection.socket.recv(MAX_LINE_BYTES)
        call.proxy_answer += data
        with suppress(TransportError):
            head.add([line + b"\n" for line in call.proxy_answer.split(b"\n")[:-1]])
            if data and not head.is_complete and len(call.proxy_answer) < MAX_LINE_BYTES:
                return
        status, target = head.status if head.is_complete else None, call.endpoint.origin
        if refusal := self._proxy_answers.judge(target, status, head.header, call.proxy_answer):
            self._connect_failed(call, errno.ECONNREFUSED, refusal)
            return
        if _proxy_looks_up(call):
            self._allow_connecting(call)
        self._start(call, connection)

    def _start(self, call: Call, connection: Connection) -> None:
        self.watch(connection, 0)
        call.enter(Phase.TLS if call.endpoint.scheme == "https" else Phase.SEND, "connect_ms")
        if call.phase is Phase.TLS:
            self._limit_phase(call, call.connects_by)
        connection.client = self._make_client(connection, call.endpoint)
        connection.client.start(call)

    def finish(self, call: Call, error: BaseException | None, *, reusable: bool = False) -> None:
        """End a call and report its reply, unless it has already ended."""
        calls = self._queued if call.phase is Phase.QUEUED else self._running
        if call not in calls:
            return
        connection = call.connection
        if connection and isinstance(error, errors.StaleConnectionError) and call.detail["reused"]:
            self._discard(connection)
            self._step(self._resolve, call)
            return
        reply = call.reply(error)
        calls.remove(call)
        took = None
        try:
            if call.lookup:
                call.zone.resolver.leave(call.lookup)
                call.lookup = None
            elif connection and reusable and not error and call.keeps_connection():
                self._keep(connection, call.head.idle_seconds)
                took = cast("float", call.detail["first_byte_ms"]) / 1000
            elif connection:
                self._discard(connection)
        finally:
            _report(call, reply)
        if call.phase is Phase.IN_LINE:
            self._lines.leave(call.key, call)
        elif call.ends_at < inf and self._lines.end(call.key, took):
            self._freed.append(call.key)

    def watch(self, connection: Connection, events: int) -> None:
        """Set the selector events to wait for on a connection."""
        if connection.events:
            self._selector.unregister(connection.socket)
        if events:
            self._selector.register(connection.socket, events, connection)
        connection.events = events

    def _keep(self, connection: Connection, announced: float | None) -> None:
        connection.call, now = None, monotonic()
        surplus = self._pool.add(
            connection, connection.key, now, announced=announced, until=connection.expires_at
        )
        seconds = LONGEST_IDLE_SECONDS if announced is None else announced
        self._scans_at = min(self._scans_at, ceil(min(now + seconds, connection.expires_at)))
        if surplus:
            self._discard(surplus)

    def _discard(self, connection: Connection) -> None:
        self._pool.remove(connection, monotonic())
        self.watch(connection, 0)
        with connection.socket, suppress(OSError):  # not connected
            connection.socket.shutdown(socket.SHUT_RDWR)
        if connection.client:
            connection.client.close()
        if connection.call:
            connection.call.connection = None
        connection.call = connection.client = None


def _proxy_looks_up(call: Call) -> bool:
    """Return whether the proxy is given a name, and not an address."""
    return bool(call.proxy and call.proxy.resolves) and not read_address(call.addresses[0])


def start_thread(name: str, target: Callable[[], None]) -> threading.Thread | None:
    """Start a daemon thread. Return None if the process cannot have another."""
    thread = threading.Thread(target=target, name=name, daemon=True)
    with suppress(RuntimeError):
        thread.start()
    return thread if thread.ident else None


def _report(call: Call, reply: Reply) -> None:
    try:
        call.done(call.outgoing, reply)
    except Exception:
        log.exception("transport.done_failed delivery=%s", call.outgoing.lease.delivery_id)
