"""``fencepost up``, ``demo`` and ``worker`` as real programs that leave nothing behind."""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest
import requests

from fencepost.demo.customers import ENDPOINTS
from fencepost.local.postgres import EmbeddedServer
from fencepost.stats.figures import DAY, TimeWindow, round_down_to_period
from fencepost.stats.outcomes import Outcomes
from fencepost.store.access.identities import authenticate_token, create_token
from fencepost.store.statistics.outcomes import (
    read_outcome_series,
    read_outcomes,
    read_series_by_tenant,
)
from support.hosting import read_only_variables
from support.local import Command, processes_of, wait_until_nothing_runs
from support.outcomes import recount
from support.ports import free_port
from support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def home() -> Iterator[Path]:
    """A folder outside pytest's, whose permissions lock out a server that root starts."""
    folder = Path(tempfile.mkdtemp(prefix="fencepost-up-"))
    yield folder / "home"
    for pid in processes_of(folder):
        os.kill(pid, signal.SIGKILL)
    shutil.rmtree(folder)


@pytest.fixture
def environ_of_home(environ: Any, home: Path) -> dict[str, str]:
    """A new user's environment, with only the home folder and a free port set."""
    bare = environ(
        home=home,
        bind=f"127.0.0.1:{free_port()}",
        allow_networks=None,
        allow_http=None,
        keys=None,
        endpoint_keys=None,
        secret_key=None,
    )
    return dict(bare)


def get(url: str, path: str, token: str | None = None) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=20)
    connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
    answer = connection.getresponse()
    body = answer.read()
    connection.close()
    return answer.status, body


def staged_by_git(folder: Path) -> str:
    """Return what ``git add .`` would stage in a new repository."""
    return subprocess.check_output(
        ["sh", "-c", "git init --quiet && git add --dry-run ."], cwd=folder, text=True
    )


@pytest.mark.versions
def test_up_starts_all_processes_restarts_a_worker_and_stops_cleanly(
    environ_of_home: dict[str, str], home: Path
) -> None:
    up = Command(environ_of_home | {"PYTHONWARNINGS": "default::ResourceWarning"}, "up")
    url = up.says(r"Dashboard  (http://\S+)")[1]
    link = up.says(r"Log in     http://[^/]+(/login/\S+)")[1]
    token = up.says(r"API token  (fp_\S+)")[1]
    up.says("Ctrl-C stops everything")

    assert get(url, link)[0] == 200
    assert get(url, "/api/v1/deliveries")[0] == 401
    status, body = get(url, "/api/v1/deliveries", token)
    assert (status, json.loads(body)["data"]) == (200, [])
    examined = up.run("doctor")
    assert examined.returncode == 0, examined.stdout
    event_id = up.run("publish", "invoice.paid", "--data", "{}").stdout.strip()
    assert up.run("event", "show", event_id).returncode == 0

    running = processes_of(home)
    (worker,) = [pid for pid, command in running.items() if "-m fencepost.worker" in command]
    assert any("-m fencepost.dashboard" in command for command in running.values())
    os.kill(worker, signal.SIGKILL)
    up.says("worker was killed by SIGKILL; starting it again in 1 s")
    eventually(lambda: "1 alive" in up.run("doctor").stdout or "2 alive" in up.run("doctor").stdout)

    assert up.end() == 0
    wait_until_nothing_runs(home)
    assert "Traceback" not in up.output
    assert "ResourceWarning" not in up.output.partition("Ctrl-C stops everything")[0]
    assert staged_by_git(home.parent) == ""


def test_up_in_production_writes_no_file_and_prints_no_secret(environ, db_url, records, tmp_path):
    with records.conn.transaction():
        _, printed_earlier = create_token(records.conn, "up", role="admin", actor="test")
    settings = environ(db_url, bind=f"127.0.0.1:{free_port()}", environment="production")
    up = Command(settings | read_only_variables(tmp_path), "up")
    up.says("Ctrl-C stops everything")
    assert up.end() == 0
    assert not re.search("fp_|/login/", up.output)
    assert authenticate_token(records.conn, printed_earlier) is None


def test_killing_up_ends_all_its_processes(environ_of_home: dict[str, str], home: Path) -> None:
    up = Command(environ_of_home, "up", "--no-show-logs")
    up.says(
        r"\n\nDashboard .+\nLog in .+\nNew link .+ user link admin --base-url http\S+\n"
        r"API token .+\nDatabase .+\nLogs .+\nCtrl"
    )
    first_line = eventually((home / "logs" / "worker.log").read_text).splitlines()[0]
    assert first_line not in up.output
    assert processes_of(home)
    up.end(signal.SIGKILL)
    wait_until_nothing_runs(home)


