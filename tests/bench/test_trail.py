"""Throughput and latency that ``fencepost bench`` computes from a trail with known times."""

from dataclasses import asdict
from typing import Any
from uuid import UUID

import pytest
from psycopg import Connection

from fencepost.bench import results
from support.factories import make_subscription

TRAIL = """
    WITH made AS (
        INSERT INTO webhook_deliveries
               (id, event_id, subscription_id, event_type, current_state, seq, max_attempts,
                next_attempt_at, created_at)
        SELECT fencepost_uuid7(since), gen_random_uuid(), %(subscription)s, 'a.b', 'ENCRYPTED', 2,
               5, since, since
          FROM (SELECT %(since)s::timestamptz AS since) t, generate_series(0, 100)
        RETURNING id
    )
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, created_at)
    SELECT m.id, r.seq, r.state, %(since)s::timestamptz + r.seconds * interval '1 second'
      FROM (SELECT id, row_number() OVER (ORDER BY id) - 1 AS n FROM made) m
     CROSS JOIN LATERAL (VALUES
           (1, 'RECEIVED', 1.0),
           (2, 'ENCRYPTED', 1.005),
           (3, 'LEASED', 1.005 + n * 0.001),
           (4, 'ATTEMPTED', 2.0),
           -- A hundred a second, but for the first and the last tenth, which take a second each.
           (5, 'DELIVERED', 3.0 + CASE WHEN n < 10 THEN n * 0.1
                                       WHEN n > 90 THEN 1.8 + (n - 90) * 0.1
                                       ELSE 1.0 + (n - 10) * 0.01 END)
           ) AS r(seq, state, seconds)
"""
"""Inserts 101 deliveries. The n-th waits n milliseconds for its lease."""


@pytest.fixture
def subscription(superuser: Connection[Any]) -> UUID:
    return make_subscription(superuser)


@pytest.fixture
def since(superuser: Connection[Any], subscription: UUID) -> object:
    row = superuser.execute("SELECT fencepost_now()").fetchone()
    assert row is not None
    superuser.execute(TRAIL, {"subscription": subscription, "since": row[0]})
    return row[0]


def test_drain_rate_excludes_the_first_and_last_tenth_of_deliveries(
    superuser: Connection[Any], since: object
) -> None:
    assert results.drain_deliveries_per_second(superuser, since) == pytest.approx(100)


def test_end_to_end_rate_spans_the_first_event_to_the_last_outcome(
    superuser: Connection[Any], since: object
) -> None:
    assert results.end_to_end_events_per_second(superuser, since) == pytest.approx(101 / 4.8)


def test_queue_latency_starts_where_ingest_latency_ends(
    superuser: Connection[Any], since: object, subscription: UUID
) -> None:
    found = results.queue_and_ingest_latency(superuser, since, [subscription])
    assert found is not None
    wait, ingest = map(asdict, found)
    assert wait == pytest.approx({"p50": 50, "p95": 95, "p99": 99})
    assert ingest == pytest.approx({"p50": 5, "p95": 5, "p99": 5})


def test_rates_and_latencies_are_none_without_deliveries(superuser: Connection[Any]) -> None:
    subscription = make_subscription(superuser)
    assert results.drain_deliveries_per_second(superuser, "infinity") is None
    assert results.end_to_end_events_per_second(superuser, "infinity") is None
    assert results.queue_and_ingest_latency(superuser, "-infinity", [subscription]) is None
