"""A fleet of an earlier release is migrated one node at a time, with its work unfinished."""

import signal
import subprocess
import sys

import pytest

from fencepost.local.postgres import POSTGRES_DATA_FOLDER
from fencepost.store.schema import migrate
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.fleet import Servers, new_server
from support.programs import PREVIOUS, Program, migrate_as, of_release
from support.receiver import Receiver, in_turn
from support.waiting import eventually
from support.workers import WorkerThread

LIMITS = "SELECT name, max_in_flight FROM webhook_subscriptions"


@pytest.fixture
def old_fleet(release, node_template, environ, endpoint_keyring, keyring, tmp_path):
    home = node_template.parents[1] / release
    home.mkdir(mode=0o711)
    with new_server(home) as server:
        migrate_as(of_release(release, environ(server.url())), tmp_path / "migrate.log")
    with Servers(home / POSTGRES_DATA_FOLDER, (endpoint_keyring, keyring)) as servers:
        servers.start("a"), servers.start("b")
        servers.joined.append("b")
        yield servers


@pytest.mark.parametrize(
    ("release", "stored_limits", "stored_state"),
    [
        ("0.3.0", {"free": 0, "two": -2}, "PAUSED"),
        ("0.4.0", {"free": None, "two": 2}, "RUNNING"),
        (PREVIOUS, {"free": None, "two": 2}, "RUNNING"),
    ],
)
def test_limits_and_a_running_replay_survive_a_rolling_upgrade(
    release, stored_limits, stored_state, old_fleet, environ, settings, tmp_path
):
    def run_old(*args, url=None):
        command = [sys.executable, "-P", "-m", "fencepost", *args]
        return subprocess.check_output(command, env=of_release(release, environ(url or a.url)))

    a, b = old_fleet
    run_old("node", "join", "b", b.superuser_url, "--owner-name=a", url=a.superuser_url)
    run_old("tenant", "create", "acme", "--node=b")
    with Receiver(404) as receiver:
        add = ("subscription", "add", "--tenant=acme")
        run_old(*add, "free", receiver.url)
        run_old(*add, "two", receiver.url, "--max-in-flight=2", "--event-type=none")
        old_fleet.catch_up()
        for _ in range(3):
            b.publish(tenant="acme")
        with Program(of_release(release, environ(b.url)), tmp_path / "old.log", name="old") as old:
            eventually(lambda: b.value("SELECT count(dead_at) FROM webhook_deliveries") == 3)
            old.send(signal.SIGTERM)
            assert old.wait() == 0
        receiver.script = in_turn(200)
        run_old("dlq", "replay", "--tenant=acme", "--yes")
        assert dict(b.rows(LIMITS)) == stored_limits
        assert b.value("SELECT state FROM webhook_replays") == stored_state

        migrate(b.url)
        run_old(*add, "three", receiver.url, "--max-in-flight=3", "--event-type=none")
        old_fleet.catch_up()
        limits = {"free": None, "two": 2, "three": 3}
        assert dict(b.rows(LIMITS)) == limits, "although an owner of 0.3.0 negates them"
        assert b.rows("SELECT state, filter -> 'tenant' FROM webhook_replays") == [
            ("RUNNING", ["acme"])
        ]

        today = Commands(environ, a.url)
        today.run("migrate", "--all-nodes")
        old_fleet.catch_up()
        assert dict(a.rows(LIMITS)) == dict(b.rows(LIMITS)) == limits
        run_old("publish", "a.b", "--data={}", "--tenant=acme", url=b.url)
        with WorkerThread(Worker(settings(b.url))):
            receiver.wait_for(7)
            eventually(lambda: b.value("SELECT state FROM webhook_replays") == "DONE")
    today.run("verify", "--all")
