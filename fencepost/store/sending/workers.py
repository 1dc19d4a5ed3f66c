"""The worker registry: heartbeats, health, and which encryption keys each worker has."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import KeyPurpose
from fencepost.models import (
    EndpointThrottling,
    FencedWrite,
    Worker,
)
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_value
from fencepost.store.schema_version import head_revision

_SQL = load_named_statements("sending/workers.sql")

HEARTBEAT_LATE_AFTER: Final = timedelta(seconds=15)
"""A heartbeat older than this is late. Heartbeats are a third of a lease apart, 10 s by default."""
_MAX_WORKERS_LISTED: Final = 500


def list_workers(conn: Connection[Any]) -> Sequence[Worker]:
    """List the workers, latest heartbeat first and stopped ones last."""
    return fetch_all(
        conn,
        Worker,
        _SQL.list_workers,
        {"limit": _MAX_WORKERS_LISTED, "late": HEARTBEAT_LATE_AFTER},
    )


def list_fenced_writes(conn: Connection[Any], *, limit: int = 50) -> Sequence[FencedWrite]:
    """List the stale writes that fencing refused, newest first."""
    return fetch_all(conn, FencedWrite, _SQL.list_fenced_writes, {"limit": limit})


@dataclass(frozen=True, slots=True)
class HeartbeatReport:
    """The status that a worker reports with each heartbeat.

    Attributes:
        state: running, draining or stopped.
        attempts_per_minute: over the last five minutes, like ``p95_ms``.
        trouble: the reason why the worker cannot claim work, if any.
        clock: the Unix time on the worker's machine.
        key_checks: from ``Keyring.key_check_values``. None means that the worker may have any key.
        settings: from ``report_of_worker``.
        failing_jobs: the last error of each background job that keeps failing.
    """

    worker_id: str
    node: str
    version: str
    transport: str
    concurrency: int
    in_flight: int
    state: str
    attempts_per_minute: float
    p95_ms: float | None
    trouble: str | None
    clock: float
    key_checks: Sequence[str] | None = None
    settings: Mapping[str, str] = field(default_factory=dict)
    environment: str = ""
    failing_jobs: Mapping[str, str] = field(default_factory=dict)
    sends_mail: bool = False


class RunningWorker(NamedTuple):
    """From the last ``HeartbeatReport`` of a worker that is alive."""

    worker_id: str
    version: str
    clock_skew: float  # the seconds between its clock and the database's
    trouble: str | None
    settings: Mapping[str, object]
    failing_jobs: Mapping[str, str]


def record_heartbeat(conn: Connection[Any], report: HeartbeatReport) -> Sequence[str] | None:
    """Record a worker's heartbeat, and return what ``record_environment_if_accepted`` does."""
    params = asdict(report) | {
        "revision": head_revision(),
        "settings": Jsonb(report.settings),
        "failing_jobs": Jsonb(report.failing_jobs),
    }
    return fetch_value(conn, _SQL.record_heartbeat, params)


def has_work_to_poll_for(conn: Connection[Any]) -> bool:
    """Return whether there are leases or background jobs that workers must keep polling for."""
    return bool(fetch_value(conn, _SQL.has_work_to_poll_for))


def list_running_workers(conn: Connection[Any]) -> Sequence[RunningWorker]:
    """List the workers that are alive, by their ids."""
    return fetch_all(conn, RunningWorker, _SQL.list_running_workers)


class EndpointSlowdownCause(NamedTuple):
    """The failed attempt that made a worker halve a subscription's share of its slots."""

    error: str
    status: int | None
    has_retry_after: bool


class EndpointSlowdownReport(NamedTuple):
    """One worker's report of a slowed-down subscription. ``since`` is on that worker's clock."""

    since: float
    share: int
    failure: EndpointSlowdownCause


def write_endpoint_slowdowns(
    conn: Connection[Any],
    changed: Mapping[UUID, EndpointSlowdownReport],
    *,
    current: Collection[UUID],
    worker_id: str,
    now: float,
) -> None:
    """Record which subscriptions a worker has slowed down, and delete those not in ``current``."""
    rows = [
        {
            "id": str(id_),
            "age": now - report.since,
            "share": report.share,
            **report.failure._asdict(),
        }
        for id_, report in changed.items()
    ]
    params = {"changed": Jsonb(rows), "current": encode_uuid_array(current), "worker_id": worker_id}
    conn.execute(_SQL.write_endpoint_slowdowns, params)


def read_endpoint_slowdowns(
    conn: Connection[Any], subscription_ids: Collection[UUID]
) -> dict[UUID, EndpointThrottling]:
    """Return the slowdown of each given subscription that a running worker has slowed down."""
    params = {"ids": encode_uuid_array(subscription_ids)}
    slowdowns = fetch_all(conn, EndpointThrottling, _SQL.read_endpoint_slowdowns, params)
    return {slowdown.subscription_id: slowdown for slowdown in slowdowns}


def delete_stale_workers(conn: Connection[Any], *, after: timedelta = timedelta(days=7)) -> bool:
    """Delete a batch of the workers whose last heartbeat is older than ``after``."""
    return delete_batch(conn, _SQL.delete_stale_workers, after=after)


def find_workers_lacking_seal_key(
    conn: Connection[Any], keyring: Keyring, purpose: KeyPurpose
) -> list[str]:
    """Return the running workers that lack the sealing key, unless they can load it from KMS."""
    if keyring.seals_with_kms_key:
        return []
    params = {"check": keyring.key_check_values(purpose)[0]}
    return fetch_column(conn, _SQL.find_workers_lacking_seal_key, params)


def keyring_workers_can_decrypt(
    conn: Connection[Any], keyring: Keyring, purpose: KeyPurpose
) -> Keyring:
    """Return a keyring that encrypts with the first of its keys that the workers also have.

    Raises KeyUnavailableError if there is none.
    """
    return keyring.with_sealing_key_workers_have(
        conn.execute(_SQL.read_worker_keys).fetchall(), purpose
    )
