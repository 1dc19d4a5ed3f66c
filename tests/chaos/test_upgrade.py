"""Workers of an earlier release go on while this one migrates, and work beside its own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
import requests
from alembic import command
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import Embedded
from fencepost.receiver import verify
from fencepost.settings import Settings
from fencepost.store import bulk
from fencepost.store.schema import migrate
from fencepost.store.subscriptions import add_subscription
from fencepost.subscriptions.spec import read_spec
from support.commands import Commands
from support.dashboard import free_port
from support.factories import make_subscription, subscribe
from support.invariants import check
from support.postgres import Producer
from support.programs import RELEASES, Program, Running, migrate_as, of_release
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
    """Tell whether a worker has delivered more."""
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


@pytest.mark.parametrize("release", RELEASES)
def test_an_earlier_worker_goes_on_and_either_takes_over_from_the_other(
    release: str,
    server: Embedded,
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
        before = of_release(release, environ(url, lease_seconds=6))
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


def test_a_database_that_0_2_0_filled_is_migrated_and_goes_on(  # noqa: PLR0915 - one story
    server, fresh_database, environ, tmp_path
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
        before = of_release("0.2.0", environ(url))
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

        migrate(url)

        assert (states(), terms()) == stored
        today = Commands(environ, url)
        today.run("subscription", "resume", "busy")
        with Program(environ(url), tmp_path / "today.log", name="today") as new:
            eventually(lambda: states() == {"DELIVERED": 15, "DLQ": 2}, within=60)
            eventually(lambda: replay() == ("DONE", 8, 0))
            assert today.json("dlq", "replay", "--yes")["requeued"] == 2
            eventually(lambda: states() == {"DELIVERED": 17})
        today.run("verify")
    arrived = []
    for receiver, secret, failed in zip((gone, busy), secrets, failures, strict=True):
        for got in receiver.requests[failed:]:
            verify(got.body, got.headers, secret)
            arrived.append((got.header("webhook-id"), got.body))
    assert sorted(arrived) == sorted(published.items())
    assert "loop.failed" not in new.log.read_text()


def test_0_2_0_runs_beside_tenants_without_a_wrong_delivery(  # noqa: PLR0915 - one story
    server, fresh_database, environ, tmp_path
):
    program = [sys.executable, "-P", "-m", "fencepost"]
    published = {None: [], "acme": [], "globex": []}
    address = f"127.0.0.1:{free_port()}"

    def publish(*tenants):
        for tenant in tenants:
            query = "SELECT webhook_publish('invoice.paid', '{}'%s)::text"
            (id_,) = db.execute(query % (f", tenant => '{tenant}'" if tenant else "")).fetchone()
            published[tenant].append(id_)

    def arrived(name):
        return sorted(r.header("webhook-id") for r in receiver.requests if r.target == f"/{name}")

    def ask_old(method, path, token, **options):
        with suppress(requests.ConnectionError), requests.Session() as session:
            session.trust_env, session.headers["Authorization"] = False, f"Bearer {token}"
            return session.request(method, f"http://{address}/api/v1{path}", **options).status_code

    with (
        fresh_database("template0") as url,
        psycopg.connect(
            server.superuser_url(psycopg.conninfo.conninfo_to_dict(url)["dbname"]), autocommit=True
        ) as db,
        Receiver() as receiver,
        ExitStack() as running,
    ):
        before = of_release("0.2.0", environ(url, bind=address))
        migrate_as(before, tmp_path / "migrate.log")
        add_old = [*program, "subscription", "add", "plain", f"{receiver.url}/plain"]
        subprocess.check_output(add_old, env=before)
        db.execute("UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'upgrade'")
        old = running.enter_context(Program(before, tmp_path / "before.log", name="before"))
        web = running.enter_context(Running([*program, "dashboard"], before, tmp_path / "web.log"))
        running.callback(lambda: (web.send(signal.SIGTERM), web.wait()))
        publish(None, None)
        eventually(lambda: count(db, "ENCRYPTED", "before") == 2, within=60)
        eventually(lambda: ask_old("GET", "/deliveries", "none") == 401, within=60)

        upgrade = command.upgrade
        with patch.object(command, "upgrade", lambda config, _: upgrade(config, "0035")):
            migrate(url)
        make_subscription(db, tenant="early")
        migrate(url)

        limits = "SELECT tenant, max_in_flight FROM webhook_subscriptions, webhook_flows"
        assert db.execute(f"{limits} WHERE id = subscription_id").fetchall() == [("early", 0)]
        today = Commands(environ, url)
        today.run("subscription", "resume", "plain")
        add = partial(today.json, "subscription", "add", "--event-type=invoice.*")
        acme = add("acme", f"{receiver.url}/acme", "--tenant=acme")["id"]
        add("globex", f"{receiver.url}/globex", "--tenant=globex")
        every = add("all", f"{receiver.url}/all", "--tenant=*")["id"]
        create_token = partial(today.json, "token", "create", "--role=admin")
        admin, bound = create_token("ours")["token"], create_token("a", "--tenant=acme")["token"]
        assert ask_old("GET", "/deliveries", bound) == 401
        assert ask_old("GET", "/subscriptions", admin) == 200
        edit = partial(ask_old, "PATCH", f"/subscriptions/{acme}", admin)
        assert edit(json={"event_types": ["*"]}) == 422, "it rejects the negated limit"
        assert edit(json={"event_types": ["*"], "max_in_flight": None}) == 200
        publish("acme", "globex", None)
        sealed = [*program, "publish", "invoice.paid", "--data={}", "--json"]
        published[None].append(json.loads(subprocess.check_output(sealed, env=before))["id"])
        eventually(lambda: count(db, "DELIVERED", "before") == 6, within=60)
        assert db.execute("SELECT count(*) FROM webhook_deliveries").fetchone() == (6,)

        with db.transaction():  # this backfill waits for the new worker
            waiting = bulk.draft_backfill(db, every, bulk.read_past(db, "since", "-1h"), actor="t")
            bulk.start_replay(db, waiting.id, actor="t", reason="late")
        assert ask_old("GET", f"/replays/{waiting.id}", admin) == 200

        # With only the old worker running, a tenant's due delivery waits while later ones pass it.
        late = add("late", f"{receiver.url}/late")["id"]
        today.run("subscription", "pause", "late")
        publish(None)
        eventually(lambda: count(db, "DELIVERED", "before") == 8, within=60)
        db.execute(
            "UPDATE webhook_subscriptions SET tenant = 'initech', ordered = true WHERE id = %s",
            (late,),
        )
        today.run("subscription", "resume", "late")
        publish(None)
        eventually(lambda: count(db, "DELIVERED", "before") == 10, within=60)
        assert not arrived("late")

        running.enter_context(Program(environ(url), tmp_path / "today.log", name="today"))
        eventually(lambda: arrived("acme"), within=60)
        publish(*["acme", "globex", None] * 50)
        done = "SELECT count(*) FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
        eventually(lambda: db.execute(done).fetchone() == (317,), within=60)
        add("second", f"{receiver.url}/second", "--tenant=acme")
        today.json("subscription", "backfill", "second", "--from=-1h", "--yes")
        eventually(lambda: db.execute(done).fetchone() == (368,), within=60)
        assert db.execute(
            "SELECT DISTINCT split_part(a.worker_id, '-', 1) FROM webhook_delivery_attempts a"
            " JOIN webhook_deliveries d ON d.id = a.delivery_id AND a.state = 'LEASED'"
            " JOIN webhook_subscriptions s ON s.id = d.subscription_id AND s.tenant <> '*'"
        ).fetchall() == [("today",)]
        assert ask_old("GET", "/deliveries", admin) == 200
        assert old.is_running
        check(db, receiver.requests)
    assert arrived("acme") == arrived("second") == sorted(published["acme"])
    assert arrived("globex") == sorted(published["globex"])
    assert arrived("plain") == sorted(published[None])
    assert arrived("all") == sorted(published[None] + published["acme"] + published["globex"])


def test_0_2_0_claims_nothing_that_needs_a_newer_worker(server, db_url, environ, tmp_path):
    options = {
        "filtered": {"filter": "payload.total > 100"},
        "transformed": {"transform": "[payload.total]"},
        "signed": {"signature_scheme": "ed25519"},
        "named": {"user_agent": "Shop/1"},
        "plain": {},
    }
    settings = Settings.load(environ(db_url))
    name = psycopg.conninfo.conninfo_to_dict(db_url)["dbname"]
    with (
        psycopg.connect(server.superuser_url(name), autocommit=True) as db,
        Receiver() as receiver,
        Program(of_release("0.2.0", environ(db_url)), tmp_path / "a.log", name="before"),
    ):
        for name, fields in options.items():
            spec = read_spec(
                {"name": name, "url": f"{receiver.url}/{name}", **fields}, settings.endpoint_rules
            )
            with db.transaction():
                add_subscription(db, settings.endpoint_keyring(), spec, actor="dana")
        for done, total in enumerate((1, 500, 2), start=1):
            db.execute("SELECT webhook_publish_json('a.b', %s)", [json.dumps({"total": total})])
            eventually(partial(has_more, db, "before", done - 1))
        assert count(db, "LEASED", "before") == 3
        assert {request.target for request in receiver.requests} == {"/plain"}

        with Program(environ(db_url), tmp_path / "b.log", name="today"):
            unfinished = "SELECT FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL"
            eventually(lambda: not db.execute(unfinished).rowcount)
        check(db, receiver.requests)

    def bodies(name):
        return sorted(r.body for r in receiver.requests if r.target == f"/{name}")

    assert bodies("filtered") == [b'{"total": 500}']
    assert bodies("transformed") == [b"[1]", b"[2]", b"[500]"]
    assert len(bodies("signed")) == len(bodies("named")) == 3
