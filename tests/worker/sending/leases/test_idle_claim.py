"""An idle worker times its next claim by when the next delivery is due."""

import random
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from conftest import MakeSettings
from fencepost.expressions.lanes import EvaluationScheduler
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.claim import (
    BACKOFF_PER_EMPTY_CLAIM_SECONDS,
    MIN_CLAIM_INTERVAL_SECONDS,
    ClaimStep,
)
from fencepost.worker.sending.expressions import ExpressionQueue
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.oauth import TokenCache
from fencepost.worker.sending.payloads import PayloadMemoryBudget
from fencepost.worker.sending.prepare import DeliveryPreparer
from fencepost.worker.sending.send import DeliverySender
from fencepost.worker.sending.start import DeliveryStarter
from fencepost.worker.transport import make_transport
from support.factories import DUE, make_deliveries, make_subscription


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        conn.execute(
            "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
            f" AS $$ SELECT timestamptz '{datetime.now(UTC)}' $$"
        )
        yield conn


@pytest.fixture
def claim(db_url: str, settings: MakeSettings) -> Iterator[ClaimStep]:
    """A claim step; its clock stands still, and so does the database's."""
    link, chosen = ReconnectingDbConnection(db_url, name="claim"), settings(db_url)
    endpoint_keyring = chosen.endpoint_keyring()
    in_flight = LeaseRegistry(concurrency=8, share=8, backlog=8, clock=lambda: 0.0)
    transport = make_transport(chosen)
    starter = DeliveryStarter(
        worker_id="w",
        lease=timedelta(seconds=30),
        in_flight=in_flight,
        preparer=DeliveryPreparer(
            chosen,
            keyring=chosen.keyring(),
            endpoint_keyring=endpoint_keyring,
            clock=lambda: 0.0,
        ),
        payloads=PayloadMemoryBudget(in_flight, budget=chosen.max_bytes_in_flight),
        expressions=ExpressionQueue(
            EvaluationScheduler(),
            keyring=chosen.keyring(),
            in_flight=in_flight,
            wake=lambda _: None,
            on_done=lambda: None,
            clock=lambda: 0.0,
        ),
        tokens=TokenCache(
            transport, in_flight=in_flight, on_answer=lambda: None, clock=lambda: 0.0
        ),
        sender=DeliverySender(
            transport,
            in_flight=in_flight,
            settle=lambda _: None,
            endpoint_keyring=endpoint_keyring,
            keep_responses="none",
            rng=random.Random(1),
            report=lambda _flight, _settlement: None,
            on_free=lambda: None,
            drop_token=lambda _: timedelta(),
            clock=lambda: 0.0,
        ),
        settle=lambda _: None,
        is_stopping=lambda: False,
        patience=30,
        clock=lambda: 0.0,
    )
    yield ClaimStep(
        link,
        worker_id="w",
        lease=timedelta(seconds=30),
        in_flight=in_flight,
        starter=starter,
        may_claim=lambda: True,
        clock=lambda: 0.0,
        rng=random.Random(1),
    )
    transport.close(wait=0)
    link.close()


def sleeping(db: Connection[Any], sub: UUID, seconds: float, *, lane: int = 0) -> UUID:
    (id_,) = make_deliveries(db, sub, due=f"{DUE} + interval '{seconds} s'", lane=lane)
    return id_


def next_due(db: Connection[Any]) -> float | None:
    found = claim_due_deliveries(
        db, worker_id="w", lease=timedelta(seconds=30), room=FreeWorkerCapacity(slots=8, share=8)
    )
    return found.due_in


def test_claim_returns_the_seconds_until_the_next_delivery_is_due(db: Connection[Any]) -> None:
    assert next_due(db) is None
    one, other, ordered = (make_subscription(db, ordered=n == 2) for n in range(3))
    sleeping(db, one, 300)
    sleeping(db, one, 400)
    assert next_due(db) == 300
    sleeping(db, other, 200, lane=1)
    assert next_due(db) == 200
    for place, seconds in enumerate((100, 1)):  # the second must wait for the first
        db.execute(
            "UPDATE webhook_deliveries SET is_ordered = true, position = %s WHERE id = %s",
            (place, sleeping(db, ordered, seconds)),
        )
    assert next_due(db) == 100


def test_next_due_time_ignores_paused_subscriptions(db: Connection[Any]) -> None:
    sleeping(db, make_subscription(db), 300)
    db.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'operator',"
        " paused_at = fencepost_now()"
    )
    assert next_due(db) is None


def test_next_due_time_ignores_deliveries_blocked_by_max_in_flight(db: Connection[Any]) -> None:
    """Otherwise the worker would poll in a busy loop."""
    make_deliveries(db, make_subscription(db, max_in_flight=1), 2)
    assert next_due(db) is None


@pytest.mark.parametrize(
    ("seconds", "wait"),
    [(60, BACKOFF_PER_EMPTY_CLAIM_SECONDS), (0.125, 0.125), (0.001, MIN_CLAIM_INTERVAL_SECONDS)],
)
def test_an_idle_worker_looks_again_when_a_retry_is_due(
    db: Connection[Any], claim: ClaimStep, seconds: float, wait: float
) -> None:
    sleeping(db, make_subscription(db), seconds)
    assert claim() == wait
