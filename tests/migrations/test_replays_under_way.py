"""A replay that 0.8.0 had partly requeued goes on, and can still be stopped."""

from dataclasses import astuple

import psycopg
import pytest

from fencepost.models import Replay
from fencepost.store.history.verify import verify_database
from fencepost.store.installation.migration import migrate
from fencepost.store.sending import bulk, replays
from support import factories, transitions
from support.programs import PREVIOUS

pytestmark = pytest.mark.slow

# What the first batch of 0.8.0 leaves behind, for one dead letter of a replay that is then paused.
REQUEUE_ONE = """
WITH
picked AS (SELECT d.id, d.subscription_id FROM webhook_deliveries d
            WHERE d.current_state = 'DLQ' AND d.discarded_at IS NULL ORDER BY d.id LIMIT 1),
replay AS (
    INSERT INTO webhook_replays (id, state, filter, snapshot, reason, matched, eligible, requeued,
                                 created_by, expires_at, started_by, started_at)
    SELECT fencepost_uuid7(now()), 'PAUSED',
           jsonb_build_object('state', ARRAY['dlq'], 'id', ARRAY[id]), pg_current_snapshot(), 'r',
           1, 1, 1, 'dana', now(), 'dana', now()
      FROM picked RETURNING id),
part AS (INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible, requeued,
                                           next_batch_at)
         SELECT r.id, p.subscription_id, 1, 1, NULL FROM replay r, picked p),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'RETRIED', seq = seq + 2, next_attempt_at = now(), dead_at = NULL,
           dead_reason = NULL, lane = 1, budget_start = attempt_count, replay_id = r.id,
           moved_in = pg_current_xact_id(), updated_at = now()
      FROM replay r, picked p WHERE d.id = p.id RETURNING d.*),
trail AS (INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token)
          SELECT m.id, r.*, m.fencing_token
            FROM moved m, LATERAL (VALUES (m.seq - 1, 'REPLAYED'), (m.seq, 'RETRIED')) r)
SELECT replay_id, id FROM moved
"""
COUNTS = """
SELECT id, requeued, skipped, delivered, failed FROM webhook_replays
 WHERE state = 'DONE' ORDER BY id
"""


def test_what_a_paused_replay_had_requeued_is_withdrawn_and_sent_after_a_resume(restored):
    url = restored(PREVIOUS)
    with psycopg.connect(url, autocommit=True) as conn:
        conn.execute("SET search_path = webhooks, public")
        replay_id, delivery_id = conn.execute(REQUEUE_ONE).fetchone()
        finished = conn.execute(COUNTS).fetchall()
        migrate(url)
        assert conn.execute(COUNTS).fetchall() == finished
        for id_, _, _, delivered, _ in finished:
            assert sum(part.delivered for part in replays.list_replay_parts(conn, id_)) == delivered

        def progress():
            transitions.take_turns(conn)
            return astuple(bulk.get_bulk_action(conn, Replay, replay_id).progress)

        factories.pass_time(conn, 10)
        assert progress() == (0, 0, 0, 1, 0)
        assert factories.trail(conn, delivery_id)[-2:] == ["WITHDRAWN", "DLQ"]
        with conn.transaction():
            bulk.pause_resume_or_cancel(conn, Replay, replay_id, "resume", actor="dana")
        assert progress() == (0, 0, 1, 0, 0)
        assert not verify_database(conn).rows
