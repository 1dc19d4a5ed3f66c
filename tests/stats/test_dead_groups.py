"""Dead letters grouped by cause: counted live in a small DLQ, and cached in a large one."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection
from psycopg.types.numeric import Int8Dumper

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.health.alerts import AlertKind
from fencepost.store.health import alerts
from fencepost.store.history import deliveries
from fencepost.store.history.deliveries import get_delivery, list_deliveries
from fencepost.store.statistics import dead_groups
from fencepost.store.statistics.dead_groups import read_dead_letter_groups, recount_dead_letters
from fencepost.worker.jobs.upkeep import CountDeadLettersStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import make_deliveries, make_subscription, pass_time
from support.postgres import Explained
from support.transitions import acting_as, dead_letter

pytestmark = pytest.mark.slow

COUNTED = """
    SELECT subscription_id, coalesce(last_error, ''), coalesce(last_status, 0), count(*)
      FROM webhook_deliveries
     WHERE current_state = 'DLQ' AND discarded_at IS NULL
     GROUP BY 1, 2, 3 ORDER BY 4 DESC, 1, 2, 3
"""


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the cache threshold, so that two dead letters are a large DLQ."""
    monkeypatch.setattr(dead_groups, "DLQ_SIZE_CACHE_THRESHOLD", 1)


def counted(conn: Connection[Any], **params: list[str]) -> list[tuple[object, ...]]:
    found = read_dead_letter_groups(conn, DeliveryFilter.from_params(params))
    return [(row.subscription_id, row.error, row.status, row.count) for row in found.rows]


def actually(conn: Connection[Any]) -> list[tuple[object, ...]]:
    return conn.execute(COUNTED).fetchall()


def make_some(conn: Connection[Any]) -> tuple[UUID, UUID, list[UUID]]:
    shop, gone = make_subscription(conn, name="shop"), make_subscription(conn, name="gone")
    dead_letter(conn, first := make_deliveries(conn, shop, 3))
    dead_letter(conn, make_deliveries(conn, shop, 2), status=503)
    dead_letter(conn, make_deliveries(conn, gone))
    conn.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE id = %s", (gone,))
    return shop, gone, first


def test_small_dlq_is_counted_live_with_any_filter(conn: Connection[Any]) -> None:
    shop, gone, first = make_some(conn)
    deliveries.discard_delivery(conn, first[0], actor="a")
    assert counted(conn) == actually(conn)
    assert [row[3] for row in actually(conn)] == [2, 2, 1]
    found = read_dead_letter_groups(conn, DeliveryFilter(sub=(shop,)))
    assert (found.as_of, found.newest, found.is_cut) == (None, None, False)
    by_status = {row.status: row for row in found.rows}
    assert by_status[503].subscription == "shop"
    assert by_status[503].said == "HTTP 503"
    entries = {get_delivery(conn, one).dead_at for one in first[1:]}
    assert {by_status[404].first_at, by_status[404].last_at} == entries
    assert by_status[404].sample_id in first[1:]
    assert counted(conn, id=[str(first[1])]) == [(shop, "http_4xx", 404, 1)]
    assert [
        row.obstacle for row in read_dead_letter_groups(conn, DeliveryFilter(sub=(gone,))).rows
    ] == ["The subscription was removed: there is nowhere to send them."]


def test_filter_of_a_group_lists_as_many_rows_as_its_count(conn: Connection[Any]) -> None:
    make_some(conn)
    chosen = DeliveryFilter.from_params({"state": ["dlq"], "discarded": ["0"]})
    for row in read_dead_letter_groups(conn, chosen).rows:
        scope = row.narrow_filter_to_group(chosen)
        assert scope is not None
        assert len(list_deliveries(conn, scope).rows) == row.count


