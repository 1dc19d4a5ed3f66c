"""Lists and counts of deliveries use indexes, with any filter and on any page.

The plans are those of the real calls, as auto_explain reports them, over 300,000 deliveries
of 101 subscriptions with their trails: mostly delivered, some dead, some waiting, few leased.
"""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from flask import g
from psycopg import sql
from psycopg.types.numeric import Int8Dumper

from conftest import MakeSettings
from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.dashboard.views import probes
from fencepost.deliveries.dead_letters import DeadGroups
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Discard
from fencepost.stats.figures import TimeWindow
from fencepost.store.history import deliveries, expiry
from fencepost.store.history.timelines import read_timelines
from fencepost.store.lists import filter_to_sql
from fencepost.store.rows import read_database_time
from fencepost.store.sending import bulk, discards, replays
from fencepost.store.statistics import backlog, dead_groups, endpoints
from support.factories import make_subscription, stop_time
from support.postgres import Explained
from support.transitions import take_turn

pytestmark = pytest.mark.slow  # its database takes long to fill

ROWS = 300_000
FILL = """
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, attempt_count,
            next_attempt_at, fencing_token, worker_id, lease_expires_at, last_status, last_error,
            dead_at, dead_reason, created_at, updated_at)
    SELECT fencepost_uuid7(at), fencepost_uuid7(at), sub, 'invoice.paid', state, 5, 1,
           CASE WHEN state IN ('RETRIED', 'LEASED') THEN at + interval '2 days' END, 1,
           CASE WHEN state = 'LEASED' THEN 'w-1' END, CASE WHEN state = 'LEASED' THEN at END,
           CASE state WHEN 'DLQ' THEN 404 WHEN 'RETRIED' THEN 503 ELSE 200 END,
           CASE state WHEN 'DLQ' THEN 'http_4xx' WHEN 'RETRIED' THEN 'http_5xx' END,
           CASE WHEN state = 'DLQ' THEN at + interval '1 minute' END,
           CASE WHEN state = 'DLQ' THEN 'http_4xx' END, at, at
      FROM (SELECT now() - interval '20 hours' + n * interval '0.2 seconds' AS at,
                   (%(subs)s::uuid[])[CASE WHEN n %% 3 = 0 THEN 1 ELSE 1 + n %% 101 END] AS sub,
                   CASE WHEN n %% 31 = 5 THEN 'DLQ' WHEN n %% 40 = 1 THEN 'RETRIED'
                        WHEN n %% 3000 = 7 THEN 'LEASED' ELSE 'DELIVERED' END AS state
              FROM generate_series(1, %(rows)s) AS n) made
"""
TRAIL = """
    INSERT INTO webhook_delivery_attempts
           (delivery_id, seq, state, worker_id, fencing_token, created_at)
    SELECT d.id, s.seq, s.state, 'w-' || (s.seq % 3), 1, d.created_at + s.seq * interval '1 ms'
      FROM webhook_deliveries d,
           (VALUES (1, 'RECEIVED'), (2, 'ENCRYPTED'), (3, 'LEASED'), (4, 'ATTEMPTED'),
                   (5, 'DELIVERED')) AS s(seq, state)
"""
EVENTS = """
    INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, created_at)
    SELECT event_id, event_type, 'application/json', 2, 'n', created_at FROM webhook_deliveries
"""


@pytest.fixture(scope="module")
def history(server: Any, databases: Any, template: str) -> Iterator[Explained]:
    databases.create("test_list_plans", template)
    with psycopg.connect(server.superuser_url("test_list_plans"), autocommit=True) as conn:
        conn.adapters.register_dumper(int, Int8Dumper)
        subs = [make_subscription(conn) for _ in range(101)]
        conn.execute(
            "ALTER TABLE webhook_deliveries DISABLE TRIGGER webhook_deliveries_legal_start"
        )
        conn.execute(FILL, {"subs": subs, "rows": ROWS})
        conn.execute(TRAIL)
        conn.execute(EVENTS)
        conn.execute("VACUUM ANALYZE")
        yield Explained(conn, subs)


@pytest.fixture
def explained(history: Explained) -> Iterator[Explained]:
    with history.conn.transaction(force_rollback=True):
        history.plans.clear()
        yield history
        has_written = history.conn.execute("SELECT pg_current_xact_id_if_assigned()").fetchone()[0]
    if has_written:  # or later tests would read its dead rows
        history.conn.execute("VACUUM webhook_deliveries")


