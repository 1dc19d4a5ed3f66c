"""Idle connections, and how long each host has shown that it keeps them.

A request that meets the host's close on the way fails, and cannot be sent again without a new
attempt. So a connection is used only after a pause that its host has announced, or that another
connection has outlasted. One that has waited longer stays open, to show what the host does.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final, Generic, NamedTuple, TypeVar

MOST_IDLE, CROWDED = 800, 200
LONGEST_IDLE_SECONDS: Final = 55.0  # many proxies close at 60, and firewalls forget in silence
_ASSUMED_SECONDS: Final = 2.5  # so used for 1.5: gunicorn closes after 2 s, and others later
_MOST_HOSTS: Final = 20_000

_C = TypeVar("_C")


def with_margin(seconds: float) -> float:
    """Return how long a connection can be used whose host closes it after ``seconds``."""
    return max(seconds - 1, seconds / 2)


class _Idle(NamedTuple):
    host: Hashable
    since: float
    until: float
    is_announced: bool


@dataclass(slots=True)
class Pool(Generic[_C]):
    """Holds idle connections by host. The caller closes those that it gets back."""

    _idle: dict[_C, _Idle] = field(default_factory=dict)  # oldest first, as in each host's
    _by_host: dict[Hashable, dict[_C, None]] = field(default_factory=dict)
    _kept_for: dict[Hashable, float] = field(default_factory=dict)

    def add(
        self, connection: _C, host: Hashable, now: float, *, announced: float | None, until: float
    ) -> _C | None:
        """Keep a connection up to ``until``. Return the oldest one if there are too many."""
        seconds = LONGEST_IDLE_SECONDS if announced is None else announced
        idle = _Idle(host, now, min(now + seconds, until), announced is not None)
        self._idle[connection] = idle
        self._by_host.setdefault(host, {})[connection] = None
        return next(iter(self._idle)) if len(self._idle) > MOST_IDLE else None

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
        outlasted = now - self._idle[next(iter(connections))].since
        safe = with_margin(max(outlasted, self._kept_for.get(host, _ASSUMED_SECONDS)))
        for connection in reversed(connections):
            idle = self._idle[connection]
            if not idle.is_announced and now - idle.since > safe:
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
        if by_host or now - idle.since > self._kept_for.get(idle.host, _ASSUMED_SECONDS):
            self._kept_for.pop(idle.host, None)
            self._kept_for[idle.host] = now - idle.since
            if len(self._kept_for) > _MOST_HOSTS:
                del self._kept_for[next(iter(self._kept_for))]

    def expired(self, now: float) -> list[_C]:
        """Return the connections whose time is over."""
        return [connection for connection, idle in self._idle.items() if idle.until <= now]

    def next_expiry(self) -> float:
        """Return when to ask for ``expired`` again: a whole second, so that it is seldom."""
        return ceil(min(idle.until for idle in self._idle.values())) if self._idle else inf
