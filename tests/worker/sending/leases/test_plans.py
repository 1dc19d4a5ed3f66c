"""The worker's statements use index scans, whatever the table statistics say.

With 300,000 deliveries waiting: fresh statistics and those of the empty table,
each with custom and generic plans.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection
from psycopg.types.json import Jsonb
from psycopg.types.numeric import Int8Dumper

from fencepost.deliveries.states import Cause, State
from fencepost.store.connections import force_index_scans
from fencepost.store.installation import environment
from fencepost.store.queries import load_named_statements
from fencepost.store.schema_version import head_revision
from fencepost.store.sending.leases import (
    _CLAIM_SQL,
    _CLAIM_WITH_TENANTS_SQL,
    INITIAL_CLAIM_CURSOR,
    FirstLiveDeliveryPosition,
    FreeWorkerCapacity,
    claim_due_deliveries,
    find_first_live_positions,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import _SETTLE_MANY, LeaseOutcome
from fencepost.store.sending.successors import record_successes_and_lease_successors
from support.factories import make_deliveries, make_subscription
from support.postgres import Explained
from support.transitions import attempt_claimed, claim, deliver

pytestmark = pytest.mark.slow  # its database takes long to fill

WAITING = 300_000
BATCH = 200
LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)
LEASE = timedelta(seconds=30)


@pytest.fixture(scope="module")
def crowded(server: Any, databases: Any, template: str) -> Iterator[Explained]:
    """A database with 300,000 waiting deliveries of 101 subscriptions, analysed while empty."""
    databases.create("test_plans", template)
    with psycopg.connect(server.superuser_url("test_plans"), autocommit=True) as conn:
        conn.adapters.register_dumper(int, Int8Dumper)
        conn.execute("ALTER TABLE webhook_deliveries SET (autovacuum_enabled = off)")
        conn.execute("ANALYZE webhook_deliveries")
        subs = [make_subscription(conn) for _ in range(101)]
        for sub in subs[1:]:
            make_deliveries(conn, sub, 100, due="fencepost_now() + interval '1 day' * (n %% 3)")
        make_deliveries(conn, subs[0], WAITING - 10_000)
        conn.execute("ANALYZE webhook_delivery_attempts")  # or autovacuum's timing decides
        yield Explained(conn, subs)


@pytest.fixture(params=["stale", "fresh"])
def statistics(request: pytest.FixtureRequest, crowded: Explained) -> Explained:
    """The database with stale statistics first, then with fresh ones."""
    if request.param == "fresh":
        crowded.conn.execute("ANALYZE webhook_deliveries")
    return crowded


def hold(conn: Connection[Any], name: str) -> list[UUID]:
    """Put a batch into the state that the statement expects, which no row had at ANALYZE."""
    if name in ("claim_due_deliveries", "find_first_live_positions", "find_expired_leases"):
        return []
    room = FreeWorkerCapacity(slots=BATCH, share=BATCH)
    claims = claim_due_deliveries(conn, worker_id="w", lease=LEASE, room=room).claimed
    assert len(claims) == BATCH
    if name != "record_attempt_starts":
        record_attempt_starts(
            conn, [(one.lease, "u", 1) for one in claims], worker_id="w", lease=LEASE
        )
    return [one.lease.delivery_id for one in claims]


def parameters(conn: Connection[Any], name: str, ids: list[UUID]) -> dict[str, Any]:
    subs = [id_ for (id_,) in conn.execute("SELECT id FROM webhook_subscriptions")]
    n = len(ids)
    guarded = {"worker_id": "w", "lease": LEASE, "ids": ids, "tokens": [1] * n}
    return {
        "claim_due_deliveries": {
            "worker_id": "w",
            "lease": LEASE,
            "revision": head_revision(),
            "cursor": INITIAL_CLAIM_CURSOR,
            "tenant_cursor": "",
            "listed_subscriptions": None,
            "listed_tenants": None,
            "common_room": BATCH,
            "depth": 16,
            "skips": 32,
            "free": None,
            "tenant_room": BATCH,
            "known_tenants": [],
            "tenant_rooms": [],
            "tenant_waited_for": [],
            "tenant_waited_at": [],
            "visits": 200,
            "environment": environment.record_environment_if_accepted(conn, "production")[0],
            "turn": 0,
            "slots": BATCH,
            "share": 32,
            "suspects": 64,
            "suspect_from": 2,
            "slots_full_at": None,
            "known_subscriptions": subs,
            "known_leased": [],
            "known_shares": [],
            "known_waited_for": [],
            "known_waited_at": [],
            "known_live_at": [LONG_AGO] * len(subs),
            "known_live_positions": [0] * len(subs),
            "late": timedelta(seconds=1),
            "only": None,
        },
        "find_first_live_positions": {
            "subscriptions": subs,
            "starts": [],
            "since": LONG_AGO,
            "late": timedelta(),
            "rows": 100,
        },
        "record_attempt_starts": {**guarded, "endpoints": [1] * n, "details": [Jsonb({})]},
        "check_skipped_attempt_starts": guarded,
        "record_plain_successes": {
            **guarded,
            "numbers": list(range(n)),
            "statuses": [200] * n,
            "latencies": [1] * n,
            "postponed": [0.0] * n,
            "details": Jsonb([{}] * n),
        },
        "renew_leases": guarded,
        "list_lost_leases": guarded,
        "reclaim_expired_leases": {**guarded, "delays": [0.0] * n, "suspect_from": 2},
        "find_expired_leases": {
            "worker_id": "w",
            "kept_ids": [],
            "kept_tokens": [],
            "silence": LEASE,
            "batch": BATCH,
        },
        "record_lease_outcomes": {
            **guarded,
            "from_states": ["ATTEMPTED"] * n,
            "to_states": ["DELIVERED"] * n,
            "facts": [None] * n,
            "is_outcomes": [True] * n,
            "delays": [None] * n,
            "refunds": [0] * n,
            "statuses": [200] * n,
            "latencies": [1] * n,
            "postponed": [0.0] * n,
            "errors": [None] * n,
            "messages": [None] * n,
            "details": [Jsonb({})] * n,
            "reasons": [None] * n,
            "responses": [None] * n,
            "pauses": [False] * n,
            "notes": ["DELIVERED"] * n,
        },
    }[name]


@pytest.mark.parametrize("mode", ["force_custom_plan", "force_generic_plan"])
@pytest.mark.parametrize(
    ("file", "name"),
    [
        ("leases.sql", "claim_due_deliveries"),
        ("leases.sql", "claim_with_tenants"),
        ("leases.sql", "find_first_live_positions"),
        ("leases.sql", "record_attempt_starts"),
        ("leases.sql", "renew_leases"),
        ("leases.sql", "list_lost_leases"),
        ("leases.sql", "find_expired_leases"),
        ("leases.sql", "reclaim_expired_leases"),
        ("leases.sql", "check_skipped_attempt_starts"),
        ("settlements.sql", "record_plain_successes"),
        ("settlements.sql", "record_lease_outcomes"),
    ],
)
def test_no_plan_reads_a_table_or_a_whole_index(
    statistics: Explained, file: str, name: str, mode: str
) -> None:
    explained, conn = statistics, statistics.conn
    claims = {"claim_due_deliveries": _CLAIM_SQL, "claim_with_tenants": _CLAIM_WITH_TENANTS_SQL}
    text, name = (
        (claims[name], "claim_due_deliveries")
        if name in claims
        else (getattr(load_named_statements(f"sending/{file}"), name), name)
    )
    if name == "record_lease_outcomes":
        text = _SETTLE_MANY  # with the CTEs that stop a subscription
    with conn.transaction(force_rollback=True):
        params = parameters(conn, name, hold(conn, name))
        conn.execute(f"SET LOCAL plan_cache_mode = {mode}")
        explained.plans.clear()
        conn.execute(text, params)  # EXPLAIN would plan for the values in either mode
    for node in explained.nodes():
        if not str(node.get("Relation Name", "")).startswith(
            ("webhook_deliveries", "webhook_delivery_attempts")
        ):
            continue
        if node["Node Type"] in ("ModifyTable", "Tid Scan") or not node["Actual Loops"]:
            continue
        assert node["Node Type"] in ("Index Scan", "Index Only Scan"), node
        if name not in ("claim_due_deliveries", "find_first_live_positions", "find_expired_leases"):
            assert node["Index Name"].endswith("_pkey"), node
    # What is read: some pages for each row of the batch, and nothing that grows with the backlog.
    assert 0 < explained.blocks() < 60 * BATCH


@pytest.fixture
def new(superuser_url):
    """A database that no other test has left dead rows in: plans depend on the tables' sizes."""
    with psycopg.connect(superuser_url) as conn:
        yield conn


