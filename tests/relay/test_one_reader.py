"""A second reader of an outbox table is paused before it takes a row; a successor is not.

A relay announces itself with a badge: the ``application_name`` of its connection to the source.
"""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from fencepost.local.postgres import EmbeddedServer
from fencepost.relay.readers import BADGE_SECONDS, Badge, ChangeTally
from fencepost.store.queries import load_named_statements
from fencepost.store.relay import readers, sources
from fencepost.store.relay.outbox import SourceOutboxTable, outbox_table_ddl
from support.commands import Commands
from support.postgres import pooling, postmaster, restore_dump
from support.relay import Application, Relaying
from support.waiting import eventually

DELETED = "SELECT pg_stat_get_tuples_deleted('fencepost_outbox'::regclass)"


@pytest.fixture
def staging(fresh_database, keyring, endpoint_keyring):
    with fresh_database() as url, Relaying(url, keyring, endpoint_keyring) as relaying:
        yield relaying


def beat(side, relay):
    """Step a relay so that it renews its badge."""
    side.clock.skipped += 2
    side.drain(relay)


def has_deletions_warning(relay):
    return any("deletions" in warning for warning in relay.current_status().warnings)


@contextmanager
def running(side, relay):
    stop = threading.Event()

    def run():
        while not stop.wait(0.02):
            beat(side, relay)

    with ThreadPoolExecutor(1) as threads:
        done = threads.submit(run)
        try:
            yield
        finally:
            stop.set()
        done.result()


def assert_gives_way(app, ours, first, side, name="billing"):
    id_ = app.insert()
    second = side.relay()
    second()
    assert app.count() == 1
    ours.tidy(first)
    second()
    assert second.is_lost
    assert "already has a reader" in side.source(name).status_in_words
    assert side.source(name).severity == "problem"
    assert (ours.event_ids(), first.current_status().problem) == ([id_], None)
    first.close()
    assert side.take_lease() is None


def test_second_installation_is_paused_even_with_a_different_login(app, ours, staging, server):
    ours.add(server.superuser_url(app.conn.info.dbname))
    ours.drain(first := ours.relay())
    staging.add(app.url)
    assert_gives_way(app, ours, first, staging)

    with (conn := staging.conn).transaction():
        sources.set_source_paused(conn, "billing", is_paused=False, actor="test")
    id_ = app.insert()
    staging.tidy(staging.relay())
    assert staging.event_ids() == [id_]


def test_second_source_on_the_same_table_is_paused(app, ours, relay):
    ours.add(app.url, "again")
    assert_gives_way(app, ours, relay, ours, "again")


@pytest.mark.programs
def test_source_of_a_restored_database_copy_is_paused(
    app, ours, relay, server, superuser_url, tmp_path
):
    programs = Path(postmaster(server).exe()).parent
    with EmbeddedServer(tmp_path / "copy", programs, configuration={"fsync": "off"}) as other:
        restore_dump(superuser_url, other)
        with Relaying(other.superuser_url(), ours.keyring, ours.endpoint_keyring) as copy:
            # The copy would be the older reader if it could inherit reader_since.
            copy.conn.execute(
                "UPDATE webhook_sources SET lease_expires_at = NULL, reader_since = 1"
            )
            beat(ours, relay)
            assert_gives_way(app, ours, relay, copy)


@pytest.mark.usefixtures("relay")
def test_a_table_in_another_schema_has_its_own_reader(app, staging):
    app.conn.execute(f"CREATE SCHEMA other; {outbox_table_ddl('other')}")
    app.conn.execute("INSERT INTO other.fencepost_outbox (event_type, payload) VALUES ('a.b', '1')")
    staging.add(app.url, schema="other")
    staging.drain(staging.relay())
    assert len(staging.event_ids()) == 1


def test_second_reader_that_started_during_a_deploy_is_paused(app, ours, staging, relay, environ):
    relay.close()
    staging.add(app.url)
    staging.tidy(second := staging.relay())
    id_ = app.insert()
    ours.drain(successor := ours.take_over(relay))
    assert "something else" in successor.current_status().problem
    beat(staging, second)
    assert ours.event_ids() == [id_]
    assert staging.source().paused_at

    second.close()
    successor.close()
    ours.report(successor)
    Commands(environ, ours.url).run("source", "edit", "billing", "--keep-seconds", "600")
    ours.drain(last := ours.relay())
    assert "something else" in last.current_status().problem
    Commands(environ, staging.url).run("source", "edit", "billing", "--keep-seconds", "600")
    assert staging.source().has_given_way
    Commands(environ, staging.url).run("source", "pause", "billing")
    assert staging.source().is_up


