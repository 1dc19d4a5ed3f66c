"""Moving a tenant to another node."""

import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

import fencepost
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import ConflictError, DatabaseUnavailableError, WrongNodeError
from fencepost.producer import Producer
from fencepost.store.configuration import tenants
from fencepost.store.connections import confine_to_tenant, connect
from fencepost.store.fleet import membership, moves
from fencepost.store.fleet.moves import MovePhase
from fencepost.store.health.notices import claim_due_notices
from fencepost.store.history import deliveries, events, timelines
from fencepost.store.history.verify import verify_database
from fencepost.store.sending import bulk, fanout, replays
from fencepost.store.statistics import rollups
from fencepost.worker.worker import Worker
from support import factories
from support.commands import Commands
from support.receiver import Answer, Receiver
from support.samples import VALID
from support.transitions import track
from support.waiting import eventually
from support.workers import WorkerThread


@contextmanager
def moving(fleet, tenant, to):
    """Yield the steps of a move. Leaving the block is like killing the command."""
    with (
        closing(moves.TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover,
        closing(mover.move_tenant(tenant, to)) as steps,
    ):
        yield steps


def move(fleet, tenant, to):
    with moving(fleet, tenant, to) as steps:
        for _ in steps:
            pass


def give_up(fleet, name):
    lost = fleet.nodes.pop(name)
    lost.close()
    lost.server.stop()
    owner = fleet.a.superuser_url
    membership.leave_fleet(
        name, owner_url=owner, url=None, in_schema="public", actor="t", is_lost=True
    )


def until(steps, holds):
    assert any(holds(transfer) for transfer in steps)


def state(node, tenant):
    return node.value("SELECT max(state) FROM webhook_residents WHERE tenant = %s", tenant)


def has_parcel(node):
    return bool(node.rows("SELECT FROM webhook_parcels"))


def fan_out(node):
    conn, sealed = node.records.conn, fanout.NewlySealedPayload("k", b"sealed", None)
    with conn.transaction():
        rows = [(row, row.payload and sealed) for row in fanout.read_outbox(conn, 1000)]
        fanout.fan_out(conn, rows, worker_id="worker-a")


def ids(node, tenant):
    query = "SELECT id FROM webhook_deliveries WHERE tenant = %s ORDER BY position, id"
    return [id_ for (id_,) in node.rows(query, tenant)]


def fill(fleet, tenant, node):
    """Make a delivered, a dead, a retried and a new delivery, and two waiting events."""
    sub = fleet.a.records.subscription(tenant, tenant=tenant)
    fleet.catch_up()
    for n in range(4):
        node.publish(tenant=tenant, key=f"k{n}")
    fan_out(node)
    for id_, status in zip(ids(node, tenant), (200, 404, 503), strict=False):
        node.records.send(id_, status)
    for n in (4, 5):
        node.publish(tenant=tenant, key=f"k{n}")
    return sub


def contents(node, tenant):
    """Return a tenant's rows, without the columns that are local to a node."""
    of = {
        "events": [id_ for (id_,) in node.rows(
            "SELECT id FROM webhook_events WHERE tenant = %s", tenant)],
        "deliveries": [id_ for (id_,) in node.rows(
            "SELECT d.id FROM webhook_deliveries d JOIN webhook_events e ON e.id = d.event_id"
            " WHERE e.tenant = %s", tenant)],
    }  # fmt: skip
    found = {}
    for table, part in moves.EVENT_TABLE_MOVE_RULES.items():
        local = ["written_in", "moved_in"] + ["id"] * (table.endswith(("outbox", "writes")))
        query = (
            f"SELECT to_jsonb(t) - %(local)s::text[] FROM {table} t WHERE {part.rows} ORDER BY 1"
        )
        found[table] = node.records.conn.execute(
            query, {**of, "local": local, "tenant": tenant}
        ).fetchall()
    return found


def check(fleet):
    """Check that no move is unfinished, and that every invariant holds."""
    for node in fleet:
        assert verify_database(node.records.conn).rows == {}
        assert not has_parcel(node)
        assert not node.rows("SELECT FROM webhook_receipts")
        assert not node.rows("SELECT FROM webhook_residents WHERE state IN ('leaving', 'arriving')")
        assert not node.rows(
            "SELECT id FROM webhook_tenants EXCEPT SELECT tenant FROM webhook_tenant_flows"
        )
        assert not node.rows(
            "SELECT event_id FROM webhook_tenant_idempotency_keys"
            " EXCEPT SELECT id FROM webhook_events"
        )
    assert not moves.list_unfinished_moves(fleet.a.records.conn)


def counted(fleet, sub):
    """Return the deliveries, attempts and successes in the statistics of all nodes."""
    sums = []
    for node in fleet:
        with node.records.conn.transaction():
            rollups.roll_up_new_trail_rows(node.records.conn, rows=10**6)
        sums += node.rows(
            "SELECT received, attempts, delivered FROM webhook_rollups WHERE subscription_id = %s",
            sub.id,
        )
    return [sum(column) for column in zip(*sums, strict=True)]


def test_under_load_each_event_is_sent_once_and_in_order(fleet, settings, keyring):
    producer, stop, published = Producer(keyring=keyring), threading.Event(), []

    def publish(conns, n):
        for conn in itertools.cycle(conns):
            with suppress(WrongNodeError), conn.transaction():
                return fencepost.publish(
                    conn, "a.b", n, tenant="acme", idempotency_key=f"k{n}", producer=producer
                )
        return None

    def produce(conns):
        while not stop.wait(0.01):
            published.append(publish(conns, len(published)))

    with ExitStack() as stack:
        receiver = stack.enter_context(Receiver(Answer(delay=0.01)))
        paths = {"/own": "acme", "/all": "*"}
        for path, whose in paths.items():
            fleet.a.records.subscription(path, url=receiver.url + path, tenant=whose, ordered=True)
        fleet.a.records.subscription("free", url=receiver.url + "/free", tenant="acme")
        fleet.a.rows("UPDATE webhook_tenants SET max_in_flight = 2")
        fleet.catch_up()
        conns = [stack.enter_context(psycopg.connect(node.url, autocommit=True)) for node in fleet]
        for node in fleet:
            stack.enter_context(WorkerThread(Worker(settings(node.url))))
        thread = threading.Thread(target=produce, args=(conns,))
        thread.start()
        try:
            for to in ("b", "a", "b", None):
                enough = len(published) + 25
                eventually(lambda enough=enough: len(published) >= enough)
                if to:
                    move(fleet, "acme", to)
        finally:
            stop.set()
            thread.join()
        assert [publish(conns[1:], n) for n in range(len(published))] == published
        receiver.wait_for(3 * len(published))

    numbers = list(range(len(published)))
    for path in paths:
        got = [each for each in receiver.requests if each.target == path]
        assert [json.loads(each.body) for each in got] == numbers
        assert {each.crowd for each in got} == {1}
    assert sorted(json.loads(r.body) for r in receiver.requests if r.target == "/free") == numbers
    assert not fleet.a.rows("SELECT FROM webhook_events WHERE tenant = 'acme'")
    check(fleet)


def test_tenants_rows_are_unchanged_by_a_move_there_and_back(shared, tenant, keyring):
    a, b = shared
    sub = fill(shared, tenant, a)
    shared.a.records.subscription("all", tenant="*", event_types=["with.refs"])
    with psycopg.connect(a.url) as conn:
        event = fencepost.publish(
            conn, "with.refs", {}, tenant=tenant, refs={"order": "4711"},
            producer=Producer(keyring=keyring),
        )  # fmt: skip
    fan_out(a)
    events.index_refs_for_search(a.records.conn, keyring, [event])
    a.publish(tenant=tenant)
    _, dead, _, new, *_ = ids(a, tenant)
    a.records.answer(dead, 1, b"no")
    for statement, *values in (
        ("webhook_filtered VALUES (%s, gen_random_uuid(), 'false')", event),
        ("webhook_schema_findings VALUES (%s, 'with.refs', 'wrong')", event),
        ("webhook_unchecked_events VALUES (%s)", event),
        ("webhook_bodies VALUES (%s, %s, 'text/plain', 'sealed')", new, event),
        ("webhook_erasures VALUES (%s, %s, now(), 'infinity')", event, tenant),
        ("webhook_keyless_deliveries VALUES (%s, 2, 'no key', now(), now())", new),
        ("webhook_fenced_writes VALUES (DEFAULT, %s, 'worker-z', 1, 'DELIVERED')", dead),
    ):
        a.rows(f"INSERT INTO {statement}", *values)
    a.records.dead(sub.id, 10)
    track(a.records.conn)
    a.rows("UPDATE webhook_incidents SET told_at = now() WHERE subscription_id = %s", sub.id)

    def seen(node):
        conn = node.records.conn
        rows = [deliveries.get_delivery(conn, id_) for id_ in ids(node, tenant)]
        told = node.rows("SELECT told_at FROM webhook_incidents WHERE subscription_id = %s", sub.id)
        timeline = timelines.read_timelines(conn, rows, datetime(2100, 1, 1, tzinfo=UTC))
        return contents(node, tenant), timeline, told

    before = seen(a)
    assert all(before[0].values())
    move(shared, tenant, "b")
    assert seen(b) == before
    assert not any(seen(a)[0].values())
    assert not seen(a)[2]
    hashes = list(events.hash_ref(b.records.conn, keyring, "order:4711"))
    assert b.value("SELECT event_id FROM webhook_reference_hashes WHERE hash = ANY(%s)", hashes)
    check(shared)

    with b.records.conn.transaction():
        deliveries.replay_delivery(b.records.conn, dead, actor="test")
    b.records.send(dead, 200)
    before = seen(b)
    move(shared, tenant, "a")
    assert seen(a) == before
    assert factories.trail(a.records.conn, dead)[-1] == "DELIVERED"
    assert counted(shared, sub) == [17, 14, 2]
    place = a.rows("SELECT node, former_nodes FROM webhook_tenants WHERE id = %s", tenant)
    assert place == [(None, ["b"])]
    logged = (
        "SELECT params FROM webhook_operator_actions WHERE action = 'tenant.move' AND target = %s"
    )
    assert a.rows(logged, tenant) == [({"from": "a", "to": "b"},), ({"from": "b", "to": "a"},)]
    check(shared)


def test_every_table_about_events_or_deliveries_moves(shared):
    tables = shared.a.rows(
        "SELECT DISTINCT c.relname FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid"
        " WHERE a.attname IN ('event_id', 'delivery_id') AND c.relkind IN ('r', 'p')"
        "   AND NOT c.relispartition"
    )
    without_tenant = {"webhook_outbox", "webhook_idempotency_keys"}
    staying = {"webhook_replay_outcomes", "webhook_departures"}
    by_view = {"webhook_hashed_references"}
    assert {name for (name,) in tables} - without_tenant - staying - by_view <= set(
        moves.EVENT_TABLE_MOVE_RULES
    )


def test_a_move_that_is_interrupted_after_any_step_can_be_finished(shared, tenant):
    here, there = shared
    sub = fill(shared, tenant, here)
    before = contents(here, tenant)
    for done in itertools.count(1):
        with moving(shared, tenant, there.name) as steps:
            if len(list(itertools.islice(steps, done))) < done:
                break
        assert [state(node, tenant) for node in shared].count("here") <= 1
        assert not set(ids(here, tenant)) & set(ids(there, tenant))
        assert not any(
            each.is_running for each in moves.list_unfinished_moves(shared.a.records.conn)
        )
        move(shared, tenant, there.name)
        assert contents(there, tenant) == before, done
        check(shared)
        here, there = there, here
    assert done > 12
    assert counted(shared, sub) == [4, 3, 1]


def test_interrupted_move_is_shown_and_idempotency_keys_still_work(shared, tenant, environ):
    a, b = shared
    fill(shared, tenant, a)
    first = a.publish(tenant=tenant, key="k0")
    command = Commands(environ, a.url)
    with moving(shared, tenant, "b") as steps:
        until(steps, lambda _: state(b, tenant) == "arriving")
        late = a.publish(tenant=tenant, key="late")
        fan_out(a)
        until(steps, lambda transfer: transfer.phase is MovePhase.BACKLOG)
        assert "is moving" in command.run("tenant", "show", tenant).stderr
        again = command.run("tenant", "move", tenant, "--to", "a", status=1, one_line=False)
        assert "another command" in again.stderr
        with a.records.conn.transaction():
            events.erase_event(a.records.conn, first, actor="test")
    assert f"tenant move {tenant} --to b" in command.run("tenant", "show", tenant).stderr
    assert [b.publish(tenant=tenant, key=key) for key in ("k0", "late")] == [first, late]
    with pytest.raises(psycopg.Error, match="node b"):
        a.publish(tenant=tenant)
    command.run("tenant", "move", tenant, "--to", "a")
    assert len(ids(a, tenant)) == 7
    assert not a.rows("SELECT FROM webhook_payloads WHERE event_id = %s", first)
    check(shared)


@pytest.mark.parametrize("victim", ["a", "b"])
def test_a_move_survives_the_crash_of_either_server(shared, tenant, victim):
    a, b = shared
    fill(shared, tenant, a)
    before = contents(a, tenant)
    for is_open in (False, True):
        with moving(shared, tenant, "b") as steps:
            until(steps, lambda t, i=is_open: has_parcel(a) and (t.phase is MovePhase.HISTORY) == i)
            shared.nodes[victim].crash()
            with pytest.raises(DatabaseUnavailableError):
                list(steps)
        if victim == "b" and not is_open:
            assert state(a, tenant) == "here"
            assert contents(a, tenant) == before
        shared.nodes[victim].start()
    move(shared, tenant, "b")
    assert contents(b, tenant) == before
    check(shared)


@pytest.mark.parametrize("lost", ["b", "c"])
def test_move_can_be_finished_after_one_of_its_nodes_is_lost(servers, tenant, lost):
    servers.join("b", "c")
    servers.tenant(tenant, "b")
    fill(servers, tenant, servers.b)
    with moving(servers, tenant, "c") as steps:
        until(steps, lambda transfer: transfer.phase is MovePhase.HISTORY)
    give_up(servers, lost)
    move(servers, tenant, "a")
    assert len(ids(servers.a, tenant)) == 2  # the backlog was on c, and the history on b
    check(servers)


def test_open_producer_transaction_aborts_the_move_and_loses_no_event(shared, tenant, monkeypatch):
    a, b = shared
    fill(shared, tenant, a)
    publish = "SELECT webhook_publish('a.b', '{}'::bytea, tenant => %s)"
    with psycopg.connect(a.url) as producer, monkeypatch.context() as patch:
        patch.setattr(moves, "CUTOVER_WAIT_TIMEOUT", timedelta(milliseconds=200))
        producer.execute(publish, (tenant,))
        with pytest.raises(ConflictError, match="open transaction"):
            move(shared, tenant, "b")
        a.publish(tenant=tenant)
        check(shared)
    with psycopg.connect(a.url) as producer:
        producer.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        producer.execute("SELECT FROM pg_class")
        move(shared, tenant, "b")
        with pytest.raises(psycopg.errors.SerializationFailure):
            producer.execute(publish, (tenant,))
    assert len(contents(b, tenant)["webhook_events"]) == 8


def test_moving_a_tenant_without_a_row_waits_for_older_transactions(shared, tenant, monkeypatch):
    a, b = shared
    a.publish(tenant=tenant)
    with psycopg.connect(a.url) as producer, monkeypatch.context() as patch:
        producer.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        producer.execute("SELECT FROM pg_class")
        patch.setattr(moves, "_poll_with_deadline", lambda _: iter([True]))
        with pytest.raises(ConflictError, match=f"process {producer.info.backend_pid}"):
            move(shared, tenant, "b")
        producer.execute("SELECT webhook_publish('a.b', '{}'::bytea, tenant => %s)", (tenant,))
    move(shared, tenant, "b")
    assert len(contents(b, tenant)["webhook_events"]) == 2


def test_target_waits_for_an_open_lease_whose_holder_is_then_fenced(shared, tenant):
    a, b = shared
    shared.a.records.subscription(tenant, tenant=tenant, ordered=True)
    for _ in range(2):
        a.publish(tenant=tenant)
    fan_out(a)
    first, second = ids(a, tenant)
    lease = a.records.claim(first)
    a.records.attempt(lease)
    with moving(shared, tenant, "b") as steps:
        until(steps, lambda transfer: transfer.phase is MovePhase.WAITING)
        assert ids(b, tenant) == [second]
        with pytest.raises(AssertionError):  # nothing is claimed
            b.records.claim(second)
        b.publish(tenant=tenant)
        fan_out(b)
        for node in shared:
            factories.pass_time(node.records.conn, 31)
        list(steps)
    assert not a.records.settle(lease, 200)
    assert ids(b, tenant)[:2] == [first, second]
    assert b.records.claim(first).fencing_token == lease.fencing_token + 1


def test_a_delivery_that_is_claimed_while_the_move_locks_it_is_still_sent(shared, tenant, keyring):
    a, b = shared
    a.records.subscription("raced", tenant="*", event_types=["raced.claim"], ordered=True)
    a.records.subscription(tenant, tenant=tenant, event_types=["other"])
    shared.catch_up()
    with psycopg.connect(a.url) as conn:
        event = fencepost.publish(
            conn, "raced.claim", {}, tenant=tenant, refs={"order": "4711"},
            producer=Producer(keyring=keyring),
        )  # fmt: skip
    fan_out(a)
    delivery = a.value("SELECT id FROM webhook_deliveries WHERE event_id = %s", event)
    waiting = "SELECT FROM pg_locks WHERE NOT granted"
    with ThreadPoolExecutor() as pool:
        with psycopg.connect(a.url) as blocker:  # stops the move after its snapshot
            blocker.execute(
                "SELECT FROM webhook_references WHERE event_id = %s FOR UPDATE", [event]
            )
            moved = pool.submit(move, shared, tenant, "b")
            eventually(lambda: moved.done() or a.rows(waiting))
            lease = a.records.claim(delivery)
        eventually(lambda: not a.rows(waiting))
        eventually(lambda: a.records.attempt(lease) or a.records.settle(lease, 200))
        moved.result()
    assert b.value("SELECT current_state FROM webhook_deliveries WHERE id = %s", delivery) == (
        "DELIVERED"
    )


def test_waiting_events_reach_a_subscription_that_is_newer_on_the_target(servers, tenant):
    a = servers.start("a")
    factories.pass_time(a.records.conn, -40 * 86400)
    fill(servers, tenant, a)
    factories.pass_time(a.records.conn, 0)
    servers.join("b")
    move(servers, tenant, "b")
    fan_out(servers.b)
    assert len(ids(servers.b, tenant)) == 6
    check(servers)


def test_edits_during_a_move_apply_to_rows_in_transit(shared, tenant, environ):
    a, b = shared
    sub = fill(shared, tenant, a)
    fan_out(a)
    command = Commands(environ, a.url)
    with moving(shared, tenant, "b") as steps:
        until(steps, lambda _: has_parcel(a))
        a.rows("UPDATE webhook_subscriptions SET ordered = true WHERE id = %s", sub.id)
        shared.catch_up()
        until(steps, lambda transfer: transfer.phase is MovePhase.HISTORY and has_parcel(a))
        unfinished = "SELECT is_ordered FROM webhook_deliveries WHERE tenant = %s"
        assert b.rows(unfinished, tenant) == [(True,)] * 4
        command.run("tenant", "remove", tenant, "--yes")
        assert "being moved" in command.run("tenant", "create", tenant, status=1).stderr
        list(steps)
    assert command.json("tenant", "show", tenant)["state"] == "removing"
    assert "still erasing" in command.run("tenant", "create", tenant, status=1).stderr
    while tenants.erase_tenant_data_batch(b.records.conn, tenant):
        pass
    assert not contents(b, tenant)["webhook_payloads"]
    assert command.json("tenant", "show", tenant)["state"] == "removed"
    assert command.json("tenant", "create", tenant)["node"] == "b"


def test_a_running_replay_or_a_backlog_without_tenant_stops_the_move(shared, tenant):
    a, _ = shared
    sub = a.records.subscription(tenant, event_types=["no.other"])
    (early,) = a.records.deliveries(sub.id)
    a.rows("UPDATE webhook_subscriptions SET tenant = %s WHERE id = %s", tenant, sub.id)
    with pytest.raises(ConflictError, match="before it was given"):
        move(shared, tenant, "b")
    a.records.send(early, 200)
    a.records.dead(sub.id, 2)
    with a.records.conn.transaction():
        draft = replays.draft_replay(a.records.conn, DeliveryFilter(tenant=(tenant,)), actor="test")
        replays.start_replay(a.records.conn, draft.id, actor="test", reason="fixed")
    with pytest.raises(ConflictError, match="cancel"):
        move(shared, tenant, "b")
    assert not moves.list_unfinished_moves(a.records.conn)
    assert state(a, tenant) == "here"
    with a.records.conn.transaction():
        bulk.pause_resume_or_cancel(a.records.conn, type(draft), draft.id, "cancel", actor="test")
    move(shared, tenant, "b")
    assert factories.trail(a.records.conn, early)[-1] == "DELIVERED"


def test_bypassing_guard_triggers_needs_the_owner_role_and_moving_flag(shared, tenant):
    fill(shared, tenant, shared.a)
    insert = (
        "INSERT INTO webhook_deliveries (id, event_id, subscription_id, event_type, current_state,"
        " seq) VALUES (gen_random_uuid(), gen_random_uuid(), gen_random_uuid(),"
        " 'a.b', 'DELIVERED', 5)"
    )
    delete = "DELETE FROM webhook_deliveries"
    for role, flag, statement in (
        ("worker", "on", insert),
        ("owner", "", insert),
        ("owner", "", delete),
    ):
        with connect(shared.a.url, role=role) as conn:
            conn.execute("SELECT set_config('fencepost.moving', %s, false)", (flag,))
            with pytest.raises(psycopg.errors.CheckViolation):
                conn.execute(statement)


def test_commands_place_move_and_show_tenants(fleet, environ):
    command = Commands(environ, fleet.a.url)

    def nodes():
        return {each["tenant"]: each["node"] for each in command.json("tenant", "list")["data"]}

    fleet.a.publish(tenant="early")
    command.run("tenant", "create", "müller & co", "--node", "b")
    fill(fleet, "busy", fleet.a)
    for args, words in (
        (("create", "new", "--node", "z"), "no node 'z'"),
        (("create", "early", "--node", "b"), "already lives on node a"),
        (("create", "müller & co", "--node", "a"), "already lives on node b"),
        (("move", "early", "typo", "--to", "b"), "Nothing was moved"),
        (("move", "early", "--to", "z"), "no node 'z'"),
        (("move", "--all-from", "z", "--to", "a"), "no node 'z'"),
    ):
        status = 2 if args[1] == "new" else 1
        assert words in command.run("tenant", *args, status=status).stderr
    assert nodes() == {"busy": "a", "early": "a", "müller & co": "b"}

    listed = "busy\r\n\r\nearly \r\nmüller & co\r\n".encode("utf-16")
    moved = command.run("tenant", "move", "--file", "-", "--to", "b", stdin=listed)
    assert "Events moved: 6." in moved.stdout
    assert set(nodes().values()) == {"b"}
    assert command.json("tenant", "show", "busy")["dead_letters"] == 1
    with connect(fleet.a.url, role="dashboard") as conn, conn.transaction():
        confine_to_tenant(conn, "busy")
        assert tenants.get_tenant(conn, "busy").node is None

    Commands(environ, fleet.b.url).run("tenant", "move", "--all-from", "b", "--to", "a")
    assert set(nodes().values()) == {"a"}
    Commands(environ, fleet.a.superuser_url).run("node", "leave", "b")
    assert "node" not in command.json("tenant", "show", "busy")
    assert "not in a fleet" in command.run("tenant", "move", "busy", "--to", "b", status=1).stderr


def test_owner_restores_rows_in_transit_when_the_target_is_lost(fleet, tenant):
    fill(fleet, tenant, fleet.a)
    before = contents(fleet.a, tenant)
    with moving(fleet, tenant, "b") as steps:
        until(steps, lambda _: has_parcel(fleet.a))
    give_up(fleet, "b")
    assert contents(fleet.a, tenant) == before
    check(fleet)


def test_an_event_keeps_its_trace(fleet, tenant):
    fill(fleet, tenant, fleet.a)
    trace = (VALID[0], "a=1")
    fleet.a.rows("UPDATE webhook_events SET traceparent = %s, tracestate = %s RETURNING id", *trace)
    move(fleet, tenant, "b")
    query = "SELECT traceparent, tracestate FROM webhook_events WHERE tenant = %s"
    assert fleet.b.rows(query, tenant) == [trace] * 6


def test_dead_letter_is_mailed_once_wherever_its_tenant_moves(fleet):
    def claim():
        notices = []
        for node in fleet:
            factories.pass_time(node.records.conn, 3600)
            notices += claim_due_notices(node.records.conn, can_mail=True)
            factories.pass_time(node.records.conn, 0)
        return [each.dead_letters for each in notices]

    fleet.tenant("acme", "a")
    fleet.a.rows("UPDATE webhook_tenants SET contacts = '{ops@acme.test}'")
    fill(fleet, "acme", fleet.a)
    with moving(fleet, "acme", "b") as steps:
        until(steps, lambda _: fleet.b.rows("SELECT FROM webhook_deliveries WHERE dead_at < now()"))
        assert claim() == []
        list(steps)
    assert claim() == [1]
    move(fleet, "acme", "a")
    assert claim() == []
