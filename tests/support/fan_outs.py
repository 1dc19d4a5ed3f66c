"""The statements of a worker's fan-out, for events that their producers have encrypted."""

from fencepost.store.sending import fanout
from fencepost.store.sending.leases import Room
from support.moves import LEASE

ROOM = Room(slots=100, share=100)


def fan_out_and_lease(conn, room=ROOM, environment=None):
    rows = fanout.within(conn, fanout.read_outbox(conn, 200), maximum=20_000)
    fanout.list_filters(conn, rows)
    leasing = fanout.Leasing(room, LEASE, environment)
    made = fanout.fan_out(conn, [(row, None) for row in rows], worker_id="w", leasing=leasing)
    assert made.outcome == "done"
    return made
