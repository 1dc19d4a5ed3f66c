"""Short runs of ``fencepost bench``, with real processes, report every documented figure."""

import json
import ssl

import psycopg
import pytest

from support.commands import Commands, Environ

pytestmark = pytest.mark.slow


@pytest.fixture
def bench(environ: Environ) -> Commands:
    """Commands without a database URL, so the benchmark starts its own server."""
    return Commands(environ, None)


def test_short_run_reports_all_figures_and_breaks_no_invariant(bench: Commands) -> None:
    result = bench.run(
        "bench", "--deliveries", "200", "--seconds", "0.5", "--failing", "0.1", "--json"
    )
    found = json.loads(result.stdout)
    for name in (
        "deliveries_per_second", "published_to_delivered_per_second", "postgres_cpu_us",
        "worker_cpu_us", "worker_rss_mb", "receiver_per_second",
    ):  # fmt: skip
        assert found[name] > 0, name
    waits = found["queue_wait_ms"]
    assert 0 < waits["p50"] <= waits["p95"] <= waits["p99"]
    assert found["memory_mb"].keys() == {str(share) for share in range(10, 101, 10)}
    assert found["invariants"] == {}
    assert found["receiver_cpu_us"] >= 0, "so few requests may take under one CPU tick"
    assert found["server"]["fsync"] == "on"
    assert found["parameters"]["deliveries"] == 200
    told = [line.split()[1] for line in found["timeline"]]
    assert told == ["RECEIVED", "ENCRYPTED", "LEASED", "ATTEMPTED", "DELIVERED"]
    assert not any("resumed" in line for line in found["timeline"])
    assert "Draining: 180 of 180" in result.stderr
    assert "requests/s when alone" in result.stderr


def test_bench_uses_a_temporary_database_on_a_configured_server(
    environ: Environ, superuser_url: str
) -> None:
    fencepost = Commands(environ, superuser_url)
    result = fencepost.run("bench", "--deliveries", "20", "--seconds", "0.5", "--json")
    assert json.loads(result.stdout)["invariants"] == {}
    with psycopg.connect(superuser_url) as conn:
        left = "SELECT datname FROM pg_database WHERE datname LIKE 'fencepost_bench_%'"
        assert conn.execute(left).fetchall() == []
        assert conn.execute("SELECT count(*) FROM webhook_events").fetchone() == (0,)


def test_part_option_runs_only_the_chosen_part(bench: Commands) -> None:
    options = ("--subscriptions", "3", "--hanging", "0.5", "--backlog", "100", "--sleeping")
    steady = ("--part", "steady", "--rate", "100", "--seconds", "0.5")
    result = bench.run("bench", *steady, *options, "--json", deadline_seconds=2, connect_seconds=1)
    found = json.loads(result.stdout)
    assert found["deliveries_per_second"] is None
    assert found["published_to_delivered_per_second"] is None
    assert found["steady_rate"] == 100
    assert found["queue_wait_ms"]["p99"] > 0
    assert found["invariants"] == {}


def test_one_endpoint_and_the_http_parts_have_their_figures(bench: Commands) -> None:
    names = ("one-endpoint", "latency", "http", "unsubscribed")
    options = ("--deliveries=20", "--seconds=0.2", "--rate=50", "--connections=2", "--for-tenant")
    result = bench.run("bench", *(f"--part={name}" for name in names), *options, "--json")
    found = json.loads(result.stdout)
    parts = found["parts"]
    assert found["invariants"] == {}
    assert tuple(parts) == names
    assert all(part["per_second"] > 0 for part in parts.values())
    assert parts["latency"]["events"] == 10
    assert 0 < parts["latency"]["latency_ms"]["p50"] <= parts["latency"]["latency_ms"]["p99"]
    assert 0 < parts["http"]["pss_mb"] < parts["http"]["rss_mb"]
    assert parts["http"]["cpu_seconds_per_1000"].keys() >= {"workers", "API", "receiver", "caller"}


@pytest.mark.release
def test_the_parts_with_customers_have_their_figures(bench: Commands) -> None:
    names = ("https", "long-tail", "tenants", "tenants-latency")
    options = ("--tenants=3", "--seconds=0.6", "--rate=100", "--connections=2")
    result = bench.run("bench", *(f"--part={name}" for name in names), *options, "--json")
    found = json.loads(result.stdout)
    parts = found["parts"]
    assert (found["invariants"], tuple(parts)) == ({}, names)
    for part in parts.values():
        assert min(part["per_second"], part["worker_mb"], part["latency_ms"]["p50"]) > 0
        assert part["cpu_seconds_per_1000"].keys() >= {"workers", "API", "receiver", "caller"}
    assert parts["long-tail"]["events"] == 60
    assert parts["long-tail"]["connections_per_1000"] > 0