def page(explained: Explained, **params: str | list[str]) -> Callable[..., Any]:
    lists = {name.rstrip("_"): [v] if isinstance(v, str) else v for name, v in params.items()}
    scope = DeliveryFilter.from_params(lists)
    return lambda **place: deliveries.list_deliveries(explained.conn, scope, **place)


SCOPES: dict[str, dict[str, str | list[str]]] = {
    "all": {},
    "of the largest": {"sub": "0"},
    "of a small one": {"sub": "7"},
    "of several": {"sub": ["0", "7", "8"]},
    "delivered": {"state": "delivered"},
    "retried": {"state": "retried"},
    "held": {"state": ["leased", "attempted"]},
    "dead": {"state": "dlq"},
    "dead of one": {"state": "dlq", "sub": "7"},
    "dead of several": {"state": "dlq", "sub": ["0", "7"]},
    "dead and not discarded": {"state": "dlq", "discarded": "0"},
    "dead, lately": {"state": "dlq", "from": "-10h"},
    "of an hour": {"from": "-12h", "to": "-11h"},
    "by answer": {"code": "5xx"},
    "by error": {"err": "http_4xx"},
    "by an answer that nobody gave": {"code": "418"},
    "by an error that nobody had": {"err": "tls"},
    "of one, by an answer that nobody gave": {"sub": "0", "code": "418"},
    "of one, by an error that nobody had": {"sub": "0", "err": "tls"},
    "dead, by an answer that nobody gave": {"state": "dlq", "code": ["418", "500-599"]},
    "dead, by an error that nobody had": {"state": "dlq", "err": ["tls", "dns"]},
    "by type": {"type": "invoice.*"},
    "by id": {"q": "ffffffff-1"},
    "by key": {"q": "ord_88213"},
    "by replay": {"replay": str(UUID(int=5))},
    "by worker": {"worker": "w-2"},
}


@pytest.mark.parametrize("name", SCOPES)
def test_a_page_is_found_by_index_at_any_depth(explained: Explained, name: str) -> None:
    params = dict(SCOPES[name])
    if "sub" in params:
        params["sub"] = [str(explained.subs[int(n)]) for n in params["sub"]]
    read = page(explained, **params)
    place, pages = None, []
    for _ in range(8):  # beyond the fifth, the statement is prepared
        found = read(after=place)
        pages.append(found)
        place = found.next
        if place is None:
            break
    if pages[-1].prev is not None:
        read(before=pages[-1].prev)
    assert explained.whole_tables() == []
    assert explained.blocks() / len(pages) < 1500


@pytest.mark.parametrize("name", [name for name in SCOPES if "nobody" in name])
def test_filter_by_an_absent_status_or_error_reads_few_blocks(
    explained: Explained, name: str
) -> None:
    params = dict(SCOPES[name])
    if "sub" in params:
        params["sub"] = [str(explained.subs[int(n)]) for n in params["sub"]]
    assert not page(explained, **params)().rows
    assert explained.blocks() < 200


JUDGED: dict[str, dict[str, str | list[str]]] = {
    "type": {"type": "nothing.like.this"},
    "parked type": {"phase": "parked", "type": "nothing.like.this"},
    "received": {"state": ["received"]},
    "several states": {"state": ["received", "encrypted"]},
    "success": {"code": "299"},
    "attempts": {"min_attempts": "900"},
    "slow": {"min_ms": "2000000000"},
    "discarded": {"discarded": "1"},
    "worker": {"worker": "nobody"},
    "of the largest": {"sub": "0", "type": "nothing.like.this"},
    "of several": {"sub": ["0", "7"], "max_attempts": "0"},
    "dead": {"state": "dlq", "type": "nothing.like.this"},
    "dead of the largest": {"state": "dlq", "sub": "0", "min_attempts": "900"},
}


@pytest.mark.parametrize("name", JUDGED)
def test_unindexed_filter_without_matches_stops_at_the_scan_limit(
    explained: Explained, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deliveries, "DEFAULT_PAGE_SCAN_LIMIT", 2_000)
    monkeypatch.setattr(deliveries, "SCATTERED_ROWS_SCAN_LIMIT", 400)
    monkeypatch.setattr(deliveries, "TRAIL_LOOKUP_SCAN_LIMIT", 200)
    params = dict(JUDGED[name])
    if "sub" in params:
        params["sub"] = [str(explained.subs[int(n)]) for n in params["sub"]]
    read, place = page(explained, **params), None
    for _ in range(7):
        found = read(after=place)
        assert (list(found.rows), found.next is None) == ([], False)
        place = found.next
    scope = DeliveryFilter.from_params(
        {key: list(value) if isinstance(value, list) else [value] for key, value in params.items()}
    )
    assert not deliveries.count_within_scan_limit(explained.conn, scope).is_whole
    explained.conn.execute("SELECT 1")  # a plan arrives with the next statement
    assert explained.whole_tables() == []
    assert explained.blocks() / 8 < 3_000


