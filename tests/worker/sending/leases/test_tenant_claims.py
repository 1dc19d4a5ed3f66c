"""Tenants take turns and have their own pause and limits, which old workers cannot bypass."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import psycopg
import pytest
from psycopg.types.numeric import Int8Dumper

from fencepost.deliveries.explanation import describe_trail_row
from fencepost.deliveries.states import Cause
from fencepost.store.configuration.tenants import remove_tenant
from fencepost.store.connections import force_index_scans
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.queries import load_named_statements
from fencepost.store.sending.leases import (
    INITIAL_CLAIM_CURSOR,
    FirstLiveDeliveryPosition,
    FreeWorkerCapacity,
    claim_due_deliveries,
    find_first_live_positions,
    read_endpoint_versions,
)
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.prepare import DeliveryPreparer
from fencepost.worker.sending.shares import AdaptiveConcurrencyLimits
from fencepost.worker.sending.start import SealedEndpointCache
from fencepost.worker.sending.turns import FULL_TURN, SHORT_TURN
from support import factories
from support.factories import make_deliveries, make_subscription, refuse, stop_time
from support.postgres import rows_read
from support.transitions import LEASE, acting_as, deliver
from support.waiting import eventually
from support.workers import prepare_claimed

TOMORROW = "fencepost_now() + interval '1 day'"


@pytest.fixture
def own(superuser_url):
    """A database for tests that commit or depend on statistics."""
    with psycopg.connect(superuser_url, autocommit=True, options="-c jit=off") as conn:
        conn.adapters.register_dumper(int, Int8Dumper)
        yield conn


def endpoints(db, tenant, count=1, *, each=5, due=factories.DUE, **columns):
    subs = sorted(make_subscription(db, tenant=tenant, **columns) for _ in range(count))
    for sub in subs:
        make_deliveries(db, sub, each, due=due)
    if columns.get("ordered"):
        query = "UPDATE webhook_deliveries SET is_ordered = true WHERE subscription_id = ANY (%s)"
        db.execute(query, (subs,))
    return subs


def change(db, assignments):
    db.execute(f"UPDATE webhook_tenants SET {assignments} WHERE id = 'acme'")


def claim(db, room=None, worker="a", **more):
    room = room or FreeWorkerCapacity(slots=100, share=100)
    return claim_due_deliveries(
        db, worker_id=worker, lease=LEASE, room=room, has_tenants=True, **more
    )


def by_tenant(claims):
    return Counter(one.tenant for one in claims.claimed)


def by_subscription(claims):
    return Counter(one.subscription_id for one in claims.claimed)


# Turns


@pytest.mark.parametrize("visits", [1, 200])
def test_claims_rotate_over_tenants_and_their_subscriptions(db, visits):
    big = endpoints(db, "acme", 2) + endpoints(db, "acme", ordered=True)
    others = endpoints(db, "*") + endpoints(db, "zeta")
    served, cursor = Counter(), INITIAL_CLAIM_CURSOR
    for _ in range(30):
        claims = claim(db, FreeWorkerCapacity(slots=1, share=5), cursor=cursor, visits=visits)
        served, cursor = served + by_subscription(claims), claims.cursor
        if served.total() == 9:
            break
    assert served == dict.fromkeys(big, 1) | dict.fromkeys(others, 3)


@pytest.mark.parametrize("hanging", [["acme"], ["acme", "bolt"]])
def test_tenants_whose_receivers_hang_leave_slots_to_others(db, hanging):
    for tenant in hanging:
        endpoints(db, tenant, 20, each=2)
    in_flight = LeaseRegistry(concurrency=30, share=32, backlog=100, clock=lambda: 0.0)
    while in_flight.register_claim_and_limit_hits(
        claim(db, in_flight.available_capacity(400)), until=1
    ):
        pass
    assert 20 <= in_flight.slots_used <= 26
    endpoints(db, "zeta", each=1)
    assert by_tenant(claim(db, in_flight.available_capacity(400))) == {"zeta": 1}
    in_flight.remove_leases(in_flight.leases_to_renew())
    assert in_flight.available_capacity(400).tenant_rooms == {}


def test_tenant_gets_short_turns_while_other_tenants_are_active(db):
    now = 0.0
    in_flight = LeaseRegistry(concurrency=1000, share=32, backlog=100, clock=lambda: now)
    for pause, tenant, turn in (
        (0, "acme", FULL_TURN),
        (1, "zeta", SHORT_TURN),
        (1, "acme", SHORT_TURN),
        (60, "acme", FULL_TURN),
    ):
        now += pause
        endpoints(db, tenant)
        in_flight.register_claim_and_limit_hits(claim(db), until=now)
        assert in_flight.available_capacity(400).tenant_rooms["acme"] == turn


@pytest.mark.parametrize(("each", "turn"), [(7, SHORT_TURN), (8, 400 // 20)])
def test_busy_tenants_divide_the_slots_for_two_seconds(db, each, turn):
    now = 0.0
    in_flight = LeaseRegistry(concurrency=400, share=32, backlog=100, clock=lambda: now)
    for number in range(20):
        endpoints(db, f"shop{number}", each=each)
    in_flight.register_claim(claim(db, FreeWorkerCapacity(slots=400, share=32)), until=9)
    assert in_flight.available_capacity(400).tenant_room == turn

    now += 2  # their requests hang
    for tenant in ("acme", "zeta"):
        endpoints(db, tenant)
    in_flight.register_claim(claim(db), until=9)
    assert in_flight.available_capacity(400).tenant_room == SHORT_TURN


def test_an_endpoint_that_timed_out_does_not_queue_behind_all_of_another_tenant():
    limits, other = AdaptiveConcurrencyLimits(maximum=32, concurrency=8), uuid4()
    for _ in range(100):
        limits.record_failure(uuid4(), timed_out=True, tenant="acme")
    limits.record_failure(other, timed_out=True, tenant="zeta")
    assert limits.non_default_shares({})[other] == 1


def test_a_due_delivery_is_found_behind_subscriptions_that_cannot_start(db):
    endpoints(db, "acme", 20, each=1, due=TOMORROW)
    *full, last = endpoints(db, "acme", 40, each=1)
    claims = claim(db, FreeWorkerCapacity(slots=9, share=1, open_requests=dict.fromkeys(full, 1)))
    assert by_subscription(claims) == {last: 1}
    assert claims.due_in == pytest.approx(86_400, abs=600)


def test_a_tenant_with_open_requests_is_searched_in_steps(db):
    *full, last = endpoints(db, "acme", 20, each=1)
    room = FreeWorkerCapacity(
        slots=9, share=1, open_requests=dict.fromkeys(full, 1), tenant_rooms={"acme": 9}
    )
    first = claim(db, room)
    assert (first.claimed, first.due_in) == ((), 0)
    assert by_subscription(claim(db, room)) == {last: 1}


def test_deliveries_from_before_a_subscription_had_its_tenant_are_still_claimed(db):
    endpoints(db, "zeta", due=TOMORROW)
    subs = endpoints(db, None, 2)
    db.execute("UPDATE webhook_subscriptions SET tenant = 'acme' WHERE id = ANY (%s)", (subs,))
    make_deliveries(db, subs[0], due=TOMORROW)
    change(db, "paused_reason = 'unpaid'")
    assert not claim(db).claimed
    change(db, "paused_reason = NULL")
    assert by_subscription(claim(db)) == dict.fromkeys(subs, 5)


def test_a_locked_or_refused_row_does_not_use_up_its_tenants_limit(own, superuser_url):
    locked, refused, well = endpoints(own, "acme", 3, each=1)
    change(own, "max_in_flight = 1")
    refuse(own, "UPDATE ON webhook_deliveries", f"NEW.subscription_id = '{refused}'")
    with psycopg.connect(superuser_url) as other:
        other.execute(
            "SELECT FROM webhook_deliveries WHERE subscription_id = %s FOR UPDATE", (locked,)
        )
        assert by_subscription(claim(own)) + by_subscription(claim(own)) == {well: 1}


def crowd(db, tenant, count, due="now()", *, is_analysed=True):
    """Add subscriptions with two deliveries each. ``tenant`` is an expression of ``n``."""
    db.execute(
        f"""
        WITH s AS (
            INSERT INTO webhook_subscriptions
                   (id, name, endpoint_sealed, endpoint_origin, endpoint_masked, tenant)
            SELECT md5({tenant} || n)::uuid, 's', '', '', '', {tenant}
              FROM generate_series(1, {count}) n
            RETURNING id, tenant)
        INSERT INTO webhook_deliveries (id, event_id, subscription_id, tenant, event_type,
                                        current_state, seq, next_attempt_at)
        SELECT fencepost_uuid7(now()), gen_random_uuid(), id, tenant, 'a', 'ENCRYPTED', 2, {due}
          FROM s, generate_series(1, 2)
        """
    )
    if is_analysed:
        db.execute(
            "ANALYZE webhook_deliveries, webhook_subscriptions, webhook_flows, webhook_tenants,"
            " webhook_tenant_flows"
        )


def reads(db, mode, share=2):
    """Count the rows and buffers that one claim reads from the tables that grow with tenants."""
    query = """
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)), sum(pg_stat_get_xact_blocks_fetched(oid))
          FROM pg_class WHERE relname ~ '^webhook_(deliveries|subscriptions|flows|tenant)'"""
    with db.transaction(force_rollback=True):
        db.execute(f"SET LOCAL plan_cache_mode = {mode}")
        rows, buffers = db.execute(query).fetchone()
        claims = claim(db, FreeWorkerCapacity(slots=32, share=share, tenant_room=8), visits=16)
        after = db.execute(query).fetchone()
    assert by_tenant(claims)["acme"] == 8
    return after[0] - rows, after[1] - buffers


@pytest.mark.slow
def test_claim_scans_neither_all_tenants_nor_all_their_subscriptions(own):
    crowd(own, "'acme'", 1000)
    crowd(own, "'t' || n", 2000)
    change(own, "max_in_flight = 50")
    for mode in ("force_custom_plan", "force_generic_plan"):
        rows, buffers = reads(own, mode)
        assert rows < 1000
        assert buffers < 2500


@pytest.mark.slow
def test_a_claim_does_not_read_the_backlog_of_a_lone_subscription(own):
    endpoints(own, "acme", each=10_000)
    own.execute("ANALYZE webhook_deliveries, webhook_subscriptions")
    for mode in ("force_custom_plan", "force_generic_plan"):
        rows, _ = reads(own, mode, share=32)
        assert rows < 1000


@pytest.mark.slow
def test_a_claim_does_not_read_all_sleeping_retries_of_a_tenant(own):
    endpoints(own, "acme", each=3000, due=TOMORROW)
    endpoints(own, "acme", each=3000, state="paused", paused_reason="x")
    endpoints(own, "acme", each=8)
    crowd(own, "'acme'", 3000, due=TOMORROW)
    for mode in ("force_custom_plan", "force_generic_plan"):
        rows, buffers = reads(own, mode, share=8)
        assert rows < 1000
        assert buffers < 2500


@pytest.mark.slow
@pytest.mark.parametrize("whose", [None, "acme"])
@pytest.mark.parametrize("sleepers", [0, 1000])
def test_claim_does_not_scan_a_burst_when_statistics_are_stale(own, whose, sleepers):
    own.execute("ALTER TABLE webhook_deliveries SET (autovacuum_enabled = off)")
    for tenant in (whose, "*"):
        deliver(own, make_deliveries(own, make_subscription(own, tenant=tenant), 70))
    own.execute("ANALYZE")
    force_index_scans(own)
    crowd(own, "'acme'", sleepers, due=TOMORROW, is_analysed=False)
    crowd(own, "'zeta'", 2000, is_analysed=False)
    endpoints(own, "acme", each=8)
    for mode in ("force_custom_plan", "force_generic_plan"):
        rows, _ = reads(own, mode, share=8)
        assert rows < 1000


def test_alert_query_does_not_scan_a_tenants_backlog(own):
    own.execute("ALTER TABLE webhook_deliveries SET (autovacuum_enabled = off)")
    deliver(own, make_deliveries(own, make_subscription(own), 70))
    own.execute("ANALYZE")
    force_index_scans(own)
    crowd(own, "'acme'", 500, is_analysed=False)
    change(own, "paused_reason = 'operator', paused_at = now()")
    query, params = load_named_statements("health/alerts.sql").check_tenant_paused, {"least": 0}
    with own.transaction():
        before = rows_read(own, "webhook_deliveries")
        assert len(own.execute(query, params).fetchall()) == 1
        assert rows_read(own, "webhook_deliveries") - before < 100


def test_a_claim_is_planned_once_although_the_table_has_grown(own):
    endpoints(own, "acme")
    force_index_scans(own)
    for _ in range(12):
        claim(own)
    crowd(own, "'zeta'", 2000)
    plans = "SELECT sum(custom_plans) FROM pg_prepared_statements WHERE statement ~ 'circled AS'"
    before = own.execute(plans).fetchone()
    for _ in range(3):
        claim(own)
    assert own.execute(plans).fetchone() == before != (None,)


def among_sleepers(db):
    """Return the subscriptions of a tenant that has several turns' worth with nothing due."""
    crowd(db, "'acme'", 150, due=TOMORROW)
    return [id_ for (id_,) in db.execute("SELECT id FROM webhook_subscriptions ORDER BY id")]


