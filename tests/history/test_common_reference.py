"""The cost of searching for a reference that many events share, just after an upgrade."""

import psycopg
import pytest

from fencepost.store.history import deliveries, events

READS = """SELECT sum(pg_stat_get_xact_blocks_fetched(indexrelid))
                  + pg_stat_get_xact_blocks_fetched(indrelid) FROM pg_index
            WHERE indrelid = 'public.webhook_hashed_references'::regclass GROUP BY indrelid"""
FILL = """INSERT INTO webhook_reference_hashes (hash, event_id, tenant)
          SELECT (%s::uuid[])[1 + n %% 40], lpad(to_hex(n / 2), 32, '0')::uuid, 'acme'
            FROM generate_series(%s::int, %s::int) n"""


@pytest.mark.slow
def test_a_new_bucket_does_not_make_a_search_read_every_hash(superuser_url, keyring):
    def reads():
        with db.transaction(force_rollback=True):
            (before,) = db.execute(READS).fetchone()
            db.execute("SET LOCAL ROLE fencepost_dashboard")
            deliveries.search_exact_or_prefix(db, "shop:7", keyring=keyring)
            return int(db.execute(READS).fetchone()[0] - before)

    with psycopg.connect(superuser_url, autocommit=True) as db:
        events.get_or_create_ref_hash_key(db, keyring)
        texts = [text for n in range(20) for text in (f"{n}", f"shop:{n}")]
        hashes = [str(events.hash_ref(db, keyring, text)[0]) for text in texts]
        db.execute(FILL, [hashes, 0, 39_999])
        db.execute("VACUUM ANALYZE webhook_hashed_references")
        seen = {"one bucket": reads()}
        events.arrange_ref_buckets(db)
        seen["closed"] = reads()
        db.execute(FILL, [hashes, 40_000, 56_999])
        events.arrange_ref_buckets(db)
        db.execute("VACUUM ANALYZE webhook_hashed_references")
        seen["another, analysed"] = reads()
        assert max(seen.values()) < 600, f"pages read: {seen}"
