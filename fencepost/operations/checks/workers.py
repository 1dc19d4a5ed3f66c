"""Checks that workers run, and keep up with their work."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from psycopg import Connection

from fencepost import __version__
from fencepost.health.diagnosis import is_wait_too_long
from fencepost.operations.checks.database import MAX_HOST_DB_SKEW_SECONDS
from fencepost.operations.checks.findings import DoctorFinding, ok, problem, warning
from fencepost.settings import Settings, host
from fencepost.store import connection_budget
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.history import retention
from fencepost.text import format_count_with_noun, format_duration


def check_workers_and_queue(status: DatabaseStatus) -> Iterator[DoctorFinding]:
    """Check that workers are alive and that the outbox and leases are not stuck."""
    alive = status.running_workers
    if able := [worker for worker in alive if not worker.trouble]:
        yield ok("workers", f"{len(able)} alive")
    elif alive:
        yield problem("workers", "none of them can deliver: nothing is sent")
    else:
        beats = {each.beat_at: each.worker_id for each in status.workers if each.beat_at}
        last = f"; {beats[max(beats)]} was the last" if beats else ""
        is_under_systemd = host.has_file("database-url")
        fix = (
            "systemctl enable --now fencepost-worker@1" if is_under_systemd else "fencepost worker"
        )
        yield problem("workers", f"none is alive: nothing is sent{last}", fix)
    for worker in alive:
        if worker.trouble:
            message = f"{worker.worker_id} cannot deliver: {worker.trouble}"
            yield warning("workers", message, "see its log")
        if worker.version != __version__:
            yield warning(
                "workers",
                f"{worker.worker_id} runs {worker.version}, this is {__version__}",
                "restart it once the upgrade is done",
            )
        if worker.clock_skew > MAX_HOST_DB_SKEW_SECONDS:
            yield warning(
                "clock",
                f"the clocks of {worker.worker_id} and of the database differ by"
                f" {format_duration(worker.clock_skew * 1000)}",
                "sync both with NTP",
            )
    if is_wait_too_long(age := status.oldest_event_age):
        message = f"an event has waited {format_duration(age * 1000)} for its fan-out"
        yield problem("outbox", message, "start a worker, or check the log of the running one")
    else:
        yield ok("outbox", "no event is stuck")
    if is_wait_too_long(age := status.expired_lease_age):
        yield problem(
            "leases",
            f"a lease expired {format_duration(age * 1000)} ago and has not been reclaimed",
            "start a worker, or check the log of the running one",
        )


def check_connection_budgets(status: DatabaseStatus, settings: Settings) -> Iterator[DoctorFinding]:
    """Add up what the running workers and one dashboard may use, if they have these settings."""
    limit = settings.connection_limit or connection_budget.read_connection_limit(status.conn)
    workers = len(status.running_workers)
    total = connection_budget.total_budget(
        limit, workers=workers, dashboards=settings.dashboard_processes
    )
    who = f"{format_count_with_noun(workers, 'worker')} and a dashboard"
    message = f"{who} use up to {total} of the {limit} that the database allows"
    if limit - total >= connection_budget.LEFT_TO_APPLICATION:
        yield ok("connections", message)
    else:
        fix = "run fewer workers or dashboard processes, or raise the database's limit"
        yield warning("connections", f"{message}, which leaves little to your application", fix)


def check_background_jobs(status: DatabaseStatus) -> Iterator[DoctorFinding]:
    """Report the workers' background jobs that keep failing."""
    for job, worker in status.failing_jobs.items():
        message = f"the job {job!r} keeps failing: {worker.failing_jobs[job]}"
        yield problem("jobs", message, f"see loop.failed in the log of {worker.worker_id}")


def check_retention(conn: Connection[Any], days: int) -> Iterator[DoctorFinding]:
    """Warn if the deletion of old events is far behind."""
    lag = retention.read_retention_lag(conn, timedelta(days=days))
    if lag > retention.FAR_BEHIND:
        yield warning(
            "retention",
            f"the deletion of old events is {format_duration(1000 * lag.total_seconds())} behind",
            "running workers catch up by themselves; if it grows, see retention.shrunk in their"
            " logs, and the database's load",
        )
