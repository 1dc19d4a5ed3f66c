"""The discard step: a running bulk discard gives its next batch of deliveries up."""

from __future__ import annotations

import logging

from fencepost.store import giving_up
from fencepost.store.session import limit_statements
from worker.bulk import IDLE_SECONDS, STATEMENT_LIMIT, make_batch
from worker.link import Link

log = logging.getLogger(__name__)


class DiscardStep:
    """Make one batch of one discard.

    Several workers run this step: the lock on the discard's row gives each batch to one of them.

    Args:
        link: its connection.
    """

    def __init__(self, link: Link) -> None:
        self._link = link

    def __call__(self) -> float:
        """Make one batch; at once again while there is more to do."""
        with self._link.use() as conn:
            if not giving_up.is_any_running(conn):
                return IDLE_SECONDS
            with conn.transaction():
                limit_statements(conn, STATEMENT_LIMIT)
                before = giving_up.take_running(conn)
                if before is None:  # another worker has this batch in hand
                    return IDLE_SECONDS
                after = make_batch(conn, before, giving_up.discard_batch)
        if after.state == "DONE":
            log.info(
                "discard.done id=%s discarded=%d skipped=%d",
                after.id, after.discarded, after.skipped,
            )  # fmt: skip
        return IDLE_SECONDS if after == before else 0.0
