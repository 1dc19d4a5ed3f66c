"""Keeps the search index of references cheap to write and quick to read."""

from __future__ import annotations

from typing import Final

from fencepost.store.history.events import arrange_ref_buckets
from fencepost.worker.loop import ReconnectingDbConnection

POLL_SECONDS: Final = 30.0
MERGE_PAUSE_SECONDS: Final = 0.2


class ArrangeBucketsStep:
    """Begins a new bucket of hashes when one is full, and merges old ones. Safe in parallel."""

    def __init__(self, db: ReconnectingDbConnection) -> None:
        self._db = db

    def __call__(self) -> float:
        """Do one batch and return the seconds until the next."""
        with self._db.borrow() as conn:
            return MERGE_PAUSE_SECONDS if arrange_ref_buckets(conn) else POLL_SECONDS
