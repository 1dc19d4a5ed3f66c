"""Compare this code with another release: runs in turns on one server, with medians and ratios.

python benchmarks/compare.py --baseline OTHER_VENV/bin/python

The other environment needs ``fencepost[server]`` on the same Python build. Each release
migrates and verifies databases of its own. A ratio is the median of those of runs that followed
each other, since a shared machine's speed can double within minutes. Linux only.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fencepost.bench import lifetime, outage
from fencepost.bench.api import run_api_benchmarks
from fencepost.bench.bulk import measure_bulk_interfaces
from fencepost.bench.database import preallocate_wal, run_fencepost_command, temporary_database
from fencepost.bench.limits import run_limit_benchmarks
from fencepost.bench.machine import describe_machine
from fencepost.bench.overload import measure_overload
from fencepost.bench.payloads import read_payloads
from fencepost.bench.plan import (
    AGED_DATABASE_EVENT_COUNT,
    API_BENCHMARKS,
    LIMIT_BENCHMARKS,
    TENANT_TRAFFIC_BENCHMARKS,
    BenchmarkName,
    BenchmarkPlan,
)
from fencepost.bench.publishing import measure_publishing
from fencepost.bench.receivers import running_receivers
from fencepost.bench.relay import run_relay_benchmark
from fencepost.bench.results import PublishBenchmarkResults, cpu_multiples
from fencepost.bench.stages import STAGES
from fencepost.bench.traffic import run_tenant_traffic_benchmarks
from fencepost.bench.transaction import measure_transactional_publish
from fencepost.errors import FencepostError
from fencepost.local.postgres import EmbeddedServer

DRAINS = {
    "drain": ("--transport=native",),
    "one-endpoint": ("--transport=native", "--subscriptions=1"),
}
LABELLED_PARTS = ("publish", "bulk")  # whose figures are named by their labels
PARTS = (
    "transaction",
    "overload",
    *TENANT_TRAFFIC_BENCHMARKS,
    *DRAINS,
    "limits",
    "published",
    "steady",
    *API_BENCHMARKS,
    *LABELLED_PARTS,
)
OUTAGES = {f"outage-{scenario}": scenario for scenario in outage.FIGURE_LABELS}  # only on request
ROWS = (
    *(
        (part, name, f"{scenario.capitalize()}: {label}")
        for part, scenario in OUTAGES.items()
        for name, label in outage.FIGURE_LABELS[scenario].items()
    ),
    ("lifetime", "rate", "Committed and delivered while as many expire, per s"),
    ("lifetime", "backlog", "Expired from a backlog, per s"),
    *(
        ("lifetime", f"{name} {stage}", f"Per event, {stage}: {label}")
        for name, label in lifetime.COST_LABELS.items()
        for stage in (*STAGES, "total")
    ),
    ("transaction", "outbox", "No worker, commits/s with a plain outbox table"),
    ("transaction", "sql share", "… by SQL, as a share of that"),
    ("transaction", "python share", "… by publish(), as a share of that"),
    ("transaction", "sql ms", "What SQL adds to a transaction, ms"),
    ("transaction", "python ms", "What publish() adds to a transaction, ms"),
    *(
        ("transaction", f"{way}{name}", label.format(by=by))
        for way, by in (("sql", "SQL"), ("python", "publish()"))
        for name, label in (
            (" rate", "By {by}, committed and delivered, per s"),
            (" wal_kb", "… WAL per event, kB"),
            ("-latency p50", "… at 100/s, from commit to request, p50 ms"),
            ("-latency p99", "… p99 ms"),
            ("-latency PostgreSQL", "… PostgreSQL's CPU per event, ms"),
            ("-latency wal_kb", "… WAL per event, kB"),
        )
    ),
    ("relay", "insert rate", "Relayed from INSERT, committed and delivered, per s"),
    ("relay", "python rate", "… from publish(), per s"),
    ("relay", "insert-latency p50", "… at 100/s, from commit to request, p50 ms"),
    ("relay", "insert-latency cpu", "… CPU seconds per 1,000"),
    ("relay", "wal_kb", "… the source's WAL per event, kB"),
    ("relay", "backlog", "A source's backlog, rows/s"),
    ("relay", "quiet_ms", "… another tenant's longest wait, ms"),
    ("relay", "kept", "Kept rows read after a restart"),
    ("relay", "connections", "A worker's connections with 20 sources"),
    ("overload", "best", "HTTPS, best sustained deliveries/s"),
    ("overload", "twice", "… offered twice that"),
    ("overload", "backlog", "… from a backlog, by a new worker"),
    ("https", "rate", "HTTPS, answers after 100 ms, published and delivered, per s"),
    ("https", "p50", "… from the call to the receiver, p50 ms"),
    ("https", "cpu", "… CPU seconds per 1,000"),
    ("https", "connections", "… new connections per 1,000"),
    ("https", "worker_mb", "… memory of a worker, MB"),
    ("tenants", "rate", "The same tenants, plain HTTP, instant answers, per s"),
    ("tenants-latency", "p50", "The same at 100 events/s, call to receiver, p50 ms"),
    ("tenants-latency", "p99", "… p99 ms"),
    ("tenants-latency", "cpu", "… CPU seconds per 1,000"),
    ("long-tail", "cpu", "Long tail at 200 events/s, CPU seconds per 1,000"),
    ("long-tail", "p99", "… from the call to the receiver, p99 ms"),
    ("long-tail", "connections", "… new connections per 1,000"),
    ("long-tail", "worker_mb", "… memory of a worker, MB"),
    ("drain", "rate", "Backlog to 100 endpoints, deliveries/s"),
    ("one-endpoint", "rate", "Backlog to one endpoint, deliveries/s"),
    ("limits", "unlimited cpu", "One subscription's backlog, CPU per delivery, ms"),
    *(
        ("limits", f"{part} {name}", label)
        for part, how in (("ordered", "In order"), ("limited", "With four open requests"))
        for name, label in (
            ("rate", f"{how}, deliveries/s"),
            ("cpu", "… CPU per delivery, ms"),
            ("multiple", "… as a multiple of the CPU without a limit"),
        )
    ),
    ("published", "rate", "Published in batches and delivered, per s"),
    ("steady", "p50", "Wait for a worker at {rate:g} events/s, p50 ms"),
    ("steady", "p99", "Wait for a worker at {rate:g} events/s, p99 ms"),
    ("http", "rate", "One event per HTTP call, published and delivered, per s"),
    ("http-20", "rate", "… under a limit of 20 connections, per s"),
    ("http-20", "cpu", "… CPU seconds per 1,000"),
    ("http-20", "multiple", "… as a multiple of the CPU under a limit of 100"),
    ("unsubscribed", "rate", "One event per HTTP call, no subscriber, per s"),
    ("latency", "p50", "HTTP call to receiver at {rate:g} events/s, p50 ms"),
    ("latency", "p99", "HTTP call to receiver at {rate:g} events/s, p99 ms"),
    ("drain", "cpu", "CPU seconds per 1,000 deliveries, 100 endpoints"),
    ("one-endpoint", "cpu", "CPU seconds per 1,000 deliveries, one endpoint"),
    ("http", "cpu", "CPU seconds per 1,000 deliveries, one event per HTTP call"),
    ("http", "rss", "Memory of workers and API, sum of RSS, MB"),
    ("http", "pss", "Memory of workers and API, PSS, MB"),
)

Figures = dict[str, float]


def log(text: str) -> None:
    """Report progress on stderr."""
    print(text, file=sys.stderr)


def bench(python: str, args: argparse.Namespace, *options: str) -> dict[str, Any]:
    """Run the release's own ``fencepost bench``, which verifies the data."""
    common = ("--json", f"--workers={args.workers}", f"--deliveries={args.deliveries}")
    found: dict[str, Any] = json.loads(
        run_fencepost_command(python, os.environ, "bench", *common, *options)
    )
    if found["receiver_is_limit"]:
        log("the receiver is the bottleneck")
    return found