def test_one_claim_finds_due_deliveries_among_many_future_retries(own):
    subs = among_sleepers(own)
    make_deliveries(own, subs[-1], due="fencepost_now() + interval '1 hour'")
    assert claim(own).due_in == pytest.approx(3600, abs=600)
    for sub in subs[::25]:
        make_deliveries(own, sub)
    assert by_subscription(claim(own)) == dict.fromkeys(subs[::25], 1)


def test_backlogs_among_sleeping_retries_take_turns(own):
    busy = among_sleepers(own)[-3:]
    for sub in busy:
        make_deliveries(own, sub, 30, due="now() - n * interval '1 second'")
    served = Counter()
    for _ in range(20):
        served += by_subscription(claim(own, FreeWorkerCapacity(slots=1, share=1)))
    assert (served.total(), served.keys()) == (20, set(busy))


@pytest.mark.parametrize("is_busy", [False, True])
def test_claims_reach_a_removed_subscription_behind_many_future_retries(own, is_busy):
    subs = among_sleepers(own)
    own.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE id = %s", (subs[-1],))
    served = Counter()
    for _ in range(6):
        make_deliveries(own, subs[0], int(is_busy))
        served += by_subscription(claim(own))
    assert served == Counter({subs[-1]: 2, subs[0]: 6 * is_busy})


