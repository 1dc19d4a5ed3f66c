"""Both trace headers pass through the outbox's one column."""

from fencepost import publish
from fencepost.producer import Producer
from support.samples import VALID

PARENT, OTHER = VALID[:2]
WITH_STATE = f"fe{PARENT[2:]}-a=1,b=x-y"


def traces(ours, ids):
    return [(event.traceparent, event.tracestate) for event in map(ours.event, ids)]


def test_trace_headers_come_from_arguments_or_transaction_settings(app, ours, relay, keyring):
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


def test_invalid_tracestate_keeps_the_event_and_its_traceparent(app, ours, relay):
    ids = [app.insert(traceparent=WITH_STATE + more) for more in ("\nü", "x" * 9_000_000)]
    ours.drain(relay)
    assert traces(ours, ids) == [(PARENT, "a=1"), (PARENT, None)]
