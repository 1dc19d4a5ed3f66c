"""Rows that share an event id get ids of their own, also on different nodes."""

from support.relay import Application, Relaying
from support.waiting import eventually


def test_source_rows_sharing_an_event_id_get_distinct_ids_across_nodes(
    fleet, fresh_database, keyring, endpoint_keyring
):
    fleet.tenant("acme", "b")
    with (
        fresh_database("template0") as url,
        Application(url) as app,
        Relaying(fleet.a.url, keyring, endpoint_keyring) as ours,
    ):
        ours.add(app.url)
        relay = ours.relay()
        id_ = app.insert("1", tenant="acme")
        for payload, tenant in [("1", "acme"), ("1", "globex"), ("2", "acme")] * 2:
            app.insert(payload, tenant=tenant, event_id=id_)
            eventually(lambda: ours.tidy(relay) or app.count() == 0)
        assert ours.refused() == []
    on_a, on_b = (node.rows("SELECT id FROM webhook_events") for node in fleet)
    assert (len(on_a), len(on_b), len({*on_a, *on_b})) == (1, 2, 3)
