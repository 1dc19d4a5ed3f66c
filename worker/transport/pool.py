"""The pool of idle connections, which learns each host's keep-alive timeout.

A request fails if the host closes the connection just as it is sent, and resending takes a new
attempt. So a connection is reused only if its idle time (its "pause") is known to be safe: the host
announced it in Keep-Alive, or another connection survived that long. A connection that has idled
for longer stays open, to measure the host's real timeout. The measurement overrides the header,
which a proxy may have passed on from its backend.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final, NamedTuple

from fencepost.caches import put_with_eviction

MAX_IDLE_CONNECTIONS = 800
POOL_NEARLY_FULL_CONNECTIONS = 200
# Close idle connections before 60 s, when many proxies close them. Firewalls also drop idle
# connections without telling either side.
MAX_CONNECTION_IDLE_SECONDS: Final = 55.0
# The keep-alive timeout assumed for a host that announces none. Less a safety margin, it allows
# reuse after 1.5 s of idleness. Of common servers, gunicorn has the shortest timeout: 2 s.
_ASSUMED_KEEP_ALIVE_SECONDS: Final = 2.5
# If a host closes a connection after less idle time than this, the cause is not its idle timeout.
_MIN_HOST_IDLE_TIMEOUT_SECONDS: Final = 0.1
_HOST_IDLE_LIMIT_TTL_SECONDS: Final = 3600.0
_MAX_TRACKED_HOSTS: Final = 20_000


def idle_seconds_safe_for_reuse(seconds: float) -> float:
    """Return the safe idle time for a connection that its host closes after ``seconds``."""
    return max(seconds - 1, seconds / 2)


def max_seconds_in_pool(keep_alive_seconds: float | None) -> float:
    """Return how long an idle connection stays open."""
    return (
        MAX_CONNECTION_IDLE_SECONDS
        if keep_alive_seconds is None
        else min(keep_alive_seconds, MAX_CONNECTION_IDLE_SECONDS)
    )


class _IdleConnectionEntry(NamedTuple):
    host: Hashable
    since: float
    until: float
    # How long it may be idle and still be reused, until the host's idle timeout has been measured.
    assumed_pause: float


@dataclass(slots=True)
class IdleConnectionPool[ConnectionT]:
    """Holds idle connections by host. The caller closes the connections that it discards."""

    # Ordered by how long they have been idle, longest first.
    _idle: dict[ConnectionT, _IdleConnectionEntry] = field(default_factory=dict)
    _by_host: dict[Hashable, dict[ConnectionT, None]] = field(default_factory=dict)
    _safe_pause: dict[Hashable, float] = field(default_factory=dict)
    # By host: a cap on how long a connection may be idle and still be reused, and when the cap
    # expires.
    _pause_cap: dict[Hashable, tuple[float, float]] = field(default_factory=dict)

    def add(
        self,
        connection: ConnectionT,
        host: Hashable,
        now: float,
        *,
        announced: float | None,
        until: float,
    ) -> ConnectionT | None:
        """Pool a connection up to ``until``. If there are too many, return the oldest to close."""
        assumed = (
            idle_seconds_safe_for_reuse(_ASSUMED_KEEP_ALIVE_SECONDS)
            if announced is None
            else announced
        )
        self._idle[connection] = _IdleConnectionEntry(
            host, now, min(now + max_seconds_in_pool(announced), until), assumed
        )
        self._by_host.setdefault(host, {})[connection] = None
        return next(iter(self._idle)) if len(self._idle) > MAX_IDLE_CONNECTIONS else None

    @property
    def is_nearly_full(self) -> bool:
        """Whether the pool is so full that new connections should be opened sparingly."""
        return len(self._idle) >= POOL_NEARLY_FULL_CONNECTIONS

    def take_reusable_connection(self, host: Hashable, now: float) -> ConnectionT | None:
        """Remove and return the host's most recently used connection, if it is safe to reuse."""
        if (connection := self.find_reusable_connection(host, now)) is not None:
            self.remove(connection, now)
        return connection

    def find_reusable_connection(self, host: Hashable, now: float) -> ConnectionT | None:
        """Return the host's connection that was used last, if it is safe to use."""
        if not (connections := self._by_host.get(host)):
            return None
        oldest = self._idle[next(iter(connections))]
        survived_seconds = idle_seconds_safe_for_reuse(now - oldest.since)
        safe_seconds = max(survived_seconds, self._safe_pause.get(host, oldest.assumed_pause))
        cap, expires_at = self._pause_cap.get(host, (inf, 0))
        if now < expires_at:
            safe_seconds = min(safe_seconds, cap)
        for connection in reversed(connections):
            idle = self._idle[connection]
            if now - idle.since > safe_seconds:
                break
            if now < idle.until:
                return connection
        return None

    def remove(self, connection: ConnectionT, now: float, *, by_host: bool = False) -> None:
        """Remove a connection if it is idle, and update its host's safe idle time from its age."""
        if (idle := self._idle.pop(connection, None)) is None:
            return
        host_connections = self._by_host[idle.host]
        del host_connections[connection]
        if not host_connections:
            del self._by_host[idle.host]
        safe_seconds = idle_seconds_safe_for_reuse(now - idle.since)
        if by_host or safe_seconds > self._safe_pause.get(idle.host, idle.assumed_pause):
            put_with_eviction(self._safe_pause, idle.host, safe_seconds, limit=_MAX_TRACKED_HOSTS)

    def pop_all_for_host(self, host: Hashable) -> list[ConnectionT]:
        """Remove and return a host's connections, without updating its safe idle time."""
        connections = list(self._by_host.pop(host, ()))
        for connection in connections:
            del self._idle[connection]
        return connections

    def record_closed_by_host(self, host: Hashable, idle_seconds: float) -> None:
        """Set a host's safe idle time after the host closed a connection that was idle."""
        if idle_seconds >= _MIN_HOST_IDLE_TIMEOUT_SECONDS:
            put_with_eviction(
                self._safe_pause,
                host,
                idle_seconds_safe_for_reuse(idle_seconds),
                limit=_MAX_TRACKED_HOSTS,
            )

    def record_timeout_after_reuse(self, host: Hashable, idle_seconds: float, now: float) -> None:
        """Cap a host's safe idle time after a request on a reused connection got no response.

        A firewall may have dropped the connection silently, which watching a socket cannot detect.
        """
        if idle_seconds > _ASSUMED_KEEP_ALIVE_SECONDS:
            cap = idle_seconds / 2, now + _HOST_IDLE_LIMIT_TTL_SECONDS
            put_with_eviction(self._pause_cap, host, cap, limit=_MAX_TRACKED_HOSTS)

    def expired_connections(self, now: float) -> list[ConnectionT]:
        """Return the connections that have reached their idle limit or maximum age."""
        return [connection for connection, idle in self._idle.items() if idle.until <= now]

    def next_expiry_time(self) -> float:
        """Return when the next connection expires, rounded up to a second to keep scans rare."""
        return ceil(min(idle.until for idle in self._idle.values())) if self._idle else inf
