"""The synthetic history of ``benchmarks/history.py`` is consistent with what workers write."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import pytest
from flask import Flask
from history_model import Plan
from pages import addresses, read_samples, regions_of
from psycopg import Connection

from conftest import MakeSettings
from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.deliveries.states import State
from fencepost.stats.figures import BUCKETS_PER_DURATION_KIND
from fencepost.store.access import identities, logins
from fencepost.store.connections import connect
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.statistics import rollups
from history import continue_clock, make_history
from support import invariants

pytestmark = pytest.mark.slow

Sums = Mapping[tuple[Any, ...], tuple[Any, ...]]


@pytest.fixture(scope="module")
def filled(fresh_database):
    """The URL of the database that each test copies. The first test fills it."""
    with fresh_database() as url:
        yield url


@pytest.fixture
def db_url(filled, fresh_database, settings):
    with connect(filled, role="owner", schema="public", name="test") as conn:
        if not conn.execute("SELECT 1 FROM webhook_deliveries LIMIT 1").fetchone():
            _fill(conn, settings(filled))
        name = conn.info.dbname
    with fresh_database(name) as url:
        yield url


def _fill(conn, settings) -> None:
    # The end time is fixed, because the whole history depends on it.
    until = int(datetime(2026, 10, 1, 22, 30, tzinfo=UTC).timestamp()) * 1_000_000
    plan = Plan(deliveries=4000, subscriptions=40, days=20, most_attempts=30, until=until)
    made = make_history(conn, plan, settings, show=lambda _: None)
    assert made == pytest.approx(4000, rel=0.1)
    continue_clock(conn)


@pytest.fixture
def history(db_url: str) -> Iterator[Connection[Any]]:
    """An owner's connection to three weeks of a small installation's history."""
    with connect(db_url, role="owner", schema="public", name="test") as conn:
        yield conn


def test_synthetic_history_violates_no_invariant(history: Connection[Any]) -> None:
    invariants.check(history)


def test_synthetic_history_has_waiting_retried_delivered_and_dead_deliveries(
    history: Connection[Any],
) -> None:
    rows = history.execute("SELECT DISTINCT current_state FROM webhook_deliveries").fetchall()
    lasting = {State.ENCRYPTED, State.RETRIED, State.DELIVERED, State.DLQ}
    assert lasting <= {State(row[0]) for row in rows}


def test_synthetic_deliveries_have_valid_timelines(history: Connection[Any]) -> None:
    ids = history.execute(
        "SELECT DISTINCT ON (current_state, seq, expiries, lane) id FROM webhook_deliveries"
    ).fetchall()
    for (id_,) in ids:
        story = read_detailed_delivery(history, id_)
        assert [row.seq for row in story.timeline.rows] == list(range(1, story.delivery.seq + 1))
        assert all(segment.duration_ms >= 0 for segment in story.timeline.segments)
        assert story.timeline.segments[-1].outcome is None or story.delivery.dead_at is None


def test_synthetic_rollups_equal_rollups_recomputed_from_the_trail(
    history: Connection[Any],
) -> None:
    made_up = _sums(history)
    history.execute("DELETE FROM webhook_rollups")
    history.execute("UPDATE webhook_rollup_progress SET upto = 0")
    with history.transaction():
        assert rollups.try_lock_rollups(history)
        done = rollups.roll_up_new_trail_rows(history, rows=10**9)
    assert done.is_caught_up
    assert _sums(history) == made_up


@pytest.mark.release
def test_every_page_and_region_loads_with_synthetic_history(
    history: Connection[Any],
    db_url: str,
    settings: MakeSettings,
    request: pytest.FixtureRequest,
) -> None:
    app = create_app(settings(db_url))
    with history.transaction():
        user = identities.add_user(history, "dana", password_hash="-", role="admin", actor="test")
        session = logins.open_session(history, user.id)
        token = identities.create_token(history, "ci", role="admin", actor="test")[1]
    samples = read_samples(history)
    client = app.test_client()
    client.set_cookie("fencepost_session", session)
    request.addfinalizer(lambda: _close(app))
    waiting = list(addresses(app, samples, settings(db_url).cookie_signing_key()))
    seen = set()
    for address in waiting:
        if (url := address.urls[0]) in seen:
            continue
        seen.add(url)
        is_api = url.startswith("/api")
        headers = {"Authorization": f"Bearer {token}"} if is_api else {}
        with client.get(url, headers=headers) as answer:
            body = answer.get_data(as_text=True)
        is_unsent = answer.status_code == 404 and url.endswith("/attempts/1")
        assert is_unsent or answer.status_code in {200, 302, 303, 422}, url
        if not url.startswith(("/api", "/_f")):
            waiting += regions_of(app, address.rule, body, address.what)


def test_synthetic_replay_counters_match_the_replayed_deliveries(history: Connection[Any]) -> None:
    told = history.execute(
        "SELECT sum(requeued), sum(delivered) FROM webhook_replays WHERE requeued > 0"
    ).fetchone()
    found = history.execute(
        "SELECT count(*) FROM webhook_deliveries WHERE replay_id IS NOT NULL"
        " AND current_state = 'DELIVERED'"
    ).fetchone()
    assert told is not None
    assert found is not None
    assert told[0] >= told[1] == found[0] > 0


def test_trigger_and_indexes_are_restored_after_loading_the_history(
    history: Connection[Any],
) -> None:
    rows = history.execute(
        "SELECT tgname, tgenabled FROM pg_trigger WHERE tgrelid = 'webhook_deliveries'::regclass"
    ).fetchall()
    assert {name for name, enabled in rows if enabled in {"A", b"A"}} >= {
        "webhook_deliveries_legal_start"
    }
    valid = history.execute(
        "SELECT bool_and(indisvalid), count(*) FROM pg_index"
        " WHERE indrelid = 'webhook_deliveries'::regclass"
    ).fetchone()
    assert valid is not None
    assert valid[0]
    assert valid[1] > 5


def _close(app: Flask) -> None:
    with app.app_context():
        db.engine.dispose()


def _sums(conn: Connection[Any]) -> Sums:
    """Sum the rollups' counters and histogram counts by subscription and hour."""
    counters = conn.execute(
        """
        SELECT r.subscription_id, date_bin('1 hour', r.starts_at, 'epoch'), sum(r.received),
               sum(r.attempts), sum(r.ended), sum(r.retries), sum(r.delivered),
               sum(r.first_delivered), sum(r.failed), sum(r.lease_expiries), sum(r.dead),
               sum(r.replayed), sum(r.discarded), sum(r.fenced)
          FROM webhook_rollups r
         WHERE r.minutes <= 60
         GROUP BY 1, 2
        """
    ).fetchall()
    durations = conn.execute(
        """
        SELECT r.subscription_id, date_bin('1 hour', r.starts_at, 'epoch'), u.cell / %s,
               sum(u.count)
          FROM webhook_rollups r CROSS JOIN LATERAL unnest(r.cells, r.counts) AS u(cell, count)
         WHERE r.minutes <= 60
         GROUP BY 1, 2, 3
        """,
        (BUCKETS_PER_DURATION_KIND,),
    ).fetchall()
    return {row[:2]: row[2:] for row in counters} | {row[:3]: row[3:] for row in durations}
