"""Under steady traffic, no table or index grows faster than what it must keep."""

import itertools
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial

import psycopg
import pytest

from fencepost.operations.checks.schema import check_schema_encoding_bloat
from fencepost.store.installation import bloat
from fencepost.store.installation.grants import FIRST_VERSION_WITH_MAINTAIN
from fencepost.store.installation.migration_lock import MIGRATION_LOCK_KEY
from fencepost.worker.jobs import reindex, retention, upkeep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import make_subscription, stop_time
from support.traffic import send_events
from support.transitions import track
from support.waiting import eventually

pytestmark = pytest.mark.slow

PAGE = 8192
KEEP = timedelta(days=2)
EVENTS_PER_DAY = 500
ROWS_OF_DEAD_LETTER = {
    "events": 1,
    "payloads": 1,
    "references": 1,
    "hashed_references": 2,
    "idempotency_keys": 1,
    "deliveries": 1,
    "delivery_attempts": 6,
}
TRAIL_KEY = "webhook_delivery_attempts_pkey"


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def link(db_url):
    with closing(ReconnectingDbConnection(db_url, name="test growth")) as link:
        yield link


@pytest.fixture
def rebuilds(link, db_url, monkeypatch):
    """The step, for small indexes, with a clock that advances by a day at each reading."""
    monkeypatch.setattr(reindex, "SLACK_BYTES", 4 * PAGE)
    clock = itertools.count(step=24 * 3600).__next__
    step = reindex.RebuildIndexesStep(link, url=db_url, schema="public", clock=clock)
    with closing(step):
        yield step


def rebuild_all(db, step):
    """Run the worker's rebuilds, or before PostgreSQL 17 those of an operator."""
    eventually(lambda: step() == reindex.CHECK_SECONDS)
    if db.info.server_version < FIRST_VERSION_WITH_MAINTAIN:
        for index in bloat.list_bloated_indexes(db, factor=3, slack=4 * PAGE):
            assert not index.may_rebuild
            db.execute(f"REINDEX INDEX CONCURRENTLY {index.name}")


def pages(db):
    """Return the size of each table, with its TOAST, and of each index."""
    query = (
        "SELECT relname,"
        " (pg_relation_size(oid) + coalesce(pg_total_relation_size(reltoastrelid), 0))"
        " / 8192 FROM pg_class WHERE relname ^@ 'webhook_' AND relkind IN ('r', 'i')"
    )
    return dict(db.execute(query).fetchall())


def rows(db):
    tables = db.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'").fetchall()
    return {name: db.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for (name,) in tables}


def thin_out_trail(db):
    db.execute(
        "ALTER TABLE webhook_delivery_attempts SET (autovacuum_enabled = off);"
        " INSERT INTO webhook_delivery_attempts (delivery_id, seq, state)"
        " SELECT gen_random_uuid(), n, 'LEASED' FROM generate_series(1, 2000) n;"
        " DELETE FROM webhook_delivery_attempts WHERE seq > 20; SELECT pg_stat_force_next_flush()"
    )


@pytest.mark.versions
def test_bloated_index_is_rebuilt(db, rebuilds):
    thin_out_trail(db)
    assert pages(db)[TRAIL_KEY] > 8
    rebuild_all(db, rebuilds)
    assert pages(db)[TRAIL_KEY] == 2


def test_rebuild_yields_to_a_migration_and_its_unfinished_index_is_dropped(
    db, rebuilds, superuser_url
):
    builder = "FROM pg_stat_activity WHERE datname = current_database() AND query ^@ 'REINDEX'"
    thin_out_trail(db)
    with psycopg.connect(superuser_url) as migration:
        migration.execute("LOCK webhook_delivery_attempts IN ROW EXCLUSIVE MODE")
        assert rebuilds() == reindex.POLL_SECONDS
        eventually(lambda: bloat.has_unfinished_index(db))
        assert rebuilds() == reindex.POLL_SECONDS
        assert not bloat.drop_unfinished_indexes(db)
        migration.execute("SELECT pg_advisory_xact_lock(%s)", (MIGRATION_LOCK_KEY,))
        assert rebuilds() == reindex.CHECK_SECONDS
        eventually(lambda: not db.execute(f"SELECT {builder}").rowcount)
    assert bloat.has_unfinished_index(db)
    eventually(lambda: rebuilds() == reindex.CHECK_SECONDS and pages(db)[TRAIL_KEY] == 2)
    assert not bloat.has_unfinished_index(db)


