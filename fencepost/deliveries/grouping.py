"""Groups rows, such as tallies of deliveries, by a key."""

from collections import defaultdict
from collections.abc import Callable, Iterable


def group_by[RowT, KeyT](
    rows: Iterable[RowT], key: Callable[[RowT], KeyT]
) -> defaultdict[KeyT, list[RowT]]:
    """Return the rows of each key, in their order. They need not be sorted."""
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return groups
