"""Exports and statistics are read from a replica, but never from a stale one."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from support.commands import Commands, Environ
from support.postgres import Standby
from support.records import Records
from support.waiting import eventually

END_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'fencepost web'
"""
"""Ends the dashboard's sessions, which flushes their scan statistics."""
READ = """
SELECT sum(seq_scan + idx_scan)::int FROM pg_stat_user_tables WHERE relname = 'webhook_deliveries'
"""


@pytest.fixture
def records(durable: EmbeddedServer, endpoint_keyring: Keyring) -> Iterator[Records]:
    records = Records(durable.superuser_url(), endpoint_keyring)
    yield records
    records.close()


@pytest.fixture
def visit(
    durable: EmbeddedServer, standby: Standby, records: Records, settings: Any
) -> Iterator[Callable[[], FlaskClient]]:
    """Start a dashboard, which knows nothing of the standby yet, and log in."""
    made: list[Flask] = []
    cookie = records.user()

    def start() -> FlaskClient:
        made.append(create_app(settings(durable.url(), replica_url=standby.url())))
        client = made[-1].test_client()
        client.set_cookie("fencepost_session", cookie)
        return client

    yield start
    for app in made:
        with app.app_context():
            for engine in db.engines.values():
                engine.dispose()


def test_exports_and_stats_use_the_replica_only_while_it_is_caught_up(
    visit: Callable[[], FlaskClient],
    records: Records,
    standby: Standby,
    durable: EmbeddedServer,
    environ: Environ,
    caplog: pytest.LogCaptureFixture,
) -> None:
    subscription = records.subscription().id
    bearer = {"Authorization": f"Bearer {records.token()}"}

    def see_one_more(client: FlaskClient) -> tuple[int, int]:
        """Add a dead letter, and return the DLQ's size in the statistics and in an export."""
        records.dead(subscription, 1)
        told: Any = client.get("/api/v1/stats", headers=bearer).json
        return told["states"]["DLQ"], len(client.get("/dlq/export.csv").text.splitlines()) - 1

    client = visit()
    with pytest.MonkeyPatch.context() as patched:  # a standby lags on a busy disk
        patched.setattr("fencepost.dashboard.db.database._CATCH_UP_TIMEOUT_SECONDS", 10)
        assert [see_one_more(client) for _ in range(5)] == [(n, n) for n in range(1, 6)]
    with standby.superuser() as conn:
        assert conn.execute(END_SESSIONS).rowcount == 1
        eventually(lambda: (conn.execute(READ).fetchone() or (0,))[0] >= 10)
    assert "replica.rests" not in caplog.text
    fencepost = Commands(environ, durable.url())
    told = fencepost.run_quietly("doctor", status=1, replica_url=standby.url()).stdout
    assert "ok       replica: exports are read from a standby" in told, "status 1: no worker"
    standby.fall_behind()
    assert [see_one_more(client) for _ in range(2)] == [(6, 6), (7, 7)]
    assert caplog.text.count("replica.rests") == 1
    standby.promote()  # by mistake, so it diverges from the primary
    assert see_one_more(visit()) == (8, 8)
    standby.stop()
    assert see_one_more(visit()) == (9, 9)
    assert caplog.text.count("replica.rests") == 3
