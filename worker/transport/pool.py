"""Idle connections, and how long each host has shown that it keeps them.

A request that meets the host's close on the way fails, and cannot be sent again without a new
attempt. So a connection is used only after a pause that its host has announced, or that another
connection has outlasted. One that has waited longer stays open, to show what the host does.
What it shows overrides the announcement, which a proxy may have passed on from its backend.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final, Generic, NamedTuple, TypeVar

from fencepost.caches import remember

MAX_IDLE = 800
CROWDED = 200
MAX_IDLE_SECONDS: Final = 55.0  # many proxies close at 60, and firewalls forget in silence
_ASSUMED_SECONDS: Final = 2.5  # so used for 1.5: gunicorn closes after 2 s, and others later
_MIN_TIMEOUT: Final = 0.1  # a connection that dies sooner did not die of being idle
_DISTRUST_SECONDS: Final = 3600.0
_MAX_HOSTS: Final = 20_000

_C = TypeVar("_C")


def with_margin(seconds: float) -> float:
    """Return how long a connection can be used whose host closes it after ``seconds``."""
    return max(seconds - 1, seconds / 2)


def idle_limit(announced: float | None) -> float:
    """Return how long an idle connection stays open."""
    return MAX_IDLE_SECONDS if announced is None else min(announced, MAX_IDLE_SECONDS)


class _Idle(NamedTuple):
    host: Hashable
    since: float
    until: float
    assumed_pause: float  # counts as safe until the host has shown otherwise


@dataclass(slots=True)
class Pool(Generic[_C]):
    """Holds idle connections by host. The caller closes those that it gets back."""

    _idle: dict[_C, _Idle] = field(default_factory=dict)  # oldest first, as in each host's
    _by_host: dict[Hashable, dict[_C, None]] = field(default_factory=dict)
    _safe_pause: dict[Hashable, float] = field(default_factory=dict)
    _pause_cap: dict[Hashable, tuple[float, float]] = field(default_factory=dict)  # with its expiry

    def add(
        self, connection: _C, host: Hashable, now: float, *, announced: float | None, until: float
    ) -> _C | None:
        """Keep a connection up to ``until``. Return the oldest one if there are too many."""
        assumed = with_margin(_ASSUMED_SECONDS) if announced is None else announced
        self._idle[connection] = _Idle(host, now, min(now + idle_limit(announced), until), assumed)
        self._by_host.setdefault(host, {})[connection] = None
        return next(iter(self._idle)) if len(self._idle) > MAX_IDLE else None

    @property
    def is_crowded(self) -> bool:
        """Whether so many are idle that more should be opened sparingly."""
        return len(self._idle) >= CROWDED

    def take(self, host: Hashable, now: float) -> _C | None:
        """Remove and return what ``find`` finds."""
        if (connection := self.find(host, now)) is not None:
            self.remove(connection, now)
        return connection

    def find(self, host: Hashable, now: float) -> _C | None:
        """Return the host's connection that was used last, if it is safe to use."""
        if not (connections := self._by_host.get(host)):
            return None
        oldest = self._idle[next(iter(connections))]
        outlasted = with_margin(now - oldest.since)
        safe = max(outlasted, self._safe_pause.get(host, oldest.assumed_pause))
        cap, expires_at = self._pause_cap.get(host, (inf, 0))
        if now < expires_at:
            safe = min(safe, cap)
        for connection in reversed(connections):
            idle = self._idle[connection]
            if now - idle.since > safe:
                break
            if now < idle.until:
                return connection
        return None

    def remove(self, connection: _C, now: float, *, by_host: bool = False) -> None:
        """Forget a connection if it is idle, and learn from how long it was."""
        if (idle := self._idle.pop(connection, None)) is None:
            return
        others = self._by_host[idle.host]
        del others[connection]
        if not others:
            del self._by_host[idle.host]
        pause = with_margin(now - idle.since)
        if by_host or pause > self._safe_pause.get(idle.host, idle.assumed_pause):
            remember(self._safe_pause, idle.host, pause, limit=_MAX_HOSTS)

    def take_all(self, host: Hashable) -> list[_C]:
        """Remove and return a host's connections, and learn nothing from their age."""
        connections = list(self._by_host.pop(host, ()))
        for connection in connections:
            del self._idle[connection]
        return connections

    def note_close(self, host: Hashable, pause: float) -> None:
        """Learn from a connection that was taken after a pause, and turned out to be closed."""
        if pause >= _MIN_TIMEOUT:
            remember(self._safe_pause, host, with_margin(pause), limit=_MAX_HOSTS)

    def note_silence(self, host: Hashable, pause: float, now: float) -> None:
        """Learn from a connection that was taken after a pause, and brought no response.

        A firewall may have forgotten it. Idle connections cannot show that, so the pause is capped.
        """
        if pause > _ASSUMED_SECONDS:
            cap = pause / 2, now + _DISTRUST_SECONDS
            remember(self._pause_cap, host, cap, limit=_MAX_HOSTS)

    def expired(self, now: float) -> list[_C]:
        """Return the connections whose time is over."""
        return [connection for connection, idle in self._idle.items() if idle.until <= now]

    def next_expiry(self) -> float:
        """Return when to ask for ``expired`` again: a whole second, so that it is seldom."""
        return ceil(min(idle.until for idle in self._idle.values())) if self._idle else inf
