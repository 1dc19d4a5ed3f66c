"""Retention, buckets and the audit log's limit, after a tenant has moved."""

from contextlib import closing
from datetime import timedelta

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.connections import connect
from fencepost.store.fleet import moves
from fencepost.store.history import deliveries, events, old_records, retention
from fencepost.store.history.verify import verify_database
from fencepost.store.sending import fanout, replays
from support.factories import pass_time

KEEP = timedelta(days=30)


def move(fleet, to):
    with closing(moves.TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", to))


def age(fleet):
    for node in fleet:
        pass_time(node.records.conn, 31 * 86_400)
        with connect(node.url, role="worker") as conn:
            while not retention.delete_expired_events(conn, keep=KEEP).is_over:
                pass
            while retention.delete_expired_trails(conn, keep=KEEP):
                pass
            for kind in old_records.BATCH_SIZE_BY_KIND:
                old_records.delete_old(conn, kind, keep=KEEP, after=None, rows=500)
    fleet.catch_up()


def fill(fleet, keyring, *statuses):
    fleet.tenant("acme", "a")
    records = fleet.a.records
    records.subscription(tenant="acme")
    conn, made = records.conn, []
    for status in statuses:
        with conn.transaction():
            producer = Producer(keyring=keyring)
            event = publish(conn, "a.b", {}, tenant="acme", refs={"o": "47"}, producer=producer)
            fanout.fan_out(conn, [(r, None) for r in fanout.read_outbox(conn, 9)], worker_id="w")
            events.index_refs_for_search(conn, keyring, [event])
        id_ = records.value("SELECT id FROM webhook_deliveries WHERE event_id = %s", event)
        records.send(id_, status)
        made.append((event, id_))
    return made


def everywhere(fleet, query):
    return sorted(value for node in fleet for (value,) in node.rows(query))


def test_retention_keeps_audit_entries_and_replays_of_moved_dead_letters(fleet, keyring):
    (erased, _), (_, alone), (_, in_bulk) = fill(fleet, keyring, 404, 404, 404)
    records = fleet.a.records
    records.send_again(alone)
    records.send(alone, 404)
    with records.conn.transaction():
        events.erase_event(records.conn, erased, actor="dpo", reason="ticket 7")
        replay = replays.draft_replay(records.conn, DeliveryFilter(id=(in_bulk,)), actor="a")
        replays.start_replay(records.conn, replay.id, actor="a", reason="r")
    records.requeue()
    records.send(in_bulk, 404)
    records.count_outcomes()
    move(fleet, "b")
    age(fleet)
    assert everywhere(fleet, "SELECT current_state FROM webhook_deliveries") == ["DLQ"] * 3
    actions = everywhere(fleet, "SELECT action FROM webhook_operator_actions")
    missing = {"event.erase", "delivery.replay", "replay.start"} - set(actions)
    assert (missing, everywhere(fleet, "SELECT id FROM webhook_replays")) == (set(), [replay.id])


def test_references_and_tokens_expire_on_every_node(fleet, keyring):
    fleet.a.rows("INSERT INTO webhook_reference_buckets (newest) VALUES (9)")
    _, (dead, _) = fill(fleet, keyring, 200, 404)
    fleet.a.records.token(tenant="acme")
    fleet.a.rows("UPDATE webhook_tenant_tokens SET revoked_at = now()")
    for to in "bab":
        move(fleet, to)
    age(fleet)
    hits = deliveries.search_exact_or_prefix(fleet.b.records.conn, "o:47", keyring=keyring).hits
    assert [hit.id for hit in hits] == [str(dead)]
    assert everywhere(fleet, "SELECT DISTINCT event_id FROM webhook_hashed_references") == [dead]
    assert everywhere(fleet, "SELECT id FROM webhook_tenant_tokens") == []
    move(fleet, "a")
    for node in fleet:
        assert verify_database(node.records.conn).rows == {}
