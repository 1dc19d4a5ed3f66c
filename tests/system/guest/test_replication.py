"""Logical replication of the whole database, as for a major upgrade, and the switch to it."""

import psycopg
import pytest

from fencepost.store.installation import migration
from support.factories import pass_time
from support.host_app import Application, run, tool
from support.receiver import in_turn
from support.waiting import eventually

DAY = 86_400
TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"


def contents(url):
    with psycopg.connect(url) as conn:
        tables = [name for (name,) in conn.execute(TABLES)]
        return {name: sorted(conn.execute(f"SELECT t::text FROM {name} t")) for name in tables}


def shape(url):
    dump = tool("pg_dump", "--schema-only", "--restrict-key=same", url)
    return [line for line in dump.splitlines() if "clock_timestamp()" not in line]


def dead_letter_and_replay(guest, url):
    guest.receiver.script = in_turn(400)
    eventually(lambda: run(url, "SELECT id FROM webhook_deliveries WHERE dead_at IS NOT NULL"))
    guest.receiver.script = in_turn(200)
    guest.receiver.wait_for(len(guest.receiver.requests) + 2)  # in order, so the last 400 is stored
    guest.command(url, "dlq", "replay", "--yes")
    eventually(lambda: run(url, "SELECT bool_and(delivered = eligible) FROM webhook_replays")[0])


def test_replication_survives_retention_and_the_subscriber_takes_over(
    guest, servers, restore, monkeypatch
):
    blue, green = servers.start("blue"), servers.start("green")
    maintenance = green.server.superuser_url("postgres")
    run(maintenance, "DROP DATABASE fencepost WITH (FORCE)")
    run(maintenance, "CREATE DATABASE fencepost OWNER fencepost")
    guest.move_in(blue.url, "--ordered")

    def errors():
        return green.value(
            "SELECT apply_error_count + sync_error_count FROM pg_stat_subscription_stats"
        )

    with guest.serving(blue.url):
        guest.receiver.wait_for(3)
        restore(blue.url, green.superuser_url, "--schema-only")
        blue.rows("CREATE PUBLICATION everything FOR ALL TABLES")
        green.rows(
            f"CREATE SUBSCRIPTION upgrade CONNECTION '{blue.superuser_url}' PUBLICATION everything"
        )
        copying = "SELECT srrelid FROM pg_subscription_rel WHERE srsubstate <> 'r'"
        eventually(lambda: errors() or not green.rows(copying), within=180)
        blue.rows("INSERT INTO webhook_event_types (name, internal) VALUES ('audit.run', true)")
        dead_letter_and_replay(guest, blue.url)
    pass_time(blue.records.conn, 0)  # from here on, the clocks differ in one line
    first_day = shape(blue.url)
    old_trail = "SELECT 1 FROM webhook_delivery_attempts WHERE created_at < now() LIMIT 1"
    pass_time(blue.records.conn, 40 * DAY)
    with guest.serving(blue.url):
        eventually(lambda: not blue.rows(old_trail))
    assert shape(blue.url) == first_day

    with monkeypatch.context() as patch:
        patch.setattr(migration, "head_revision", lambda: "9999")
        assert "(upgrade)" in guest.command(blue.url, "migrate", status=1).stderr

    with Application(blue.url) as application:  # these wait through the switch
        application.goes_on()
    original = contents(blue.url)
    eventually(lambda: errors() or contents(green.url) == original)
    assert errors() == 0
    green.rows("DROP SUBSCRIPTION upgrade")
    pass_time(green.records.conn, 41 * DAY)
    counters = "SELECT sequencename, last_value FROM pg_sequences WHERE sequencename ~ '_id_seq'"
    assert dict(green.rows(counters)) == dict(blue.rows(counters))
    assert green.value("SELECT webhook_is_restored()")
    guest.confirm(green.url)
    with guest.serving(green.url):
        dead_letter_and_replay(guest, green.url)


@pytest.mark.release
def test_fencepost_installs_and_works_under_a_publication_of_all_tables(guest, start_server):
    server = start_server("watched")
    admin, url = server.superuser_url(), server.url()
    run(admin, "CREATE PUBLICATION dbz_publication FOR ALL TABLES")
    run(admin, "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')")
    guest.move_in(url, "--ordered")
    with guest.serving(url):
        dead_letter_and_replay(guest, url)
    with psycopg.connect(admin, options="-c search_path=webhooks") as conn:
        pass_time(conn, 40 * DAY)
    with guest.serving(url):
        eventually(lambda: not run(url, "SELECT id FROM webhook_events WHERE created_at < now()"))
