"""An upgrade merges the outboxes and the idempotency keys, while both are written."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial

import psycopg
import pytest

from fencepost.errors import SchemaError
from fencepost.store.installation import ddl, transactions
from fencepost.store.installation.migration import migrate
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema_version import current_revision, head_revision
from support.factories import pass_time
from support.host_app import as_login
from support.programs import PREVIOUS
from support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.versions]

PUBLISH = "SELECT webhook_publish_json('a.b', '{}', %s::text, tenant => %s::text)"
# More keys than one batch takes, and more waiting events.
FILL = """
    SELECT webhook_publish_json('a.b', '{}', 'bulk-' || n) FROM generate_series(1001, 3100) n;
    DELETE FROM webhook_outbox WHERE id NOT IN (SELECT id FROM webhook_outbox ORDER BY id LIMIT 300)
"""
OLD_KEYS = """
    SELECT key, '', event_id, mac FROM webhook_idempotency_keys
    UNION ALL SELECT key, tenant, event_id, mac FROM webhook_tenant_idempotency_keys"""
KEYS = "SELECT key, tenant, event_id, mac FROM webhook_idempotency_keys"
CONSTRAINTS = """
    SELECT conname FROM pg_constraint WHERE conrelid = 'webhook_idempotency_keys'::regclass"""
WAITING = "SELECT id, event_id, tenant, payload, created_at FROM {} ORDER BY id"
MAY_FAN_OUT = "SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_fan_out', 0))"
IS_BLOCKED = "SELECT pg_blocking_pids(%s) <> '{}'"


def connect(url):
    return psycopg.connect(as_login(url, "postgres"), autocommit=True)


def read_keys(conn, query):
    return {(key, tenant): (id_, mac) for key, tenant, id_, mac in conn.execute(query)}


class Writers:
    """Applications and an old worker, whose statements are under way whenever a step commits."""

    def __init__(self, stack, url):
        self.watcher = stack.enter_context(connect(url))
        self.keys = read_keys(self.watcher, OLD_KEYS)
        self.published = []
        self._writes = [
            *(partial(self._publish, "repeated", tenant) for tenant in (None, "acme")),
            *(partial(self._publish, "a-{}", tenant) for tenant in (None, None, "acme")),
            partial(self._publish, "z-{}", None),
            partial(self._publish, "bulk-3100", None),
            self._store_mac,
            self._expire_key,
        ]
        self._conns = [stack.enter_context(connect(url)) for _ in self._writes]
        self._pool = stack.enter_context(ThreadPoolExecutor(len(self._writes)))
        self._round = 0
        self._under_way = []

    def begin(self):
        """Return when each statement has ended, or waits for a lock."""
        self._round += 1
        self._under_way = list(map(self._pool.submit, self._writes, self._conns, strict=True))
        pairs = list(zip(self._under_way, self._conns, strict=True))
        eventually(lambda: all(each.done() or self._is_blocked(conn) for each, conn in pairs))

    def finish(self):
        for each in self._under_way:
            each.result()

    def _is_blocked(self, conn):
        return fetch_value(self.watcher, IS_BLOCKED, (conn.info.backend_pid,))

    def _publish(self, pattern, tenant, conn):
        key = pattern.format(self._round)
        id_ = fetch_value(conn, PUBLISH, (key, tenant))
        if (key, tenant or "") not in self.keys:
            self.published.append(id_)
        assert self.keys.setdefault((key, tenant or ""), (id_, None))[0] == id_

    def _store_mac(self, conn):
        key = f"bulk-{1000 + self._round}"
        conn.execute("UPDATE webhook_idempotency_keys SET mac = 'mac' WHERE key = %s", (key,))
        self.keys[key, ""] = (self.keys[key, ""][0], b"mac")

    def _expire_key(self, conn):
        key = f"bulk-{2000 + self._round}"
        conn.execute("DELETE FROM webhook_idempotency_keys WHERE key = %s", (key,))
        del self.keys[key, ""]


def test_keys_and_waiting_events_survive_writes_and_interruptions_at_each_step(
    restored, monkeypatch
):
    url = restored(PREVIOUS)
    commit, run_batch = psycopg.Connection.commit, ddl.run_transaction_with_retries
    batches = []

    def commit_beside_writers(conn):
        writers.begin()
        commit(conn)
        writers.finish()

    def run_batch_beside_writers(conn, work, *arguments):
        def work_and_let_writers_begin():
            position = work()
            writers.begin()
            if isinstance(position, int):  # a fan-out would pass over the rows that move
                assert not fetch_value(writers.watcher, MAY_FAN_OUT)
            return position

        position = run_batch(conn, work_and_let_writers_begin, *arguments)
        writers.finish()
        if isinstance(position, str | int):
            batches.append(position)
            raise KeyboardInterrupt
        return position

    with ExitStack() as stack:
        conn = stack.enter_context(connect(url))
        conn.execute(FILL)
        waiting = conn.execute(WAITING.format("webhook_outboxes")).fetchall()
        writers = Writers(stack, url)
        with monkeypatch.context() as patch:
            patch.setattr(psycopg.Connection, "commit", commit_beside_writers)
            patch.setattr(ddl, "run_transaction_with_retries", run_batch_beside_writers)
            while current_revision(conn) != head_revision():
                assert len(batches) < 10, "an interrupted revision goes on where it stopped"
                with suppress(KeyboardInterrupt):
                    migrate(url)
        writers.begin()
        writers.finish()

        assert {type(each) for each in batches[:2]} == {str}  # the keys
        assert {type(each) for each in batches[-2:]} == {int}  # the outbox
        assert read_keys(conn, KEYS) == writers.keys
        names = fetch_column(conn, CONSTRAINTS)
        assert names
        assert all(name.startswith("webhook_idempotency_keys_") for name in names)
        now_waiting = conn.execute(WAITING.format("webhook_tenant_outbox")).fetchall()
        assert now_waiting[: len(waiting)] == waiting
        assert {row[1] for row in now_waiting[len(waiting) :]} == set(writers.published)


def stop_before_the_last_step(url, conn):
    """An open transaction holds the last step back, although it has locked nothing."""

    def give_up():
        with pytest.raises(SchemaError, match="A transaction is blocking"):
            migrate(url, patience=timedelta(0))
        return int(current_revision(conn)) == int(head_revision()) - 1

    eventually(give_up)


def test_a_transaction_that_began_before_the_upgrade_can_publish(restored):
    url = restored(PREVIOUS)
    with connect(url) as conn, connect(url) as application:
        terms = [(key, tenant) for key in ("old", "new") for tenant in ("acme", None)]
        ids = [fetch_value(application, PUBLISH, each) for each in terms[:2]]
        with application.transaction():
            stop_before_the_last_step(url, conn)
            assert [fetch_value(application, PUBLISH, each) for each in terms[:2]] == ids
            ids += [fetch_value(application, PUBLISH, each) for each in terms[2:]]
        migrate(url)

        assert [fetch_value(application, PUBLISH, each) for each in terms] == ids
        assert fetch_column(conn, "SELECT id FROM webhook_published")[-4:] == ids


@pytest.mark.parametrize(
    ("first", "then"),
    [
        (PUBLISH % ("'first'", "NULL"), PUBLISH % ("'second'", "'acme'")),
        ("SELECT FROM webhook_refused_rows", "SELECT FROM webhook_subscriptions, webhook_workers"),
        ("SELECT FROM webhook_outboxes", "SELECT FROM webhook_refused_rows, webhook_events"),
    ],
    ids=["publisher", "claim", "fan-out"],
)
def test_a_transaction_that_the_last_step_waits_for_can_go_on(restored, monkeypatch, first, then):
    url = restored(PREVIOUS)
    wait = transactions.wait_for_open_transactions
    waits_for_us = (
        "SELECT bool_or(%s = ANY (pg_blocking_pids(pid))) FROM pg_locks WHERE NOT granted"
    )

    def wait_and_let_it_begin(*arguments):
        wait(*arguments)
        application.execute("BEGIN; SET LOCAL lock_timeout = '500ms'")
        application.execute(first)

    with connect(url) as conn, connect(url) as application, ThreadPoolExecutor() as pool:
        with application.transaction():
            stop_before_the_last_step(url, conn)
        monkeypatch.setattr(ddl, "_LOCK_TIMEOUTS_OF_ATTEMPTS", ("30s",))
        monkeypatch.setattr(transactions, "wait_for_open_transactions", wait_and_let_it_begin)
        upgrade = pool.submit(migrate, url)
        eventually(lambda: fetch_value(conn, waits_for_us, (application.info.backend_pid,)))
        application.execute(then)
        application.execute("COMMIT")
        assert upgrade.result() == head_revision()


def test_old_programs_leave_no_key_behind_and_lose_no_event(restored):
    url = restored(PREVIOUS)
    of_events = """SELECT idempotency_key, coalesce(tenant, ''), id, NULL FROM webhook_events
                    WHERE idempotency_key IS NOT NULL"""
    with connect(url) as conn, connect(url) as worker:
        before = read_keys(conn, OLD_KEYS)
        with worker.transaction():
            stop_before_the_last_step(url, conn)
        pass_time(conn, timedelta(days=36500).total_seconds())
        worker.execute("SET ROLE fencepost_worker")
        worker.execute("SELECT webhook_expire_events('1 day', 100)")
        # As the function does through which an old dashboard publishes.
        late = fetch_value(conn, "SELECT event_id FROM webhook_deliveries LIMIT 1")
        conn.execute("INSERT INTO webhook_outbox (event_id) VALUES (%s)", (late,))
        migrate(url)

        assert fetch_column(conn, "SELECT id FROM webhook_published")[-1] == late
        kept = read_keys(conn, of_events)
        assert {tenant for _, tenant in before.keys() - kept.keys()} >= {"", "acme"}
        assert read_keys(conn, KEYS) == {each: before[each] for each in kept}
