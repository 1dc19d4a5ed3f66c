"""Limits the threads and connections that one tenant can take, in gunicorn's loop.

A request holds a thread while it waits for a quota slot or a delayed 429. Only a few of a tenant's
requests get that far. The rest queue here in order of arrival, and cost only a socket.
"""

from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from gunicorn.workers.gthread import TConn

from fencepost.dashboard.server.admission import TenantQuotaKey

# The queue's capacity is counted in requests. To bound memory use, a request counts once more for
# every this many bytes of its size.
_REQUEST_BYTES_PER_EXTRA_SLOT: Final = 4096


class _WaitingRequest(NamedTuple):
    conn: TConn
    places: int
    proceed: Callable[[], None]


class RequestWaitingRoom:
    """Queues a tenant's requests while it has too many in progress. Not thread-safe.

    A "party" is a tenant's publishing or its other requests, limited by ``maximum[is_publishing]``.
    When all ``places`` are taken, the oldest request of the longest queue goes to ``turn_away``.
    """

    def __init__(
        self, maximum: Mapping[bool, int], *, places: int, turn_away: Callable[[TConn], None]
    ) -> None:
        self._max_in_progress: Final = maximum
        self._free_places = places
        self._reject: Final = turn_away
        self._in_progress: Final[dict[TConn, TenantQuotaKey]] = {}
        self._in_progress_counts: Final[Counter[TenantQuotaKey]] = Counter()
        self._queues: Final[dict[TenantQuotaKey, deque[_WaitingRequest]]] = {}

    def admit_or_queue(
        self, conn: TConn, party: TenantQuotaKey | None, size: int, proceed: Callable[[], None]
    ) -> None:
        """Call ``proceed`` once the party has a free slot. ``size`` is the bytes read so far."""
        if party is None:
            proceed()
        elif self._in_progress_counts[party] < self._max_in_progress[party.is_publishing]:
            self._in_progress_counts[party] += 1
            self._in_progress[conn] = party
            proceed()
        else:
            waiting = _WaitingRequest(conn, 1 + size // _REQUEST_BYTES_PER_EXTRA_SLOT, proceed)
            self._queues.setdefault(party, deque()).append(waiting)
            self._free_places -= waiting.places
            while self._free_places < 0:
                longest = max(self._queues, key=lambda each: len(self._queues[each]))
                self._reject(self._pop_next_request(longest).conn)

    def finish_and_admit_next(self, conn: TConn) -> None:
        """Note that a connection's request has ended, and let its party's next one in."""
        if (party := self._in_progress.pop(conn, None)) is None:
            return
        if party in self._queues:
            waiting = self._pop_next_request(party)
            self._in_progress[waiting.conn] = party
            waiting.proceed()
        elif self._in_progress_counts[party] > 1:
            self._in_progress_counts[party] -= 1
        else:
            del self._in_progress_counts[party]

    def reject_all_waiting(self) -> None:
        """Reject all waiting requests."""
        while self._queues:
            self._reject(self._pop_next_request(next(iter(self._queues))).conn)

    def _pop_next_request(self, party: TenantQuotaKey) -> _WaitingRequest:
        waiting = self._queues[party].popleft()
        self._free_places += waiting.places
        if not self._queues[party]:
            del self._queues[party]
        return waiting
