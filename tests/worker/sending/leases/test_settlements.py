"""Recording outcomes: the new state, the trail's rows, and the pause after a 410."""

from datetime import timedelta
from typing import Any

import pytest
from psycopg import Connection

from fencepost.deliveries.states import Cause, State
from fencepost.models import ErrorClass
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support.factories import make_deliveries, make_subscription, trail
from support.transitions import attempt_claimed, claim, fenced, row_of, settle


@pytest.mark.parametrize(
    ("cause", "more", "rows"),
    [
        (Cause.SUCCEED, {"status": 200, "latency_ms": 12}, ["DELIVERED"]),
        (Cause.RETRY, {"status": 503, "error": ErrorClass.HTTP_5XX}, ["FAILED", "RETRIED"]),
        (Cause.EXHAUST, {"error": ErrorClass.TIMEOUT}, ["FAILED", "DLQ"]),
        (Cause.REJECT, {"status": 404, "error": ErrorClass.HTTP_4XX}, ["FAILED", "DLQ"]),
    ],
)
def test_outcome_updates_state_and_trail_idempotently(
    db: Connection[Any], cause: Cause, more: dict[str, Any], rows: list[str]
) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db)
    attempt_claimed(db, claimed)
    assert settle(db, claimed.lease, cause, **more) == (True, False)
    assert trail(db, id_)[4:] == rows
    after = row_of(db, id_)
    assert after["current_state"] == rows[-1]
    assert after["worker_id"] is None
    assert after["last_status"] == more.get("status")
    # A repeat, as after a lost database response, changes nothing and is not fenced.
    assert settle(db, claimed.lease, cause, **more) == (False, False)
    assert trail(db, id_)[4:] == rows
    assert fenced(db) == []


def test_neither_a_release_nor_a_local_error_uses_an_attempt(
    db: Connection[Any],
) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db)
    settle(db, claimed.lease, Cause.RELEASE, delay=timedelta(), reason="draining")
    assert row_of(db, id_)["attempt_count"] == 0
    (claimed,) = claim(db)
    assert claimed.lease.fencing_token == 2
    attempt_claimed(db, claimed)
    settle(db, claimed.lease, Cause.RETRY, is_ours=True, error=ErrorClass.LOCAL_ERROR)
    after = row_of(db, id_)
    assert (after["attempt_count"], after["budget_start"]) == (1, 1)


def test_a_410_pauses_its_subscription_once_and_says_why(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    make_deliveries(db, sub, 3)
    claims = claim(db)
    attempt_claimed(db, *claims)
    rows = record_lease_outcomes(
        db,
        [
            LeaseOutcome(
                one.lease, State.ATTEMPTED, Cause.REJECT, status=410, reason="x", pauses=True
            )
            for one in claims
        ],
        worker_id="a",
    )
    assert all(row.settled for row in rows)
    found = db.execute(
        "SELECT state, paused_reason FROM webhook_subscriptions WHERE id = %s", (sub,)
    ).fetchone()
    assert found is not None
    assert found[0] == "paused"
    assert "410" in found[1]
    notes = db.execute(
        "SELECT count(*) FROM webhook_operator_actions WHERE target = %s", (str(sub),)
    ).fetchone()
    assert notes == (1,)


@pytest.mark.parametrize(
    ("change", "state", "reason"),
    [
        ("removed_at = fencepost_now()", "active", None),
        ("state = 'paused', paused_reason = 'by dana'", "paused", "by dana"),
    ],
)
def test_a_410_changes_no_subscription_that_was_removed_or_paused(
    db: Connection[Any], change: str, state: str, reason: str | None
) -> None:
    sub = make_subscription(db)
    make_deliveries(db, sub)
    (held,) = claim(db)
    attempt_claimed(db, held)
    db.execute(f"UPDATE webhook_subscriptions SET {change}")
    settle(db, held.lease, Cause.REJECT, status=410, pauses=True)
    query = "SELECT state, paused_reason FROM webhook_subscriptions WHERE id = %s"
    assert db.execute(query, (sub,)).fetchone() == (state, reason)
