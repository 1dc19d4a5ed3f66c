"""Brings retries forward when there is good news of their endpoint."""

from collections.abc import Sequence
from typing import Any, LiteralString
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.probes import PROBE_INTERVAL
from fencepost.deliveries.retry import MAX_RETRY_AFTER
from fencepost.health.incidents import Incident
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column
from fencepost.store.sending.deferrals import DELIVERIES_PER_BATCH
from fencepost.store.sending.refused_rows import write_batch_bisecting

_SQL = load_named_statements("sending/early_retries.sql")


def follow_good_news(conn: Connection[Any], records: Sequence[Incident]) -> None:
    """Bring forward what failed while nothing succeeded, and one retry after a test or an edit."""
    if gaps := [(each.subscription_id, *gap) for each in records for gap in each.ended_gaps]:
        subs, starts, ends = map(list, zip(*gaps, strict=True))
        _bring_forward(conn, _SQL.list_retries_after_success, subs=subs, starts=starts, ends=ends)
    repaired = (each for each in records if each.may_be_repaired and each.has_retries_to_move)
    probe(conn, [each.subscription_id for each in repaired])


def probe(conn: Connection[Any], subs: list[UUID]) -> None:
    """Bring one retry of each of these endpoints forward."""
    if subs:
        _bring_forward(conn, _SQL.list_retries_to_probe_with, subs=subs)


def retry_current_failures(conn: Connection[Any], subs: list[UUID]) -> None:
    """Bring forward what has failed since these endpoints' last success."""
    _bring_forward(conn, _SQL.list_retries_of_current_failures, subs=subs)


def _bring_forward(conn: Connection[Any], query: LiteralString, **params: object) -> None:
    """A retry that is locked, or that the database refuses to write, keeps its schedule."""

    def write_batch(batch: Sequence[tuple[Any, ...]]) -> list[UUID]:
        columns = {
            "ids": [id_ for id_, _, _ in batch],
            "seqs": [seq for _, seq, _ in batch],
            "times": [wakes_at for _, _, wakes_at in batch],
        }
        return fetch_column(conn, _SQL.bring_retries_forward, columns)

    params |= {"interval": PROBE_INTERVAL, "longest_delay": MAX_RETRY_AFTER}
    retries = conn.execute(query, params).fetchall()
    for first in range(0, len(retries), DELIVERIES_PER_BATCH):
        write_batch_bisecting(conn, retries[first : first + DELIVERIES_PER_BATCH], write_batch)
