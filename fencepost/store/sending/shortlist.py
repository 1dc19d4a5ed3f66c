"""Finds the subscriptions with due deliveries, far more cheaply than claims would."""

import math
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.sending.leases import SubscriptionOrTenantId

_SQL: Final = load_named_statements("sending/shortlist.sql")


class DueSubscription(NamedTuple):
    """A subscription with a due delivery."""

    id: UUID
    tenant: str | None
    is_failing: bool
    is_urgent: bool

    @property
    def parties(self) -> list[SubscriptionOrTenantId]:
        """Whom a claim must visit. Deliveries from before a handover are not found by tenant."""
        return [self.id, self.tenant] if self.tenant else [self.id]


def list_due(conn: Connection[Any], *, within: float) -> tuple[list[DueSubscription], int, float]:
    """Return those with something due, how many lanes wait, and the seconds to the next due time.

    A healthy one is listed ``within`` seconds ahead, so that its retries are not late.
    """
    rows = conn.execute(
        _SQL.list_due_subscriptions, {"within": timedelta(seconds=within)}, binary=True
    ).fetchall()
    waiting, due_in = rows[0][:2]
    return _parse(rows), waiting, due_in or math.inf


class NewDeliveries:
    """Follows what fan-outs leave to claims. What this misses, ``list_due`` finds later."""

    def __init__(self) -> None:
        self._since = datetime.fromtimestamp(0, UTC)

    def list_due(self, conn: Connection[Any]) -> list[DueSubscription]:
        """Return the subscriptions of the due deliveries that were made since the last call."""
        rows = conn.execute(
            _SQL.list_newly_due_subscriptions, {"since": self._since}, binary=True
        ).fetchall()
        self._since = rows[0][0] or self._since
        return _parse(rows)


def _parse(rows: list[Any]) -> list[DueSubscription]:
    return [DueSubscription(*row[-4:]) for row in rows if row[-1] is not None]
