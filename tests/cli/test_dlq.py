"""``fencepost dlq``: listing dead letters, and bulk replays and discards with confirmation."""

import json
import os
import pty
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from fencepost import operations
from fencepost.encryption.keyring import Keyring
from fencepost.store.connections import connect
from fencepost.worker.worker import Worker
from support import factories
from support.commands import Commands
from support.receiver import Receiver
from support.records import Records
from support.transitions import deliver_replayed, take_turns
from support.waiting import eventually
from support.workers import WorkerThread


@pytest.fixture
def worker(records: Records, db_url: str) -> Iterator[None]:
    """A worker that does nothing but bulk replays, to endpoints that accept everything."""
    records.beat()
    done = threading.Event()

    def work() -> None:
        with connect(db_url, role="worker") as conn:
            while not done.wait(0.02):
                is_on_hold = conn.execute("SELECT webhook_held_types() <> '{}'").fetchone()[0]
                (take_turns if is_on_hold else deliver_replayed)(conn)

    thread = threading.Thread(target=work)
    thread.start()
    yield
    done.set()
    thread.join()


def counts(records: Records) -> dict[str, int]:
    rows = records.conn.execute(
        "SELECT current_state || CASE WHEN discarded_at IS NULL THEN '' ELSE ' discarded' END,"
        " count(*) FROM webhook_deliveries GROUP BY 1"
    )
    return dict(rows.fetchall())


def test_a_dry_run_counts_and_changes_nothing(fencepost: Commands, records: Records) -> None:
    records.dead(records.subscription("shop").id, 3)
    for action in ("replay", "discard"):
        found = fencepost.json("dlq", action, "--dry-run")
        assert (found["matched"], found["eligible"]) == (3, 3)
        assert found.keys().isdisjoint({"id", "state", "expires_at"}), "a dry run saves no draft"
        assert "dry run" in fencepost.run("dlq", action, "--dry-run").stderr
    assert counts(records) == {"DLQ": 3}
    assert records.value("SELECT count(*) FROM webhook_replays") == 0


@pytest.mark.slow
@pytest.mark.usefixtures("worker")
def test_replay_requeues_only_matching_dead_letters(fencepost: Commands, records: Records) -> None:
    shop, other = records.subscription("shop"), records.subscription("other")
    records.dead(shop.id, 5)
    records.dead(other.id, 2)
    done = fencepost.run("dlq", "replay", "--subscription", "shop", "--yes", "--reason", "repaired")
    assert "DONE, 5 queued again, 0 skipped, 0 to go" in done.stdout
    assert "5 dead letters match" in done.stderr
    assert "All 5 have arrived." in done.stderr
    assert counts(records) == {"DELIVERED": 5, "DLQ": 2}
    assert records.value("SELECT reason FROM webhook_replays") == "repaired"


def test_dry_run_says_why_dead_letters_are_not_eligible(
    fencepost: Commands, records: Records
) -> None:
    records.dead(records.subscription("shop").id, 2)
    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = fencepost_now()")
    done = fencepost.run("dlq", "replay", "--dry-run", "--newest-first")
    assert "2 of them cannot be sent again: 2 subscription removed." in done.stderr
    draft = fencepost.json("dlq", "replay", "--dry-run")
    assert (draft["matched"], draft["eligible"], draft["not_eligible"]) == (2, 0, {"removed": 2})


@pytest.mark.slow
def test_command_exits_with_the_reason_when_the_replay_pauses_itself(
    fencepost: Commands, records: Records
) -> None:
    records.dead(records.subscription("shop").id, 1)
    records.beat()
    why = "41 of its last 50 attempts failed"

    def pause() -> None:
        query = (
            "UPDATE webhook_replays SET state = 'PAUSED', paused_reason = %s"
            " WHERE state = 'RUNNING' RETURNING 1"
        )
        eventually(lambda: records.value(query, why))

    pausing = threading.Thread(target=pause)
    pausing.start()
    refused = fencepost.run("dlq", "replay", "--yes", status=1, one_line=False)
    pausing.join()
    assert f"paused itself: {why}" in refused.stderr


