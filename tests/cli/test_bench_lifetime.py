"""``fencepost bench --part lifetime``: its costs, its database delay and its own database."""

import json
import time

import psycopg
import pytest

from fencepost.bench import database
from fencepost.bench.delay import delayed_url
from support.commands import Commands


@pytest.mark.slow
@pytest.mark.linux
def test_lifetime_part_reports_the_costs_of_each_stage(environ, tmp_path):
    path = tmp_path / "events.ndjson"
    path.write_text(json.dumps({"lines": list(range(1000))}))
    options = ("--tenants=2", "--deliveries=40", "--keys=sorted", "--database-delay=1")
    bench = Commands(environ, None)  # on a server of its own, whose WAL nothing else writes
    result = bench.run("bench", "--part=lifetime", f"--payloads={path}", *options, "--json")
    found = json.loads(result.stdout)["lifetime"]
    costs = found["costs"]
    assert 4900 < found["payload_bytes"] < 5000
    assert min(costs[name]["total"] for name in ("worker_cpu_ms", "wal_kb")) > 0
    assert "expiry" in costs["postgres_cpu_ms"], "so few events may take under one CPU tick"
    assert costs["disk_kb"]["fan-out"] > 1
    if int(found["postgresql"][:2]) >= 18:
        for stage in ("publishing", "fan-out", "sending", "expiry"):
            assert costs["wal_kb"][stage] > 0, stage


def test_database_delay_lengthens_a_round_trip(db_url):
    with delayed_url(db_url, 20) as url, psycopg.connect(url, autocommit=True) as conn:
        began = time.monotonic()
        assert conn.execute("SELECT %s::text", ["a" * 200_000]).fetchone() == ("a" * 200_000,)
        assert time.monotonic() - began >= 0.02


def test_a_pooler_that_leads_to_the_users_database_is_refused(environ, superuser_url, monkeypatch):
    connect = database.connect_without_role
    monkeypatch.setattr(database, "connect_without_role", lambda *_, **__: connect(superuser_url))
    monkeypatch.setattr(database, "_execute_sql", lambda *_: None)
    result = Commands(environ, superuser_url).run("bench", "--part=lifetime", status=2)
    assert "not to a pooler" in result.stderr


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ("--database-delay=2", "need --part lifetime"),
        ("--keys=sorted", "needs --part lifetime"),
        ("--part=lifetime --workers=2", "cannot run with"),
        ("--part=lifetime --seconds=9", "with --rate"),
        ("--part=lifetime --rate=inf", "finite"),
        ("--part=lifetime --payloads=/dev/null", "no payloads"),
    ],
)
def test_invalid_lifetime_options_are_usage_errors(environ, options, says):
    assert says in Commands(environ, None).run("bench", *options.split(), status=2).stderr