def test_stopping_up_during_startup_leaves_no_process(
    environ_of_home: dict[str, str], home: Path
) -> None:
    up = Command(environ_of_home, "up")
    eventually(
        lambda: any("-m fencepost.worker" in command for command in processes_of(home).values())
    )
    assert up.end(signal.SIGINT) == 0
    wait_until_nothing_runs(home)


def test_port_in_use_is_reported_before_anything_starts(
    environ_of_home: dict[str, str], home: Path
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        environ_of_home["FENCEPOST_BIND"] = f"127.0.0.1:{taken.getsockname()[1]}"
        up = Command(environ_of_home, "up")
        assert up.wait() == 1
    up.says("FENCEPOST_BIND=127.0.0.1:8081")
    assert not home.exists()


@pytest.mark.parametrize("logs", ["--show-logs", "--no-show-logs"])
def test_up_exits_when_its_worker_cannot_start(
    environ_of_home: dict[str, str], home: Path, logs: str
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        environ_of_home["FENCEPOST_WORKER_BIND"] = f"127.0.0.1:{taken.getsockname()[1]}"
        up = Command(environ_of_home, "up", logs)
        assert up.wait() == 1
    assert "FENCEPOST_WORKER_BIND" in up.output
    assert "fencepost: worker ended with status 2" in up.output
    wait_until_nothing_runs(home)


def check_the_demos_figures(demo: Command, conn: psycopg.Connection[Any]) -> None:
    figures = json.loads(demo.run("stats", "--from", "-2d", "--json").stdout)
    assert figures["states"]["DELIVERED"] > 5_000
    conn.execute("SET search_path = webhooks")
    today = round_down_to_period(datetime.now(UTC), DAY)

    def days(since, until):
        return TimeWindow(today - since * DAY, today - until * DAY)

    kept = days(1, 0.125)
    within = "created_at >= %s AND created_at < %s"
    assert read_outcomes(conn, kept) == recount(conn, within, kept.since, kept.until)
    daily = read_outcome_series(conn, [days(n + 1, n) for n in range(139, 0, -1)])
    assert all(1_000 < each.deliveries < 4_000 for each in daily), "no day is lost or doubled"
    assert read_outcomes(conn, days(140, 1)) == sum(daily, Outcomes()), "months agree with days"
    assert read_outcomes(conn, days(400, 155)).deliveries == 0
    weeks = read_series_by_tenant(conn, [days(13, 6), days(6, -1)], ["globex", "1019"])
    assert all(now.success_rate < before.success_rate - 0.01 for before, now in weeks.values())
    assert recount(conn, "event_type = 'fencepost.app.endpoint.added'").arrived == len(ENDPOINTS)


def test_demo_shows_a_retry_a_fenced_write_an_outage_and_a_replay(
    environ_of_home: dict[str, str], home: Path
) -> None:
    demo = Command(environ_of_home, "demo")
    receivers = demo.says(r"repair it at (\S+)")[1]
    demo.environ = demo.environ | {"FENCEPOST_HOME": str(home / "demo")}

    def paste(command):  # into another shell, which has none of the demo's settings
        shell = {"PATH": os.environ["PATH"]}
        return subprocess.check_output(["sh", "-c", command], env=shell, text=True)

    portals = [demo.says(rf"Portal +(\S+)  \(as {each};")[1] for each in ("acme", "globex")]
    for link in (*portals, paste(demo.says(r"New link +(.+)\n")[1]).strip()):
        assert requests.get(link, timeout=20).status_code == 200
    retried = paste(demo.says(r"then arrived:\n.+\n  (.+)\n")[1])
    assert all(f"] {state}" in retried for state in ("FAILED", "RETRIED", "DELIVERED"))
    fenced = paste(demo.says(r"was fenced:\n.+\n  (.+)\n")[1])
    assert all(word in fenced for word in ("LEASE_EXPIRED", "DELIVERED", "FENCED"))
    assert "generated" not in fenced

    demo.says(r"Its incident:\n.+/incidents/")
    demo.says("is up again")
    with EmbeddedServer(home / "demo") as server, psycopg.connect(server.superuser_url()) as conn:
        conn.execute(  # skips the minute until the next probe
            "UPDATE webhooks.webhook_incidents SET probed_at = down_since + interval '1 ms'"
            " WHERE probed_at IS NOT NULL"
        )
    waited = paste(demo.says(r"like this one:\n.+\n  (.+)\n")[1])
    assert "] DELIVERED" in waited
    assert "] FAILED" not in waited, "it was published during the outage, and got no request then"
    demo.run("verify").check_returncode()
    with EmbeddedServer(home / "demo") as server, psycopg.connect(server.superuser_url()) as conn:
        check_the_demos_figures(demo, conn)

    repaired = requests.post(f"{receivers}/repair", timeout=20, allow_redirects=False)
    assert "/incidents/latest?sub=" in repaired.headers["Location"]
    listed = json.loads(demo.run("incident", "list", "--json").stdout)["data"]
    assert "globex" in {each["tenant"] for each in listed}
    dead = json.loads(demo.run("dlq", "list", "--limit", "200", "--json").stdout)["data"]
    assert len({each["subscription_id"] for each in dead}) >= 2, "the dead letters of both outages"
    replay = json.loads(demo.run("dlq", "replay", "--yes", "--json").stdout)
    assert (replay["state"], replay["failed"]) == ("DONE", 0)
    assert replay["requeued"] > 50

    own = ("own", f"{receivers}/", "--tenant", "globex")
    networks = ("FENCEPOST_ALLOW_NETWORKS", "FENCEPOST_TENANT_ALLOW_NETWORKS")
    demo.environ = demo.environ | dict.fromkeys(networks, "127.0.0.0/8")
    demo.run("subscription", "add", *own).check_returncode()
    demo.run("subscription", "add", "plain", f"{receivers}/").check_returncode()
    assert demo.end(signal.SIGINT) == 0
    told = re.search(r"Published \d+ events; deliveries: .*DELIVERED.*", demo.output)
    assert told is not None
    assert not re.search("LEASED|ATTEMPTED", told[0]), "it was counted before the worker was done"
    assert len(re.findall(r"endpoints: [1-9]\d* of its own, 0 of others", demo.output)) == 2
    wait_until_nothing_runs(home)
    assert staged_by_git(home.parent) == ""
    again = Command(environ_of_home, "demo", "--seconds", "1")
    again.says(f"is up; break it at {receivers}\n")
    again.says(re.search(r"Embedded +\S+", demo.output)[0])
    assert again.wait() == 1, "a second is too short, and the history does not count"
    names = json.loads(demo.run("subscription", "list", "--json").stdout)["data"]
    assert len(names) == len(ENDPOINTS) + 2, "the second run takes the subscriptions over"
    demo.run("verify").check_returncode()


def test_a_frozen_worker_ends_with_a_demo_that_is_killed(
    environ_of_home: dict[str, str], home: Path
) -> None:
    demo = Command(environ_of_home, "demo")
    demo.says("is frozen")
    demo.end(signal.SIGKILL)
    wait_until_nothing_runs(home)


def test_up_has_nothing_of_a_demo_in_the_same_folder(environ_of_home: dict[str, str]) -> None:
    demo = Command(environ_of_home, "demo")
    demo.says("Ctrl-C stops everything")
    assert demo.end() == 0
    up = Command(environ_of_home, "up")
    up.says("Ctrl-C stops everything")
    assert json.loads(up.run("subscription", "list", "--json").stdout)["data"] == []
    assert up.end() == 0


def test_demo_refuses_a_database_of_yours_although_it_is_empty(environ: Any, db_url: str) -> None:
    settings = environ(db_url, bind=f"127.0.0.1:{free_port()}")
    demo = Command(settings, "demo")
    assert demo.wait() == 2
    demo.says("FENCEPOST_DATABASE_URL")
    with psycopg.connect(db_url) as conn:
        assert conn.execute("SELECT FROM webhook_subscriptions").fetchall() == []


def test_several_workers_work_and_stop_together(environ: Any, db_url: str) -> None:
    settings = environ(db_url)
    workers = Command(settings, "worker", "--processes", "2", "--name", "twin")

    def states() -> list[str]:
        with psycopg.connect(db_url) as conn:
            conn.execute("SET ROLE fencepost_dashboard")
            rows = conn.execute("SELECT state FROM webhook_workers WHERE worker_id LIKE 'twin-%'")
            return [row[0] for row in rows]

    eventually(lambda: states() == ["running", "running"])
    assert workers.end() == 0
    assert states() == ["stopped", "stopped"]


def test_single_worker_runs_in_the_commands_own_process(environ: Any, db_url: str) -> None:
    worker = Command(environ(db_url), "worker")
    cmdline = Path(f"/proc/{worker.process.pid}/cmdline")
    eventually(lambda: b"-m\0fencepost.worker" in cmdline.read_bytes())
    worker.says("worker.started")
    assert worker.end() == 0


def test_unknown_transport_is_a_usage_error(environ: Any, db_url: str) -> None:
    worker = Command(environ(db_url), "worker", "--transport", "pigeon")
    assert worker.wait() == 2
    worker.says("--transport")