def drain(python: str, part: str, args: argparse.Namespace) -> Figures:
    """Drain a backlog."""
    found = bench(python, args, "--part=drain", *DRAINS[part])
    if args.deliveries < 1.5 * found["deliveries_per_second"]:
        log(f"{part}: so short that CPU time may include start-up; raise --deliveries")
    cpu = {name: found[f"{name}_cpu_us"] / 1000 for name in ("worker", "postgres", "receiver")}
    return {"rate": found["deliveries_per_second"], "cpu": sum(cpu.values()), **cpu}


def publish_by_http(python: str, part: BenchmarkName, args: argparse.Namespace) -> Figures:
    """Publish through the release's HTTP API, and verify the data."""
    plan = BenchmarkPlan(
        parts=(part,),
        workers=args.workers,
        seconds=args.seconds,
        rate=None if part in TENANT_TRAFFIC_BENCHMARKS else args.rate,
        connections=args.connections,
    )
    with (
        temporary_database(plan, say=log, python=python) as db,
        running_receivers(plan, db.folder) as receivers,
    ):
        runs = run_api_benchmarks(db, plan, receivers) | run_tenant_traffic_benchmarks(db, plan)
        db.run_fencepost_cli("verify", "--all")
    multiple = cpu_multiples(runs).get(part)
    return figures_of(runs[part]) | ({"multiple": multiple} if multiple else {})


