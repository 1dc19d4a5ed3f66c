"""A table's second reader is paused before it takes a row, and a successor is not."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import psycopg
import pytest

from fencepost.local.postgres import EmbeddedServer
from fencepost.relay.readers import BADGE_SECONDS, Badge, ChangeTally
from fencepost.store.relay import readers, sources
from fencepost.store.relay.outbox import SourceError, outbox_table_ddl
from support.postgres import pooling, restore_dump
from support.relay import Relaying
from support.waiting import eventually


@pytest.fixture
def staging(fresh_database, keyring, endpoint_keyring):
    with fresh_database() as url, Relaying(url, keyring, endpoint_keyring) as relaying:
        yield relaying


def beat(side, relay):
    """Step a relay so that it renews its badge."""
    side.clock.skipped += 2
    side.drain(relay)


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
    assert "already has a reader" in side.source(name).problem
    assert (ours.event_ids(), first.current_status().problem) == ([id_], None)
    first.close()
    assert side.take_lease() is None


def test_another_installation_gives_way_whatever_its_login(app, ours, staging, server):
    ours.add(server.superuser_url(app.conn.info.dbname))
    ours.drain(first := ours.relay())
    staging.add(app.url)
    assert_gives_way(app, ours, first, staging)

    with (conn := staging.conn).transaction():
        sources.set_source_paused(conn, "billing", is_paused=False, actor="test")
    id_ = app.insert()
    staging.tidy(staging.relay())
    assert staging.event_ids() == [id_]


def test_a_second_source_gives_way(app, ours, relay):
    ours.add(app.url, "again")
    assert_gives_way(app, ours, relay, ours, "again")


@pytest.mark.programs
def test_a_restored_copy_gives_way(app, ours, relay, superuser_url, tmp_path):
    with EmbeddedServer(tmp_path / "copy", configuration={"fsync": "off"}) as other:
        restore_dump(superuser_url, other)
        with Relaying(other.superuser_url(), ours.keyring, ours.endpoint_keyring) as copy:
            # An inherited seniority would now win.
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


def test_one_that_got_in_during_a_deploy_gives_way(app, ours, staging, relay):
    relay.close()
    staging.add(app.url)
    staging.tidy(second := staging.relay())
    id_ = app.insert()
    ours.drain(ours.take_over(relay))
    beat(staging, second)
    assert ours.event_ids() == [id_]
    assert staging.source().paused_at


@pytest.mark.usefixtures("relay")
def test_a_removed_sources_frozen_relay_is_waited_out(app, ours):
    with (conn := ours.conn).transaction():
        sources.remove_source(conn, "billing", actor="test")
    ours.add(app.url)
    id_ = app.insert()
    ours.drain(successor := ours.relay())
    assert app.count() == 1
    ours.clock.skipped += BADGE_SECONDS
    ours.drain(successor)
    assert (ours.event_ids(), successor.current_status().problem) == ([id_], None)


def test_a_predecessor_that_wakes_to_renew_its_badge_is_no_rival(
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
def test_two_readers_in_one_pool(app, ours, staging, mode):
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


def test_a_check_refuses_all_readers_but_our_own(app, ours, relay):
    own = readers.list_readers(ours.conn, ["billing"])
    with running(ours, relay):
        readers.check_no_other_reader(app.url, "public", ours=own)
        with pytest.raises(SourceError, match="already has a reader"):
            readers.check_no_other_reader(app.url, "public", ours=())


def test_a_badge_fits_in_an_application_name():
    assert len(str(Badge(2**44 - 1, 2**48 - 1, 2**32 - 1, 2**44 - 1))) <= 63


@pytest.mark.parametrize("delay", [0, 10])
@pytest.mark.parametrize("theirs", [0, 25, 90])
def test_statistics_show_another_reader_within_a_minute_and_never_us(theirs, delay):
    tally, own = ChangeTally(), 100 - theirs
    shown = [
        tally.shows_others(total=7 + 100 * max(0, now - delay), ours=own * now, now=now)
        for now in range(0, 60, 2)
    ]
    assert any(shown) == bool(theirs)
