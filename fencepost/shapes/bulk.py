"""The shapes of bulk replays, backfills and discards."""

from typing import (
    Annotated,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost.models import MAX_REPLAY_RATE_PER_SECOND
from fencepost.shapes.common import BULK_STATES, Count, Id, Moment, ReasonText
from fencepost.shapes.queries import Bound, DeliveryFilter

type ReplayRate = Annotated[
    float,
    Meta(gt=0, le=MAX_REPLAY_RATE_PER_SECOND, description="per subscription; null means no limit"),
]
type Order = Literal["oldest_first", "newest_first"]
type Filter = dict[str, list[str]]


class Reason(TypedDict, total=False):
    """The reason for an action."""

    reason: ReasonText | None


class Selection(Reason):
    """The deliveries to act on. Without `state`, the filter selects dead letters."""

    filter: DeliveryFilter


class DiscardDraft(Selection, total=False):
    """The deliveries to discard. Without `state` or `unsent`, the filter selects dead letters."""

    unsent: Annotated[
        bool,
        Meta(
            description="discard events wherever they wait, also before fan-out and in sources; the"
            " filter then has `type`, `from` and perhaps `to`, as times of publishing"
        ),
    ]


class StartTerms(Reason, total=False):
    """The reason for starting a draft, and the count that was confirmed."""

    confirm: Annotated[
        Annotated[int, Meta(ge=0, le=2**53 - 1)] | None,
        Meta(description="if set, must equal `eligible`"),
    ]


class DiscardStart(StartTerms):
    """A request to start a draft."""


class Pace(TypedDict, total=False):
    """The rate and order of a bulk replay."""

    rate_per_second: ReplayRate | None
    order: Order | None


class ReplayDraft(Selection, Pace):
    """A request to draft a bulk replay."""


class ReplayStart(StartTerms, Pace):
    """A request to start a replay. Omitted fields keep their drafted values."""


class BackfillTerms(Reason, total=False):
    """The end and rate of a backfill."""

    until: Bound
    rate_per_second: ReplayRate | None


class Backfill(BackfillTerms):
    """A request to draft a backfill of the events published in a period."""

    since: Bound


class Bulk(TypedDict):
    """Fields common to replays and discards."""

    id: Id
    state: Annotated[str, Meta(extra_json_schema={"enum": [*BULK_STATES]})]
    filter: Annotated[
        Filter,
        Meta(description="as for listing deliveries, or with `failed_since` or `missed_since`"),
    ]
    reason: str | None
    matched: Annotated[int, Meta(description="deliveries in the filter when it was drafted")]
    eligible: Annotated[int, Meta(description="matching deliveries that can be acted on")]
    skipped: Annotated[int, Meta(description="eligible deliveries that changed or were refused")]
    remaining: Count
    failure: str | None
    created_by: str
    created_at: Moment
    expires_at: Annotated[Moment, Meta(description="when the draft expires")]
    started_by: str | None
    started_at: Moment | None
    finished_at: Moment | None


class UnsentCounts(TypedDict):
    """The events of a discard with `unsent` that had no deliveries yet when it was drafted."""

    awaiting_fan_out: Annotated[int, Meta(description="events that awaited fan-out")]
    in_sources: Annotated[int, Meta(description="events that waited in sources")]
    uncounted_sources: Annotated[
        list[str], Meta(description="paused or unreachable; their events are discarded too")
    ]
    discarded_later: Annotated[
        int, Meta(description="discarded deliveries that were made after the draft")
    ]
    warnings: Annotated[
        list[str], Meta(description="of a draft: unknown types, and what waits outside its period")
    ]


class WithUnsent(TypedDict, total=False):
    """The further counts of a discard."""

    unsent: Annotated[UnsentCounts, Meta(description="only if it was drafted with `unsent`")]


class Discard(Bulk, WithUnsent):
    """A bulk discard or its draft."""

    discarded: Count


type ReplayWait = Annotated[
    Literal["endpoint", "hold", "retry", "retry_after"] | None,
    Meta(
        description="why nothing can be sent for now: a paused endpoint, a hold, an ordered"
        " subscription's retry of an earlier event, or the `Retry-After` of an endpoint's 429"
    ),
]


class ReplayProgress(TypedDict):
    """Where a replay's deliveries are. The counts add up to `eligible`."""

    arrived: Annotated[int, Meta(description="accepted by their endpoint")]
    failed_again: Annotated[int, Meta(description="dead letters again, or waiting for a retry")]
    in_flight: Annotated[int, Meta(description="being sent, or about to be")]
    not_started: Annotated[int, Meta(description="still as they were")]
    skipped: Annotated[int, Meta(description="changed since the draft, taken over or filtered out")]


type Progress = Annotated[ReplayProgress, Meta(description="the figures that its page shows")]


class ReplayPart(TypedDict):
    """A bulk replay's counts for one subscription."""

    subscription_id: Id
    eligible: Count
    requeued: Count
    progress: Progress
    paused_reason: str | None
    waits_for: ReplayWait


class ReplayFailure(TypedDict):
    """The deliveries that failed again for one cause."""

    status: Annotated[int | None, Meta(description="the HTTP status, if there was a response")]
    error: Annotated[str | None, Meta(description="the class of error, if there was none")]
    dead: Annotated[int, Meta(description="dead letters")]
    retrying: Annotated[int, Meta(description="deliveries that wait for a retry")]


class Replay(Bulk):
    """A bulk replay or its draft."""

    order: Order
    rate_per_second: float | None
    already_delivered: Annotated[int, Meta(description="eligible and delivered when drafted")]
    not_eligible: Annotated[dict[str, int], Meta(description="ineligible deliveries by reason")]
    requeued: Count
    delivered: Count
    failed: Count
    passed_on: Annotated[int, Meta(description="taken over by another replay, or filtered out")]
    in_flight: Count
    first_failures: Annotated[list[Id], Meta(description="deliveries that failed again")]
    paused_reason: str | None
    progress: Progress
    paused_parts: Annotated[int, Meta(description="subscriptions for which it has paused itself")]
    waits_for: ReplayWait
    seconds_left: Annotated[float | None, Meta(description="an estimate, if it has evidence")]


class DetailedReplay(Replay):
    """A bulk replay, with its failures' causes and counts for some of its subscriptions."""

    subscriptions: Annotated[
        list[ReplayPart], Meta(description="up to 20, those that need attention first")
    ]
    failures: Annotated[
        list[ReplayFailure] | None, Meta(description="by cause; null if counting took too long")
    ]
