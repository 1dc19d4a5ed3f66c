"""A worker's relays share a few connections to each node."""

from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.worker.relay.link import MAX_CONNECTIONS_PER_NODE
from fencepost.worker.worker import Worker
from support.relay import Application, Relaying
from support.waiting import eventually
from support.workers import WorkerThread

NAMES = [f"s{number}" for number in range(8)]
CONNECTIONS = (
    "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'fencepost worker relay'"
)


def test_relays_share_connections_to_a_node_also_after_its_restart(
    fleet, fresh_database, keyring, endpoint_keyring, settings
):
    def relay_a_row_of_each():
        for name in NAMES:
            app.conn.execute(f"SET search_path = {name}")
            app.insert(tenant="acme")
        waiting = " UNION ".join(f"SELECT id FROM {name}.fencepost_outbox" for name in NAMES)
        eventually(lambda: not app.conn.execute(waiting).fetchall())
        eventually(lambda: fleet.b.value(CONNECTIONS) <= MAX_CONNECTIONS_PER_NODE)

    fleet.tenant("acme", "b")
    with (
        fresh_database("template0") as url,
        Application(url, create=False) as app,
        Relaying(fleet.a.url, keyring, endpoint_keyring) as ours,
    ):
        for name in NAMES:
            app.conn.execute(f"CREATE SCHEMA {name}; {outbox_table_ddl(name)}")
            ours.add(url, name, schema=name)
        with WorkerThread(Worker(settings(fleet.a.url))):
            relay_a_row_of_each()
            fleet.b.crash()
            fleet.b.start()
            relay_a_row_of_each()
    assert fleet.b.value("SELECT count(*) FROM webhook_events") == 2 * len(NAMES)
    eventually(lambda: fleet.b.value(CONNECTIONS) == 0)