def test_unfinished_index_on_a_busy_table_is_reported_and_blocks_no_rebuild(
    db, rebuilds, superuser_url
):
    thin_out_trail(db)
    db.execute(
        "INSERT INTO webhook_idempotency_keys (key, event_id)"
        " SELECT n, gen_random_uuid() FROM generate_series(1, 2) n"
    )
    with pytest.raises(psycopg.errors.UniqueViolation):
        db.execute(
            "CREATE UNIQUE INDEX CONCURRENTLY webhook_a_ccnew ON webhook_idempotency_keys ((1))"
        )
    with psycopg.connect(superuser_url) as application:
        application.execute("LOCK webhook_idempotency_keys IN ROW EXCLUSIVE MODE")
        rebuild_all(db, rebuilds)
    assert pages(db)[TRAIL_KEY] == 2
    (finding,) = (each for each in check_schema_encoding_bloat(db) if each.subject == "bloat")
    db.execute(finding.fix)
    assert not bloat.has_unfinished_index(db)


def test_no_rebuild_begins_during_a_dump(db, rebuilds, superuser_url):
    thin_out_trail(db)
    with psycopg.connect(superuser_url, application_name="pg_dump"):
        assert rebuilds() == reindex.CHECK_SECONDS
    assert pages(db)[TRAIL_KEY] > 8


@pytest.mark.release
def test_storage_grows_only_with_kept_dead_letters_over_sixty_days(db, link, rebuilds, keyring):
    db.execute("INSERT INTO webhook_tenants (id) VALUES ('acme')")
    make_subscription(db, tenant="acme")
    expire = retention.DeleteOldDeliveriesStep(link, keep=KEEP, clock=lambda: 0.0)
    jobs = (
        upkeep.StatisticsRollupStep(link, keep=KEEP),
        upkeep.CountDeadLettersStep(link),
        partial(upkeep.delete_expired_records, link, keep=KEEP),
        expire,
    )
    start = datetime.now(UTC).replace(hour=12) + timedelta(days=1)
    sizes = []
    counts = []
    for day in range(60):
        stop_time(db, start + timedelta(days=day))
        send_events(db, keyring, range(day * EVENTS_PER_DAY, (day + 1) * EVENTS_PER_DAY))
        db.execute(  # as more traffic would fill a bucket
            "INSERT INTO webhook_reference_buckets AS b DEFAULT VALUES"
            " ON CONFLICT (is_only_row) DO UPDATE SET newest = b.newest + 1"
        )
        track(db)
        for job in jobs:
            while job() == 0:
                pass
        counts.append(rows(db))
        db.execute("SELECT pg_stat_force_next_flush()")
        db.execute(f"VACUUM ANALYZE {', '.join(counts[-1])}")
        rebuild_all(db, rebuilds)
        sizes.append(pages(db))

    dead_letters = 30 * EVENTS_PER_DAY // 100
    added = {name: count - counts[29][name] for name, count in counts[59].items()}
    assert {name: count for name, count in added.items() if count > 5} == {
        f"webhook_{table}": each * dead_letters for table, each in ROWS_OF_DEAD_LETTER.items()
    }
    # Indexes grow between rebuilds, so compare the peaks of the two months.
    kept_growth = counts[59]["webhook_events"] / counts[29]["webhook_events"]
    too_fast = {}
    for name in sizes[0]:
        first, second = (max(day[name] for day in month) for month in (sizes[:30], sizes[30:]))
        if second > 1.2 * kept_growth * first + 4:
            too_fast[name] = (first, second)
    assert too_fast == {}
