"""A worker's relays share a few connections to our database."""

import pytest

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.connection_slots import ConnectionSlots
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.worker.worker import Worker
from support.receiver import Receiver
from support.workers import WorkerThread

SOURCES = 20
ROWS = 10
CONNECTIONS = (
    "SELECT count(*) FROM pg_stat_activity"
    " WHERE datname = current_database() AND starts_with(application_name, %s)"
)


def test_wait_for_a_connection_slot_times_out_without_leaking_it():
    slots = ConnectionSlots(1)
    for _ in range(2):
        with slots.hold(0), pytest.raises(DatabaseUnavailableError), slots.hold(0):
            pass


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "most"), [(100, 12), (20, 4)])
def test_sources_share_connections_and_a_locked_source_blocks_no_others(
    app, ours, records, settings, limit, most
):
    with Receiver() as receiver:
        records.subscription(url=receiver.url)
        for name in (f"s{number}" for number in range(SOURCES)):
            app.conn.execute(f"CREATE SCHEMA {name}; SET search_path = {name}")
            app.conn.execute(outbox_table_ddl())
            app.insert_many(ROWS)
            ours.add(app.url, name, schema=name)
        app.conn.execute("BEGIN; LOCK s0.fencepost_outbox")
        with WorkerThread(Worker(settings(ours.url, connection_limit=limit))):
            receiver.wait_for((SOURCES - 1) * ROWS)
            app.conn.execute("COMMIT")
            assert records.value(CONNECTIONS, "fencepost worker relay") <= 3
            assert records.value(CONNECTIONS, "fencepost worker") <= most
