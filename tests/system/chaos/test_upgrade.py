"""Upgrades keep all data. The previous release's workers may keep running; older ones may not."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.receiver import verify
from fencepost.store.schema import current_revision, migrate
from support.commands import Commands
from support.factories import subscribe
from support.invariants import check
from support.postgres import Producer
from support.programs import (
    PREVIOUS,
    RELEASES,
    Program,
    Running,
    migrate_as,
    of_release,
    wait_for_workers,
)
from support.receiver import Answer, Received, Receiver, in_turn
from support.waiting import eventually


def count(db: Connection[Any], state: str, worker: str) -> int:
    """Count the rows of the trail that a worker wrote, or whose lease ran out."""
    row = db.execute(
        "SELECT count(*) FROM webhook_delivery_attempts WHERE state = %s"
        " AND split_part(worker_id, '-', 1) = %s",
        (state, worker),
    ).fetchone()
    assert row is not None
    return int(row[0])


def has_more(db: Connection[Any], worker: str, than: int) -> bool:
    """Return whether a worker has made more deliveries than ``than``."""
    return count(db, "DELIVERED", worker) > than


class Script:
    """Fails every tenth request, and keeps many in flight."""

    def __init__(self) -> None:
        self._answers = cycle([Answer(200, delay=0.2)] * 9 + [Answer(503)])
        self._guard = threading.Lock()
        self._waiting: set[str] = set()

    def __call__(self, received: Received) -> Answer:
        self._waiting.add(id_ := received.header("fencepost-delivery"))
        with self._guard:
            self._waiting.discard(id_)
            return next(self._answers)

    def stop_mid_request(self, db: Connection[Any], program: Program, worker: str) -> None:
        """Stop a worker while it holds a lease, and not the fan-out's lock."""
        held = "SELECT FROM webhook_deliveries WHERE id = ANY (%s::uuid[]) AND worker_id ^@ %s"
        with self._guard:
            eventually(lambda: db.execute(held, (list(self._waiting), worker)).rowcount)
            with db.transaction():
                db.execute("SELECT pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0))")
                program.send(signal.SIGSTOP)
                os.waitpid(program.pid, os.WUNTRACED)


