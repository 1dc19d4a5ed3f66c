"""Checks that workers run, and keep up with their work."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from psycopg import Connection

from fencepost import __version__
from fencepost.deliveries.explanation import format_duration
from fencepost.deliveries.reasons import REASON_BY_CODE
from fencepost.health.diagnosis import is_wait_too_long
from fencepost.operations.checks.database import MAX_HOST_DB_SKEW_SECONDS
from fencepost.operations.checks.findings import DoctorFinding, ok, problem, warning
from fencepost.settings import Settings
from fencepost.store.health import diagnoses
from fencepost.store.history import retention
from fencepost.store.installation import checks
from fencepost.store.sending.workers import find_settings_mismatches, list_failing_jobs


def check_workers_and_queue(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check that workers are alive and that the outbox and leases are not stuck."""
    alive = checks.list_alive_workers(conn)
    if alive:
        yield ok("workers", f"{len(alive)} alive")
    else:
        silent = checks.read_worker_heartbeats(conn)
        last = f"; {silent[0].worker_id} was the last" if silent else ""
        yield problem("workers", f"none is alive: nothing is sent{last}", "fencepost worker")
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
    outbox_age = checks.oldest_outbox_event_age(conn)
    if outbox_age and is_wait_too_long(outbox_age):
        message = f"an event has waited {format_duration(outbox_age * 1000)} for its fan-out"
        if diagnoses.has_embargo(conn):
            fix = REASON_BY_CODE["node_behind"].advice
        else:
            fix = "start a worker, or check the log of the running one"
        yield problem("outbox", message, fix)
    else:
        yield ok("outbox", "no event is stuck")
    expired_lease_age = checks.oldest_expired_lease_age(conn)
    if expired_lease_age and is_wait_too_long(expired_lease_age):
        yield problem(
            "leases",
            f"a lease expired {format_duration(expired_lease_age * 1000)} ago and has not been"
            " reclaimed",
            "start a worker, or check the log of the running one",
        )


def check_background_jobs(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report the workers' background jobs that keep failing."""
    for job in list_failing_jobs(conn):
        message = f"the job {job.name!r} keeps failing: {job.error}"
        yield problem("jobs", message, f"see loop.failed in the log of {job.worker_id}")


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


def check_worker_headers_match(
    conn: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Check that all workers use the same header names and conventions as this command."""
    for worker, names in find_settings_mismatches(conn, settings.conventions).items():
        yield problem(
            "workers",
            f"{worker} differs from this command in {', '.join(names)}",
            "give workers, dashboards and commands the same settings, and restart them",
        )