def run_on_receivers(part: str, python: str, args: argparse.Namespace) -> Figures:
    """Run ``limits``, ``publish`` or ``bulk``, and verify the data."""
    plan = BenchmarkPlan(
        parts=LIMIT_BENCHMARKS,
        workers=args.workers,
        seconds=args.seconds,
        deliveries=args.deliveries,
    )
    with (
        temporary_database(plan, say=log, python=python) as db,
        running_receivers(plan, db.folder) as receivers,
    ):
        if part == "limits":
            found = figures_of_runs(run_limit_benchmarks(db, plan, receivers), "")
        elif part == "bulk":
            found = measure_bulk_interfaces(db, plan, receivers)
        else:
            found = measure_publishing(db, plan)
        db.run_fencepost_cli("verify", "--all")
    return found


def publish_in_transactions(python: str, args: argparse.Namespace) -> Figures:
    """Publish in an application's transactions, and verify the data."""
    plan = BenchmarkPlan(
        workers=args.workers,
        seconds=args.seconds,
        aged=AGED_DATABASE_EVENT_COUNT * args.aged,
        keys=args.keys,
    )
    with temporary_database(plan, say=log, python=python) as db:
        runs, producers = measure_transactional_publish(db, plan)
        db.run_fencepost_cli("verify", "--since=-12h")
    found = {"outbox": producers.per_second["outbox"]}
    for way, added_ms in producers.added_ms.items():
        found[f"{way} share"] = producers.per_second[way] / found["outbox"]
        found[f"{way} ms"] = added_ms
    return found | figures_of_runs(runs, "transaction-")


def run_lifetime(python: str, args: argparse.Namespace) -> Figures:
    """Publish, deliver and expire, with one worker."""
    plan = BenchmarkPlan(
        deliveries=args.deliveries,
        aged=AGED_DATABASE_EVENT_COUNT * args.aged,
        keys=args.keys,
        database_delay=args.database_delay,
    )
    payloads = read_payloads(args.payloads) if args.payloads else []
    found = lifetime.measure_lifetime(plan, payloads, say=log, python=python)
    return {"rate": found.per_second, "backlog": found.backlog_expired_per_second} | {
        f"{name} {stage}": cost
        for name, costs in found.costs.items()
        for stage, cost in costs.items()
    }


