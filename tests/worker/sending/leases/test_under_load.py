"""A busy worker starts few statements, and its trail still has the true times."""

from collections import Counter
from unittest.mock import patch

import pytest

from fencepost.models import AttemptResult
from fencepost.store.sending.leases import claim_due_deliveries
from fencepost.worker.sending.claim import BACKOFF_PER_EMPTY_CLAIM_SECONDS
from fencepost.worker.sending.settle import BUSY_ROUND_SIZE, MAX_ROUNDS, BatchQueue
from support.factories import make_deliveries
from support.site import open_site

BUSY = [200] * BUSY_ROUND_SIZE


@pytest.fixture
def site(superuser_url, settings, keyring, endpoint_keyring):
    with open_site(superuser_url, settings, keyring, endpoint_keyring) as make:
        yield make(concurrency=1000)


def settle(site, rounds, *, seconds=0.001):
    """Run one settle step, during each round of which some responses arrive."""
    site.subscribe("big", "big", sum(map(len, rounds)))
    site.publish("big", "big")
    site.claim_until_idle()
    site.db.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
        " RETURN now() + interval '1 minute'"
    )
    writer = site.worker._outcome_writer  # noqa: SLF001
    take = BatchQueue.take_batch
    coming = iter(rounds)
    now = 0.0

    def take_round(queue, **limits):
        nonlocal now
        now += seconds
        for status in next(coming, ()):
            site.worker.transport.answer(
                next(iter(site.worker.transport.open)), AttemptResult(status)
            )
        return take(queue, **limits)

    with (
        patch.object(writer, "_clock", lambda: now),
        patch.object(BatchQueue, "take_batch", take_round),
    ):
        writer()


@pytest.mark.parametrize(
    ("rounds", "dated_back_ms"),
    [
        ([[200], [200]], {0: 1}),
        ([BUSY, [200], [200]], {1: len(BUSY), 0: 1}),
        ([BUSY, [*BUSY, 500], [200]], {1: len(BUSY), 0: len(BUSY)}),
        ([BUSY] * MAX_ROUNDS + [[200]], dict.fromkeys(range(MAX_ROUNDS), len(BUSY))),
    ],
    ids=["few", "the load ends", "a failure", "steady load"],
)
def test_successes_are_batched_only_under_load_and_keep_their_timestamps(
    site, rounds, dated_back_ms
):
    settle(site, rounds)
    rows = site.db.execute(
        "SELECT 1000 * extract(epoch FROM d.updated_at - a.created_at) FROM webhook_deliveries d"
        " JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'DELIVERED'"
    )
    assert Counter(ms for (ms,) in rows) == dated_back_ms


@pytest.mark.parametrize("last", [200, 500])
def test_no_success_is_dated_before_its_attempt(site, last):
    settle(site, [BUSY, [last]], seconds=86_400)
    shortest = site.db.execute(
        "SELECT extract(epoch FROM min(b.created_at - a.created_at))"
        " FROM webhook_delivery_attempts a JOIN webhook_delivery_attempts b USING (delivery_id)"
        " WHERE a.state = 'ATTEMPTED' AND b.state = 'DELIVERED'"
    )
    assert shortest.fetchone() == (0,)


def test_no_claim_runs_until_a_delivery_waits(site):
    step = site.worker.steps["claim"]
    with patch(
        "fencepost.worker.sending.claim.claim_due_deliveries", wraps=claim_due_deliveries
    ) as claim:
        site.publish("small", "small")
        assert step() == BACKOFF_PER_EMPTY_CLAIM_SECONDS
        assert not claim.called
        assert not site.worker.is_waiting_for_capacity
        (subscription,) = site.db.execute("SELECT id FROM webhook_subscriptions").fetchone()
        make_deliveries(site.db, subscription)
        step()
        assert claim.called
