"""The two ways in which a worker fans out."""

from datetime import timedelta

from fencepost.store import fanout
from fencepost.store.leases import Room


def in_general(db):
    rows = fanout.within(db, fanout.lock_outbox(db, 200), most=20_000)
    fanout.list_filters(db, rows)
    fanout.fan_out(db, [(row, None) for row in rows], worker_id="w")


def directly(db):
    terms = {"lease": timedelta(seconds=30), "room": Room(slots=100, share=100), "batch": 200}
    assert fanout.fan_out_and_lease(db, worker_id="w", **terms).outcome == "done"