def relay(python: str, args: argparse.Namespace) -> Figures:
    """Publish through a source, and verify the data."""
    plan = BenchmarkPlan(workers=args.workers, seconds=args.seconds, deliveries=args.deliveries)
    with temporary_database(plan, say=log, python=python) as db:
        runs, relayed = run_relay_benchmark(db, plan)
        db.run_fencepost_cli("verify", "--all")
    return figures_of_runs(runs, "relay-") | {
        "wal_kb": relayed.wal_kb,
        "backlog": statistics.harmonic_mean(relayed.backlog.per_second),
        "quiet_ms": relayed.backlog.quiet_ms,
        "kept": relayed.kept_rows_read,
        "connections": relayed.many_sources.connections,
    }


def overload(python: str, args: argparse.Namespace) -> Figures:
    """Offer more than the workers can send, and verify the data."""
    plan = BenchmarkPlan(workers=args.workers, seconds=args.seconds, deliveries=args.deliveries)
    with temporary_database(plan, say=log, python=python) as db:
        found = measure_overload(db, plan)
        db.run_fencepost_cli("verify", "--all")
    return {
        "best": found.best_sustained,
        "twice": found.offered_twice,
        "backlog": found.from_backlog,
    }


def figures_of_runs(runs: Mapping[str, PublishBenchmarkResults], prefix: str) -> Figures:
    """Flatten the results of a part's runs, whose names begin with ``prefix``."""
    return {
        f"{run.removeprefix(prefix)} {name}": value
        for run, results in runs.items()
        for name, value in figures_of(results).items()
    } | {f"{run} multiple": multiple for run, multiple in cpu_multiples(runs).items()}


def figures_of(results: PublishBenchmarkResults) -> Figures:
    """Flatten a part's results."""
    cpu = results.cpu_seconds_per_1000
    found = {"rate": results.per_second, "cpu": sum(cpu.values()), **cpu}
    if results.rss_mb and results.pss_mb:
        found |= {"rss": results.rss_mb, "pss": results.pss_mb}
    if results.worker_mb and results.connections_per_1000 is not None:
        found |= {"worker_mb": results.worker_mb, "connections": results.connections_per_1000}
    if results.wal_kb:
        found["wal_kb"] = results.wal_kb
    if results.latency_ms:
        found |= {"p50": results.latency_ms.p50, "p99": results.latency_ms.p99}
    return found


def measure(python: str, part: str, args: argparse.Namespace) -> Figures:
    """Run one part on a database of its own."""
    if part in OUTAGES:
        plan = BenchmarkPlan(
            workers=args.workers,
            deliveries=args.deliveries,
            seconds=args.seconds,
            rate=args.rate,
            tenants=args.down,
            step=args.step,
        )
        return outage.measure_outage(OUTAGES[part], plan, say=log, python=python)
    runs: dict[str, Callable[[str, argparse.Namespace], Figures]] = {
        "transaction": publish_in_transactions,
        **dict.fromkeys(("limits", *LABELLED_PARTS), partial(run_on_receivers, part)),
        "overload": overload,
        "relay": relay,
        "lifetime": run_lifetime,
    }
    if run := runs.get(part):
        return run(python, args)
    if part in DRAINS:
        return drain(python, part, args)
    if part in API_BENCHMARKS or part in TENANT_TRAFFIC_BENCHMARKS:
        return publish_by_http(python, part, args)
    options = (f"--part={part}", f"--seconds={args.seconds}")
    if part == "published":
        return {"rate": bench(python, args, *options)["published_to_delivered_per_second"]}
    waits = bench(python, args, *options, f"--rate={args.rate}")["queue_wait_ms"]
    return {name: waits[name] for name in ("p50", "p99")}


