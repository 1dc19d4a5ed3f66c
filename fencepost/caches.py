"""Dictionaries of bounded size."""

from typing import TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


def put_with_eviction(cache: dict[_K, _V], key: _K, value: _V, *, limit: int) -> None:
    """Store a value. Beyond ``limit`` entries, evict the one that was stored longest ago."""
    cache.pop(key, None)
    cache[key] = value
    if len(cache) > limit:
        del cache[next(iter(cache))]