def test_previous_and_current_workers_take_over_each_others_leases(
    server: EmbeddedServer,
    fresh_database: Callable[[str], AbstractContextManager[str]],
    environ: Any,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    script = Script()
    with (
        fresh_database("template0") as url,
        Receiver(script) as receiver,
    ):
        today = environ(url, lease_seconds=2)
        # A heartbeat fails if it waits a third of a lease for a migration's lock.
        before = of_release(PREVIOUS, environ(url, lease_seconds=6))
        migrate_as(before, tmp_path / "migrate.log")
        name = str(psycopg.conninfo.conninfo_to_dict(url)["dbname"])
        with psycopg.connect(server.superuser_url(name)) as db:  # before the first event
            subscribe(db, endpoint_keyring, receiver.url, max_attempts=50)
        with (
            psycopg.connect(server.superuser_url(name), autocommit=True) as db,
            Program(before, tmp_path / "before.log", name="before") as old,
            Producer(url) as producer,
        ):
            eventually(lambda: count(db, "DELIVERED", "before"))
            migrate(url)
            alone = count(db, "DELIVERED", "before")
            eventually(lambda: has_more(db, "before", alone + 20))
            with Program(today, tmp_path / "today.log", name="today") as new:
                eventually(lambda: count(db, "DELIVERED", "today"))
                for program, worker, other in ((old, "before", "today"), (new, "today", "before")):
                    script.stop_mid_request(db, program, worker)
                    eventually(partial(count, db, "LEASE_EXPIRED", worker))
                    done = count(db, "DELIVERED", other)
                    eventually(partial(has_more, db, other, done))
                    program.send(signal.SIGCONT)
                producer.stop()
                eventually(
                    lambda: (
                        db.execute(
                            "SELECT NOT EXISTS (SELECT FROM webhook_outbox) AND NOT EXISTS (SELECT"
                            " FROM webhook_deliveries WHERE current_state <> 'DELIVERED')"
                        ).fetchone()
                        == (True,)
                    ),
                    within=60,
                )
                rows = db.execute("SELECT event_id::text FROM webhook_deliveries").fetchall()
                check(db, receiver.requests)
                assert old.is_running
                assert new.is_running
    assert {event_id for (event_id,) in rows} >= set(producer.acknowledged)
    for log in (old.log, new.log):
        text = log.read_text()
        # PostgreSQL ends a deadlock with a migration at either side's cost; both try again.
        assert text.count("loop.failed") == text.count("psycopg.errors.DeadlockDetected")


@pytest.mark.parametrize("release", RELEASES[:-1])
def test_older_workers_block_the_migration_but_older_producers_keep_working(
    release, server, fresh_database, environ, tmp_path
):
    def run_old(*args):
        command = [sys.executable, "-P", "-m", "fencepost", *args, "--json"]
        return json.loads(subprocess.check_output(command, env=before))

    def publish():
        published.append(run_old("publish", "a.b", "--data={}")["id"])

    published = []
    with (
        fresh_database("template0") as url,
        psycopg.connect(
            server.superuser_url(psycopg.conninfo.conninfo_to_dict(url)["dbname"]), autocommit=True
        ) as db,
        Receiver() as receiver,
    ):
        before = of_release(release, environ(url))
        migrate_as(before, tmp_path / "migrate.log")
        secret = run_old("subscription", "add", "orders", receiver.url)["secret"]
        with Program(before, tmp_path / "before.log", name="before") as old:
            publish()
            wait_for_workers(db, 1)
            receiver.wait_for(1)
            at = current_revision(db)
            refusal = Commands(environ, url).run("migrate", status=1).stderr
            assert "cannot run on the new schema: before-" in refusal
            assert current_revision(db) == at
            old.send(signal.SIGTERM)
            assert old.wait() == 0
        publish()
        migrate(url)
        publish()
        with Program(before, tmp_path / "again.log", name="again") as again:
            assert again.wait() != 0
        if release >= "0.2":  # which began to read serves_from
            assert "upgrade Fencepost" in again.log.read_text()
        with Program(environ(url), tmp_path / "today.log", name="today"):
            eventually(lambda: count(db, "DELIVERED", "today") == 2)
        check(db, receiver.requests)
    for got in receiver.requests:
        verify(got.body, got.headers, secret)
    assert sorted(got.header("webhook-id") for got in receiver.requests) == sorted(published)


@pytest.mark.parametrize("release", RELEASES)
def test_old_releases_unfinished_work_completes_after_upgrade(  # noqa: PLR0915 - one story
    release, server, fresh_database, environ, tmp_path
):
    program = [sys.executable, "-P", "-m", "fencepost"]
    published = {}

    def run_old(*args):
        return json.loads(subprocess.check_output([*program, *args, "--json"], env=before))

    def publish(event_type, times):
        for _ in range(times):
            body = b'{"n": %d}' % len(published)
            (id_,) = db.execute("SELECT webhook_publish(%s, %s)", (event_type, body)).fetchone()
            published[str(id_)] = body

    def states():
        query = "SELECT current_state, count(*) FROM webhook_deliveries GROUP BY 1"
        return dict(db.execute(query).fetchall())

    def replay():
        return db.execute("SELECT state, requeued, skipped FROM webhook_replays").fetchone()

    def terms():
        return db.execute(
            "SELECT max_attempts, retry_preset FROM webhook_subscriptions ORDER BY id"
        ).fetchall()

    with (
        fresh_database("template0") as url,
        psycopg.connect(
            server.superuser_url(psycopg.conninfo.conninfo_to_dict(url)["dbname"]), autocommit=True
        ) as db,
        Receiver(404) as gone,
        Receiver(503) as busy,
    ):
        before = of_release(release, environ(url))
        migrate_as(before, tmp_path / "migrate.log")
        add = partial(run_old, "subscription", "add")
        patient = ("--max-attempts=100", "--backoff-base-seconds=1", "--backoff-cap-seconds=2")
        secrets = [
            add("gone", gone.url, "--event-type=gone.*")["secret"],
            add("busy", busy.url, "--event-type=busy.*", *patient)["secret"],
        ]
        publish("gone.replayed", 8)
        publish("gone.left", 2)
        publish("busy.retried", 2)
        with Program(before, tmp_path / "before.log", name="before") as old:
            eventually(lambda: states() == {"DLQ": 10, "RETRIED": 2}, within=60)
            subprocess.check_call(
                [*program, "subscription", "pause", "busy", "--reason=upgrade"], env=before
            )
            publish("busy.held", 3)
            eventually(lambda: states() == {"DLQ": 10, "RETRIED": 2, "ENCRYPTED": 3})
            failures = [len(gone.requests), len(busy.requests)]
            gone.script = busy.script = in_turn(200)
            order = [*program, "dlq", "replay", "--event-type=gone.replayed", "--rate=1", "--yes"]
            with Running(order, before, tmp_path / "replay.log"):
                eventually(lambda: "DELIVERED" in states(), within=60)
                old.send(signal.SIGTERM)
                assert old.wait() == 0
        sealed = run_old("publish", "gone.sealed", "--data={}")
        published[sealed["id"]] = b"{}"
        publish("gone.plain", 1)
        state, requeued, _ = replay()
        assert state == "RUNNING"
        assert 0 < requeued < 8
        stored = states(), terms()
        # Migration 0008 ends a replay of 0.1.0, and leaves the rest of its dead letters in the DLQ.
        ending, replayed = ("FAILED", requeued) if release == "0.1.0" else ("DONE", 8)
        dead = 10 - replayed

        migrate(url)

        assert (states(), terms()) == stored
        today = Commands(environ, url)
        today.run("subscription", "resume", "busy")
        with Program(environ(url), tmp_path / "today.log", name="today") as new:
            eventually(lambda: states() == {"DELIVERED": 17 - dead, "DLQ": dead}, within=60)
            eventually(lambda: replay() == (ending, replayed, 0))
            assert today.json("dlq", "replay", "--yes")["requeued"] == dead
            eventually(lambda: states() == {"DELIVERED": 17})
        today.run("verify")
    arrived = []
    for receiver, secret, failed in zip((gone, busy), secrets, failures, strict=True):
        for got in receiver.requests[failed:]:
            verify(got.body, got.headers, secret)
            arrived.append((got.header("webhook-id"), got.body))
    assert sorted(arrived) == sorted(published.items())
    assert "loop.failed" not in new.log.read_text()