# Limits


def test_tenant_and_subscription_max_in_flight_both_hold_across_workers(db):
    (ordered,) = endpoints(db, "acme", ordered=True)
    (limited,) = endpoints(db, "acme", max_in_flight=2)
    (short,) = endpoints(db, "acme", each=1)
    make_deliveries(db, short, lane=1)
    make_deliveries(db, short, lane=2)
    change(db, "max_in_flight = 4")
    with acting_as(db, "worker"):
        first = claim(db)
    assert (len(first.claimed), first.kept_back["acme"]) == (4, "slot")
    assert not claim(db, worker="b").claimed
    change(db, "max_in_flight = 50")
    served = by_subscription(first) + by_subscription(claim(db, worker="b"))
    assert served == {ordered: 1, limited: 2, short: 3}


def test_uncommitted_claim_makes_other_workers_skip_a_limited_tenant(own, superuser_url):
    endpoints(own, "acme", 2)
    change(own, "max_in_flight = 2")
    with psycopg.connect(superuser_url) as other:
        assert by_tenant(claim(other)) == {"acme": 2}
        endpoints(own, "zeta")
        assert by_tenant(claim(own, worker="b")) == {"zeta": 5}


def test_claim_with_a_stale_snapshot_does_not_exceed_the_tenants_limit(own, superuser_url):
    endpoints(own, "acme")
    change(own, "max_in_flight = 2")
    own.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql"
        " AS 'SELECT clock_timestamp() FROM pg_advisory_xact_lock_shared(1)';"
        " SELECT pg_advisory_lock(1)"
    )
    with psycopg.connect(superuser_url, autocommit=True) as other, ThreadPoolExecutor() as pool:
        late = pool.submit(claim, other, worker="b")
        try:
            waits = f"SELECT pg_blocking_pids({other.info.backend_pid})"
            eventually(lambda: own.execute(waits).fetchone()[0])
            assert by_tenant(claim(own)) == {"acme": 2}
        finally:
            own.execute("SELECT pg_advisory_unlock(1)")
        assert not late.result().claimed


