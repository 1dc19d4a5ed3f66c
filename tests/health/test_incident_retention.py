"""How long incidents are kept."""

from datetime import timedelta

from fencepost.store.configuration import tenants
from fencepost.store.health.tracking import delete_old_incidents
from support.factories import pass_time
from support.transitions import make_failing, track

DAY = 86_400


def kept_after(records, days):
    pass_time(records.conn, days * DAY)
    track(records.conn)
    delete_old_incidents(records.conn, keep=timedelta(days=30))
    return {id_ for (id_,) in records.conn.execute("SELECT id FROM webhook_incidents")}


def test_incident_is_kept_while_open_or_while_an_event_is_missing(records):
    down, missing, settled = (records.subscription(name).id for name in ("a", "b", "c"))
    incidents = [make_failing(records, sub) for sub in (down, missing, settled)]
    waiting = "SELECT id FROM webhook_deliveries WHERE subscription_id = %s"
    records.send(records.deliveries(missing)[0], 200)
    records.send(records.value(waiting, settled), 200)
    assert kept_after(records, 1) == kept_after(records, 29) == set(incidents)
    assert kept_after(records, 32) == set(incidents[:2])
    assert records.value("SELECT count(DISTINCT incident_id) FROM webhook_incident_steps") == 2


def test_removed_tenants_incidents_are_deleted(records):
    subs = [records.subscription(tenant=tenant).id for tenant in ("acme", "globex")]
    _, other = (make_failing(records, sub) for sub in subs)
    with records.conn.transaction():
        tenants.remove_tenant(records.conn, "acme", actor="test")
    assert kept_after(records, 0) == {other}
