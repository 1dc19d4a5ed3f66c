"""Which of a URL's hosts the relay connects to."""

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fencepost.local.postgres import EmbeddedServer
from fencepost.store.connections import connect_to_source
from support.postgres import following
from support.relay import Application
from support.waiting import eventually


@pytest.mark.programs
def test_the_relay_follows_a_switchover_that_leaves_the_old_primary_up(ours, tmp_path):
    with (
        EmbeddedServer(tmp_path / "old", configuration={"fsync": "off"}) as old,
        Application(old.url()) as app,
        following(old, tmp_path / "new") as new,
    ):
        first, second = (conninfo_to_dict(url)["host"] for url in (old.url(), new.url()))
        standby_first = make_conninfo(old.url(), host=f"{second},{first}")
        with connect_to_source(standby_first) as conn:
            assert conn.info.host == first
        with connect_to_source(f"{standby_first} target_session_attrs=any") as conn:
            assert conn.info.host == second

        ours.add(make_conninfo(old.url(), host=f"{first},{second}"))
        relay = ours.relay()
        before = app.insert()
        ours.drain(relay)
        with psycopg.connect(old.superuser_url(), autocommit=True) as conn:
            conn.execute("ALTER SYSTEM SET default_transaction_read_only = on")
            conn.execute("SELECT pg_reload_conf()")
        new.promote()
        with Application(new.url(), create=False) as moved:
            after = moved.insert()
        eventually(lambda: ours.tidy(relay) or ours.event_ids() == [before, after])
