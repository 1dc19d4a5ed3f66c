"""Opens a request's connection by racing its host's addresses, as RFC 8305 describes."""

import errno
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from math import inf
from selectors import EVENT_READ, EVENT_WRITE
from time import monotonic
from typing import Final

from fencepost.deliveries.retry import escape_and_truncate
from fencepost.models import ErrorClass
from fencepost.subscriptions.egress import parse_ip_address
from fencepost.worker.transport import errors, proxy
from fencepost.worker.transport.call import HttpExchange, OutgoingConnection, RequestPhase
from fencepost.worker.transport.errors import TransportError
from fencepost.worker.transport.head import MAX_HEAD_LINE_BYTES, ResponseHead
from fencepost.worker.transport.proxy import AddressConnectFailure, Proxy

MAX_ADDRESSES_TRIED: Final = 4  # how many of a host's IP addresses a request tries to connect to
# How long to wait for a connection to one address before also trying the host's next address.
NEXT_ADDRESS_DELAY_SECONDS: Final = 0.25
_CONNECT_TIMEOUT_FAILURE: Final = AddressConnectFailure("no answer", ErrorClass.TIMEOUT)


def interleave_ip_families(ips: tuple[str, ...]) -> list[str]:
    """Return the addresses to try, alternating between IPv6 and IPv4: either may be broken."""
    preferred = [ip for ip in ips if (":" in ip) == (":" in ips[0])]
    other_family = [ip for ip in ips if (":" in ip) != (":" in ips[0])]
    pairs = zip_longest(preferred, other_family)
    return [ip for ip in chain(*pairs) if ip][:MAX_ADDRESSES_TRIED]


