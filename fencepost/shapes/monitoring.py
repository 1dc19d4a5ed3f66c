"""The shapes of statistics, workers, keys, the audit log and alerts."""

from typing import (
    Annotated,
    Any,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost.deliveries.filters import AUDIT_OUTCOMES
from fencepost.health.alerts import AlertKind
from fencepost.shapes.common import Count, Id, Moment
from fencepost.shapes.deliveries import FencedWrite

type Rate = Annotated[float | None, Meta(description="0 to 1; null if there is no data")]


class Percentiles(TypedDict):
    """Percentiles of a duration, in milliseconds."""

    count: Count
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


_START = "start of the period used: a whole minute, an hour if over a day ago, or a day of UTC"
_IS_WHOLE = "false if the period asked for reaches past what is kept, so that `from` is later"
_END = "end of the period used: rounded up to a whole minute or hour, and now at the latest"
Period = TypedDict(
    "Period",
    {
        "from": Annotated[Moment, Meta(description=_START)],
        "to": Annotated[Moment, Meta(description=_END)],
        "is_whole": Annotated[bool, Meta(description=_IS_WHOLE)],
    },
)


class Figures(TypedDict):
    """Counts and durations for a period."""

    retry_rate: Rate
    first_try_rate: Rate
    tries_per_delivery: float | None
    segments: Annotated[dict[str, Percentiles], Meta(description="durations by segment kind")]
    waits: Annotated[dict[str, Percentiles], Meta(description="waiting times by cause")]
    attempts: Count
    delivered: Count
    failed: Count
    lease_expiries: Count
    dead_lettered: Count
    dead_letter_reasons: dict[str, int]
    replayed: Count
    discarded: Count
    fenced_writes: Count


class PeriodOutcomes(Period):
    """How the deliveries that were created in a period have ended. This is kept for 13 months."""

    success_rate: Annotated[
        float | None, Meta(description="arrived / (arrived + failed); null if none has ended")
    ]
    deliveries: Annotated[int, Meta(description="all but tests and what was discarded unsent")]
    arrived: Annotated[int, Meta(description="delivered at least once")]
    failed: Annotated[int, Meta(description="dead letters that never arrived, also if discarded")]
    open: Annotated[int, Meta(description="still retrying or waiting")]


class Stats(Period, Figures):
    """Statistics for a time window."""

    outcomes: Annotated[
        PeriodOutcomes | None, Meta(description="the success rate; null if it is not known")
    ]
    as_of: Annotated[Moment, Meta(description="includes everything committed by this time")]
    subscription_id: Id | None
    tenant: str | None
    received: Annotated[int, Meta(description="deliveries created")]
    states: Annotated[dict[str, int], Meta(description="current states of those deliveries")]


class StatsStep(Figures):
    """Statistics for one step of a time series."""

    at: Annotated[Moment, Meta(description="start of the step")]
    received: Count


class TimeSeries(Period):
    """Statistics for a time window, as a time series."""

    subscription_id: Id | None
    tenant: str | None
    step_seconds: Annotated[float, Meta(description="step length; the last step is incomplete")]
    data: list[StatsStep]


class Worker(TypedDict):
    """A worker's last report and current leases."""

    worker_id: str
    health: Annotated[str, Meta(extra_json_schema={"enum": ["alive", "late", "silent", "stopped"]})]
    node: str | None
    version: str | None
    transport: str | None
    concurrency: int | None
    started_at: Moment | None
    beat_at: Moment | None
    attempts_per_minute: float | None
    p95_ms: float | None
    trouble: Annotated[str | None, Meta(description="the problem blocking the worker, if any")]
    trouble_since: Moment | None
    leases: Count
    oldest_lease_at: Moment | None
    overdue_leases: Count
    fenced_last_hour: Count
    fenced_last_day: Count


class FencedDelivery(FencedWrite):
    """A fenced write with its delivery id."""

    delivery_id: Id


class Workers(TypedDict):
    """Workers seen in the last few days, and the latest fenced writes."""

    data: list[Worker]
    fenced: list[FencedDelivery]


class Key(TypedDict):
    """An encryption key's id and role."""

    setting: Annotated[str, Meta(description="the setting that configures the key")]
    id: str
    role: Literal["seals", "opens"]


class MissingKey(TypedDict):
    """Deliveries waiting for a key. Waiting uses no attempts."""

    why: Annotated[str, Meta(description="what is missing, and what to do about it")]
    count: Annotated[int, Meta(description="estimated above 10,000")]
    since: Moment


class Keys(TypedDict):
    """The server's keys, and the deliveries waiting for a key that no worker has."""

    data: list[Key]
    unavailable: Annotated[dict[str, str], Meta(description="AWS KMS errors by setting")]
    waiting: list[MissingKey]


class AuditEntry(TypedDict):
    """An audit log entry."""

    id: int
    actor: str
    tenant: Annotated[str | None, Meta(description="the tenant that the actor is bound to")]
    action: str
    target: str
    params: dict[str, Any] | None
    affected: int | None
    outcome: Annotated[str, Meta(extra_json_schema={"enum": [*AUDIT_OUTCOMES]})]
    request_id: str | None
    address: Annotated[str | None, Meta(description="the client's address; admins only")]
    at: Moment


class Alert(TypedDict):
    """An alert. Also the payload of alert events."""

    id: Annotated[Id, Meta(description="shared by the opening and closing events")]
    kind: Annotated[str, Meta(extra_json_schema={"enum": [*AlertKind]})]
    state: Literal["open", "closed"]
    summary: Annotated[str, Meta(description="a human-readable description of the problem")]
    subscription_id: Id | None
    tenant: Annotated[str | None, Meta(description="the subscription's")]
    incident_id: Annotated[Id | None, Meta(description="the incident that it is about, if any")]
    value: Annotated[
        float, Meta(description="last measurement: seconds, bytes, a count or a fraction")
    ]
    since: Annotated[Moment, Meta(description="when the problem began")]
    opened_at: Moment
    closed_at: Moment | None


class Alerts(TypedDict):
    """Open alerts followed by closed ones, newest first."""

    data: list[Alert]