def test_without_a_worker_the_replay_waits_and_says_so(
    fencepost: Commands, records: Records
) -> None:
    records.dead(records.subscription().id, 2)
    done = fencepost.run("dlq", "replay", "--yes")
    assert "No worker is alive" in done.stderr
    assert "RUNNING" in done.stdout
    assert counts(records) == {"DLQ": 2}
    first = records.value("SELECT id FROM webhook_replays")
    again = fencepost.run("dlq", "replay", "--yes")
    assert f"Replay {first} is not finished yet; it has 2 to go." in again.stderr
    records.dead(records.subscription("other").id, 1)
    unrelated = fencepost.run("dlq", "replay", "--subscription", "other", "--yes")
    assert "is not finished yet" not in unrelated.stderr


@pytest.mark.parametrize(
    ("action", "step"), [("replay", "has_worker"), ("discard", "run_discard_batch")]
)
def test_ctrl_c_says_what_continues_and_how_to_stop_it(
    fencepost, records, monkeypatch, action, step
):
    records.dead(records.subscription().id, 1)
    monkeypatch.setattr(operations.bulk, step, Mock(side_effect=KeyboardInterrupt))
    said = fencepost.run("dlq", action, "--yes", status=1, one_line=False).stderr
    running = records.value(f"SELECT id FROM webhook_{action}s WHERE state = 'RUNNING'")
    assert "1 dead letter matches" in said
    ways = {"replay": f"replay cancel {running}", "discard": f"/api/v1/discards/{running}/cancel"}
    assert ways[action] in said


@pytest.mark.parametrize(
    ("change", "state", "says"),
    [
        ("state = 'PAUSED'", "PAUSED", "the rest is paused"),
        ("state = 'CANCELLED'", "CANCELLED", "2 were not sent"),
        ("waits_for = 'endpoint'", "RUNNING", "the rest waits for a paused endpoint"),
    ],
)
def test_replay_command_returns_once_nothing_more_is_sent(
    fencepost, records, monkeypatch, change, state, says
):
    def meanwhile(_):
        records.conn.execute(f"UPDATE webhook_replays SET {change}")
        return True

    records.dead(records.subscription().id, 2)
    monkeypatch.setattr(operations.bulk, "has_worker", meanwhile)
    done = fencepost.run("dlq", "replay", "--yes")
    assert f"0 of 2 have arrived; {says}." in done.stderr
    assert f"{state}, 0 queued again, 0 skipped, 2 " in done.stdout


def test_replay_show_has_the_progress_the_subscriptions_and_the_causes(fencepost, records):
    arrived, failed, _ = records.dead(records.subscription("shop").id, 3)
    id_ = fencepost.json("dlq", "replay", "--yes")["id"]
    records.beat()
    records.requeue()
    records.send(arrived, 200)
    records.send(failed, 404)
    records.requeue()
    shown = fencepost.run("replay", "show", id_).stdout
    assert shown.startswith("1 of 3 has arrived, and 1 failed again")
    assert re.search(r"shop +1 +1 +1 +0 +0 +Sending", shown)
    assert re.search(r"404 +0 +1", shown)
    assert shown.splitlines()[0].removesuffix(".") in fencepost.run("replay", "list").stdout
    assert fencepost.json("replay", "show", id_)["failures"][0]["status"] == 404


def test_a_replay_is_listed_paused_resumed_and_cancelled(fencepost, records):
    records.dead(records.subscription().id, 2)
    id_ = fencepost.json("dlq", "replay", "--yes", "--reason", "repaired")["id"]
    row = fencepost.run("replay", "list").stdout.splitlines()[1].split()
    assert [*row[:4], row[8]] == [id_, "RUNNING", "2", "0", "repaired"]
    for verb, state in (("pause", "PAUSED"), ("resume", "RUNNING"), ("cancel", "CANCELLED")):
        assert f"{state}, 2 not sent" in fencepost.run("replay", verb, id_).stdout
        assert fencepost.json("replay", "list")["data"][0]["state"] == state
    assert "cancelled" in fencepost.run("replay", "resume", id_, status=1).stderr.lower()
    assert counts(records) == {"DLQ": 2}


