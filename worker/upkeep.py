"""The upkeep step: partitions ahead, workers long gone, waits long over."""

from __future__ import annotations

import logging
from contextlib import ExitStack

from fencepost.store import outbox, registry
from fencepost.store.keyless import forget_keyless
from fencepost.store.refused import forget_refused
from worker.link import Link

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 60.0


class Upkeep:
    """What some worker must do now and then; each part is harmless when two do it at once.

    Args:
        link: its connection.
    """

    def __init__(self, link: Link) -> None:
        self._link = link

    def __call__(self) -> float:
        """Do all of it once. A part that fails is raised after the others have run."""
        with self._link.use() as conn, ExitStack() as afterwards:
            for forget in (forget_refused, forget_keyless, registry.forget_workers):
                afterwards.callback(forget, conn)
            if made := outbox.ensure_partitions(conn):
                log.info("partitions.made count=%d", made)
        return INTERVAL_SECONDS