@pytest.mark.parametrize("is_analysed", [False, True])
@pytest.mark.parametrize("limit", ["ordered = true", "max_in_flight = 1"])
def test_a_successor_is_found_without_reading_the_backlog(new, limit, is_analysed):
    new.execute("INSERT INTO webhook_tenants (id, max_in_flight) VALUES ('acme', 9)")
    make_deliveries(new, make_subscription(new, tenant="acme"), 3000)
    new.execute(f"UPDATE webhook_subscriptions SET {limit}")
    if is_analysed:
        new.execute("ANALYZE")
    force_index_scans(new)
    (first,) = claim(new)
    attempt_claimed(new, first)
    explained = Explained(new, [])
    success = LeaseOutcome(first.lease, State.ATTEMPTED, Cause.SUCCEED)
    assert record_successes_and_lease_successors(new, [success], worker_id="a", lease=LEASE).claimed
    assert 1 < max(map(rows_seen, finished_nodes(explained))) < 10


def test_the_search_for_new_deliveries_ends_at_the_first(new):
    sub = make_subscription(new)
    make_deliveries(new, sub, 2000, due="now() - interval '1 minute'")
    explained = Explained(new, [])
    assert find_first_live_positions(new, {sub: FirstLiveDeliveryPosition()}, since=LONG_AGO)
    lookups = [
        node for node in finished_nodes(explained) if node.get("Relation Name") == "webhook_events"
    ]
    assert [node["Actual Loops"] for node in lookups] == [1]


