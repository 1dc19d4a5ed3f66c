"""Recording successes together with the leases of the deliveries that waited for them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import tuple_row

from fencepost.models import Lease
from fencepost.store.queries import (
    encode_bigint_array,
    encode_timestamp_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
)
from fencepost.store.sending.leases import (
    DELIVERY_OVERDUE_AFTER,
    ClaimedDelivery,
    FirstLiveDeliveryPosition,
    SealedPayload,
)
from fencepost.store.sending.settlements import LeaseOutcome, plain_success_params

_LEASES: Final = load_named_statements("sending/leases.sql")
_SETTLEMENTS: Final = load_named_statements("sending/settlements.sql")
_SQL: Final = load_named_statements(
    "sending/successors.sql",
    success_ctes=_SETTLEMENTS.success_ctes,
    refused_cte=_LEASES.refused_cte,
    lane_and_head_joins=_LEASES.lane_and_head_joins,
    next_delivery_joins=_LEASES.next_delivery_joins,
    lease_ctes=_LEASES.lease_ctes,
    claimed_columns=_LEASES.claimed_columns,
    sealed_payload_query=_LEASES.sealed_payload_query,
)


@dataclass(slots=True)
class Succession:
    """The successes that were written, and their successors with what is needed to send them."""

    ended: set[Lease] = field(default_factory=set)
    claimed: list[ClaimedDelivery] = field(default_factory=list)
    behind: set[UUID] = field(default_factory=set)  # as in ClaimResult
    payloads: dict[UUID, SealedPayload] = field(default_factory=dict)
    endpoint_versions: dict[UUID, str] = field(default_factory=dict)


def record_successes_and_lease_successors(
    conn: Connection[Any],
    successes: Sequence[LeaseOutcome],
    *,
    worker_id: str,
    lease: timedelta,
    turn: int = 0,
    live: Mapping[UUID, FirstLiveDeliveryPosition] | None = None,
    environment: str | None = None,
    max_bytes: int | None = None,
) -> Succession:
    """Record plain successes, and for each lease at most one delivery of the same subscription.

    A success that is not among the ``ended`` is left to ``record_lease_outcomes``. The other
    arguments are those of ``claim_due_deliveries`` and ``read_sealed_payloads``.
    """
    live = live or {}
    params = plain_success_params(successes, worker_id) | {
        "lease": lease,
        "turn": turn,
        "environment": environment,
        "max_bytes": max_bytes,
        "late": DELIVERY_OVERDUE_AFTER,
        "only": None,
        "slots_full_at": None,
        "live_subscriptions": encode_uuid_array(live),
        "live_at": encode_timestamp_array(start.due_at for start in live.values()),
        "live_positions": encode_bigint_array(start.position for start in live.values()),
    }
    rows = fetch_all_with_raw_cursor(
        conn, _SQL.record_successes_and_lease_successors, params, tuple_row
    )
    result = Succession()
    for numbers, id_, token, _, is_late, *columns in rows:
        if id_ is None:
            result.ended = {successes[n].lease for n in numbers}
            continue
        claimed = ClaimedDelivery(Lease(id_, worker_id, token), *columns[:11])
        result.claimed.append(claimed)
        result.endpoint_versions[claimed.subscription_id] = columns[11]
        payload = SealedPayload(*columns[12:])
        if payload.event_id:
            result.payloads[payload.event_id] = payload
        if is_late:
            result.behind.add(claimed.subscription_id)
    return result