@pytest.mark.slow
def test_list_shows_references_only_with_the_right_keys(fencepost, settings, db_url):
    with Receiver(400) as receiver, WorkerThread(Worker(settings(db_url))):
        fencepost.run("subscription", "add", "shop", receiver.url)
        fencepost.run("publish", "a", "--data", "{}", "--ref", "order:No.4711")
        eventually(lambda: "No.4711" in fencepost.run("dlq", "list").stdout)
    for command in ("dlq", "delivery"):
        (row,) = fencepost.json(command, "list", "--with-references")["data"]
        assert row["references"] == ["No.4711"]
    for keys in (None, Keyring.generate_key_setting()):
        listed = fencepost.run("dlq", "list", keys=keys).stdout
        assert ("shop" in listed, "REFERENCES" in listed) == (True, False)


def test_an_unknown_tenant_is_pointed_out(fencepost):
    assert "no tenant 'nosuch'" in fencepost.run("dlq", "list", "--tenant=nosuch").stderr


@pytest.mark.slow
def test_discarded_dead_letters_are_kept_but_not_listed(
    fencepost: Commands, records: Records
) -> None:
    records.dead(records.subscription("shop").id, 1200)
    records.dead(records.subscription("other").id, 1)
    done = fencepost.run("dlq", "discard", "--subscription", "shop", "--yes", "--reason", "old")
    assert done.stdout == "1200 discarded\n"
    assert counts(records) == {"DLQ": 1, "DLQ discarded": 1200}
    assert len(fencepost.json("dlq", "list")["data"]) == 1
    assert fencepost.json("dlq", "replay", "--dry-run")["matched"] == 1


def test_replay_and_discard_succeed_when_nothing_matches(fencepost: Commands) -> None:
    done = fencepost.run("dlq", "replay", "--yes")
    assert "0 dead letters match" in done.stderr
    assert done.stdout == "0 queued again\n"
    assert fencepost.run("dlq", "discard", "--yes").stdout == "0 discarded\n"


@pytest.mark.parametrize("action", ["replay", "discard"])
def test_bulk_action_without_a_terminal_needs_the_yes_flag(
    fencepost: Commands, records: Records, action: str
) -> None:
    records.dead(records.subscription().id, 1)
    refused = fencepost.run("dlq", action, status=2, one_line=False)
    assert "--yes" in refused.stderr
    assert counts(records) == {"DLQ": 1}
    assert records.value("SELECT count(*) FROM webhook_replays WHERE state <> 'CANCELLED'") == 0


@pytest.mark.slow
@pytest.mark.parametrize(("typed", "status"), [("3", 0), ("2", 1), ("yes", 1)])
def test_on_a_terminal_the_exact_count_must_be_typed(
    environ: Any, db_url: str, records: Records, typed: str, status: int
) -> None:
    records.dead(records.subscription().id, 3)
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "fencepost", "dlq", "discard"],
        stdin=theirs,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environ(db_url),
        start_new_session=True,
    )
    os.close(theirs)
    os.write(ours, f"{typed}\n".encode())
    _, stderr = process.communicate(timeout=60)
    os.close(ours)
    assert process.returncode == status
    assert b"Type 3 to discard 3" in stderr
    assert counts(records) == ({"DLQ discarded": 3} if status == 0 else {"DLQ": 3})
    assert (b"nothing was changed" in stderr) is (status == 1)


def test_list_shows_why_and_when_a_delivery_entered_the_dlq(
    fencepost: Commands, records: Records
) -> None:
    (found,) = records.dead(records.subscription().id, 1)
    plain = fencepost.run("dlq", "list").stdout
    assert plain.splitlines()[0].split()[-2:] == ["REASON", "ENTERED"]
    assert str(found) in plain
    assert "not_retryable" in plain
    assert fencepost.json("dlq", "list", "--to", "-1h")["data"] == []


