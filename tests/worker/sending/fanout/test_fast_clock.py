"""What was done while the database's clock was fast costs no event once the clock is corrected."""

from contextlib import closing

import psycopg
import pytest

from fencepost.receiver import RefusedError, verify
from fencepost.store.health import alerts
from fencepost.store.sending.fanout import correct_future_times
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.factories import fan_out, pass_time
from support.receiver import Receiver
from support.workers import WorkerThread

FAST = 7200
ADD = ("subscription", "add", "shop", "{url}")
ACME = ("--tenant", "acme")
NEW_TYPES = ("subscription", "edit", "shop", "--event-type", "a.*")
EDITS = {
    "added": ([], (*ADD, *ACME)),
    "types changed": ([(*ADD, *ACME, "--event-type", "old.*")], (*NEW_TYPES, *ACME)),
    "types changed for every tenant": (
        [(*ADD, "--tenant", "*", "--event-type", "old.*")],
        (*NEW_TYPES, "--tenant", "*"),
    ),
    "turned on": (
        [(*ADD, *ACME), ("subscription", "turn-off", "shop", *ACME)],
        ("subscription", "resume", "shop", *ACME),
    ),
    "given to a tenant": ([ADD], ("subscription", "edit", "shop", "--set-tenant", "acme")),
}


@pytest.fixture
def db(records):
    return records.conn


@pytest.fixture
def commands(environ, db_url):
    return Commands(environ, db_url)


def publish(db):
    return str(db.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')").fetchone()[0])


def delivered(settings, db_url, receiver, count):
    with WorkerThread(Worker(settings(db_url))):
        return receiver.wait_for(count, timeout=20)


def run_upkeep(db_url):
    with closing(ReconnectingDbConnection(db_url, name="test")) as link, link.borrow() as conn:
        correct_future_times(conn)


@pytest.mark.slow
@pytest.mark.parametrize("is_reached", [False, True], ids=["right away", "when that time comes"])
@pytest.mark.parametrize("edit", EDITS)
def test_events_reach_an_endpoint_that_was_edited_under_a_fast_clock(
    db, db_url, commands, settings, monkeypatch, edit, is_reached
):
    before, under_fast_clock = EDITS[edit]
    with Receiver() as receiver:
        for command in (*before, None, under_fast_clock):
            if command is None:
                pass_time(db, FAST)
            else:
                commands.run(*(word.format(url=receiver.url) for word in command))
        pass_time(db, 0)
        ids = [publish(db) for _ in range(5)]
        if is_reached:
            run_upkeep(db_url)
            pass_time(db, FAST + 1)
        monkeypatch.setattr("fencepost.worker.schedule.correct_future_times", lambda _: None)
        delivered(settings, db_url, receiver, 5)
    assert sorted(got.header("webhook-id") for got in receiver.requests) == sorted(ids)
    commands.run("verify")


@pytest.mark.slow
@pytest.mark.parametrize("is_reached", [False, True], ids=["right away", "when that time comes"])
@pytest.mark.parametrize("since", ["-1h", "-3h"])
def test_discard_under_a_fast_clock_spares_later_events(
    db, db_url, commands, settings, monkeypatch, since, is_reached
):
    with Receiver() as receiver:
        commands.run("subscription", "add", "shop", receiver.url, *ACME)
        pass_time(db, FAST)
        with WorkerThread(Worker(settings(db_url))):
            discard = ("dlq", "discard", "--unsent", "--event-type=a.*", "--reason=wrong", "--yes")
            commands.run(*discard, f"--from={since}")
        pass_time(db, 0)
        id_ = publish(db)
        if is_reached:
            run_upkeep(db_url)
            pass_time(db, FAST + 60)
        monkeypatch.setattr("fencepost.worker.schedule.correct_future_times", lambda _: None)
        assert delivered(settings, db_url, receiver, 1)[0].header("webhook-id") == id_
    commands.run("subscription", "backfill", "shop", *ACME, "--from=-1d", "--dry-run")


@pytest.mark.slow
def test_event_that_commits_long_after_the_correction_arrives(db, db_url, commands, settings):
    with Receiver() as receiver, psycopg.connect(db_url) as application:
        publish(db)
        fan_out(db)
        pass_time(db, FAST)
        commands.run("subscription", "add", "shop", receiver.url, *ACME)
        pass_time(db, 0)
        id_ = publish(application)
        pass_time(db, 600)
        run_upkeep(db_url)
        application.commit()
        assert delivered(settings, db_url, receiver, 1)[0].header("webhook-id") == id_
    commands.run("verify")


@pytest.mark.slow
def test_later_edit_does_not_bring_back_the_types_from_before_a_fast_clock(
    db, db_url, commands, settings
):
    with Receiver() as receiver:
        commands.run("subscription", "add", "shop", receiver.url, *ACME, "--event-type=old.*")
        pass_time(db, FAST)
        commands.run(*NEW_TYPES, *ACME)
        pass_time(db, 0)
        run_upkeep(db_url)
        id_ = publish(db)
        commands.run(*NEW_TYPES, *ACME, "--event-type=b.*")
        assert delivered(settings, db_url, receiver, 1)[0].header("webhook-id") == id_


@pytest.mark.slow
@pytest.mark.parametrize("overlap", ["0", "24"])
def test_secret_that_was_ended_under_a_fast_clock_signs_nothing(
    db, db_url, commands, settings, overlap
):
    with Receiver() as receiver:
        old = commands.json("subscription", "add", "shop", receiver.url, *ACME)["secret"]
        pass_time(db, FAST)
        commands.run("subscription", "rotate-secret", "shop", *ACME, "--overlap-hours", overlap)
        commands.run("subscription", "revoke-secret", "shop", *ACME)
        pass_time(db, 0)
        publish(db)
        (got,) = delivered(settings, db_url, receiver, 1)
    with pytest.raises(RefusedError):
        verify(got.body, got.headers, old)


def test_alerts_are_evaluated_after_the_clock_is_set_back(db):
    pass_time(db, FAST)
    with db.transaction():
        alerts.open_and_close_alerts(db, [])
    assert not alerts.is_evaluation_due(db)
    pass_time(db, 0)
    assert alerts.is_evaluation_due(db)
