"""Each delivery is counted once, by its outcome, at the time when it was created."""

import random
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from fencepost.deliveries.filters import DELIVERY_OUTCOMES, DeliveryFilter
from fencepost.stats.figures import DAY, HOUR, MINUTE, TimeWindow, round_down_to_period
from fencepost.stats.outcomes import Outcomes
from fencepost.store.configuration import tenants
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history.deliveries import list_deliveries
from fencepost.store.rows import read_database_time
from fencepost.store.statistics import outcomes, rollups
from fencepost.store.statistics.rollups import roll_up_new_trail_rows, try_lock_rollups
from support.commands import Commands
from support.factories import make_deliveries, make_subscription, stop_time
from support.outcomes import add_outcomes, read_stored, recount
from support.trails import Walker, insert
from support.transitions import acting_as, dead_letter, deliver, roll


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
        for _ in range(7):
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
    most_failed = outcomes.list_most_failed(db, later, tenant=None, limit=2)
    assert most_failed == [subs["a"], subs["b"]]
    assert outcomes.read_series_by_tenant(db, [earlier, later], ["c", "idle"]) == {
        "c": [Outcomes(500, 3), Outcomes(500)],
        "idle": [Outcomes(), Outcomes()],
    }


def test_the_order_by_success_rate_hides_no_outage(db):
    now = read_database_time(db)
    worst_first = {
        "down": Outcomes(open=200),
        "busy": Outcomes(open=1),
        "went_down": Outcomes(100, open=100),
        "rejects": Outcomes(70, 20),
        "fine": Outcomes(5),
    }
    make_subscription(db, tenant="at_rest")
    for tenant, counts in worst_first.items():
        add_outcomes(db, [(make_subscription(db, tenant=tenant), now - DAY, counts)])
    rows = outcomes.list_tenant_outcomes(db, TimeWindow(now - 2 * DAY, now), order="success_rate")
    assert [each.tenant for each in rows] == [*worst_first, "at_rest"]


def count_listed(conn):
    pages = (list_deliveries(conn, DeliveryFilter(outcome=(each,))) for each in DELIVERY_OUTCOMES)
    return Outcomes(*(len(page.rows) for page in pages))


def expire(conn, at):
    """Do at a later time what workers do with a retention of 30 days."""
    stop_time(conn, at)
    roll(conn)
    with conn.transaction(), acting_as(conn, "worker"):
        before = rollups.read_rollup_progress(conn).fold_before
        while not rollups.compact_minutes_to_hours(conn, before=before, keep=30 * DAY):
            pass
        conn.execute("SELECT webhook_expire_events('30 days', 1000)")


@pytest.mark.slow
def test_the_filter_lists_what_is_counted_through_replays_and_discards(records):
    conn, sub = records.conn, records.subscription().id
    sent, resent, saved, replaying, dropped, gave_up, retrying = records.deliveries(sub, 7)
    (alert,) = records.deliveries(sub, event_type="fencepost.alert.opened")
    (test,) = records.deliveries(sub, event_type="fencepost.test")
    unsent, _ = records.deliveries(sub, 2)
    for status, ids in {
        200: (sent, resent, alert, test),
        404: (saved, replaying, dropped),
        503: (gave_up, retrying),
    }.items():
        for each in ids:
            records.send(each, status)
    roll(conn)
    assert read_stored(conn) == count_listed(conn) == Outcomes(arrived=3, failed=3, open=4)

    for each in (resent, saved, replaying):
        records.send_again(each)
    for each in (dropped, gave_up, unsent):
        records.discard(each)
    records.send(resent, 404)
    records.send(saved, 200)
    roll(conn)
    assert read_stored(conn) == count_listed(conn) == Outcomes(arrived=4, failed=3, open=2)


@pytest.mark.slow
def test_march_keeps_its_counts_for_13_months_and_says_what_else_is_gone(records, db_url, environ):
    conn = records.conn
    march = datetime(read_database_time(conn).year + 1, 3, 1, tzinfo=UTC)
    stop_time(conn, march)
    sub = records.subscription().id
    for day in (0, 20):
        stop_time(conn, march + day * DAY + 9 * HOUR)
        deliver(conn, records.deliveries(sub, 2))
    stop_time(conn, march + 21 * DAY)
    dead_letter(conn, dead := records.deliveries(sub))
    commands = Commands(environ, db_url)
    stats = ("stats", f"--from={march.isoformat()}", f"--to={(march + 31 * DAY).isoformat()}")

    def ask_on(day):
        expire(conn, march + day * DAY)
        return commands.json(*stats)

    early = ask_on(25)
    assert (early["is_whole"], early["received"]) == (True, 5)
    assert early["outcomes"]["success_rate"] == 0.8
    for day in (31, 35):
        found = ask_on(day)
        assert (found["is_whole"], found["received"], found["delivered"]) == (False, 3, 2)
        assert found["from"] > early["from"]
        assert found["outcomes"] == early["outcomes"] | {"to": found["to"]}
    said = commands.run(*stats).stdout
    assert "80.0% (4 arrived, 1 failed, 0 open)" in said
    assert "not kept before" in said

    expire(conn, march + 71 * DAY)
    records.send_again(dead[0])
    deliver(conn, dead)
    assert ask_on(425)["outcomes"]["arrived"] == 5  # 30 April of the next year, or a day before
    assert ask_on(430)["outcomes"] is None
    assert not conn.execute("SELECT FROM webhook_outcomes WHERE minutes <= 1440").rowcount
    expire(conn, march + 730 * DAY)
    assert not conn.execute("SELECT FROM webhook_outcomes").rowcount


@pytest.mark.slow
def test_a_tenant_sees_only_its_own_counts_and_they_go_with_it(db):
    def seen_by(tenant, sub=None):
        with db.transaction():
            confine_to_tenant(db, tenant)
            assert read_stored(db) == Outcomes()
            assert count_listed(db) == read_stored(db, tenant=tenant)
            return read_stored(db, sub, tenant)

    given, other = make_subscription(db), make_subscription(db, tenant="zeta")
    deliver(db, make_deliveries(db, given, 4) + make_deliveries(db, other, 2))
    db.execute("UPDATE webhook_subscriptions SET tenant = 'acme' WHERE id = %s", (given,))
    late = make_deliveries(db, given)
    roll(db)
    assert seen_by("acme") == seen_by("acme", given) == Outcomes(open=1)
    assert seen_by("acme", other) == Outcomes()
    assert (read_stored(db, given), read_stored(db)) == (Outcomes(4, 0, 1), Outcomes(6, 0, 1))

    with db.transaction():
        tenants.remove_tenant(db, "acme", actor="test")
    assert not db.execute("SELECT FROM webhook_outcomes WHERE tenant = 'acme'").rowcount
    db.execute("UPDATE webhook_tenants SET removed_at = NULL, recreated_at = now() WHERE id < 'z'")
    db.execute(
        "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state)"
        " VALUES (%s, 5, 'DELIVERED')",
        late,
    )
    roll(db)
    assert not db.execute("SELECT FROM webhook_outcomes WHERE tenant = 'acme'").rowcount
    assert (read_stored(db), seen_by("zeta")) == (Outcomes(6), Outcomes(2))


@pytest.mark.parametrize(
    ("counts", "percent"),
    [((99_999, 1), 99.9), ((5, 0, 9), 100), ((0, 0, 9), None), ((2, 1), 66.7)],
)
def test_the_rate_is_not_rounded_up_to_100_while_one_has_failed(counts, percent):
    assert Outcomes(*counts).success_percent == percent