@dataclass(eq=False)
class HappyEyeballsDialer:
    """Races a host's addresses for one connection. Raises TransportError if all addresses fail.

    With a proxy there are two races: among the proxy's addresses, and then among tunnels from the
    winner to the endpoint's addresses. The call's phase says which one is running.
    """

    call: HttpExchange
    seconds: float  # the time limit for the TCP and TLS handshakes together
    watch: Callable[[OutgoingConnection, int], None]
    discard: Callable[[OutgoingConnection], None]
    proxy_answers: proxy.ProxyResponseClassifier
    ends_at: float = inf
    wakes_at: float = inf  # when to call ``on_timer``
    # The address that each connection is trying.
    _racing: dict[OutgoingConnection, str] = field(default_factory=dict)
    # The proxy's response to CONNECT, as read so far.
    _tunnels: dict[OutgoingConnection, bytes] = field(default_factory=dict)
    _proxy_ip: str | None = None
    # The last address that refused the connection, and why. If all addresses fail, this failure is
    # reported rather than another address's timeout.
    _refused: tuple[str, AddressConnectFailure] | None = None

    def start(self) -> None:
        """Connect to the first address."""
        self.ends_at = monotonic() + self.seconds
        self._try_next_address()

    def on_timer(self) -> None:
        """Add the next address to the race, or give up if the time is over."""
        if not self._untried_addresses:
            raise self._build_connect_error(
                next(iter(self._racing.values())), _CONNECT_TIMEOUT_FAILURE
            )
        self._try_next_address()

    def on_socket_ready(self, connection: OutgoingConnection) -> bool:
        """Handle a socket event. Return whether this connection won and reaches the endpoint."""
        if connection in self._tunnels:
            has_won = self._read_tunnel_response(connection)
        else:
            has_won = self._handle_tcp_connect_result(connection)
        if has_won:
            self._record_ip_in_attempt_detail(self._racing.pop(connection))
            self.close()
        return has_won

    def close(self) -> None:
        """Close the connections that are still in the race."""
        while self._racing:
            self.discard(self._racing.popitem()[0])

    @property
    def _untried_addresses(self) -> list[str]:
        if self.call.phase is RequestPhase.PROXY:
            return self.call.proxy_addresses
        return self.call.addresses

    def _take_next_address(self) -> str:
        """Return the next address if the egress rules allow it, and schedule the following try."""
        call = self.call
        address = self._untried_addresses.pop(0)
        if call.phase is not RequestPhase.PROXY and not self._is_name_for_proxy_to_resolve(address):
            self._record_ip_in_attempt_detail(address)
            if reason := call.zone.rules.reason_ip_and_port_blocked(address, call.endpoint.port):
                detailed_message = f"{address} is {reason}"
                raise errors.forbidden_address_error(
                    call.zone.rules, call.endpoint.host, detailed_message
                )
        self.wakes_at = self.ends_at
        if self._untried_addresses:
            now = monotonic()
            seconds_per_address = (self.ends_at - now) / (len(self._untried_addresses) + 1)
            self.wakes_at = now + min(NEXT_ADDRESS_DELAY_SECONDS, seconds_per_address)
        return address

    def _try_next_address(self) -> None:
        call = self.call
        address = self._take_next_address()
        ip = self._proxy_ip or address
        port = call.proxy.port if call.proxy else call.endpoint.port
        try:
            connection = OutgoingConnection(call, ip)
            self._racing[connection] = address
            with suppress(BlockingIOError):
                connection.socket.connect((ip, port))
            self.watch(connection, EVENT_WRITE)
        except OSError as error:
            if errors.is_out_of_local_resources(error):
                raise
            self._on_connect_failed(address, error.errno or errno.EIO)

    def _handle_tcp_connect_result(self, connection: OutgoingConnection) -> bool:
        if code := connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._on_connect_failed(self._racing[connection], code)
            return False
        if self.call.proxy:
            self._request_tunnel(connection, self.call.proxy)
            return False
        return True

    def _request_tunnel(self, connection: OutgoingConnection, proxy_server: Proxy) -> None:
        if self.call.phase is RequestPhase.PROXY:
            self._adopt_winning_proxy_connection(connection)
        address = self._racing[connection]
        if self._is_name_for_proxy_to_resolve(address):
            # Turn off the connect timer while the proxy resolves the name: only the request's total
            # deadline limits DNS lookups.
            self.wakes_at = inf
        with suppress(OSError):  # if sending CONNECT fails, the next read reports the failure
            connection.socket.sendall(
                proxy_server.build_connect_request(address, self.call.endpoint.port)
            )
        self._tunnels[connection] = b""
        self.watch(connection, EVENT_READ)

    def _adopt_winning_proxy_connection(self, winner: OutgoingConnection) -> None:
        self._proxy_ip = winner.ip
        self._refused = None
        self.call.phase = RequestPhase.TUNNEL
        address = self._take_next_address()
        del self._racing[winner]
        self.close()
        self._racing[winner] = address

    def _read_tunnel_response(self, connection: OutgoingConnection) -> bool:
        data = b""
        with suppress(ConnectionError):
            data = connection.socket.recv(MAX_HEAD_LINE_BYTES)
        self._tunnels[connection] += data
        raw = self._tunnels[connection]
        head = ResponseHead()
        with suppress(TransportError):
            head.parse_lines([line + b"\n" for line in raw.split(b"\n")[:-1]])
            if data and not head.is_complete and len(raw) < MAX_HEAD_LINE_BYTES:
                return False
        status = head.status if head.is_complete else None
        address = self._racing[connection]
        if refusal := self.proxy_answers.classify_connect_response(
            self.call.endpoint.origin, status, head.header_value, raw
        ):
            self._refused = address, refusal
            self._abandon_address(address, refusal)
            return False
        # Restart the connect timeout, so that the proxy's DNS lookup does not shorten the time left
        # for the TLS handshake.
        if self._is_name_for_proxy_to_resolve(address):
            self.ends_at = monotonic() + self.seconds
        return True

    def _on_connect_failed(self, address: str, code: int) -> None:
        if code == errno.ETIMEDOUT:
            failure = _CONNECT_TIMEOUT_FAILURE
        else:
            failure = AddressConnectFailure(os.strerror(code))
        if self._proxy_ip:
            raise proxy.make_proxy_failure_error(f"could not be reached: {failure.reason}")
        if code == errno.ECONNREFUSED:
            self._refused = address, failure
        self._abandon_address(address, failure)

    def _abandon_address(self, address: str, failure: AddressConnectFailure) -> None:
        abandoned = [connection for connection, tried in self._racing.items() if tried == address]
        for connection in abandoned:
            del self._racing[connection]
            self.discard(connection)
        if self._untried_addresses:
            self._try_next_address()
        elif not self._racing:
            raise self._build_connect_error(address, failure)

    def _build_connect_error(self, address: str, failure: AddressConnectFailure) -> TransportError:
        call = self.call
        address, failure = self._refused or (address, failure)
        reason = failure.reason
        if call.phase is RequestPhase.PROXY:
            return proxy.make_proxy_failure_error(f"could not be reached: {reason}")
        self._record_ip_in_attempt_detail(address)
        if failure.says and not call.zone.rules.is_discreet:
            reason += f": {failure.says}"
        message = f"{address} port {call.endpoint.port}: {reason}"
        if failure.error_class is ErrorClass.CONNECT:
            return TransportError(message, failure.error_class, summary=escape_and_truncate(reason))
        return TransportError(message, failure.error_class)

    def _record_ip_in_attempt_detail(self, address: str) -> None:
        if not self._is_name_for_proxy_to_resolve(address):
            self.call.detail["ip"] = address

    def _is_name_for_proxy_to_resolve(self, address: str) -> bool:
        """Return whether ``address`` is a host name for the proxy to resolve, not an IP address."""
        return bool(self.call.proxy and self.call.proxy.resolves) and not parse_ip_address(address)
