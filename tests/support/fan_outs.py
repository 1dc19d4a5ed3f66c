"""The statements of a worker's fan-out, for events that their producers have encrypted."""

from fencepost.store.sending import fanout
from fencepost.store.sending.leases import FreeWorkerCapacity
from support.transitions import LEASE

ROOM = FreeWorkerCapacity(slots=100, share=100)

TENANTS = "acme", "initech"
"""Of two workers that share the buckets, each has one of these."""


def skip_outbox_ids(conn, count):
    """Make the outbox look longer by ``count`` events, if another is published."""
    conn.execute("SELECT nextval('webhook_outbox_id_seq') FROM generate_series(1, %s)", [count])


def lock_all_buckets(conn):
    """Stand in for another worker's write, until the transaction ends."""
    locking = "SELECT webhook_lock_buckets(%s::bigint[])"
    assert conn.execute(locking, [list(range(fanout.BUCKETS))]).fetchone() == (True,)


def fan_out_and_lease(conn, room=ROOM, environment=None):
    rows = fanout.rows_within_delivery_limit(
        conn, fanout.read_outbox(conn, 200), max_deliveries=20_000
    )
    fanout.list_filters_by_event(conn, rows)
    leasing = fanout.FanOutLeaseLimits(room, LEASE, environment)
    made = fanout.fan_out(conn, [(row, None) for row in rows], worker_id="w", leasing=leasing)
    assert made.outcome == "done"
    return made
