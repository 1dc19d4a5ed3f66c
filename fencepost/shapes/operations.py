"""How it goes: figures, workers, and what people did."""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias, TypedDict

from msgspec import Meta

from fencepost.deliveries.filters import OUTCOMES
from fencepost.shapes.deliveries import FencedWrite
from fencepost.shapes.values import Count, Id, Moment

Rate: TypeAlias = Annotated[float | None, Meta(description="0 to 1; null where there was nothing")]


class Percentiles(TypedDict):
    """How long something took, in milliseconds."""

    count: Count
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


Stretch = TypedDict("Stretch", {"from": Moment, "to": Moment})


class Figures(TypedDict):
    """What happened in a stretch of time, and how long it took."""

    retry_rate: Rate
    first_try_rate: Rate
    tries_per_delivery: float | None
    segments: Annotated[dict[str, Percentiles], Meta(description="by what a delivery was doing")]
    waits: Annotated[dict[str, Percentiles], Meta(description="by what was waited for")]
    attempts: Count
    delivered: Count
    failed: Count
    lease_expiries: Count
    dead_lettered: Count
    dead_letter_reasons: dict[str, int]
    replayed: Count
    discarded: Count
    fenced_writes: Count


class Stats(Stretch, Figures):
    """The figures of a window of time."""

    as_of: Annotated[Moment, Meta(description="what was committed by then is counted")]
    subscription_id: Id | None
    received: Annotated[int, Meta(description="deliveries made")]
    states: Annotated[dict[str, int], Meta(description="where those are now")]


class Step(Figures):
    """The figures of one step of a window."""

    at: Annotated[Moment, Meta(description="when it begins")]
    received: Count


class Course(Stretch):
    """The figures of a window, step by step."""

    subscription_id: Id | None
    step_seconds: Annotated[float, Meta(description="how long each is; the last one still grows")]
    data: list[Step]


class Worker(TypedDict):
    """A worker as it reported itself, and as its leases tell."""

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
    trouble: Annotated[str | None, Meta(description="what keeps it from its work")]
    trouble_since: Moment | None
    leases: Count
    oldest_lease_at: Moment | None
    overdue_leases: Count
    fenced_last_hour: Count
    fenced_last_day: Count


class FencedDelivery(FencedWrite):
    """A refused write, and the delivery that it was about."""

    delivery_id: Id


class Workers(TypedDict):
    """The workers of the last days, and the latest writes that fencing refused."""

    data: list[Worker]
    fenced: list[FencedDelivery]


class Key(TypedDict):
    """A key, by its id alone."""

    setting: Annotated[str, Meta(description="that names it")]
    id: str
    role: Literal["seals", "opens"]


class Keyless(TypedDict):
    """Deliveries that wait for a key, and use no attempt meanwhile."""

    why: Annotated[str, Meta(description="what is missing, and what to do about it")]
    count: Annotated[int, Meta(description="counted up to 10,000")]
    since: Moment


class Keys(TypedDict):
    """The keys of the process that answers, and what waits for one that no worker has."""

    data: list[Key]
    unavailable: Annotated[dict[str, str], Meta(description="by setting, why AWS KMS gives none")]
    waiting: list[Keyless]


class Action(TypedDict):
    """What a person or a token did, or was refused."""

    id: int
    actor: str
    action: str
    target: str
    params: dict[str, Any] | None
    affected: int | None
    outcome: Annotated[str, Meta(extra_json_schema={"enum": [*OUTCOMES]})]
    request_id: str | None
    address: Annotated[str | None, Meta(description="from where; null unless an admin asks")]
    at: Moment
