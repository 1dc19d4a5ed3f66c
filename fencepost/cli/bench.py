"""``fencepost bench``: options and report. The measuring is done in ``fencepost.bench``."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from fencepost.bench import ceilings, lifetime, outage
from fencepost.bench.machine import describe_machine, software_versions
from fencepost.bench.measure import run_benchmark
from fencepost.bench.payloads import PayloadFileError, read_payloads
from fencepost.bench.plan import (
    AGED_DATABASE_EVENT_COUNT,
    ALL_BENCHMARK_NAMES,
    API_BENCHMARKS,
    CUSTOMER_SERVER_BENCHMARKS,
    DEFAULT_BENCHMARKS,
    LIFETIME_BENCHMARKS,
    OUTAGE_SECONDS,
    BenchmarkPlan,
)
from fencepost.bench.results import (
    BASELINE_BY_PART,
    BenchmarkResults,
    DrainBenchmarkResults,
    LatencyPercentiles,
    OverloadResults,
    PublishBenchmarkResults,
    PublishMethodResults,
    RelayResults,
    cpu_multiples,
)
from fencepost.bench.stages import STAGES
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_to_stderr,
    show_progress,
)

_MAX_FAILING_EVENT_FRACTION: Final = 0.9
_FRACTION_OPTION_TYPE: Final = click.FloatRange(0, _MAX_FAILING_EVENT_FRACTION)


@click.command(
    "bench",
    cls=CommandWithExamples,
    examples=(
        "fencepost bench --part transaction --seconds 12",
        "fencepost bench --part https --seconds 12",
        "fencepost bench --part lifetime --payloads events.ndjson.gz --database-delay 2",
        "fencepost bench",
        "fencepost bench --workers 2",
        "fencepost bench --part one-endpoint --part http --part latency",
        "fencepost bench --hanging 0.5 --rate 500 --json",
        "fencepost bench --backlog 1000000 --sleeping",
        "fencepost bench --part outage --scenario back --deliveries 2000",
    ),
)
@click.option(
    "--transport", type=click.Choice(["native", "requests"]), default="native", help="HTTP client."
)
@click.option("--workers", type=click.IntRange(1, 64), default=1, help="Worker processes to run.")
@click.option(
    "--part",
    "parts",
    type=click.Choice(ALL_BENCHMARK_NAMES),
    multiple=True,
    default=DEFAULT_BENCHMARKS,
    help="Part to run. Repeatable.",
)
@click.option(
    "--deliveries",
    type=click.IntRange(1),
    help="Deliveries in the backlogs of `drain`, `overload` and `relay`; `published` uses half as"
    " many. Default: about ten seconds of work, 10,000 in `ordered`, `limited` and `bulk`,"
    " and 20,000 events in `outage`."
    " In `lifetime` and `ceilings`, the events of a round: 10,000, or --rate times --seconds.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0.1),
    default=5.0,
    help="Duration of each measurement, except those of backlogs and `published`."
    " In `outage` the default is 60.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0, min_open=True),
    help="Events per second in `steady` (default: half the rate of the previous part)"
    ", `latency`, `tenants-latency`, `transaction`, `relay` and `outage` (100),"
    " and `long-tail` (200). Without it, `lifetime` runs at full speed.",
)
@click.option(
    "--connections",
    type=click.IntRange(1, 500),
    default=BenchmarkPlan().connections,
    help="Concurrent calls in the HTTP parts that run at full speed.",
)
@click.option(
    "--for-tenant", "has_tenant", is_flag=True, help="Publish a tenant's events in the HTTP parts."
)
@click.option(
    "--tenants",
    type=click.IntRange(1, 50_000),
    help="Tenants in the parts with customers. Default: 100, and 10,000 in `long-tail`."
    " In `outage`, those that are down at once: 5,000.",
)
@click.option(
    "--payload",
    type=click.IntRange(1, 262_144),
    default=500,
    help="Bytes per payload. Unless this is given, the parts with customers use 2,000.",
)
@click.option(
    "--payloads",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File of payloads for `lifetime` and `ceilings`, plain or gzipped. Each line is a JSON"
    " payload, or an object with `event_type` and `payload`. The first 16 MB are used.",
)
@click.option(
    "--keys",
    type=click.Choice(["random", "sorted"]),
    default=BenchmarkPlan().keys,
    help="Idempotency keys in `lifetime`, `transaction` and `relay`.",
)
@click.option(
    "--database-delay",
    type=click.FloatRange(0, 200),
    default=0.0,
    help="Milliseconds added to each of the worker's round trips to the database in `lifetime`.",
)
@click.option(
    "--response",
    type=click.IntRange(0, 1_000_000),
    default=0,
    help="Bytes per response body. With 0 the receiver returns 204.",
)
@click.option(
    "--subscriptions", type=click.IntRange(1, 100_000), default=100, help="Healthy subscriptions."
)
@click.option(
    "--failing", type=_FRACTION_OPTION_TYPE, default=0.0, help="Fraction of events that get a 503."
)
@click.option(
    "--hanging", type=_FRACTION_OPTION_TYPE, default=0.0, help="Fraction of events that time out."
)
@click.option("--backlog", type=click.IntRange(0), default=0, help="Extra deliveries to queue.")
@click.option("--sleeping", is_flag=True, help="Make the --backlog due tomorrow instead of now.")
@click.option(
    "--aged",
    is_flag=True,
    help="Start `transaction` or `lifetime` from two million events and a checkpoint."
    " Adds about two minutes.",
)
@click.option(
    "--scenario",
    "scenarios",
    type=click.Choice(list(outage.FIGURE_LABELS)),
    multiple=True,
    help="Scenario of `outage` to run. Repeatable. Default: all.",
)
@click.option(
    "--step",
    type=click.IntRange(1, 3600),
    default=BenchmarkPlan().step,
    help="Seconds that the clock of `outage` skips at once. Over 60, probes are left out.",
)
@json_option
def bench_command(
    *,
    as_json: bool,
    sleeping: bool,
    aged: bool,
    deliveries: int | None,
    scenarios: tuple[str, ...],
    payloads: Path | None,
    **options: Any,  # noqa: ANN401
) -> None:
    """Measure delivery throughput and latency on this machine.

    Runs real workers and a receiver against a temporary database, either embedded or on the
    configured server. Compare results only between runs on the same machine.

    The parts with customers give each tenant a host of its own. Two are close to production, with
    TLS and responses after 100 ms. In `transaction`, 16 connections each commit an invoice and an
    event, by SQL and by `publish()`. In `https`, each event is an HTTP call. `relay` is
    `transaction` with the application on a second, embedded server that has only an outbox.

    `overload` offers those customers' workers twice what they can send. `long-tail` has a few
    large tenants and thousands of small ones, responses after 20 ms to 2 s, and 2% failures.
    `tenants` and `tenants-latency` use plain HTTP and instant responses.

    Three parts run by default: `drain` empties a backlog, `published` publishes and delivers at
    full speed, and `steady` measures the queue wait at a fixed rate. `one-endpoint` empties the
    backlog of a single subscription. `ordered` does so in order and `limited` with four open
    requests, each for --seconds at most, and both compare their CPU with no limit.

    More parts publish one event per call: `http` at full speed to one endpoint, `unsubscribed`
    to none, and `latency` at a fixed rate, timing each event from the call to the receiver.
    `http-20` is `http` under a limit of 20 connections, beside one of 100.

    `publish` gives PostgreSQL's CPU for a transaction: with and without a key and a reference, and
    on a used and a new connection. `bulk` times the CSV export, `apply` and the Python client.

    `lifetime` runs alone. It publishes as `transaction` does by SQL, while one worker delivers
    and expires as many events. It reports CPU, WAL and disk per event for each stage.

    `ceilings` runs alone. It reports the CPU per event of each step that only one worker at a time
    can run, and the events a second that one core allows it.

    `outage` runs alone, for several minutes a scenario. In `dead` an endpoint is down for three
    days of a moved clock, in `not-found` it answers 404 for as long, and in `back` it returns after
    eight hours. `crowd` times healthy endpoints while thousands answer 503, and `hanging` while
    thousands do not answer.

    Exits with 1 if the run violates an invariant.
    """
    if _is_given("payload"):
        options["tenant_payload"] = options["payload"]
    if "outage" in options["parts"] and not _is_given("seconds"):
        options["seconds"] = OUTAGE_SECONDS
    aged_events = AGED_DATABASE_EVENT_COUNT if aged else 0
    plan = BenchmarkPlan(is_sleeping=sleeping, aged=aged_events, **options)
    _check_lifetime_options(plan)
    _check_option_conflicts(plan)
    plan = replace(plan, deliveries=deliveries or plan.default_deliveries)
    if "lifetime" in plan.parts:
        _run_lifetime(plan, _read_payloads(payloads), as_json=as_json)
    elif "ceilings" in plan.parts:
        _run_ceilings(plan, _read_payloads(payloads), as_json=as_json)
    elif "outage" in plan.parts:
        _run_outages(plan, scenarios or outage.FIGURE_LABELS, as_json=as_json)
    else:
        _run_parts(plan, as_json=as_json)


def _run_parts(plan: BenchmarkPlan, *, as_json: bool) -> None:
    figures = run_benchmark(plan, say=print_to_stderr, watch=show_progress)
    if figures.is_limited_by_receiver:
        print_to_stderr(
            "The receiver is the bottleneck, so these results understate the throughput."
        )
    if as_json:
        print_json(figures.to_json())
    else:
        _print_results(figures)
    if figures.broken:
        for rule, rows in figures.broken.items():
            print_to_stderr(f"{rule}: {len(rows)} rows, such as {rows[0]}")
        raise click.ClickException("the run violated an invariant; its results are invalid")


def _run_outages(plan: BenchmarkPlan, scenarios: Iterable[str], *, as_json: bool) -> None:
    found = {name: outage.measure_outage(name, plan, say=print_to_stderr) for name in scenarios}
    if as_json:
        _print_part_as_json("outage", found, plan)
        return
    print_name_value_lines(
        {
            f"{scenario}, {outage.FIGURE_LABELS[scenario][name]}": f"{round(value, 2):,}"
            for scenario, figures in found.items()
            for name, value in figures.items()
        }
    )


def _read_payloads(path: Path | None) -> Sequence[str]:
    try:
        payloads = read_payloads(path) if path else []
    except PayloadFileError as error:
        raise click.UsageError(f"--payloads: {error}") from None
    if payloads:
        print_to_stderr(f"Payloads read: {len(payloads):,}")
    return payloads


def _run_ceilings(plan: BenchmarkPlan, payloads: Sequence[str], *, as_json: bool) -> None:
    found = ceilings.measure_ceilings(plan, payloads, say=print_to_stderr)
    if as_json:
        _print_part_as_json("ceilings", {step: asdict(each) for step, each in found.items()}, plan)
        return
    rows = [
        [step, f"{each.cpu_us:.1f}", f"{each.per_second:,.0f}" if each.per_second else "-"]
        for step, each in found.items()
    ]
    print_table(["one at a time", "CPU per event, microseconds", "ceiling, events/s"], rows)


def _run_lifetime(plan: BenchmarkPlan, payloads: Sequence[str], *, as_json: bool) -> None:
    found = lifetime.measure_lifetime(plan, payloads, say=print_to_stderr)
    if not found.has_checkpoints:
        print_to_stderr("This login may not run CHECKPOINT, so these results understate the WAL.")
    if not found.costs["postgres_cpu_ms"]:
        print_to_stderr("PostgreSQL's CPU can only be measured on its own host.")
    if "expiry" not in found.costs["wal_kb"]:
        print_to_stderr("The WAL of each stage can only be measured on PostgreSQL 18 or later.")
    if as_json:
        _print_part_as_json("lifetime", asdict(found), plan)
    else:
        _print_lifetime(found)


def _print_lifetime(found: lifetime.LifetimeResults) -> None:
    columns = [found.costs[name] for name in lifetime.COST_LABELS]
    rows = [
        [stage, *(f"{costs[stage]:z.2f}" if stage in costs else "-" for costs in columns)]
        for stage in (*STAGES, "total")
    ]
    print_table(["per event", *lifetime.COST_LABELS.values()], rows)
    click.echo()
    print_name_value_lines(
        {
            "a round": f"{found.events:,} events of {found.payload_bytes:,.0f} bytes on average",
            "published and delivered": f"{found.per_second:,.0f} events/s",
            "commit to arrival": _format_percentiles(found.latency_ms),
            "expired meanwhile": f"{found.expired_per_second:,.0f} events/s",
            "expired from a backlog": f"{found.backlog_expired_per_second:,.0f} events/s",
            "growth in the last round": f"{found.growth_kb:z.2f} kB per event",
            "PostgreSQL": found.postgresql,
        }
    )


def _print_part_as_json(part: str, figures: object, plan: BenchmarkPlan) -> None:
    setting = {"machine": describe_machine(), "versions": software_versions()}
    print_json({part: figures, "parameters": asdict(plan), **setting})


def _is_given(option: str) -> bool:
    return click.get_current_context().get_parameter_source(option) is not ParameterSource.DEFAULT


def _check_lifetime_options(plan: BenchmarkPlan) -> None:
    parts = set(plan.parts)
    if not math.isfinite(plan.seconds + (plan.rate or 0) + plan.database_delay):
        raise click.UsageError("--seconds, --rate and --database-delay: must be finite numbers")
    if _is_given("keys") and parts.isdisjoint({"lifetime", "transaction", "relay"}):
        raise click.UsageError("--keys: needs --part lifetime, transaction or relay")
    if parts.isdisjoint(LIFETIME_BENCHMARKS):
        if _is_given("payloads") or _is_given("database_delay"):
            raise click.UsageError(
                "--payloads and --database-delay: need --part lifetime or ceilings"
            )
        return
    name = min(parts.intersection(LIFETIME_BENCHMARKS))
    if len(parts) > 1 or plan.backlog or plan.response or plan.workers > 1:
        raise click.UsageError(
            f"--part {name}: cannot run with other parts, --backlog, --response or more workers"
        )
    if _is_given("payloads") and _is_given("payload"):
        raise click.UsageError("--payloads: cannot run with --payload")
    if _is_given("seconds") and (_is_given("deliveries") or not plan.rate):
        raise click.UsageError(f"--part {name}: give --deliveries, or --seconds with --rate")


def _check_option_conflicts(plan: BenchmarkPlan) -> None:
    parts = set(plan.parts)
    if plan.failing + plan.hanging > _MAX_FAILING_EVENT_FRACTION:
        raise click.UsageError("--failing and --hanging: they add up to more than 0.9")
    if parts.intersection(DEFAULT_BENCHMARKS) == {"steady"} and plan.rate is None:
        raise click.UsageError("--part steady: needs --rate without `drain` or `published`")
    if plan.is_sleeping and not plan.backlog:
        raise click.UsageError("--sleeping: needs --backlog")
    has_other_work = plan.failing or plan.hanging or (plan.backlog and not plan.is_sleeping)
    extra_parts = parts.difference(DEFAULT_BENCHMARKS)
    if has_other_work and extra_parts:
        raise click.UsageError(
            f"--part {min(extra_parts)}: cannot run with --failing, --hanging or a due --backlog"
        )
    _check_options_fit_benchmarks(plan)


def _check_options_fit_benchmarks(plan: BenchmarkPlan) -> None:
    parts = set(plan.parts)
    if plan.aged and parts.isdisjoint({"transaction", "lifetime"}):
        raise click.UsageError("--aged: needs --part transaction or lifetime")
    if plan.has_tenant and parts.isdisjoint(API_BENCHMARKS):
        raise click.UsageError("--for-tenant: needs --part http, unsubscribed or latency")
    if "outage" in parts and (len(parts) > 1 or plan.backlog or plan.response):
        raise click.UsageError(
            "--part outage: cannot run with other parts, --backlog or --response"
        )
    if "outage" not in parts and (_is_given("scenarios") or _is_given("step")):
        raise click.UsageError("--scenario and --step: need --part outage")
    with_tenants = (*CUSTOMER_SERVER_BENCHMARKS, "publish", "outage", *LIFETIME_BENCHMARKS)
    if plan.tenants and parts.isdisjoint(with_tenants):
        raise click.UsageError(f"--tenants: needs one of the parts {', '.join(with_tenants)}")


def _print_results(figures: BenchmarkResults) -> None:
    host = describe_machine()
    packages = software_versions()
    limit_note = " (the receiver is the limit)" if figures.is_limited_by_receiver else ""
    facts: dict[str, str | None] = {}
    for part, part_results in figures.cpu_results_by_benchmark.items():
        facts |= _format_throughput_results(part, part_results, limit_note)
    for part, multiple in cpu_multiples(figures.called).items():
        facts[f"{part}, beside {BASELINE_BY_PART[part]}"] = f"{multiple:.1f} times the CPU"
    if figures.producers:
        facts |= _format_producer_results(figures.producers)
    if figures.relayed:
        facts |= _format_relay_results(figures.relayed)
    if figures.overload:
        facts |= _format_overload_results(figures.overload)
    for part, labelled in figures.labelled.items():
        facts |= {f"{part}, {label}": f"{value:.3g}" for label, value in labelled.items()}
    published = figures.published_to_delivered_per_second
    facts["published and delivered"] = _format_number_with_unit(published, f"events/s{limit_note}")
    if steady := figures.steady:
        facts[f"queue wait at {steady.rate:,.0f}/s"] = _format_percentiles(steady.queue_wait_ms)
        facts["ingest before that"] = _format_percentiles(steady.ingest_ms)
    facts["memory of a worker"] = _format_number_with_unit(figures.worker_rss_mb, "MB at most")
    print_name_value_lines(
        {
            **{name: text for name, text in facts.items() if text},
            "receiver alone": f"{figures.receiver_per_second:,.0f} requests/s ({figures.receiver})",
            "invariants": "broken" if figures.broken else "hold",
            "machine": f"{host['cores']} cores, {host['processor']}, {host['memory_mb']:,} MB",
            "versions": f"PostgreSQL {figures.server['version']}, "
            + ", ".join(f"{name} {text}" for name, text in packages.items()),
            "PostgreSQL": f"fsync {figures.server['fsync']},"
            f" synchronous_commit {figures.server['synchronous_commit']}",
        }
    )
    if figures.timeline:
        click.echo("\n".join(("\nTimeline of a random delivery:", *figures.timeline)))


def _format_throughput_results(
    part: str, results: DrainBenchmarkResults | PublishBenchmarkResults, limit_note: str
) -> dict[str, str | None]:
    unit = "events" if isinstance(results, PublishBenchmarkResults) else "deliveries"
    is_paced = part.endswith("latency") or part == "long-tail"
    pace = "at a fixed rate" if is_paced else "at full speed"
    facts = {part: _format_number_with_unit(results.per_second, f"{unit}/s {pace}{limit_note}")}
    if cpu := results.cpu_seconds_per_1000:
        shares = ", ".join(f"{name} {seconds:.3f}" for name, seconds in cpu.items())
        facts[f"{part}, CPU"] = f"{sum(cpu.values()):.3f} s per 1,000 {unit} ({shares})"
    if isinstance(results, PublishBenchmarkResults):
        facts[f"{part}, publishing to arrival"] = _format_percentiles(results.latency_ms)
        facts[f"{part}, new connections"] = _format_number_with_unit(
            results.connections_per_1000, "per 1,000 events"
        )
        facts[f"{part}, memory of a worker"] = _format_number_with_unit(
            results.worker_mb, "MB at most"
        )
        if results.wal_kb:
            facts[f"{part}, WAL"] = f"{results.wal_kb:.1f} kB per event"
        if results.rss_mb and results.pss_mb:
            facts[f"{part}, workers and API"] = (
                f"{results.rss_mb:,.0f} MB RSS, {results.pss_mb:,.0f} MB PSS"
            )
    return facts


def _format_producer_results(producers: PublishMethodResults) -> dict[str, str]:
    baseline_rate = producers.per_second["outbox"]
    facts = {"no worker, a plain outbox table": f"{baseline_rate:,.0f} commits/s"}
    for method, added_ms in producers.added_ms.items():
        rate = producers.per_second[method]
        facts[f"no worker, {method}"] = (
            f"{rate:,.0f} commits/s, {rate / baseline_rate:.0%} of the plain table's"
        )
        facts[f"no worker, {method}, one connection"] = f"an event adds {added_ms:.2f} ms"
    return facts


def _format_relay_results(results: RelayResults) -> dict[str, str]:
    backlog = results.backlog
    many = results.many_sources
    rates = ", ".join(f"{rate:,.0f}" for rate in backlog.per_second)
    memory = ", ".join(
        _format_number_with_unit(megabytes, "MB") or "-" for megabytes in backlog.worker_mb
    )
    facts = {
        "the source's WAL": f"{results.wal_kb:.2f} kB for an event of 500 bytes",
        "after silence": f"{results.after_silence_ms:,.0f} ms at most, from commit to request",
        "idle": f"{results.idle_writes} writes; connections: {', '.join(results.idle_sessions)}",
        f"backlog of {backlog.rows:,}": f"{rates} rows/s in its quarters; worker {memory}",
        "another tenant": f"{backlog.quiet_ms:,.0f} ms at most, from commit to request",
        "backlog beside it": f"{backlog.rate_beside_quiet:.2f} of its rate alone",
        "kept rows": f"{results.kept_rows_read:,} reads of a row after a restart",
        f"{many.sources} sources": f"{many.connections} connections to our database at most",
        **_format_producer_results(results.producers),
    }
    return {f"relay, {name}": text for name, text in facts.items()}


def _format_overload_results(overload: OverloadResults) -> dict[str, str]:
    best = overload.best_sustained
    facts = {"overload, best sustained": f"{best:,.0f} deliveries/s"}
    rates = {"offered twice that": overload.offered_twice, "from a backlog": overload.from_backlog}
    for name, rate in rates.items():
        facts[f"overload, {name}"] = f"{rate:,.0f} deliveries/s, {rate / best:.0%} of the best"
    return facts


def _format_number_with_unit(value: float | None, unit: str) -> str | None:
    return None if value is None else f"{value:,.0f} {unit}"


def _format_percentiles(waits: LatencyPercentiles | None) -> str | None:
    if waits is None:
        return None
    return f"p50 {waits.p50:,.1f} ms, p95 {waits.p95:,.1f} ms, p99 {waits.p99:,.1f} ms"