def test_a_claim_does_not_compare_each_tenant_or_limit_with_every_other(new):
    tenants = [f"t{number}" for number in range(60)]
    for tenant in tenants:
        new.execute("INSERT INTO webhook_tenants (id, max_in_flight) VALUES (%s, 1)", (tenant,))
        make_deliveries(new, make_subscription(new, tenant=tenant, max_in_flight=1), 2)
    force_index_scans(new)
    explained = Explained(new, [])
    assert len(claim(new, tenant_rooms=dict.fromkeys(tenants, 1))) == len(tenants)
    assert len(tenants) <= max(map(rows_seen, finished_nodes(explained))) < 10 * len(tenants)


def finished_nodes(explained):
    explained.conn.commit()  # a plan may be reported only when its portal is closed
    return explained.nodes()


def rows_seen(node):
    kinds = "Actual Rows", "Rows Removed by Filter", "Rows Removed by Join Filter"
    return sum(node.get(kind, 0) for kind in kinds) * node["Actual Loops"]


@pytest.mark.parametrize("analysed", [0, 60])
def test_plans_for_single_deliveries_are_cached_and_still_serve_a_grown_table(new, analysed):
    conn = new
    conn.execute("ALTER TABLE webhook_deliveries SET (autovacuum_enabled = off)")
    sub = make_subscription(conn)
    deliver(conn, make_deliveries(conn, sub, analysed))
    conn.execute("ANALYZE webhook_deliveries")
    conn.adapters.register_dumper(int, Int8Dumper)
    force_index_scans(conn)
    for _ in range(12):
        deliver(conn, make_deliveries(conn, sub))
    cached = conn.execute(
        r"SELECT generic_plans >= 12 FROM pg_prepared_statements WHERE statement ~ 'SET\scurr'"
    )
    assert cached.fetchall() == [(True,)] * 3
    make_deliveries(conn, sub, 3000, due="now() + interval '1 day'")
    ids = make_deliveries(conn, sub, 50)
    reads = """
        SELECT sum(pg_stat_get_xact_tuples_returned(oid))
          FROM pg_class WHERE relname ~ '^webhook_deliveries'"""
    with conn.transaction():
        before = conn.execute(reads).fetchone()
        deliver(conn, ids)
        after = conn.execute(reads).fetchone()
    assert after[0] - before[0] < 20 * len(ids)
