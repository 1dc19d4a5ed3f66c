"""Reading from one database or from each node of a fleet, and combining the results."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Protocol

from psycopg import Connection

from fencepost.models import MAX_ROWS_COUNTED


class EachNodeReader(Protocol):
    """Runs a read on every database, for callers whose next query depends on all the results."""

    def __call__[ResultT](self, read: Callable[[Connection[Any]], ResultT], /) -> Sequence[ResultT]:
        """Return what ``read`` returns on each database, of which there is at least one."""


def sequential_node_reader(*conns: Connection[Any]) -> EachNodeReader:
    """Return an ``EachNodeReader`` that reads from these connections one after the other."""
    return lambda read: [read(conn) for conn in conns]


def merge_node_mappings[ResultT, KeyT](
    merge: Callable[[Sequence[ResultT]], ResultT], parts: Iterable[Mapping[KeyT, ResultT]]
) -> dict[KeyT, ResultT]:
    """Combine the nodes' mappings into one, calling ``merge`` on values that share a key."""
    values_by_key: defaultdict[KeyT, list[ResultT]] = defaultdict(list)
    for part in parts:
        for key, value in part.items():
            values_by_key[key].append(value)
    return {
        key: merge(values) if len(values) > 1 else values[0]
        for key, values in values_by_key.items()
    }


def sum_capped_counts(counts: Iterable[int], cap: int = MAX_ROWS_COUNTED) -> int:
    """Add up capped counts. In the inputs and the result, ``cap + 1`` means more than ``cap``."""
    return min(sum(counts), cap + 1)


def earliest_time(times: Iterable[datetime | None]) -> datetime | None:
    """Return the earliest time that is not None."""
    return min(filter(None, times), default=None)


def latest_time(times: Iterable[datetime | None]) -> datetime | None:
    """Return the latest time that is not None."""
    return max(filter(None, times), default=None)
