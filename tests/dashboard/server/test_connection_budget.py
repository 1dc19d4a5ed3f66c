"""The dashboard stays within its share of the database's connections."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from flask import request

from fencepost.dashboard.db.budget import IS_PAGE_REQUEST_ENVIRON_KEY, pool_of
from fencepost.dashboard.db.models import db
from fencepost.dashboard.live import PollTargets
from fencepost.dashboard.server.group_commit import GroupCommitter
from fencepost.operations.checks.workers import check_connection_budgets
from fencepost.producer import NewEvent
from fencepost.store.connection_budget import dashboard_budget, read_connection_limit, worker_budget
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.publishing.publish import HttpPublishRequest
from fencepost.worker.budget import divide_budget
from support.dashboard import Api
from support.waiting import eventually

CONNECTIONS = (
    "SELECT count(*) FROM pg_stat_activity"
    " WHERE datname = current_database() AND application_name = 'fencepost web'"
)


@pytest.fixture
def limit_database(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as root:
        yield lambda limit: root.execute(
            f'ALTER DATABASE "{root.info.dbname}" CONNECTION LIMIT {limit}'
        )
        root.execute(f'ALTER DATABASE "{root.info.dbname}" CONNECTION LIMIT -1')


def publish_at_once(app, token, count):
    def publish(_):
        Api(app.test_client(), {"admin": token}).publish("a.b", b"{}")

    with ThreadPoolExecutor(16) as clients:
        assert len([*clients.map(publish, range(count))]) == count


@pytest.mark.parametrize(
    ("limit", "worker", "dashboard"),
    [(5, 4, 3), (20, 4, 3), (40, 8, 7), (97, 12, 17), (900, 12, 17)],
)
def test_each_program_takes_about_a_fifth(limit, worker, dashboard):
    assert (worker_budget(limit), dashboard_budget(limit)) == (worker, dashboard)
    assert divide_budget(limit).total() == worker


def test_a_burst_waits_for_the_budget(app, records, limit_database):
    limit_database(20)
    assert read_connection_limit(records.conn) == 20
    publish_at_once(app, records.token("admin"), 64)
    assert records.value(CONNECTIONS) <= 3


def test_shared_commits_take_turns_with_probes_and_live_views(app, source, records, limit_database):
    limit_database(20)
    records.token("admin")
    call = HttpPublishRequest(
        records.value("SELECT id FROM webhook_api_tokens"), NewEvent("a", b"1")
    )
    with app.app_context():
        engine = db.engine
    committer = GroupCommitter(app.extensions["fencepost"], engine)
    with ThreadPoolExecutor(2) as threads, ExitStack() as held:
        held.callback(committer.give_back_connection)
        eventually(lambda: all(committer.publish([call])))
        with app.test_request_context():
            request.environ[IS_PAGE_REQUEST_ENVIRON_KEY] = True
            for _ in range(2):
                held.enter_context(engine.connect())
        probe = threads.submit(app.test_client().get, "/readyz")
        poll = threads.submit(source.poll_changes, PollTargets())
        eventually(lambda: pool_of(engine).is_awaited)

        def publish_and_see_others_served():
            committer.publish([call])
            assert records.value(CONNECTIONS) == 3
            return probe.done() and poll.done()

        eventually(publish_and_see_others_served)
        assert (probe.result().status_code, poll.exception()) == (200, None)
        assert all(committer.publish([call]))
    with engine.connect() as first, engine.connect() as second, engine.connect() as third:
        assert not any(each.connection.autocommit for each in (first, second, third))


def test_calls_share_what_is_open_once_the_database_is_full(app, records, limit_database):
    token = records.token("admin")
    publish_at_once(app, token, 1)
    limit_database(0)
    publish_at_once(app, token, 64)


def test_a_tenants_calls_leave_connections_to_others(app, records, limit_database, superuser_url):
    limit_database(20)
    theirs, ours = records.token("admin", tenant="acme"), records.token("admin")
    publish_at_once(app, theirs, 1)
    quotas = app.extensions["fencepost_admission"].publishing
    with app.app_context():
        pool = pool_of(db.engine)
    with ThreadPoolExecutor(1) as thread, ExitStack() as lock:
        lock.enter_context(psycopg.connect(superuser_url)).execute("LOCK webhook_events")
        burst = thread.submit(publish_at_once, app, theirs, 8)
        eventually(lambda: quotas.count_running_and_waiting("acme") == 8 and pool.checkedout())
        assert pool.checkedout() == 1
        Api(app.test_client(), {"admin": ours}).get("/subscriptions")
        lock.close()
        burst.result()


@pytest.mark.parametrize(("processes", "level"), [(4, "ok"), (5, "warning")])
def test_doctor_compares_the_budgets_with_the_limit(records, settings, db_url, processes, level):
    chosen = settings(db_url, connection_limit=20, dashboard_processes=processes)
    (finding,) = check_connection_budgets(DatabaseStatus(records.conn), chosen)
    assert (finding.level, f"up to {3 * processes} of the 20" in finding.message) == (level, True)
