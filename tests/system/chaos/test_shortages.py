"""Programs survive running out of database connections, file descriptors or log space."""

import re
import resource
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from psycopg import Connection, sql

from fencepost.operations.checks.workers import check_workers_and_queue
from fencepost.store.health.status import DatabaseStatus
from support.dashboard import answers
from support.factories import pass_time
from support.invariants import Shop
from support.ports import free_port
from support.programs import Program
from support.receiver import Answer
from support.waiting import eventually

Start = Callable[..., Program]


def limit_connections(db: Connection[Any], maximum: int) -> None:
    row = db.execute("SELECT current_database()").fetchone()
    assert row is not None
    statement = sql.SQL("ALTER DATABASE {} CONNECTION LIMIT {}")
    db.execute(statement.format(sql.Identifier(row[0]), sql.Literal(maximum)))


def test_a_worker_that_gets_too_few_connections_waits_for_them(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        limit_connections(db, 4)  # one fewer than a worker needs, beside this test's own
        a = start("a", lease_seconds=1)
        for _ in range(20):
            shop.order()
        eventually(lambda: "too many connections" in a.log.read_text())
        limit_connections(db, -1)
        eventually(shop.are_settled)
        assert a.is_running
        assert len(receiver.requests) == 20
    shop.check()


def list_worker_connections(db):
    query = "SELECT application_name FROM pg_stat_activity WHERE datname = current_database()"
    return sorted(name for (name,) in db.execute(query) if name.startswith("fencepost worker"))


@pytest.mark.parametrize("orders_before", [0, 100], ids=["before traffic", "during traffic"])
def test_a_running_worker_delivers_with_no_connections_left(db, shop, start, orders_before):
    purposes = ("fanout", "heartbeat", "send", "upkeep")
    with shop.receiver() as receiver:
        a = start(
            "a",
            moment="beat",
            action="import fencepost.worker.jobs.idle as i; i.IDLE_AFTER_SECONDS = 0",
        )
        eventually(
            lambda: list_worker_connections(db) == [f"fencepost worker {p}" for p in purposes]
        )
        for _ in range(orders_before):
            shop.order()
        limit_connections(db, 0)
        for _ in range(100):
            shop.order()
        eventually(shop.are_settled)
        a.send(signal.SIGTERM)
        assert (a.wait(), len(receiver.requests)) == (0, orders_before + 100)
    limit_connections(db, -1)
    shop.check()


@pytest.mark.parametrize("purpose", ["fanout", "send", "upkeep"])
def test_status_reports_a_worker_that_gets_no_connection_for_sending(db, shop, start, purpose):
    with shop.receiver() as receiver:
        start("a", lease_seconds=3)
        eventually(lambda: len(set(list_worker_connections(db))) == 4)
        limit_connections(db, 0)
        db.execute(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = %s",
            [f"fencepost worker {purpose}"],
        )
        shop.order()
        eventually(lambda: any(each.trouble for each in DatabaseStatus(db).running_workers))
        assert DatabaseStatus(db).stoppage == "no_worker"
        limit_connections(db, -1)
        receiver.wait_for(1)
        eventually(lambda: DatabaseStatus(db).stoppage is None)


@pytest.mark.parametrize("fault", ["too many connections", "no room today"])
def test_status_and_doctor_report_outcomes_that_cannot_be_recorded(db, shop, start, fault):
    def answer(_request):
        if fault == "too many connections":
            limit_connections(db, 0)
            db.execute(
                "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
                " WHERE datname = current_database() AND application_name = 'fencepost worker send'"
            )
        return Answer()

    db.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql"
        " AS $$ BEGIN RAISE 'no room today'; END $$;"
        " CREATE TRIGGER refuse BEFORE UPDATE ON webhook_deliveries"
        " FOR EACH ROW WHEN (NEW.current_state = 'DELIVERED') EXECUTE FUNCTION refuse()"
    )
    hurry = "import fencepost.worker.worker as w; w.OUTCOME_WRITE_GRACE_SECONDS = 1"
    with shop.receiver(answer):
        start("a", moment="beat", action=hurry, lease_seconds=3)
        shop.order()
        eventually(lambda: any(each.cannot_record_outcomes for each in DatabaseStatus(db).workers))
        findings = [each.message for each in check_workers_and_queue(DatabaseStatus(db))]
        assert DatabaseStatus(db).stoppage == "no_worker"
        limit_connections(db, -1)
        start("b")
        eventually(lambda: len(DatabaseStatus(db).running_workers) == 2)
        assert DatabaseStatus(db).stoppage == "stuck"
    assert re.search(f"cannot record outcomes: .*{fault}", " ".join(findings))


def test_running_out_of_file_descriptors_uses_no_attempt(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        a = start("a")
        shop.order()
        eventually(shop.are_settled)
        limit = resource.prlimit(a.pid, resource.RLIMIT_NOFILE)
        for path in Path(f"/proc/{a.pid}/fd").iterdir():
            assert int(path.name) < 100
        resource.prlimit(a.pid, resource.RLIMIT_NOFILE, (3, limit[1]))
        with db.transaction():  # one by one, they could all reuse the open connection
            for _ in range(10):
                shop.order()
        eventually(
            lambda: (
                db.execute(
                    "SELECT FROM webhook_deliveries WHERE last_error = 'local_error'"
                ).rowcount
            )
        )
        resource.prlimit(a.pid, resource.RLIMIT_NOFILE, limit)
        pass_time(db, 600)
        eventually(shop.are_settled)
        assert len(receiver.requests) == 11
    used = db.execute("SELECT DISTINCT attempt_count - budget_start FROM webhook_deliveries")
    assert used.fetchall() == [(1,)]
    shop.check()


def test_worker_keeps_delivering_when_its_log_device_is_full(shop: Shop, start: Start) -> None:
    full = "os.dup2(os.open('/dev/full', os.O_WRONLY), 2)"
    with shop.receiver() as receiver:
        a = start("a", moment="beat", action=full)
        for _ in range(10):
            shop.order()
        eventually(shop.are_settled)
        a.send(signal.SIGTERM)
        assert a.wait() == 0
        assert len(receiver.requests) == 10
    shop.check()


def test_dashboard_serves_and_exits_cleanly_when_its_log_device_is_full(
    db_url: str, environ: Any
) -> None:
    bind = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-P", "-m", "fencepost.dashboard"]
    with Path("/dev/full").open("ab") as full:
        process = subprocess.Popen(
            command, env=environ(db_url, bind=bind), stdout=full, stderr=full
        )
    try:
        eventually(lambda: answers(f"http://{bind}"))
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
    finally:
        process.kill()
        process.wait()
