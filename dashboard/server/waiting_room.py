"""Limits the threads and connections that one tenant can take, in gunicorn's loop.

A request holds a thread while it waits for a quota slot or a delayed 429. Only a few of a tenant's
requests get that far. The rest queue here in order of arrival, and cost only a socket.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from gunicorn.workers.gthread import TConn

from fencepost.dashboard.server.admission import TenantRequestClass

# A waiting request takes another place in the queue per this many bytes, which bounds memory use.
_BYTES_PER_QUEUE_SLOT: Final = 4096


class _WaitingRequest(NamedTuple):
    conn: TConn
    places: int
    proceed: Callable[[], None]


class WaitingRoom:
    """Queues a tenant's requests while it has too many in progress. Not thread-safe.

    A "party" is a tenant's publishing or its other requests, limited by ``maximum[is_publishing]``.
    When all ``places`` are taken, the oldest request of the longest queue goes to ``turn_away``.
    """

    def __init__(
        self, maximum: Mapping[bool, int], *, places: int, turn_away: Callable[[TConn], None]
    ) -> None:
        self._most: Final = maximum
        self._free = places
        self._turn_away: Final = turn_away
        self._inside: Final[dict[TConn, TenantRequestClass]] = {}
        self._counts: Final[Counter[TenantRequestClass]] = Counter()
        self._lines: Final[dict[TenantRequestClass, deque[_WaitingRequest]]] = {}

    def enter(
        self, conn: TConn, party: TenantRequestClass | None, size: int, proceed: Callable[[], None]
    ) -> None:
        """Call ``proceed`` once the party has a free slot. ``size`` is the bytes read so far."""
        if party is None:
            proceed()
        elif self._counts[party] < self._most[party.is_publishing]:
            self._counts[party] += 1
            self._inside[conn] = party
            proceed()
        else:
            waiting = _WaitingRequest(conn, 1 + size // _BYTES_PER_QUEUE_SLOT, proceed)
            self._lines.setdefault(party, deque()).append(waiting)
            self._free -= waiting.places
            while self._free < 0:
                longest = max(self._lines, key=lambda each: len(self._lines[each]))
                self._turn_away(self._pop_next_request(longest).conn)

    def leave(self, conn: TConn) -> None:
        """Note that a connection's request has ended, and let its party's next one in."""
        if (party := self._inside.pop(conn, None)) is None:
            return
        if party in self._lines:
            waiting = self._pop_next_request(party)
            self._inside[waiting.conn] = party
            waiting.proceed()
        elif self._counts[party] > 1:
            self._counts[party] -= 1
        else:
            del self._counts[party]

    def clear(self) -> None:
        """Reject all waiting requests."""
        while self._lines:
            self._turn_away(self._pop_next_request(next(iter(self._lines))).conn)

    def _pop_next_request(self, party: TenantRequestClass) -> _WaitingRequest:
        waiting = self._lines[party].popleft()
        self._free += waiting.places
        if not self._lines[party]:
            del self._lines[party]
        return waiting
