"""Tunes malloc and the garbage collector for our own programs."""

import atexit
import ctypes
import gc
import os
from typing import Final

_MALLOPT_ARENA_MAX_OPTION: Final = -8
_GC_ALLOCATION_THRESHOLD: Final = 20_000
"""Allocations between garbage collections. Reference counting frees nearly everything, and Python's
default of 700 costs a busy worker 5% of its time."""


def reduce_garbage_collection() -> None:
    """Collect garbage rarely during imports, and not at all at exit, to speed up short commands."""
    gc.set_threshold(_GC_ALLOCATION_THRESHOLD)
    atexit.register(gc.freeze)


def tune_malloc_and_gc() -> None:
    """Tune a long-running process, after its imports and before its first thread starts."""
    gc.freeze()  # exempt the imported modules from garbage collection, since they never go away
    gc.set_threshold(_GC_ALLOCATION_THRESHOLD)
    libc = ctypes.CDLL(None)
    if hasattr(libc, "gnu_get_libc_version"):
        # Use a single malloc arena to save memory: each arena keeps its own free blocks, and
        # under the GIL extra arenas gain little speed.
        if "MALLOC_ARENA_MAX" not in os.environ:
            libc.mallopt(_MALLOPT_ARENA_MAX_OPTION, 1)
        libc.malloc_trim(0)
