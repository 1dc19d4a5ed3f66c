"""The buckets of the search index: a reference is found in each, and by few reads."""

from contextlib import closing
from uuid import UUID

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history import deliveries, event_log, events
from fencepost.store.history.events import arrange_ref_buckets
from fencepost.store.sending import fanout
from fencepost.worker.jobs import USUAL_PAUSE, in_batches
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import make_subscription
from support.programs import Program
from support.transitions import acting_as
from support.waiting import eventually

FULL = 16_384
FILL = """
INSERT INTO webhook_reference_hashes (hash, event_id, tenant)
SELECT md5(n::text)::uuid, gen_random_uuid(), 'acme' FROM generate_series(1, %s) n
"""


def send(conn, keyring, tenant="acme"):
    with conn.transaction():
        producer = Producer(keyring=keyring)
        id_ = publish(conn, "a.b", {}, tenant=tenant, refs={"order": "4711"}, producer=producer)
        fanout.fan_out(conn, [(row, None) for row in fanout.read_outbox(conn, 9)], worker_id="w")
        events.index_refs_for_search(conn, keyring, [id_])
    return id_


def skip_to(conn, bucket):
    conn.execute("INSERT INTO webhook_reference_buckets DEFAULT VALUES ON CONFLICT DO NOTHING")
    conn.execute("UPDATE webhook_reference_buckets SET newest = %s", [bucket])


def arrange(conn):
    with conn.transaction(), acting_as(conn, "worker"):
        while events.arrange_ref_buckets(conn):
            pass


def sizes(conn):
    query = "SELECT bucket, count(*) FROM webhook_hashed_references GROUP BY bucket"
    return dict(conn.execute(query).fetchall())


def hits(conn, keyring):
    result = deliveries.search_exact_or_prefix(conn, "order:4711", keyring=keyring)
    return [UUID(hit.id) for hit in result.hits]


def found(conn, keyring, tenant=None):
    """Return what the search box finds. The lists of events and of deliveries must agree."""
    with conn.transaction(force_rollback=True):
        if tenant:
            confine_to_tenant(conn, tenant)
        else:
            conn.execute("SET LOCAL ROLE fencepost_dashboard")
        ids = hits(conn, keyring)
        log = event_log.list_events(conn, keyring, event_log.EventListFilter(q="4711"), limit=9)
        assert [row.event.id for row in log.rows] == ids
        scope = DeliveryFilter(ref_hash=events.hash_ref(conn, keyring, "4711"))
        assert {row.event_id for row in deliveries.list_deliveries(conn, scope).rows} == set(ids)
    return ids


def count_reads(conn, table):
    """Return the rows and index entries that this connection has read. Compare in a transaction."""
    query = """SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))
                      + pg_stat_get_xact_tuples_returned(indrelid)
                 FROM pg_index WHERE indrelid = %s::regclass GROUP BY indrelid"""
    return conn.execute(query, [f"public.{table}"]).fetchone()[0]


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        conn.execute("ALTER TABLE webhook_hashed_references SET (autovacuum_enabled = off)")
        for tenant in ("acme", "globex"):
            make_subscription(conn, tenant=tenant)
        yield conn


def test_only_a_full_bucket_is_closed(db, keyring):
    for _ in range(2):
        db.execute(FILL, [FULL - 1])
        arrange(db)
        send(db, keyring)
        arrange(db)
    send(db, keyring)
    assert sizes(db) == {0: FULL + 1, 1: FULL + 1, 2: 2}


def test_a_reference_is_found_and_erased_in_every_bucket(db, keyring):
    own = [send(db, keyring)]
    for bucket in (1, 256, 257):
        skip_to(db, bucket)
        own.append(send(db, keyring))
    foreign = send(db, keyring, "globex")
    for newest, expected in (
        (320, {0: 2, 1: 2, 256: 2, 257: 4}),
        (321, {0: 2, -1: 4, 257: 4}),
        (577, {0: 2, -1: 4, -2: 4}),
    ):
        skip_to(db, newest)
        arrange(db)
        assert sizes(db) == expected
        assert found(db, keyring) == sorted([*own, foreign], reverse=True)
        assert found(db, keyring, "acme") == sorted(own, reverse=True)
    with db.transaction(), acting_as(db, "dashboard"):
        for id_ in own:
            events.erase_event(db, id_, actor="test")
    assert sizes(db) == {-2: 2}


def test_a_hash_that_is_locked_during_a_merge_is_still_found(db, db_url, superuser_url, keyring):
    skip_to(db, 1)
    ids = sorted([send(db, keyring), send(db, keyring)], reverse=True)
    skip_to(db, 321)
    with closing(ReconnectingDbConnection(db_url, schema="public", name="test")) as worker_db:
        step = in_batches(worker_db, arrange_ref_buckets, rest=0.2)
        with psycopg.connect(superuser_url) as other:
            lock = "SELECT FROM webhook_hashed_references WHERE event_id = %s FOR UPDATE"
            other.execute(lock, ids[:1])
            assert [step(), step()] == [0.2, USUAL_PAUSE]
            assert sizes(db) == {-1: 2, 1: 2}
            assert found(db, keyring) == ids
            other.rollback()
        step()
    assert sizes(db) == {-1: 4}


@pytest.mark.parametrize("plan", ["custom", "generic"])
def test_a_search_reads_only_its_matches(db, keyring, plan):
    db.execute(f"SET plan_cache_mode = force_{plan}_plan")
    db.prepare_threshold = 0
    db.execute("ANALYZE webhook_hashed_references")
    for bucket in range(1, 5):
        db.execute(FILL, [2000])
        skip_to(db, bucket)
    id_ = send(db, keyring)
    for _ in ("stale", "fresh"):
        with db.transaction():
            before = count_reads(db, "webhook_hashed_references")
            assert found(db, keyring) == found(db, keyring, "acme") == [id_]
            assert count_reads(db, "webhook_hashed_references") - before < 20
        db.execute("ANALYZE webhook_hashed_references")


@pytest.mark.slow
def test_a_worker_merges_old_buckets(records, db_url, environ, keyring, tmp_path):
    conn = records.conn
    send(conn, keyring)
    for bucket in (1, 321):
        skip_to(conn, bucket)
        send(conn, keyring)
    with Program(environ(db_url), tmp_path / "worker.log", name="w"):
        eventually(lambda: sizes(conn) == {0: 2, -1: 2, 321: 2})


@pytest.mark.slow
def test_a_tenants_search_reads_only_the_newest_of_many_matches(db, keyring):
    first = send(db, keyring)
    db.execute(
        "SELECT webhook_publish_json('a.b', '1', tenant => 'acme') FROM generate_series(1, 2000)"
    )
    db.execute(
        "INSERT INTO webhook_reference_hashes SELECT h.hash, e.id, e.tenant"
        " FROM webhook_reference_hashes h, webhook_events e WHERE e.id <> %s",
        [first],
    )
    db.execute(FILL, [4000])
    db.execute("ANALYZE webhook_hashed_references")
    with db.transaction():
        before = count_reads(db, "webhook_hashed_references")
        confine_to_tenant(db, "acme")
        assert hits(db, keyring)
        assert count_reads(db, "webhook_hashed_references") - before < 200