def test_the_trail_of_one_delivery_is_read_by_index(explained: Explained) -> None:
    (newest, *_) = page(explained)(limit=1).rows
    explained.plans.clear()
    assert len(deliveries.read_trail(explained.conn, newest.id)) == 5
    scans = [node for node in explained.nodes() if "Relation Name" in node]
    assert [node["Node Type"] for node in scans] == ["Index Scan"]
    assert explained.blocks() < 10


def test_timelines_of_several_deliveries_are_read_by_index(
    explained: Explained,
) -> None:
    conn = explained.conn
    found = page(explained, state="dlq")(limit=3).rows
    explained.plans.clear()
    assert len(read_timelines(conn, found, read_database_time(conn))) == 3
    assert dead_groups.read_dead_letter_groups(conn, DeliveryFilter(id=(found[0].id,))).rows
    conn.execute("SELECT 1")  # a plan arrives with the next statement
    assert explained.whole_tables() == []


@pytest.mark.parametrize("sub", [None, 0, 7])
def test_backlog_is_counted_by_index(explained: Explained, sub: int | None) -> None:
    conn, of = explained.conn, None if sub is None else explained.subs[sub]
    stop_time(conn, read_database_time(conn))
    found = backlog.read_backlog(conn, of)
    conn.execute("SELECT 1")  # a plan arrives with the next statement
    assert explained.whole_tables() == []
    condition = "TRUE" if of is None else "subscription_id = %(of)s"
    row = conn.execute(
        "SELECT count(*) FILTER (WHERE worker_id IS NULL AND next_attempt_at <= fencepost_now()),"
        "       count(*) FILTER (WHERE worker_id IS NULL AND next_attempt_at > fencepost_now()),"
        "       count(*) FILTER (WHERE worker_id IS NOT NULL),"
        "       count(*) FILTER (WHERE dead_at IS NOT NULL)"
        f"  FROM webhook_deliveries WHERE {condition}",
        {"of": of},
    ).fetchone()
    assert (found.waiting, found.sleeping, found.in_flight, found.dead) == row


def test_many_subscriptions_are_counted_by_index(explained: Explained) -> None:
    conn = explained.conn
    stop_time(conn, read_database_time(conn))
    counted = conn.execute(
        "SELECT subscription_id,"
        " count(*) FILTER (WHERE worker_id IS NULL AND next_attempt_at > fencepost_now()),"
        " count(*) FILTER (WHERE dead_at IS NOT NULL) FROM webhook_deliveries GROUP BY 1"
    ).fetchall()
    conn.execute("SELECT 1")  # a plan arrives with the next statement
    explained.plans.clear()
    found = backlog.read_subscription_backlogs(conn, explained.subs[:50])
    failures = endpoints.read_last_failures(conn, explained.subs[:50])
    cap = found[explained.subs[0]].cap + 1
    expected = {sub: (min(sleeping, cap), min(dead, cap)) for sub, sleeping, dead in counted}
    assert {sub: (one.sleeping, one.dead) for sub, one in found.items()} == {
        sub: expected[sub] for sub in explained.subs[:50]
    }
    assert len(failures) == 50
    now = read_database_time(conn)
    hour = TimeWindow(now - timedelta(hours=1), now)
    endpoints.count_by_http_status(conn, explained.subs[0], hour)
    backlog.count_fenced_writes(conn)
    endpoints.read_failure_streaks(conn, explained.subs[:50])
    backlog.count_due_by_subscription(conn)
    endpoints.read_ranked_failure_causes(conn, DeliveryFilter(), DeadGroups([]))
    conn.execute("SELECT 1")
    assert explained.whole_tables() == []