def test_tenant_rate_limit_holds_across_workers_and_is_explained(db):
    began = datetime.now(UTC)
    stop_time(db, began)
    endpoints(db, "acme", 3, each=20)
    change(db, "rate_limit_per_second = 8")
    first = claim(db)
    assert (len(first.claimed), first.kept_back, first.due_in) == (1, {"acme": "rate"}, 0.125)
    room = FreeWorkerCapacity(slots=100, share=100, waited={"acme": ("rate", began)})
    for seconds, count in ((0, 0), (0.25, 2), (20, 4)):
        stop_time(db, began + timedelta(seconds=seconds))
        claimed = claim(db, room, worker=f"w{count}").claimed
        assert len(claimed) == count
    story = read_detailed_delivery(db, claimed[0].lease.delivery_id)
    assert story.about.tenant_rate == 8
    assert "its tenant's rate limit" in story.explanation.causes[0]


# Pausing and removing


def test_a_paused_tenant_waits_and_then_its_new_events_overtake_the_backlog(db):
    sub = make_subscription(db, tenant="acme")
    held = make_deliveries(db, sub, 10)
    endpoints(db, "zeta")
    change(db, "paused_reason = 'unpaid'")
    before = claim(db)
    assert (by_tenant(before), before.due_in) == ({"zeta": 5}, None)
    story = read_detailed_delivery(db, held[0])
    assert "tenant is paused (unpaid)" in story.explanation.state
    assert story.timeline.segments[-1].is_tenant_wait

    change(db, "paused_reason = NULL, resumed_at = fencepost_now()")
    after = claim(db, FreeWorkerCapacity(slots=1, share=1))
    assert after.behind == {sub}
    story = read_detailed_delivery(db, after.claimed[0].lease.delivery_id)
    assert "its tenant to be resumed" in describe_trail_row(story.timeline.rows[-1])
    new = make_deliveries(db, sub)
    live = find_first_live_positions(
        db, {sub: FirstLiveDeliveryPosition()}, since=before.now - timedelta(days=1)
    )
    assert [
        one.lease.delivery_id for one in claim(db, FreeWorkerCapacity(1, 1), live=live).claimed
    ] == new