def test_a_worker_that_slept_for_a_day_does_not_oust_its_replacement(app, ours, staging):
    staging.add(app.url)
    staging.drain(laptop := staging.relay())
    laptop.close()
    staging.clock.skipped += 86_400
    staging.report(laptop)
    ours.add(app.url)
    ours.tidy(production := ours.relay())
    app.insert()
    laptop()
    ours.tidy(production)
    laptop()
    assert (laptop.is_lost, staging.event_ids(), len(ours.event_ids())) == (True, [], 1)


@pytest.mark.parametrize("has_role", [True, False])
def test_reader_counts_only_if_its_login_can_assume_a_role_that_deletes(app, server, has_role):
    login = f"login_{uuid4().hex}"
    owner = app.conn.info.user
    outbox = SourceOutboxTable(app.conn, "public", clock=time.monotonic)
    with psycopg.connect(server.superuser_url(), autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {login} LOGIN NOINHERIT" + f" IN ROLE {owner}" * has_role)
        seen = readers.look(outbox, lingers=False)
        name = str(Badge(1, 1, seen.table, seen.now))
        with psycopg.connect(app.url, user=login, application_name=name):
            badges = readers.look(outbox, lingers=False).badges
        admin.execute(f"DROP ROLE {login}")
    assert bool(badges) == has_role


@pytest.mark.programs
def test_second_reader_that_started_behind_a_pooler_in_a_deploy_is_paused(app, ours, staging):
    with pooling(app.url, connections=5) as pooler:
        ours.add(url := pooler.url("fencepost"))
        ours.drain(first := ours.relay())
        first.close()
        staging.add(url)
        staging.tidy(second := staging.relay())
        successor = ours.take_over(first)

        def connect_once():
            successor()
            successor.close()
            return second.is_lost

        with running(staging, second):
            eventually(connect_once)
        second.close()


@pytest.mark.parametrize("is_deleted", [True, False])
def test_rows_deleted_while_the_relay_was_stopped_are_reported(
    app, ours, relay, monkeypatch, is_deleted
):
    monkeypatch.setattr("fencepost.worker.relay.claim._PUNCTUAL_STATISTICS_VERSION", 0)
    with monkeypatch.context() as patch:
        patch.setattr("fencepost.relay.readers._STATISTICS_DELAY_SECONDS", 0.0001)
        ours.tidy(relay)
    app.insert()
    ours.drain(relay)
    relay.close()
    with Application(app.url, create=False) as job:
        job.insert()
        job.conn.execute("UPDATE fencepost_outbox SET payload = '1'")
        job.conn.execute("DELETE FROM fencepost_outbox WHERE %s", (is_deleted,))
    eventually(lambda: app.conn.execute(DELETED).fetchone() == (1 + is_deleted,))
    app.conn.execute("ALTER TABLE fencepost_outbox RENAME TO away")
    ours.drain(failing := ours.take_over(relay))
    app.conn.execute("ALTER TABLE away RENAME TO fencepost_outbox")
    ours.drain(successor := ours.take_over(failing))
    assert has_deletions_warning(successor) == is_deleted


@pytest.mark.usefixtures("relay")
def test_new_relay_waits_out_the_frozen_relay_of_a_removed_source(app, ours):
    with (conn := ours.conn).transaction():
        sources.remove_source(conn, "billing", actor="test")
    ours.add(app.url)
    id_ = app.insert()
    ours.drain(successor := ours.relay())
    assert (app.count(), successor.current_status().problem) == (1, None)
    ours.clock.skipped += BADGE_SECONDS
    ours.drain(successor)
    assert (ours.event_ids(), successor.current_status().problem) == ([id_], None)


def test_late_badge_renewal_by_a_former_relay_does_not_pause_its_successor(
    app, ours, staging, relay, monkeypatch
):
    wear = readers.wear
    staging.add(app.url)
    successor = staging.relay()

    def after_a_move(*args):
        monkeypatch.setattr(readers, "wear", wear)
        ours.report(relay, lease=timedelta())
        ours.take_lease("b")
        successor()
        wear(*args)

    monkeypatch.setattr(readers, "wear", after_a_move)
    beat(ours, relay)
    id_ = app.insert()
    staging.tidy(successor)
    assert staging.event_ids() == [id_]


@pytest.mark.programs
@pytest.mark.parametrize("mode", ["session", "transaction", "statement"])
def test_second_reader_is_detected_in_every_pooler_mode(app, ours, staging, mode):
    with pooling(app.url, connections=2) as pooler:
        pooler.tell(f"SET pool_mode = '{mode}'")
        url = pooler.url("fencepost")
        ours.add(url)
        staging.add(url)
        ours.drain(first := ours.relay())
        second = staging.relay()
        with running(ours, first):
            eventually(lambda: not second() and second.is_lost)
        assert (first.is_lost, first.current_status().problem) == (False, None)
        first.close()
        second.close()
        with psycopg.connect(url, autocommit=True, application_name="shop") as other:
            assert other.execute("SHOW application_name").fetchone() == ("shop",)


def test_commands_reject_a_second_reader_but_allow_renaming_a_source(
    app, ours, relay, environ, tmp_path
):
    fencepost = Commands(environ, ours.url)
    file = tmp_path / "sources.yaml"
    file.write_text(json.dumps({"sources": [{"name": "again", "url": app.url}]}))
    with running(ours, relay):
        for command in (("source", "add", "again", app.url), ("apply", "-f", file)):
            assert "already has a reader" in fencepost.run(*command, status=1).stderr
        assert len(sources.list_sources(ours.conn)) == 1
        fencepost.run("source", "edit", "billing", "--url", app.url)
    ours.drain(relay := ours.relay())
    with running(ours, relay):
        fencepost.run("apply", "-f", file, "--prune")


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_deletes_by_another_client_are_a_warning_and_no_failure(
    app, ours, monkeypatch, is_rolled_back
):
    def wait_for_statistics(deleted):
        eventually(lambda: beat(ours, relay) or app.conn.execute(DELETED).fetchone() == (deleted,))
        beat(ours, relay)

    def settle():
        with monkeypatch.context() as patch:
            patch.setattr("fencepost.relay.readers._STATISTICS_DELAY_SECONDS", 0.0001)
            ours.tidy(relay)

    ours.add(app.url)
    relay = ours.relay()
    settle()
    app.insert()
    wait_for_statistics(1)
    assert not has_deletions_warning(relay)
    for deleted in (2, 3):  # before PostgreSQL 15, detection needs two deletes
        settle()
        with (
            Application(app.url, create=False) as job,
            job.conn.transaction(force_rollback=is_rolled_back),
        ):
            job.insert()
            job.conn.execute("DELETE FROM fencepost_outbox")
        wait_for_statistics(deleted)
    assert has_deletions_warning(relay)
    ours.report(relay)
    assert not ours.source().needs_attention
    ours.clock.skipped += 600
    ours.drain(relay)
    assert not has_deletions_warning(relay)


def test_a_badge_fits_in_an_application_name():
    assert len(str(Badge(2**44 - 1, 2**48 - 1, 2**32 - 1, 2**44 - 1))) <= 63


@pytest.mark.parametrize("delay", [0, 10])
@pytest.mark.parametrize("theirs", [0, 25, 90])
def test_statistics_detect_another_reader_in_a_minute_without_false_alarms(theirs, delay):
    tally, own = ChangeTally(), 100 - theirs
    shown = [
        tally.shows_others(total=7 + 100 * max(0, now - delay), ours=own * now, now=now)
        for now in range(0, 60, 2)
    ]
    assert any(shown) == bool(theirs)


def test_own_deletes_reported_late_do_not_count_as_another_reader():
    tally = ChangeTally()
    for now in range(0, 60, 2):
        assert not tally.shows_others(total=0, ours=min(now, 6), now=now, busy_since=6)
    assert not tally.shows_others(total=6, ours=6, now=60)


@pytest.mark.parametrize("order", [1, -1])
def test_later_of_two_database_copies_from_before_an_upgrade_is_paused(app, ours, staging, order):
    for side in (ours, staging):
        side.add(app.url)
        side.conn.execute("UPDATE webhook_sources SET read_at = now(), created_at = '2020-01-01'")

    def read_reader(side):
        sql = load_named_statements("relay/readers.sql")
        return side.conn.execute(sql.list_reader_ids, {"names": ["billing"]}).fetchone()

    earlier, later = sorted((ours, staging), key=read_reader)[::order]
    earlier.drain(first := earlier.relay())
    assert_gives_way(app, earlier, first, later)


def test_a_relay_that_has_lost_its_lease_does_not_renew_its_badge(ours, relay, monkeypatch):
    ours.take_over(relay)
    monkeypatch.setattr(readers, "wear", lambda *_: pytest.fail("it would pass for a rival"))
    beat(ours, relay)
    assert relay.is_lost