@pytest.mark.slow
def test_replay_skips_dead_letters_that_arrive_after_the_draft(
    fencepost: Commands, records: Records
) -> None:
    shop = records.subscription("shop")
    records.dead(shop.id, 2)
    records.beat()
    running = threading.Thread(target=fencepost.run_quietly, args=("dlq", "replay", "--yes"))
    running.start()
    eventually(
        lambda: records.value("SELECT count(*) FROM webhook_replays WHERE state = 'RUNNING'")
    )
    records.dead(shop.id, 1)
    with connect(fencepost.db_url or "", role="worker") as conn:
        deliver_replayed(conn)
    running.join()
    assert counts(records) == {"DELIVERED": 2, "DLQ": 1}


def test_a_replay_mentions_waiting_retries_and_can_include_them(fencepost, records):
    old, dead, retried, fine = records.deliveries(records.subscription(tenant="acme").id, 4)
    (foreign,) = records.deliveries(records.subscription(tenant="globex").id)
    records.send(old, 404)
    factories.pass_time(records.conn, 7200)
    for id_, status in ((dead, 404), (retried, 503), (fine, 200), (foreign, 503)):
        records.send(id_, status)
    replay = ("dlq", "replay", "--tenant", "acme", "--dry-run")
    assert "add --with-retrying" in fencepost.run(*replay).stderr
    assert fencepost.json(*replay, "--with-retrying")["eligible"] == 3
    assert fencepost.json(*replay, "--with-retrying", "--from", "-1h")["eligible"] == 2


@pytest.mark.parametrize("action", ["replay", "discard"])
def test_a_bulk_action_for_a_mistyped_tenant_fails(fencepost, action):
    assert "no tenant" in fencepost.run("dlq", action, "--tenant=acmee", "--yes", status=1).stderr


@pytest.mark.parametrize("days_later", [0, 3])
def test_empty_period_is_named_with_one_that_selects_its_day(fencepost, records, days_later):
    sub = records.subscription()
    records.dead(sub.id, 4)
    day = records.value("SELECT (max(dead_at) AT TIME ZONE 'UTC')::date FROM webhook_deliveries")
    factories.pass_time(records.conn, days_later * 86400)
    for command in (
        ("dlq", "list"),
        ("delivery", "list"),
        ("stats",),
        ("subscription", "backfill", str(sub.id), "--dry-run"),
        ("dlq", "discard", "--dry-run", "--reason", "old"),
        ("dlq", "replay", "--dry-run", "--with-retrying"),
        ("dlq", "replay", "--dry-run"),
    ):
        assert "period is empty" in fencepost.run(*command, "--from=-1h", "--to=-1h").stderr
        said = fencepost.run(*command, "--from", str(day), "--to", str(day)).stderr
        (advice,) = re.findall(r"period is empty.* type ([^,\n]*)", said)
        advised = fencepost.run(*command, *advice.split(), "--json")
        assert "period is empty" not in advised.stderr
    assert json.loads(advised.stdout)["eligible"] == 4
    assert "period is empty" in fencepost.run("dlq", "list", "--from", "2999-01-01").stderr


@pytest.mark.slow
@pytest.mark.usefixtures("worker")
@pytest.mark.parametrize("command", ["dlq replay", "subscription backfill new --from -1h"])
def test_events_on_hold_are_not_reported_as_sent(fencepost, records, command):
    records.dead(records.subscription("shop").id, 3)
    records.subscription("new")
    fencepost.run("hold", "start", "--reason", "wrong totals")
    done = fencepost.run(*command.split(), "--yes")
    assert "0 of 3 have arrived; the rest waits for the end of a hold." in done.stderr
    assert "RUNNING" in done.stdout
    assert "all events is on hold" in done.stderr