def test_a_removal_and_an_edit_of_a_subscription_do_not_deadlock(own, superuser_url):
    make_subscription(own, tenant="acme")
    with psycopg.connect(superuser_url) as other, ThreadPoolExecutor() as pool:
        waits = f"SELECT pg_blocking_pids({other.info.backend_pid})"
        with own.transaction():
            own.execute("SELECT FROM webhook_subscriptions FOR NO KEY UPDATE")
            removal = pool.submit(remove_tenant, other, "acme", actor="test")
            eventually(lambda: own.execute(waits).fetchone()[0])
            own.execute("UPDATE webhook_subscriptions SET tenant = tenant, max_in_flight = 3")
        removal.result()
    assert own.execute("SELECT max_in_flight FROM webhook_subscriptions").fetchone() == (3,)


@pytest.fixture
def preparer(settings, db_url):
    chosen = settings(db_url)
    return DeliveryPreparer(
        chosen,
        keyring=chosen.keyring(),
        endpoint_keyring=chosen.endpoint_keyring(),
        clock=lambda: 0.0,
    )


def test_a_pause_between_claim_and_request_uses_no_attempt(own, preparer):
    make_subscription(own, tenant="acme")
    own.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
    factories.fan_out(own)
    claimed = claim(own).claimed
    change(own, "paused_reason = 'unpaid'")
    ready, (released,) = prepare_claimed(preparer, own, claimed)
    assert (ready, released.cause, released.reason) == ([], Cause.RELEASE, "tenant_paused")


def test_a_cached_endpoint_is_read_again_only_after_an_edit_or_its_tenants_pause(own):
    id_ = make_subscription(own, tenant="acme")
    cache = SealedEndpointCache()

    def read():
        return cache.get_endpoints(own, read_endpoint_versions(own, [id_]))[id_]

    assert read() is read()
    change(own, "paused_reason = 'unpaid'")
    assert read().is_tenant_paused
    change(own, "paused_reason = NULL")
    assert not read().is_tenant_paused
    own.execute("UPDATE webhook_subscriptions SET http_method = 'PUT'")
    assert read().http_method == "PUT"


def test_a_removed_tenant_is_dead_lettered_despite_its_pause_and_limits(own, preparer):
    endpoints(own, "acme", 2, due=TOMORROW, ordered=True)
    with own.transaction():
        remove_tenant(own, "acme", actor="test")
    change(own, "paused_reason = 'unpaid', max_in_flight = 1, rate_limit_per_second = 0.1")
    _, refused = prepare_claimed(preparer, own, claim(own).claimed)
    assert [one.reason for one in refused] == ["subscription_removed"] * 10
