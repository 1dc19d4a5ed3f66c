"""A test database that is loaded from a schema-only dump, and cleaned by truncating."""

import pytest

from support.dumps import Dump
from support.host_app import run
from support.programs import PREVIOUS

AS_RAILS_DOES = ("--schema-only", "--no-privileges", "--no-owner")
PUBLISH = """SELECT webhook_publish_json('invoice.paid', '{"invoice": 7}', 'paid-7',
                                         tenant => 'acme', refs => '{"invoice": 7}')"""
TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"


def filled(url):
    looks = (f"SELECT '{name}' FROM {name}" for name in run(url, TABLES))
    return sorted(run(url, " UNION ALL ".join(looks)))


def test_database_from_a_schema_dump_accepts_events_and_can_be_migrated(
    guest, db_url, empty_url, restore
):
    restore(db_url, empty_url, *AS_RAILS_DOES)
    for _ in range(2):
        run(empty_url, PUBLISH)
        run(empty_url, "SELECT webhook_publish('note.left', 'hello', 'text/plain')")
        read = "SELECT jsonb_build_array(event_type, tenant, payload, refs) FROM webhook_published"
        assert run(empty_url, read) == [
            ["invoice.paid", "acme", {"invoice": 7}, {"invoice": "7"}],
            ["note.left", None, None, None],
        ]
        assert run(empty_url, "SELECT body FROM webhook_published")[1] == b"hello"
        run(empty_url, f"TRUNCATE {', '.join(run(empty_url, TABLES))} RESTART IDENTITY CASCADE")
    guest.command(empty_url, "migrate")
    assert filled(empty_url) == filled(db_url)
    version = "SELECT v::text FROM fencepost_schema_version v"
    assert run(empty_url, version) == run(db_url, version)
    guest.move_in(empty_url)
    with guest.serving(empty_url) as application:
        application.goes_on()


def test_migrate_restores_each_triggers_firing_mode(guest, db_url):
    modes = "SELECT concat(tgrelid::regclass, tgname, tgenabled) FROM pg_trigger ORDER BY 1"
    before = run(db_url, modes)
    run(db_url, ";".join(f"ALTER TABLE {name} ENABLE TRIGGER USER" for name in run(db_url, TABLES)))
    assert run(db_url, modes) != before
    guest.command(db_url, "migrate")
    assert run(db_url, modes) == before


@pytest.mark.release
@pytest.mark.parametrize("release", ["0.4.0", "0.5.0", PREVIOUS])
def test_schema_dump_of_an_earlier_release_can_be_migrated(
    release, guest, db_url, empty_url, restore, fresh_database
):
    with fresh_database("template0") as old:
        Dump(release).restore(old)
        restore(old, empty_url, *AS_RAILS_DOES)
    guest.command(empty_url, "migrate")
    assert filled(empty_url) == filled(db_url)