def test_c127_metrics_scrape_scans_neither_a_table_nor_the_whole_dlq(
    explained: Explained, db_url: str, settings: MakeSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    conn = explained.conn
    dead_groups.recount_dead_letters(conn)  # as a worker does periodically
    monkeypatch.setattr(probes, "current_request_connection", lambda: conn)

    def scrape():
        conn.execute("SELECT 1")  # a plan arrives with the next statement
        explained.plans.clear()
        with create_app(settings(db_url)).test_request_context():
            g.now = read_database_time(conn)
            told = {
                sample.name for one in probes.MetricsCollector().collect() for sample in one.samples
            }
            db.engine.dispose()
        conn.execute("SELECT 1")
        assert "fencepost_dead_letters" in told
        assert explained.whole_tables() == []
        return explained.blocks()

    # Nearly every subscription has a lease that expired long ago, and so is examined.
    assert scrape() < 2500 + 25 * len(explained.subs)
    stop_time(conn, read_database_time(conn) - timedelta(hours=21))
    assert scrape() < 2500


def test_a_capped_count_stops_at_its_cap(explained: Explained) -> None:
    scope = DeliveryFilter.from_params({"sub": [str(explained.subs[0])]})
    assert deliveries.count_deliveries_up_to_cap(explained.conn, scope, cap=1000) == 1001
    assert explained.whole_tables() == []


@pytest.mark.parametrize("sub", [None, 0, 7])
def test_replay_batches_do_not_get_more_expensive_as_the_replay_advances(
    explained: Explained, sub: int | None
) -> None:
    conn, of = explained.conn, {} if sub is None else {"sub": [str(explained.subs[sub])]}
    draft = replays.draft_replay(conn, DeliveryFilter.from_params(of), reason="r", actor="a")
    run = replays.start_replay(conn, draft.id, actor="a")
    explained.plans.clear()
    costs = []
    while run.remaining:
        conn.execute("DELETE FROM webhook_replay_queue WHERE is_handed_over")  # as if attempted
        before = explained.blocks()
        run = take_turn(conn, run.id)
        costs.append(explained.blocks() - before)
    assert run.requeued == draft.eligible > 0
    assert explained.whole_tables() == []
    *full, _ = costs
    assert not full or full[-1] <= 1.5 * full[0]


def test_batches_of_a_discard_do_not_read_the_table(explained: Explained) -> None:
    conn = explained.conn
    draft = discards.draft_discard(conn, DeliveryFilter(), reason="r", actor="a")
    run = bulk.start_action(conn, Discard, draft.id, actor="a")
    explained.plans.clear()
    for batch in range(1, 8):
        run = discards.run_discard_batch(conn, run)
        assert run.discarded == 500 * batch
    assert explained.whole_tables() == []


def test_expiry_reads_only_the_deliveries_that_it_discards(explained: Explained) -> None:
    def rows_read() -> int:
        return sum(
            (node["Actual Rows"] + node.get("Rows Removed by Filter", 0)) * node["Actual Loops"]
            for node in explained.nodes()
            if node.get("Relation Name") == "webhook_deliveries" and "Scan" in node["Node Type"]
        )

    conn = explained.conn
    dead_groups.recount_dead_letters(conn, None, rows=ROWS)
    explained.plans.clear()
    assert not expiry.discard_for_removed_subscriptions(conn)
    assert not expiry.discard_old_dead_letters(conn, keep=timedelta(days=1))
    assert rows_read() == 0
    conn.execute("UPDATE webhook_subscriptions SET removed_at = now()")
    explained.plans.clear()
    assert expiry.discard_for_removed_subscriptions(conn)
    assert expiry.discard_old_dead_letters(conn, keep=timedelta(hours=1))
    assert rows_read() < 2 * 4 * discards.DISCARD_BATCH_SIZE


def test_an_events_deliveries_and_a_replay_are_found_by_index(explained: Explained) -> None:
    conn = explained.conn
    assert deliveries.list_event_deliveries(conn, uuid4()) == []
    draft = discards.draft_discard(conn, DeliveryFilter(replay=uuid4()), actor="a")
    assert draft.matched == 0
    now = read_database_time(conn)
    scope = DeliveryFilter(since=now - timedelta(minutes=5), until=now)
    deliveries.count_deliveries_up_to_cap(conn, scope)
    assert explained.whole_tables() == []


@pytest.mark.parametrize("figure", ["total", "in_flight", "retried", "backlog"])
def test_list_of_a_figure_cannot_scan_the_trails_index_of_times_for_each_row(records, figure):
    conn, now = records.conn, records.value("SELECT fencepost_now()")
    conditions, params = filter_to_sql(DeliveryFilter(counted=figure, since=now, until=now))
    query = sql.SQL("EXPLAIN SELECT FROM webhook_deliveries d WHERE {}").format(conditions)
    with conn.transaction(force_rollback=True):
        conn.execute("SET LOCAL enable_seqscan = off")
        conn.execute(
            "ALTER TABLE webhook_delivery_attempts DROP CONSTRAINT webhook_delivery_attempts_pkey"
        )
        plan = str(conn.execute(query, params).fetchall())
    assert "webhook_delivery_attempts_new" not in plan
