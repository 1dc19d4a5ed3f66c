"""Both trace headers pass through the outbox's one column."""

from fencepost import publish
from fencepost.publish import Producer
from support.samples import VALID

PARENT, OTHER = VALID[:2]
WITH_STATE = f"fe{PARENT[2:]}-a=1,b=x-y"


def traces(ours, ids):
    return [(event.traceparent, event.tracestate) for event in map(ours.event, ids)]


def test_publish_takes_both_from_its_arguments_or_from_the_transaction(app, ours, relay, keyring):
    def publish_with(**trace):
        return publish(app.conn, "a.b", {}, producer=Producer(keyring, to_outbox=True), **trace)

    with app.conn.transaction():
        app.conn.execute("SET LOCAL fencepost.tracestate = 'c=3'")
        ids = [publish_with(), publish_with(traceparent=PARENT, tracestate="a=1,b=x-y")]
        app.conn.execute(f"SET LOCAL fencepost.traceparent = '{OTHER}'")
        ids += [publish_with(traceparent=PARENT), publish_with()]
    rows = app.conn.execute("SELECT traceparent FROM fencepost_outbox ORDER BY id LIMIT 3")
    assert [row[0] for row in rows] == [None, WITH_STATE, PARENT]
    ours.drain(relay)
    assert traces(ours, ids) == [
        (None, None),
        (PARENT, "a=1,b=x-y"),
        (PARENT, None),
        (OTHER, "c=3"),
    ]


def test_a_bad_state_costs_neither_the_event_nor_its_parent(app, ours, relay):
    ids = [app.insert(traceparent=WITH_STATE + more) for more in ("\nü", "x" * 9_000_000)]
    ours.drain(relay)
    assert traces(ours, ids) == [(PARENT, "a=1"), (PARENT, None)]
