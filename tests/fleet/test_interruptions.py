"""Tenant moves, node joins and workers that are interrupted by a signal or a lost connection."""

import os
import pty
import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import psycopg
import pytest

from fencepost.errors import ConflictError
from fencepost.health.alerts import AlertKind
from fencepost.store.fleet import membership, moves, read_fleet
from fencepost.store.fleet.nodes import NodeConnections
from fencepost.store.health import alerts
from fencepost.worker.jobs import fleet as steps
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.programs import Running
from support.receiver import Receiver
from support.waiting import LIMIT, eventually
from support.workers import WorkerThread

FENCEPOST = [sys.executable, "-P", "-m", "fencepost"]
# An open producer keeps a move in its cutover, for as long as the test needs.
PATIENT = [
    *FENCEPOST[:2],
    "-c",
    (
        "from fencepost.store.fleet import moves; moves.CUTOVER_WAIT_TIMEOUT *= 100;"
        " import fencepost.__main__"
    ),
]


@pytest.fixture(autouse=True)
def _without_nohup():
    """Programs would inherit that SIGHUP is ignored, but they do not inherit a handler."""
    if is_ignored := signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    yield
    if is_ignored:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def states(fleet, tenant):
    query = "SELECT max(state) FROM webhook_residents WHERE tenant = %s"
    return [node.value(query, tenant) for node in fleet]


@contextmanager
def switching(fleet, tenant, environ, **options):
    """Yield a `tenant move` from a to b that waits for a producer, while others are refused."""
    fleet.tenant(tenant, None)
    with psycopg.connect(fleet.a.url) as producer:
        producer.execute("SELECT webhook_publish_json('a.b', '{}', tenant => %s)", (tenant,))
        argv = [*PATIENT, "tenant", "move", tenant, "--to", "b"]
        with subprocess.Popen(argv, env=environ(fleet.a.url), **options) as command:
            try:
                eventually(lambda: fleet.a.rows("SELECT FROM pg_locks WHERE NOT granted"))
                assert states(fleet, tenant) == ["leaving", "arriving"]
                yield command, producer
            finally:
                command.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_undoes_a_move_like_ctrl_c(shared, tenant, environ, number):
    terminal, its_end = pty.openpty()
    with switching(shared, tenant, environ, stderr=its_end) as (command, _):
        os.close(its_end)
        if number == signal.SIGHUP:
            os.close(terminal)
        command.send_signal(number)
        command.send_signal(number)
        assert command.wait(LIMIT) == 1
    if number == signal.SIGTERM:
        assert b"on node a, and nothing is left unfinished" in os.read(terminal, 1000)
        os.close(terminal)
    assert states(shared, tenant) == ["here", "gone"]
    assert not moves.list_unfinished_moves(shared.a.records.conn)


def test_a_connection_that_a_signal_left_busy_is_replaced(shared):
    with closing(moves.TenantMover(shared.a.url, in_schema="public", actor="test")) as mover:
        mover.owner_connection.pgconn.send_query(b"SELECT 1")
        assert not moves.list_unfinished_moves(mover.owner_connection, "nobody")


def test_a_killed_move_is_an_alert_until_a_worker_has_finished_it(
    shared, tenant, environ, settings, monkeypatch
):
    def problems():
        return Commands(environ, shared.b.url).json("node", "list")[0]["problems"]

    monkeypatch.setattr(steps, "UNFINISHED_MOVE_POLL_SECONDS", 0.1)
    with Receiver() as receiver:
        shared.a.records.subscription(tenant, tenant=tenant, url=receiver.url)
        with switching(shared, f"other-{tenant}", environ):
            assert "move_stalled" not in problems()
        eventually(lambda: "move_stalled" in problems())
        conns = {node.name: node.records.conn for node in shared}
        readings = alerts.read_node_problems(NodeConnections(read_fleet(conns["a"]), conns, {}))
        assert AlertKind.NODE_MOVE_STALLED in {one.kind for one in readings}

        shared.a.publish(tenant=tenant)
        with moving(shared, tenant, "b") as transfers:
            assert any(transfer.phase is moves.MovePhase.BACKLOG for transfer in transfers)
        with WorkerThread(Worker(settings(shared.b.url))):
            eventually(lambda: receiver.requests and not moves.list_unfinished_moves(conns["a"]))
    assert states(shared, tenant) == states(shared, f"other-{tenant}") == ["gone", "here"]
    assert "move_stalled" not in problems()


