"""Groups rows, such as tallies of deliveries, by a key."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TypeVar

RowT = TypeVar("RowT")
KeyT = TypeVar("KeyT")


def group_by(rows: Iterable[RowT], key: Callable[[RowT], KeyT]) -> defaultdict[KeyT, list[RowT]]:
    """Return the rows of each key, in their order. They need not be sorted."""
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return groups
