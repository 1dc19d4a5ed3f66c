"""The pages show the deliveries that a stopped replay or backfill has withdrawn."""

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Replay
from fencepost.store.sending import backfills, bulk, replays
from support import factories, transitions
from support.dashboard import assert_nothing_internal, portal_client


def test_pages_explain_withdrawn_deliveries(app, records, viewer):
    conn = records.conn
    records.value("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    factories.fan_out(conn)
    sub = records.subscription(tenant="acme").id
    for id_, status in zip(records.deliveries(sub, 3), (200, 404, 503), strict=True):
        records.send(id_, status)
    scope = DeliveryFilter.from_params({"state": ["dlq", "delivered", "retried"]})
    with conn.transaction():
        since = bulk.parse_past_time(conn, "since", "-1h")
        drafts = [
            replays.draft_replay(conn, scope, actor="t"),
            backfills.draft_backfill(conn, sub, since, actor="t"),
        ]
        for draft in drafts:
            replays.start_replay(conn, draft.id, actor="t", reason="r")
    transitions.take_turns(conn)
    factories.pass_time(conn, 5)
    with conn.transaction():
        for draft in drafts:
            bulk.pause_resume_or_cancel(conn, Replay, draft.id, "cancel", actor="t")

    portal = portal_client(app, records)
    ids = records.value("SELECT array_agg(id) FROM webhook_deliveries")
    assert len(ids) == 4
    for id_ in ids:
        assert "Withdrawn, because" in viewer.get(f"/deliveries/{id_}").text
        text = portal.get(f"/portal/deliveries/{id_}").text
        assert "The replay was stopped" in text
        assert_nothing_internal(text)
    for path in ("/", "/deliveries", "/dlq", f"/subscriptions/{sub}"):
        assert viewer.get(path, follow_redirects=True).status_code == 200
