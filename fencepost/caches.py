"""Dictionaries of bounded size."""


def put_with_eviction[K, V](cache: dict[K, V], key: K, value: V, *, limit: int) -> None:
    """Store a value. Beyond ``limit`` entries, evict the one that was stored longest ago."""
    cache.pop(key, None)
    cache[key] = value
    if len(cache) > limit:
        del cache[next(iter(cache))]
