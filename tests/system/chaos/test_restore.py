"""The database is restored: to an earlier moment while workers run, and in another cluster."""

import shutil
import signal
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.models import Replay
from fencepost.store.history import changes
from fencepost.store.sending import bulk
from fencepost.store.statistics.figures import read_all_time_counters
from fencepost.worker.loop import ReconnectingDbConnection
from support import transitions
from support.commands import Commands, Environ
from support.factories import publish, subscribe
from support.invariants import Payments, Shop
from support.postgres import data_folder, halt, restore_dump, use_transactions
from support.programs import Program
from support.receiver import Answer, Receiver, in_turn
from support.waiting import eventually

DELIVERIES = "SELECT event_id, current_state, last_status FROM webhook_deliveries ORDER BY id"
PAUSE = "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'a backup'"
RESUME = "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL"


def test_events_sent_after_the_backup_are_resent_and_processed_once(
    durable: EmbeddedServer,
    environ: Any,
    payments: Payments,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    data, backup = data_folder(durable), tmp_path / "backup"

    def connect() -> psycopg.Connection[Any]:
        return psycopg.connect(durable.superuser_url(), autocommit=True)

    with connect() as db:
        shop = Shop(db, payments, endpoint_keyring)
        receiver = shop.receiver(503, max_attempts=1000)
        tried = shop.order()
        receiver.script = lambda got: Answer(503 if got.header("webhook-id") == str(tried) else 200)
        worker = Program(environ(durable.url()), tmp_path / "a.log", name="a")
        with receiver, worker:
            receiver.wait_for(1, timeout=30)
            db.execute(PAUSE)
            eventually(lambda: db.execute(DELIVERIES).fetchall() == [(tried, "RETRIED", 503)])
            waiting = shop.order()
            eventually(lambda: (waiting, "ENCRYPTED", None) in db.execute(DELIVERIES).fetchall())
            halt(durable, signal.SIGINT)
            subprocess.run(["cp", "-a", data, backup], check=True)
            durable.start()
            with connect() as after:
                after.execute(RESUME)
                receiver.wait_for(len(receiver.requests) + 4, timeout=30)
                receiver.script = in_turn(200)
                lost = after.execute("SELECT webhook_publish('a.b', '{}')").fetchone()
                assert lost is not None
                eventually(lambda: len(payments.count()) == 3)
            halt(durable, signal.SIGQUIT)
            shutil.rmtree(data)
            shutil.move(backup, data)
            durable.start()
            with connect() as restored:
                restored.execute(RESUME)
                # The receiver has already processed the first event, under a higher fencing token.
                ended = [(tried, "DELIVERED", 200), (waiting, "DELIVERED", 200)]
                eventually(lambda: restored.execute(DELIVERIES).fetchall() == ended, within=60)
            assert worker.is_running
    assert payments.count() == {tried: 1, waiting: 1, lost[0]: 1}


@pytest.fixture
def other(tmp_path: Path) -> Iterator[EmbeddedServer]:
    """A server that has nothing yet."""
    with EmbeddedServer(tmp_path / "other", configuration={"fsync": "off"}) as found:
        yield found


@pytest.mark.parametrize("has_higher_ids", [False, True])
def test_bulk_actions_finish_after_a_restore_into_another_cluster(
    has_higher_ids: bool,  # noqa: FBT001
    server: EmbeddedServer,
    other: EmbeddedServer,
    superuser_url: str,
    db_url: str,
    environ: Environ,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    use_transactions(other if has_higher_ids else server, 20_000)
    there = Commands(environ, other.url())
    with Receiver(422) as receiver:
        with psycopg.connect(superuser_url) as db:
            subscribe(db, endpoint_keyring, receiver.url)
            publish(db, "a.b", 10)
            db.commit()
            with Program(environ(db_url), tmp_path / "here.log", name="here") as worker:
                eventually(lambda: _count(db, "DLQ") == 10)
                worker.send(signal.SIGTERM)
                worker.wait()
            dead = [str(id_) for (id_,) in db.execute("SELECT id FROM webhook_deliveries")]
            started = transitions.start(db, transitions.draft(db, id=dead[:3]), rate=1.0)
            drafted = transitions.draft(db, id=dead[3:6])
            link = ReconnectingDbConnection(db_url, name="before the move")
            transitions.make_step(link)()
            link.close()
            assert bulk.get_bulk_action(db, Replay, started.id).requeued == 1
        restore_dump(superuser_url, other)
        there.run("environment", "confirm", "--yes")

        receiver.script = in_turn(200)
        with psycopg.connect(other.superuser_url()) as db:
            there.run("delivery", "replay", dead[3])
            transitions.start(db, drafted)
            new = transitions.start(db, transitions.draft(db, id=dead[6:8]))
            with Program(environ(other.url()), tmp_path / "there.log", name="there"):
                for found, requeued, skipped in ((started, 3, 0), (drafted, 2, 1), (new, 2, 0)):
                    assert eventually(partial(_read_done, db, found)) == (requeued, skipped)
                discarded = there.json("dlq", "discard", "--reason", "old", "--yes")
                assert discarded["discarded"] == 2
                eventually(lambda: _count(db, "DELIVERED") == 8)
                eventually(lambda: _read_totals(db) == {"dead": 10, "replayed": 8, "discarded": 2})
            first = changes.poll_trail(db, None)
            assert not changes.poll_trail(db, first).has_changes, (
                "restored rows must not count as changes on every poll"
            )
    there.run("verify")


def _count(db: Connection[Any], state: str) -> int:
    query = "SELECT count(*) FROM webhook_deliveries WHERE current_state = %s"
    row = db.execute(query, (state,)).fetchone()
    db.commit()
    assert row is not None
    return int(row[0])


def _read_totals(db: Connection[Any]) -> dict[str, int]:
    figures = read_all_time_counters(db)
    db.commit()
    return {name: getattr(figures, name) for name in ("dead", "replayed", "discarded")}


def _read_done(db: Connection[Any], found: Replay) -> tuple[int, int] | None:
    now = bulk.get_bulk_action(db, Replay, found.id)
    db.commit()
    return (now.requeued, now.skipped) if now.state == "DONE" else None