@pytest.mark.release
def test_the_parts_with_limits_publishing_and_bulk_interfaces_have_their_figures(bench):
    names = ("ordered", "limited", "http-20", "publish", "bulk")
    options = ("--tenants=3", "--seconds=0.3", "--deliveries=300", "--connections=2")
    result = bench.run("bench", *(f"--part={name}" for name in names), *options, "--json")
    found = json.loads(result.stdout)
    assert found["invariants"] == {}
    assert found["cpu_multiples"].keys() == {"ordered", "limited", "http-20"}
    assert max(found["publish"].values()) > 0
    assert found["bulk"]["exporting 300 deliveries, seconds"] > 0


@pytest.mark.release
def test_the_ceilings_part_measures_each_serial_step(bench):
    result = bench.run("bench", "--part=ceilings", "--tenants=3", "--deliveries=500", "--json")
    found = json.loads(result.stdout)["ceilings"]
    assert len(found) == 6
    for step, ceiling in found.items():
        assert ceiling["per_second"] == pytest.approx(1e6 / ceiling["cpu_us"]), step


@pytest.mark.release
def test_the_relay_part_has_its_figures(bench):
    options = ("--tenants=3", "--seconds=0.3", "--deliveries=30")
    found = json.loads(bench.run("bench", "--part=relay", *options, "--json").stdout)
    assert (found["invariants"], len(found["parts"])) == ({}, 4)
    relay = found["relay"]
    assert relay["producers"]["per_second"].keys() == {"outbox", "insert", "python"}
    assert 0.5 < relay["wal_kb"] < 3
    assert len(relay["idle_sessions"]) == 1
    assert len(relay["backlog"]["per_second"]) == 4
    assert relay["backlog"]["quiet_ms"] > 0
    assert relay["many_sources"]["sources"] == 30
    assert 0 < relay["many_sources"]["connections"] <= 12


@pytest.mark.release
def test_the_transaction_and_overload_parts_have_their_figures(bench, monkeypatch):
    monkeypatch.setattr("fencepost.cli.bench.AGED_DATABASE_EVENT_COUNT", 100)
    parts = ("--part=transaction", "--aged", "--part=overload")
    options = ("--tenants=3", "--seconds=0.3", "--deliveries=30")
    found = json.loads(bench.run("bench", *parts, *options, "--json").stdout)
    assert (found["invariants"], found["parameters"]["aged"]) == ({}, 100)
    assert found["versions"]["openssl"] in ssl.OPENSSL_VERSION
    assert len(found["parts"]) == 4
    for part in found["parts"].values():
        assert min(part["per_second"], part["latency_ms"]["p50"]) > 0
        assert part["wal_kb"] > 2
    assert found["parts"]["transaction-sql-latency"]["events"] == 31
    assert found["producers"]["per_second"].keys() == {"outbox", "sql", "python"}
    assert min(found["overload"].values()) > 0


@pytest.mark.parametrize("scenario", ["dead", "not-found"])
def test_the_outage_part_follows_a_dead_endpoint_for_three_days(bench, scenario):
    options = (f"--scenario={scenario}", "--deliveries=200", "--step=3600")
    found = json.loads(bench.run("bench", "--part=outage", *options, "--json").stdout)
    dead = found["outage"][scenario]
    assert 1 <= dead["fewest_requests"] < dead["requests_per_event"] < 3
    assert 72 <= dead["shortest_hours"] < 75
    assert dead["wal_mb"] > 0


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (("--sleeping",), "needs --backlog"),
        (("--part", "steady"), "needs --rate"),
        (("--failing", "0.5", "--hanging", "0.5"), "more than 0.9"),
        (("--part", "steady", "--part", "http"), "needs --rate"),
        (("--part", "http", "--hanging", "0.5"), "cannot run with"),
        (("--part", "outage", "--part", "http"), "cannot run with"),
        (("--scenario", "dead"), "need --part outage"),
        (("--aged",), "needs --part transaction"),
        (("--for-tenant",), "needs --part"),
        (("--tenants", "5"), "needs one of the parts"),
        (("--transport", "pigeon"), "pigeon"),
    ],
)
def test_invalid_option_combinations_are_usage_errors(
    bench: Commands, options: tuple[str, ...], says: str
) -> None:
    assert says in bench.run("bench", *options, status=2).stderr