def format_number(value: float) -> str:
    """Format with three significant digits, or more for a large number."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"  # noqa: PLR2004


def cells(old: Sequence[float], new: Sequence[float]) -> list[str]:
    """Return the median and range of each side, and of the ratios."""
    ratios = [this / baseline for baseline, this in zip(old, new, strict=False) if baseline]
    return [summary(old), summary(new), summary(ratios)]


def summary(values: Sequence[float]) -> str:
    """Format the median, and the range if there were several runs."""
    if not values:
        return ""
    spread = (
        f" ({format_number(min(values))} to {format_number(max(values))})"
        if len(values) > 1
        else ""
    )
    return format_number(statistics.median(values)) + spread


def compare(sides: Mapping[str, str], args: argparse.Namespace) -> None:
    """Measure the sides in turns and print a Markdown table."""
    values: defaultdict[tuple[str, str, str], list[float]] = defaultdict(list)
    for run, part in itertools.product(range(args.runs), args.parts):
        for side in sorted(sides, reverse=bool(run % 2)):  # neither always goes first
            found = measure(sides[side], part, args)
            details = ", ".join(f"{name} {format_number(value)}" for name, value in found.items())
            log(f"run {run + 1}, {side}, {part}: {details}")
            for name, value in found.items():
                values[side, part, name].append(value)
    print("| | Baseline | This version | Ratio |\n|---|---|---|---|")
    labelled = {
        (part, name, f"{part.capitalize()}: {name}"): None
        for _, part, name in values
        if part in LABELLED_PARTS
    }
    for part, name, label in (*ROWS, *labelled):
        if part in args.parts:
            row = cells(values["baseline", part, name], values["this", part, name])
            print(f"| {label.format(rate=args.rate)} | {' | '.join(row)} |")
    for side in sides:
        rates = values[side, "http", "rate"]
        if "latency" in args.parts and rates and statistics.median(rates) < 1.5 * args.rate:
            print(f"\nLatency ({side}) includes queueing near full load. Try a lower --rate.")
    host = describe_machine()
    print(f"\nRuns: {args.runs}. Workers: {args.workers}. {host['cores']} cores,", end=" ")
    print(f"{host['processor']}. The data of every run was verified.")
    for side, python in sides.items():
        print(f"{side.capitalize()}: {describe(python)}.")


def describe(python: str) -> str:
    """Return the versions of a Python and its OpenSSL."""
    code = (
        "import platform, ssl; print(f'Python {platform.python_version()},', ssl.OPENSSL_VERSION)"
    )
    return subprocess.check_output([python, "-c", code], text=True).strip()


def main() -> None:
    """Parse the arguments, start a server and compare."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", help="the other release's Python (default: this code alone)")
    parser.add_argument("--baseline-only", action="store_true")
    parser.add_argument(
        "--parts", nargs="+", choices=(*PARTS, "relay", "lifetime", *OUTAGES), default=PARTS
    )
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--deliveries", type=int, default=8000, help="enough for 2 s or more")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each part but the backlogs")
    parser.add_argument(
        "--rate", type=float, default=100.0, help="events a second in latency and steady"
    )
    parser.add_argument("--connections", type=int, default=BenchmarkPlan().connections)
    parser.add_argument("--aged", action="store_true", help="as in fencepost bench")
    parser.add_argument(
        "--step", type=int, default=BenchmarkPlan().step, help="as in fencepost bench"
    )
    parser.add_argument("--keys", choices=("random", "sorted"), default="random")
    parser.add_argument("--payloads", type=Path, help="as in fencepost bench")
    parser.add_argument("--database-delay", type=float, default=0.0, help="as in fencepost bench")
    parser.add_argument("--down", type=int, help="endpoints in outage-crowd (default: 5,000)")
    args = parser.parse_args()
    sides = {} if args.baseline_only else {"this": sys.executable}
    if args.baseline:
        sides["baseline"] = str(Path(args.baseline).absolute())
    if not sides:
        parser.error("--baseline-only needs --baseline")
    # A wheel is installed with bytecode. Compiling at every start would cost a checkout memory.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory(prefix="fencepost-compare-") as folder:
        Path(folder).chmod(0o711)  # PostgreSQL may run as another user
        with EmbeddedServer(Path(folder, "home")) as server:
            preallocate_wal(server.superuser_url())
            os.environ["FENCEPOST_DATABASE_URL"] = server.superuser_url()
            compare(sides, args)


if __name__ == "__main__":
    try:
        main()
    except FencepostError as error:
        sys.exit(str(error))