@pytest.mark.usefixtures("few")
def test_large_dlq_is_read_from_cached_counts(conn: Connection[Any]) -> None:
    shop, gone, first = make_some(conn)
    with acting_as(conn, "worker"):
        recount_dead_letters(conn)
    found = read_dead_letter_groups(conn, DeliveryFilter())
    assert found.as_of is not None
    assert counted(conn) == actually(conn)
    assert counted(conn, sub=[str(gone)], code=["404"]) == [(gone, "http_4xx", 404, 1)]
    assert counted(conn, err=["http_5xx"]) == [(shop, "http_5xx", 503, 2)]
    assert counted(conn, sub=[str(shop)], code=["5xx"]) == [(shop, "http_5xx", 503, 2)]
    now = read_dead_letter_groups(conn, DeliveryFilter(sub=(shop,)))
    assert {row.sample_id for row in now.rows if row.status == 404} <= set(first)


@pytest.mark.usefixtures("few")
def test_a_group_that_is_empty_since_the_count_is_left_out(conn: Connection[Any]) -> None:
    shop, gone, first = make_some(conn)
    recount_dead_letters(conn)
    for one in first:
        deliveries.replay_delivery(conn, one, actor="a")
    assert counted(conn) == [(shop, "http_5xx", 503, 2), (gone, "http_4xx", 404, 1)]


@pytest.mark.usefixtures("few")
def test_large_dlq_without_cached_counts_groups_only_the_newest_rows(conn, monkeypatch):
    monkeypatch.setattr("fencepost.store.history.deliveries.MAX_ROWS_COUNTED", 1)
    make_some(conn)
    found = read_dead_letter_groups(conn, DeliveryFilter())
    assert (found.as_of, found.newest) == (None, 1)
    assert sum(row.count for row in found.rows) == 1
    recount_dead_letters(conn)
    # Cached counts are not broken down by event type.
    assert read_dead_letter_groups(conn, DeliveryFilter(type=("invoice.*",))).newest == 1


def test_smaller_groups_are_cut_off_and_the_result_is_flagged(conn: Connection[Any]) -> None:
    shop, _, _ = make_some(conn)
    found = read_dead_letter_groups(conn, DeliveryFilter(), maximum=1)
    assert found.is_cut
    assert [(row.subscription_id, row.count) for row in found.rows] == [(shop, 3)]


def test_recount_deletes_empty_groups_and_rewrites_no_unchanged_one(conn: Connection[Any]) -> None:
    shop, _, first = make_some(conn)
    recount_dead_letters(conn)
    written = "SELECT error, status, ctid::text FROM webhook_dead_groups WHERE subscription_id = %s"
    emptied, unchanged = sorted(conn.execute(written, (shop,)))
    assert (emptied[0], unchanged[0]) == ("http_4xx", "http_5xx")
    for one in first:
        deliveries.discard_delivery(conn, one, actor="a")
    pass_time(conn, 3600)
    recount_dead_letters(conn)
    assert conn.execute(written, (shop,)).fetchall() == [unchanged]


def test_dlq_is_recounted_every_ten_seconds_across_all_workers(
    db: Connection[Any], db_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_groups, "DLQ_SIZE_CACHE_THRESHOLD", 0)
    link = ReconnectingDbConnection(db_url, name="test")
    one, other = CountDeadLettersStep(link), CountDeadLettersStep(link)
    shop = make_subscription(db)
    with db.transaction():
        dead_letter(db, make_deliveries(db, shop, 2))
    one()
    assert counted(db) == [(shop, "http_4xx", 404, 2)]
    with db.transaction():
        dead_letter(db, make_deliveries(db, shop))
    other()
    assert counted(db) == [(shop, "http_4xx", 404, 2)]
    pass_time(db, 11)
    other()
    assert counted(db) == [(shop, "http_4xx", 404, 3)] == actually(db)
    link.close()


DEAD = 120_000
FILL = """
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, attempt_count,
            fencing_token, last_status, last_error, dead_at, dead_reason, created_at, updated_at)
    SELECT fencepost_uuid7(at), fencepost_uuid7(at), (%(subs)s::uuid[])[1 + n %% 40],
           'invoice.paid', CASE WHEN is_dead THEN 'DLQ' ELSE 'DELIVERED' END, 5, 1, 1,
           CASE WHEN NOT is_dead THEN 200 WHEN n %% 3 > 0 THEN 500 + n %% 3 END,
           CASE WHEN is_dead THEN CASE WHEN n %% 3 > 0 THEN 'http_5xx' ELSE 'timeout' END END,
           CASE WHEN is_dead THEN at END, CASE WHEN is_dead THEN 'budget_spent' END, at, at
      FROM (SELECT n, n > %(dead)s AS is_dead,
                   now() - interval '30 hours' + n * interval '0.4 seconds' AS at
              FROM generate_series(1, 2 * %(dead)s) AS n) made
"""


