"""Commands do slow work outside their transactions, which PostgreSQL ends if they idle."""

from datetime import timedelta

import psycopg
import pytest

from fencepost.cli import demo
from fencepost.demo import history
from fencepost.demo.receivers import ReceiverServer
from fencepost.expressions.sandbox import Sandbox

pytestmark = pytest.mark.slow

IDLE = """
SELECT count(*) FROM pg_stat_activity
 WHERE datname = current_database() AND state = 'idle in transaction'
"""


@pytest.fixture
def idle_during(superuser_url, monkeypatch):
    """Watch a function. Return the numbers of transactions that were idle when it was called."""

    def watch(owner, name):
        function = getattr(owner, name)
        counts = set()

        def watched(*args, **options):
            counts.update(conn.execute(IDLE).fetchone())
            return function(*args, **options)

        monkeypatch.setattr(owner, name, watched)
        return counts

    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield watch


def test_demo_seeding_does_slow_work_outside_transactions(
    idle_during, settings, db_url, monkeypatch
):
    monkeypatch.setattr(history, "HISTORY_DURATION", timedelta(minutes=3))
    generating = idle_during(history, "seal_refs")
    checking = idle_during(Sandbox, "run_within_time_budget")
    with ReceiverServer(None) as receivers:
        demo._seed_database(receivers, settings(db_url))  # noqa: SLF001
    assert (generating, checking) == ({0}, {0})


def test_apply_checks_expressions_outside_its_transaction(idle_during, fencepost, tmp_path):
    file = tmp_path / "webhooks.yaml"
    file.write_text("subscriptions: [{name: a, url: 'http://127.0.0.1:8999/', filter: payload.a}]")
    checking = idle_during(Sandbox, "run_within_time_budget")
    fencepost.run("apply", "--file", str(file))
    assert checking == {0}
