"""An upgrade counts the outcomes of the days that are still whole."""

from contextlib import suppress
from datetime import timedelta

import psycopg
import pytest

from fencepost.stats.figures import DAY, round_up_to_period
from fencepost.store.installation.migration import migrate
from fencepost.store.rows import fetch_value, read_database_time
from fencepost.store.schema_version import current_revision, head_revision
from fencepost.store.statistics.outcomes import read_known_since
from fencepost.store.statistics.rollups import roll_up_new_trail_rows
from support.factories import stop_time
from support.outcomes import read_stored, recount

pytestmark = pytest.mark.slow


def catch_up(conn):
    for _ in range(1000):
        with conn.transaction():
            if roll_up_new_trail_rows(conn, rows=40).is_caught_up:
                return
    pytest.fail("the rollups never caught up")


@pytest.mark.parametrize("release", ["0.4.0", "0.8.0"])
def test_an_installation_that_has_deleted_nothing_gets_all_its_counts(restored, release):
    url = restored(release)
    migrate(url)
    with psycopg.connect(url, autocommit=True) as conn:
        stop_time(conn, fetch_value(conn, "SELECT max(created_at) FROM webhook_deliveries") + DAY)
        catch_up(conn)
        assert fetch_value(conn, "SELECT outcomes_since = 'epoch' FROM webhook_rollup_progress")
        assert read_stored(conn) == recount(conn)
        assert read_stored(conn, tenant="acme") == recount(conn, "tenant = 'acme'")
        assert recount(conn).success_rate < 1


def test_an_upgrade_that_is_interrupted_after_any_commit_can_be_finished(restored, monkeypatch):
    url, commit = restored("0.8.0"), psycopg.Connection.commit

    def finishes_within(commits):
        left = iter(range(commits))

        def commit_and_interrupt(conn):
            commit(conn)
            if next(left, None) is None:
                raise KeyboardInterrupt

        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(psycopg.Connection, "commit", commit_and_interrupt)
            migrate(url)
        return current_revision(conn) == head_revision()

    with psycopg.connect(url, autocommit=True) as conn:
        # A revision may begin anew, so it gets one more commit each time.
        commits, stopped_at = 0, set()
        while not finishes_within(commits):
            commits = commits + 1 if current_revision(conn) in stopped_at else 0
            stopped_at.add(current_revision(conn))
        assert {"0139", "0140", "0141", "0142", "0143"} <= stopped_at
        migrate(url)
        stop_time(conn, fetch_value(conn, "SELECT max(created_at) FROM webhook_deliveries") + DAY)
        catch_up(conn)
        assert read_stored(conn) == recount(conn)


def test_the_day_that_retention_has_reached_is_not_known(restored):
    url = restored("0.8.0")
    with psycopg.connect(url, autocommit=True) as conn:
        border = fetch_value(conn, "SELECT min(created_at) FROM webhook_deliveries")
        border += timedelta(seconds=1)
        conn.execute("UPDATE webhook_retention SET passed_id = fencepost_uuid7(%s)", (border,))
        migrate(url)
        stop_time(conn, min(read_database_time(conn), border + 40 * DAY))
        catch_up(conn)
        assert read_known_since(conn).counts == round_up_to_period(border, DAY)
        assert read_stored(conn).deliveries == 0
