"""Each delivery is counted once, by its outcome, at the time when it was created."""

import random
from datetime import timedelta

import psycopg
import pytest

from fencepost.stats.figures import DAY, HOUR, MINUTE, TimeWindow, round_down_to_period
from fencepost.stats.outcomes import Outcomes
from fencepost.store.rows import read_database_time
from fencepost.store.statistics import outcomes
from fencepost.store.statistics.rollups import roll_up_new_trail_rows, try_lock_rollups
from support.factories import make_subscription
from support.outcomes import add_outcomes, recount
from support.trails import Walker, insert
from support.transitions import roll


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        conn.execute("UPDATE webhook_rollup_progress SET begun_at = '2020-01-01'")
        yield conn


def make_walker(db, sub, at, chance):
    ((id_,),) = db.execute(
        "INSERT INTO webhook_deliveries (id, event_id, subscription_id, event_type, current_state,"
        " seq, next_attempt_at, created_at, tenant)"
        " SELECT fencepost_uuid7(%(at)s), gen_random_uuid(), id, 'a.b', 'ENCRYPTED', 2, %(at)s,"
        "        %(at)s, tenant FROM webhook_subscriptions WHERE id = %(sub)s RETURNING id",
        {"at": at, "sub": sub},
    )
    return Walker(id_, at, chance)


@pytest.mark.slow
def test_counts_match_the_trails_in_any_commit_order_and_any_window(db, superuser_url):
    chance = random.Random(1)
    now = read_database_time(db)
    subs = [make_subscription(db, tenant=tenant) for tenant in (None, "acme", "acme", "zeta")]
    ages = [chance.random() * chance.choice([HOUR, DAY, 70 * DAY]) for _ in range(150)]
    walkers = [make_walker(db, chance.choice(subs), now - age, chance) for age in ages]
    with psycopg.connect(superuser_url) as early:
        for _ in range(14):
            early.execute("SELECT pg_current_xact_id()")  # its rows follow those of a later id
            insert(db, [row for each in walkers[::2] for row in each.step()])
            with db.transaction():
                assert try_lock_rollups(db)
                roll_up_new_trail_rows(db, rows=chance.choice([1, 10_000]))
            insert(early, [row for each in chance.sample(walkers, 90) for row in each.step()])
            early.commit()
    insert(db, [row for each in walkers for row in each.step()])
    roll(db)

    within = "created_at >= %s AND created_at < %s"
    for _ in range(25):
        unit, span = chance.choice([(MINUTE, HOUR), (MINUTE, DAY), (HOUR, 70 * DAY)])
        edges = sorted(round_down_to_period(now - chance.random() * span, unit) for _ in "ab")
        if chance.random() < 0.3:
            edges[1] = now
        window = TimeWindow(*edges)
        assert outcomes.read_outcomes(db, window) == recount(db, within, *edges)
        of_acme = recount(db, f"{within} AND tenant = 'acme'", *edges)
        assert outcomes.read_outcomes(db, window, tenant="acme") == of_acme
        assert outcomes.list_tenant_outcomes(db, window)[0].outcomes == of_acme
        for sub, found in outcomes.read_outcomes_by_subscription(db, window, subs).items():
            assert found == recount(db, f"{within} AND subscription_id = %s", *edges, sub)
    assert min(recount(db).arrived, recount(db).failed, recount(db).open) > 0


def test_tenants_are_sorted_paged_and_compared(db):
    now = read_database_time(db)
    subs = {tenant: make_subscription(db, tenant=tenant) for tenant in ("a", "b", "c", "idle")}
    week = timedelta(days=7)
    add_outcomes(db, [
        (subs["a"], now - DAY, Outcomes(90, 10)),
        (subs["a"], now - DAY - week, Outcomes(90, 9)),
        (subs["b"], now - DAY, Outcomes(1, 1, 4)),
        (subs["c"], now - DAY, Outcomes(500)),
        (subs["c"], now - DAY - week, Outcomes(500, 3)),
    ])  # fmt: skip
    earlier, later = TimeWindow(now - 2 * week, now - week), TimeWindow(now - week, now)

    def listed(**options):
        return [each.tenant for each in outcomes.list_tenant_outcomes(db, later, **options)]

    assert listed(order="success_rate") == ["b", "a", "c", "idle"]
    assert listed(order="success_rate", is_descending=True) == ["c", "a", "b", "idle"]
    assert listed(order="deliveries", is_descending=True, offset=1, limit=2) == ["a", "b"]
    assert listed(order="failed", is_descending=True, limit=1) == ["a"]
    assert listed(text="IDL") == ["idle"]
    worsened = outcomes.list_worsened_tenants(db, earlier, later)
    assert [(each.tenant, each.before, each.after) for each in worsened] == [
        ("b", Outcomes(), Outcomes(1, 1, 4)),
        ("a", Outcomes(90, 9), Outcomes(90, 10)),
    ]
    assert outcomes.read_series_by_tenant(db, [earlier, later], ["c", "idle"]) == {
        "c": [Outcomes(500, 3), Outcomes(500)],
        "idle": [Outcomes(), Outcomes()],
    }