@pytest.fixture(scope="module")
def crowded(server: Any, databases: Any, template: str) -> Iterator[Explained]:
    """Many dead letters, in 120 groups."""
    databases.create("test_dead_groups", template)
    with psycopg.connect(server.superuser_url("test_dead_groups"), autocommit=True) as conn:
        conn.adapters.register_dumper(int, Int8Dumper)
        subs = [make_subscription(conn) for _ in range(40)]
        conn.execute(
            "ALTER TABLE webhook_deliveries DISABLE TRIGGER webhook_deliveries_legal_start"
        )
        conn.execute(FILL, {"subs": subs, "dead": DEAD})
        conn.execute("VACUUM ANALYZE")
        yield Explained(conn, subs)


@pytest.fixture
def crowd(crowded):
    crowded.plans.clear()
    return crowded


def test_large_dlq_is_recounted_with_an_index_only_scan(crowd: Explained) -> None:
    with crowd.conn.transaction():
        recount_dead_letters(crowd.conn)
    (scan,) = [node for node in crowd.nodes() if "deliveries" in node.get("Relation Name", "")]
    assert scan["Node Type"] == "Index Only Scan"
    assert scan["Index Name"] == "webhook_deliveries_dead_of_group"
    assert scan["Heap Fetches"] == 0
    crowd.plans.clear()
    found = read_dead_letter_groups(crowd.conn, DeliveryFilter(), maximum=200)
    assert found.as_of is not None
    assert counted(crowd.conn) == actually(crowd.conn)[:50]
    assert sum(row.count for row in found.rows) == DEAD


def test_a_batch_of_a_recount_reads_only_its_part_of_a_subscription(crowd: Explained) -> None:
    with crowd.conn.transaction(force_rollback=True):
        crowd.conn.execute("UPDATE webhook_dead_groups_counted SET due_at = '-infinity'")
        position = recount_dead_letters(crowd.conn, rows=2_500)
        crowd.plans.clear()
        recount_dead_letters(crowd.conn, position, rows=10)
    (scan,) = [node for node in crowd.nodes() if "deliveries" in node.get("Relation Name", "")]
    assert scan["Shared Hit Blocks"] + scan["Shared Read Blocks"] < 12


def test_listing_groups_and_a_groups_rows_reads_few_blocks(crowd: Explained) -> None:
    with crowd.conn.transaction():
        recount_dead_letters(crowd.conn)
    crowd.plans.clear()
    chosen = DeliveryFilter.from_params({"state": ["dlq"], "discarded": ["0"]})
    found = read_dead_letter_groups(crowd.conn, chosen)
    assert len(found.rows) == 50
    assert crowd.whole_tables() == []
    assert crowd.blocks() < 2_000
    for row in (found.rows[0], found.rows[-1]):
        scope = row.narrow_filter_to_group(chosen)
        assert scope is not None
        crowd.plans.clear()
        place = None
        for _ in range(3):
            place = list_deliveries(crowd.conn, scope, after=place).next
        (scan, *_) = [node for node in crowd.nodes() if "Index Name" in node]
        assert scan["Index Name"] == "webhook_deliveries_dead_of_group"
        assert crowd.blocks() < 1_000


def test_alert_evaluation_reads_only_the_dead_letters_that_it_counts(
    crowd: Explained, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(alerts, "DLQ_GROWTH_WINDOW", timedelta(hours=30))
    monkeypatch.setattr("fencepost.store.history.deliveries.MAX_ROWS_COUNTED", 2_000)
    crowd.plans.clear()
    (dead,) = alerts.read_threshold_breaches(crowd.conn)
    assert (dead.kind, dead.value, dead.note) == (AlertKind.DLQ_GROWING, 2_000, "or more")
    assert crowd.whole_tables() == []
    assert crowd.blocks() < 500