@contextmanager
def moving(fleet, tenant, to):
    with (
        closing(moves.TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover,
        closing(mover.move_tenant(tenant, to)) as transfers,
    ):
        yield transfers


def test_worker_undoes_an_early_move_or_logs_the_missing_grant(shared, tenant, caplog):
    shared.tenant(tenant, None)
    with moving(shared, tenant, "b") as transfers:
        assert any(states(shared, tenant) == ["here", "arriving"] for _ in transfers)
    with closing(ReconnectingDbConnection(shared.a.url, name="test")) as db:
        shared.a.rows("REVOKE fencepost_owner FROM fencepost CASCADE")
        step = steps.RecoverTenantMovesStep(db, url=shared.a.url, schema="public", worker_id="w")
        try:
            eventually(lambda: step() and "GRANT fencepost_owner" in caplog.text)
        finally:
            shared.a.rows("GRANT fencepost_owner TO fencepost")
        eventually(lambda: step() and "move.ended" in caplog.text)
    assert states(shared, tenant) == ["here", "gone"]


@pytest.mark.parametrize("ending", ["undone", "finished"])
def test_move_that_lost_its_lock_leaves_the_tenant_on_exactly_one_node(shared, tenant, ending):
    shared.tenant(tenant, None)
    event = shared.a.publish(tenant=tenant)
    with moving(shared, tenant, "b") as transfers:
        assert any(shared.a.rows("SELECT FROM webhook_parcels") for _ in transfers)
        shared.a.rows(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_locks WHERE locktype = 'advisory'"
        )
        with closing(moves.TenantMover(shared.a.url, in_schema="public", actor="test")) as other:
            if ending == "undone":
                moves.SingleTenantMove(other, tenant, "a", "b").undo()
            else:
                list(other.resolve_interrupted_move(tenant))
        with pytest.raises(ConflictError, match="somebody else"):
            list(transfers)
    home = 0 if ending == "undone" else 1
    assert [state == "here" for state in states(shared, tenant)] == [home == 0, home == 1]
    has_it = [
        bool(n.rows("SELECT FROM webhook_outboxes WHERE event_id = %s", event)) for n in shared
    ]
    assert has_it == [home == 0, home == 1]


def test_an_interrupted_join_leaves_no_slot_behind(servers, environ, tmp_path):
    a, b = servers.start("a"), servers.start("b")
    argv = [*FENCEPOST, "node", "join", "b", b.superuser_url]
    with psycopg.connect(b.superuser_url) as blocker:
        blocker.execute("LOCK webhook_wrapped_keys IN SHARE MODE")
        with Running(argv, environ(a.superuser_url), tmp_path / "log") as command:
            eventually(lambda: a.rows("SELECT FROM pg_replication_slots"))
            command.send(signal.SIGTERM)
            assert command.wait() == 1
    assert not a.rows("SELECT FROM pg_replication_slots") + a.rows("SELECT FROM webhook_nodes")


@pytest.mark.parametrize("busy", ["owner", "node"])
def test_a_join_that_is_interrupted_within_a_statement_is_undone(servers, monkeypatch, busy):
    def interrupted(_new, owner, node, fleet, _schema):
        slot = membership.replication_slot_name(fleet.get_node("b"))
        owner.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (slot,))
        conn = {"owner": owner, "node": node}[busy]
        conn.execute("BEGIN; LOCK webhook_nodes")
        conn.pgconn.send_query(b"SELECT pg_sleep(3600)")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(membership, "_start_replication", interrupted)
        with pytest.raises(KeyboardInterrupt):
            servers.join("b")
    a = servers.a
    assert not a.rows("SELECT FROM pg_replication_slots") + a.rows("SELECT FROM webhook_nodes")
    servers.join("b")


@pytest.mark.parametrize("more", [(), ("--processes", "2")])
def test_workers_stop_gracefully_on_sighup(shared, environ, tmp_path, more):
    running = "SELECT FROM webhook_workers WHERE state <> 'stopped'"
    with Running([*FENCEPOST, "worker", *more], environ(shared.a.url), tmp_path / "log") as program:
        eventually(lambda: len(shared.a.rows(running)) == (2 if more else 1))
        program.send(signal.SIGHUP)
        assert program.wait() == 0
    assert not shared.a.rows(running)
