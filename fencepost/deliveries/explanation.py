"""Human-readable text about a delivery, shared by the dashboard, the API and the CLI."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from http import HTTPStatus
from itertools import takewhile
from typing import Final
from uuid import UUID

from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.limits import list_sending_limits
from fencepost.deliveries.reasons import (
    FIXABLE_RELEASE_CODES,
    REASON_BY_CODE,
    REFUSED_URL_ERRORS,
    WORDING_BY_WAIT,
    EffectOnDelivery,
    reason_for_code,
)
from fencepost.deliveries.retry import format_status_with_phrase
from fencepost.deliveries.states import WAITING, Fact, State
from fencepost.deliveries.timeline import Segment, SegmentKind, Timeline, WaitReason
from fencepost.models import (
    Delivery,
    EndpointThrottling,
    ErrorClass,
    FencedWrite,
    Subscription,
    TrailRow,
    source_name_from_event_host,
)
from fencepost.text import escape_to_one_line, format_duration, format_timestamp

FENCED_OUT_LABEL: Final = "FENCED_OUT"  # shown in place of a state for a fenced write
_STATE_COLUMN_WIDTH: Final = 9
_MIN_REPORTED_WAIT_MS: Final = 1_000
_MAX_LEASE_EXPIRIES_SHOWN: Final = 3
_MAX_ATTEMPTS_OR_ACTIONS_SHOWN: Final = 4
# After these failures, the receiver may still have processed the request.
_UNKNOWN_OUTCOME_ERRORS: Final = frozenset(
    {ErrorClass.TIMEOUT, ErrorClass.RESET, ErrorClass.BAD_RESPONSE}
)

DEFERRAL_LABELS: Final[Mapping[str, str]] = {
    code: each.customer_label for code, each in WORDING_BY_WAIT.items() if each.is_deferral
}
"""What lists and timelines call each reason for a deferral, also for customers."""
REPLAY_SKIP_PHRASES: Final[Mapping[str, str]] = {
    "replayed": "already being replayed",
    "held": "in flight",
    "waiting": "not attempted yet",
    "erased": "payload erased",
    "removed": "subscription removed",
    "discarded": "discarded",
}
"""Why a bulk replay skips a matching delivery."""
_NO_OAUTH2_TOKEN_TEXT: Final = (
    "no request was sent to the endpoint, because there was no OAuth2 token"  # noqa: S105
)
_DLQ_REASON_PHRASES: Final[Mapping[str, str]] = {
    "replay_stopped": "Its replay or backfill was stopped before it arrived",
    "budget_spent": "The last attempt failed and no attempts remain",
    "not_retryable": "Not retried: the error is permanent",
    **{
        code: each.operator_text
        for code, each in REASON_BY_CODE.items()
        if each.operator_text and each.end is EffectOnDelivery.DLQ
    },
    "filtered": "The subscription's filter leaves this event out",
}
_RETRY_REASON_PHRASES: Final[Mapping[str, str]] = {
    "retry_after": "the endpoint asked to wait",
    "endpoint_back": "the endpoint is back, but had asked to wait",
    "local_error": "local error, not counted as an attempt",
    "stalled": "its worker was frozen meanwhile, so the attempt is not counted",
    "gone": "unless its managed subscription is removed by then",
    "lease_expired": "it may be what keeps stopping workers",
}


@dataclass(frozen=True, slots=True)
class SendingConditions:
    """The conditions outside a delivery that determine what happens to it next."""

    now: datetime  # the database clock
    subscription: Subscription
    is_erased: bool  # the payload was erased
    workers: int  # the number of running workers
    last_beat: datetime | None  # the most recent heartbeat of any worker
    behind: UUID | None  # in an ordered subscription, the earlier delivery that must finish first
    awaited_replay: UUID | None = None  # a running replay that must send earlier ones first
    trouble: str | None = None  # why no worker can claim deliveries, if that is the case
    tenant_paused_reason: str | None = None
    tenant_max_in_flight: int | None = None
    tenant_rate: float | None = None
    is_bound: bool = False  # the caller sees only one tenant, and gets the wording for customers
    slowdown: EndpointThrottling | None = (
        None  # why workers send the endpoint fewer requests at a time; only for due deliveries
    )
    backlog: str = ""  # describes the subscription's backlog; shown only if ``slowdown`` is set
    is_test: bool = False  # the delivery is a test, which its subscription's pause does not hold
    is_on_hold: bool = False  # a hold keeps the delivery from being sent

    @property
    def is_subscription_removed(self) -> bool:
        """Whether the subscription was removed."""
        return self.subscription.removed_at is not None

    @property
    def is_sending_paused(self) -> bool:
        """Whether a pause of the subscription or its tenant applies to the delivery."""
        if self.tenant_paused_reason is not None:
            return True
        return self.subscription.state != "active" and not (
            self.is_subscription_removed or self.is_test
        )


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a delivery is in its state, and what happens next."""

    state: str
    next: str
    next_at: datetime | None  # when the next attempt is due, if that is in the future
    causes: tuple[str, ...]  # failures and delays so far, most serious first


def explain_delivery(
    delivery: Delivery, timeline: Timeline, context: SendingConditions
) -> Explanation:
    """Explain a delivery's state, its next step and any problems so far."""
    due: datetime | None = None
    match delivery.current_state:
        case State.DELIVERED:
            state, next_step = _explain_delivered(delivery, timeline, context)
        case State.DLQ:
            state, next_step = _explain_dead_letter(delivery, context)
        case State.LEASED | State.ATTEMPTED:
            state, next_step = _explain_leased(delivery, context)
        case State.RECEIVED:
            state = "It was received and is not encrypted yet."
            next_step = f"Fan-out encrypts it{_no_worker_caveat(context)}."
        case _:
            state, next_step, due = _explain_waiting_delivery(delivery, timeline, context)
    return Explanation(
        state,
        next_step,
        due,
        (*describe_failures_and_delays(timeline), *_allow_networks_hint(delivery, context)),
    )


def _allow_networks_hint(delivery: Delivery, context: SendingConditions) -> Iterator[str]:
    """Yield the setting that would allow a tenant's blocked address, which the trail omits."""
    is_blocked = delivery.last_error in REFUSED_URL_ERRORS
    if is_blocked and context.subscription.tenant not in {None, "*"}:
        yield (
            "Tenants' endpoints reach only public addresses. To allow another, restart the workers"
            " with FENCEPOST_TENANT_ALLOW_NETWORKS=ADDRESS/32."
        )


def _explain_delivered(
    delivery: Delivery, timeline: Timeline, context: SendingConditions
) -> tuple[str, str]:
    answer = f"answered {delivery.last_status}" if delivery.last_status else "accepted it"
    if (delivery.last_status or 0) >= HTTPStatus.MULTIPLE_CHOICES:
        answer += ", which counts as a success,"
    duration_text = ""
    if timeline.origin is not None and timeline.rows[-1].state == State.DELIVERED:
        elapsed_ms = (timeline.rows[-1].created_at - timeline.origin) / timedelta(milliseconds=1)
        duration_text = f", {format_duration(elapsed_ms)} after it was received"
    state = (
        f"{context.subscription.name} {answer} on attempt {delivery.attempt_count}{duration_text}."
    )
    if timeline.rows and timeline.rows[-1].did_receiver_close_early:
        state += " It hung up without reading the whole request."
    return state, "Nothing more, unless it is replayed."


def _explain_dead_letter(delivery: Delivery, context: SendingConditions) -> tuple[str, str]:
    reason = delivery.dead_reason or "unknown"
    if reason == "filtered":
        return (
            f"{_DLQ_REASON_PHRASES[reason]}.",
            "Nothing more: it is not sent, and this is not a failure.",
        )
    if reason.startswith("discarded"):
        note = reason.removeprefix("discarded").removeprefix(": ")
        state = f"An operator discarded it{_after_colon(note)}."
        return state, "Nothing more, unless an operator selects and replays it."
    last_outcome = delivery.last_status or delivery.last_error
    outcome = (
        f" (last outcome: {last_outcome})" if last_outcome and str(last_outcome) != reason else ""
    )
    state = f"{_DLQ_REASON_PHRASES.get(reason, f'It was dead-lettered: {reason}')}{outcome}."
    if reason == "not_retryable" and delivery.last_status:
        state = f"Not retried: the endpoint returned {delivery.last_status}."
    if delivery.last_status and delivery.last_error == ErrorClass.BAD_RESPONSE:
        state += " That answer does not count as a success."
    if delivery.last_error == ErrorClass.TOKEN_UNAVAILABLE:
        state += f" In that attempt {_NO_OAUTH2_TOKEN_TEXT}."
    if context.is_subscription_removed or context.is_erased:
        gone = "subscription is removed" if context.is_subscription_removed else "payload is erased"
        return state, f"Nothing more: its {gone}, so it cannot be replayed."
    if delivery.is_failed_test:
        return state, "Nothing more, unless it is replayed: a test has one attempt."
    if delivery.is_discarded:
        return state, "Nothing more: it has expired, and bulk replays skip it."
    return state, "It stays a dead letter until it is replayed or discarded."


def _explain_leased(delivery: Delivery, context: SendingConditions) -> tuple[str, str]:
    holder = delivery.worker_id
    attempt = delivery.attempt_count
    if delivery.current_state is State.LEASED:
        state = f"{holder} has claimed it and is preparing attempt {attempt + 1}."
    else:
        state = f"{holder} is waiting for the response to attempt {attempt}."
    expires = delivery.lease_expires_at
    if expires is None:
        return state, "The worker records the outcome."
    until = format_timestamp(expires)
    if expires > context.now:
        return state, f"Its lease expires at {until}. If the worker dies, another takes over."
    next_step = f"Its lease expired at {until}. The next available worker will reclaim it."
    if not context.workers:
        next_step += f" {_describe_worker_absence(context)}"
    return state, next_step


def _explain_waiting_delivery(
    delivery: Delivery, timeline: Timeline, context: SendingConditions
) -> tuple[str, str, datetime | None]:
    state = _describe_why_queued(timeline)
    if context.is_on_hold:
        state += " Its event type is on hold."
    if context.tenant_paused_reason is not None:
        pause_text = f"It is held: its tenant is paused ({context.tenant_paused_reason})."
        return f"{state} {pause_text}", "Nothing happens until its tenant is resumed.", None
    if context.is_subscription_removed:
        return state, "A worker makes it a dead letter: its subscription is removed.", None
    if context.is_erased:
        return state, "A worker makes it a dead letter: its payload is erased.", None
    attempt = delivery.attempt_count + 1
    if context.is_sending_paused:
        why = context.subscription.paused_reason
        suffix = f" ({why})" if why else ""
        pause_text = f"It is held: its subscription is paused{suffix}."
        also = " and the hold is released" if context.is_on_hold else ""
        return f"{state} {pause_text}", f"Attempt {attempt} is made when it is resumed{also}.", None
    return state, *_explain_next_attempt(delivery, context)


def _explain_next_attempt(
    delivery: Delivery, context: SendingConditions
) -> tuple[str, datetime | None]:
    attempt = delivery.attempt_count + 1
    if context.is_on_hold:
        return (
            f"Attempt {attempt} waits until the hold is released, which uses no retry time.",
            None,
        )
    if delivery.last_request_at:
        return (
            "It waits for the endpoint, which is down or has asked us to wait. It follows by"
            " itself once a probe succeeds or that time is over."
            f" Otherwise it gets a last request at {format_timestamp(delivery.last_request_at)}"
            f"{_no_worker_caveat(context)}."
        ), None
    due = delivery.next_attempt_at
    if due is not None and due > context.now:
        when = f"Attempt {attempt} is due at {format_timestamp(due)}"
        return f"{when}{_no_worker_caveat(context)}.", due
    return f"Attempt {attempt} is due. {_why_not_claimed(context)}", None


def _describe_why_queued(timeline: Timeline) -> str:  # noqa: PLR0911 - one return per fact
    """Explain why a delivery waits, from the trail row before its latest RETRIED row."""
    fact_row = timeline.rows[-2] if len(timeline.rows) > 1 else None
    if fact_row is None or fact_row.state not in set(Fact):
        return "It is encrypted and waiting for its first attempt."
    detail = fact_row.detail or {}
    match fact_row.state:
        case Fact.FAILED if detail.get("class") == ErrorClass.TOKEN_UNAVAILABLE:
            return f"In its last attempt {_NO_OAUTH2_TOKEN_TEXT}. That is retried."
        case Fact.FAILED:
            outcome = fact_row.http_status_code or detail.get("class") or "an error"
            is_unsent = any(row.state == State.LEASED for row in timeline.rows[-3:-2])
            prefix = (
                "No request was sent because of" if is_unsent else "Its last attempt ended with"
            )
            return f"{prefix} {outcome}, which is retried."
        case Fact.LEASE_EXPIRED:
            worker = fact_row.worker_id
            return f"The lease of {worker} expired without an outcome. That uses no attempt."
        case Fact.RELEASED if detail.get("reason") == ErrorClass.KEY_UNAVAILABLE:
            return _explain_encryption_key_wait(timeline, fact_row)
        case Fact.RELEASED | Fact.WITHDRAWN:
            return f"{describe_trail_row(fact_row)}."
        case Fact.REPLAYED if fact_row.is_brought_forward:
            return "Its retry was brought forward because the endpoint may be back."
        case _:
            return f"{detail.get('operator') or fact_row.worker_id} replayed it."


def _explain_encryption_key_wait(timeline: Timeline, last: TrailRow) -> str:
    """Say which encryption key the delivery waits for, and since when."""
    release_cycle_states = {State.LEASED, Fact.RELEASED, State.RETRIED}
    recent_rows = takewhile(lambda row: row.state in release_cycle_states, reversed(timeline.rows))
    since = min(row.created_at for row in recent_rows if row.state == Fact.RELEASED)
    return f"It has waited since {format_timestamp(since)} for a key: {last.error_message}."


def _why_not_claimed(context: SendingConditions) -> str:
    """Guess why a due delivery is waiting. The real reason is recorded only when it is claimed."""
    if not context.workers:
        return _describe_worker_absence(context)
    if context.trouble is not None:
        return f"No worker can claim deliveries: {context.trouble}."
    if context.awaited_replay is not None:
        return f"It is queued behind the earlier events of the replay {context.awaited_replay}."
    if context.behind is not None:
        return f"It is queued behind {context.behind}."
    if slowdown := context.slowdown:
        return (
            f"Its subscription has been slowed down to {slowdown.share} in flight per worker since "
            f"{format_timestamp(slowdown.since)}, because of {slowdown.status or slowdown.error}."
            f"{context.backlog}"
        )
    return _describe_next_claim(context)


def _describe_next_claim(context: SendingConditions) -> str:
    own = list_sending_limits(context.subscription)
    limits = {
        "its subscription's": ", ".join(str(each) for each in own if not each.is_customers),
        "the customer's own": ", ".join(str(each) for each in own if each.is_customers),
        "its tenant's": format_sending_limits(context.tenant_rate, context.tenant_max_in_flight),
    }
    limit_clauses = [f"as {whose} limit allows: {text}" for whose, text in limits.items() if text]
    if limit_clauses:
        return f"A worker claims it {'; and '.join(limit_clauses)}."
    return "The next worker with a free slot claims it."


def format_sending_limits(rate: float | None, max_in_flight: int | None) -> str:
    """Format the limits that are set: ``5 per second, 20 in flight``."""
    limits = {"per second": rate, "in flight": max_in_flight}
    return ", ".join(f"{value:,.9g} {unit}" for unit, value in limits.items() if value)


def _no_worker_caveat(context: SendingConditions) -> str:
    if context.workers:
        return ""
    return f", if a worker runs by then. {_describe_worker_absence(context)[:-1]}"


def _describe_worker_absence(context: SendingConditions) -> str:
    if context.last_beat is None:
        return "No worker has been started yet."
    return f"No worker is running: the last one reported at {format_timestamp(context.last_beat)}."


def why_not_sendable(context: SendingConditions) -> str | None:
    """Return the reason the delivery can never be sent again, if any."""
    if context.is_subscription_removed:
        return "Its subscription was removed: there is nowhere to send it."
    if context.is_erased:
        return "Its payload was erased: there is nothing to send."
    return None


def waits_for_resume(delivery: Delivery, context: SendingConditions) -> bool:
    """Return whether the delivery is waiting for a paused subscription or tenant."""
    return context.is_sending_paused and delivery.current_state in WAITING


# Causes of failures and delays


def describe_failures_and_delays(timeline: Timeline) -> Iterator[str]:
    """Yield one sentence per failure or delay, most serious first."""
    yield from _describe_lease_expiries(timeline)
    yield from _summarize_failed_attempts(timeline)
    yield from _describe_duplicate_risk(timeline)
    yield from _describe_long_waits(timeline)
    yield from _describe_releases(timeline.rows)
    yield from _describe_operator_actions(timeline.rows)


def _describe_lease_expiries(timeline: Timeline) -> Iterator[str]:
    expiries = [
        (segment, ending)
        for segment in timeline.segments
        if (ending := timeline.row_that_ended_segment(segment)) is not None
        and ending.state == Fact.LEASE_EXPIRED
    ]
    fenced_by_lease = {(write.worker_id, write.fencing_token): write for write in timeline.fenced}
    for segment, ending in expiries[:_MAX_LEASE_EXPIRIES_SHOWN]:
        if segment.kind is SegmentKind.IN_FLIGHT:
            when = "while its request was in flight"
        else:
            when = "before its request was sent"
        text = f"The lease of {ending.worker_id} (token {ending.fencing_token}) expired {when}"
        write = fenced_by_lease.get((ending.worker_id or "", ending.fencing_token or 0))
        if write is None:
            yield f"{text}; the worker never reported back."
            continue
        gap = format_duration((write.noted_at - ending.created_at).total_seconds() * 1000)
        if write.would_write == "heartbeat":
            yield f"{text}; it noticed {gap} later and dropped its result."
        else:
            yield f"{text}; {gap} later its write of {write.would_write} was refused."
    if len(expiries) > _MAX_LEASE_EXPIRIES_SHOWN:
        yield f"{len(expiries) - _MAX_LEASE_EXPIRIES_SHOWN} more leases expired without an outcome."


def _summarize_failed_attempts(timeline: Timeline) -> Iterator[str]:
    attempts: dict[str, list[int]] = defaultdict(list)
    newest: dict[str, TrailRow] = {}
    unsent: dict[str, TrailRow] = {}
    for segment in timeline.segments:
        ending = timeline.row_that_ended_segment(segment)
        if ending is None or ending.state != Fact.FAILED:
            continue
        code = ending.http_status_code
        name = f"HTTP {code}" if code else str((ending.detail or {}).get("class") or "failure")
        if segment.kind is not SegmentKind.IN_FLIGHT:
            unsent[name] = ending
            continue
        attempts[name].append(segment.attempt or 0)
        newest[name] = ending
    for name, numbers in attempts.items():
        is_unsent = name == ErrorClass.TOKEN_UNAVAILABLE
        unsent_note = ", without a request to the endpoint" if is_unsent else ""
        suffix = _error_message_suffix(newest[name])
        yield f"{_format_attempt_numbers(numbers)} ended with {name}{unsent_note}{suffix}."
    for name, row in unsent.items():
        yield f"No request was sent because of {name}{_after_colon(row.error_message)}."


def _error_message_suffix(row: TrailRow) -> str:
    """Return a failure's message after a colon, or "" if the HTTP status is explanation enough."""
    is_plain = row.http_status_code and (row.detail or {}).get("class") != "bad_response"
    if is_plain or not row.error_message:
        return ""
    return re.sub(f"^: {row.http_status_code}(?= )", "", f": {row.error_message}")


def _format_attempt_numbers(numbers: list[int]) -> str:
    if len(numbers) == 1:
        return f"Attempt {numbers[0]}"
    if numbers == list(range(numbers[0], numbers[-1] + 1)) and len(numbers) > 2:  # noqa: PLR2004
        return f"Attempts {numbers[0]} to {numbers[-1]}"
    shown_numbers = [str(number) for number in numbers[:_MAX_ATTEMPTS_OR_ACTIONS_SHOWN]]
    if len(numbers) > _MAX_ATTEMPTS_OR_ACTIONS_SHOWN:
        return f"{len(numbers)} attempts ({', '.join(shown_numbers)}, …)"
    return f"Attempts {', '.join(shown_numbers[:-1])} and {shown_numbers[-1]}"


def possibly_duplicated_attempts(timeline: Timeline) -> list[int]:
    """Return the attempts that were repeated although the receiver may have processed them."""
    request_segments = [each for each in timeline.segments if each.kind is SegmentKind.IN_FLIGHT]
    return [
        each.attempt or 0
        for each in request_segments[:-1]
        if _is_outcome_unknown(timeline.row_that_ended_segment(each))
    ]


def _describe_duplicate_risk(timeline: Timeline) -> Iterator[str]:
    if attempts := possibly_duplicated_attempts(timeline):
        yield (
            "The receiver may have seen it more than once:"
            f" {_format_attempt_numbers(attempts).lower()} had no"
            " recorded response, so it was sent again. Receivers should deduplicate on webhook-id."
        )


def _is_outcome_unknown(ending: TrailRow | None) -> bool:
    if ending is None:
        return False
    is_lost = ending.state == Fact.LEASE_EXPIRED
    failed_as = (ending.detail or {}).get("class")
    return is_lost or (ending.http_status_code is None and failed_as in _UNKNOWN_OUTCOME_ERRORS)


def describe_wait_reason(waited_for: str, *, of_tenant: bool) -> str:
    """Complete "waiting for ..." for a value of ``WaitReason``."""
    wording = WORDING_BY_WAIT.get(waited_for)
    if wording is None:  # a newer worker may know more
        return waited_for
    return wording.of_tenant if of_tenant and wording.of_tenant else wording.waiting_for


def _describe_long_waits(timeline: Timeline) -> Iterator[str]:
    reported = (
        each
        for each in timeline.segments
        if each.kind is SegmentKind.KEPT_BACK
        or (each.kind is SegmentKind.WAITING and not each.is_open)
    )
    waits = group_by(reported, _describe_cause_of_wait)
    for what, segments in sorted(waits.items(), key=lambda item: -_total_duration_ms(item[1])):
        if _total_duration_ms(segments) < _MIN_REPORTED_WAIT_MS:
            continue
        longest = max(segments, key=lambda segment: segment.duration_ms)
        longest_note = ""
        if len(segments) > 1:
            longest_note = (
                f" (longest wait: {format_duration(longest.duration_ms)}"
                f" before attempt {longest.attempt})"
            )
        yield f"It waited {format_duration(_total_duration_ms(segments))} for {what}{longest_note}."


def _describe_cause_of_wait(segment: Segment) -> str:
    default = WaitReason.PAUSED if segment.kind is SegmentKind.KEPT_BACK else WaitReason.WORKER
    return describe_wait_reason(segment.waited_for or default, of_tenant=segment.is_tenant_wait)


def _total_duration_ms(segments: Iterable[Segment]) -> int:
    return sum(segment.duration_ms for segment in segments)


def _describe_releases(rows: Iterable[TrailRow]) -> Iterator[str]:
    released = [row for row in rows if row.state == Fact.RELEASED]
    counts = Counter(describe_trail_row(row).partition(": ")[2] for row in released)
    for reason, count in counts.most_common():
        times = "once" if count == 1 else f"{count} times"
        yield f"It was released unsent {times}: {reason}."


def _describe_operator_actions(rows: Iterable[TrailRow]) -> Iterator[str]:
    actions = (Fact.REPLAYED, Fact.DISCARDED, Fact.WITHDRAWN)
    action_rows = [row for row in rows if row.state in actions]
    action_rows = [row for row in action_rows if not row.is_brought_forward]
    for row in action_rows[-_MAX_ATTEMPTS_OR_ACTIONS_SHOWN:]:
        yield f"{describe_trail_row(row)}."


# The trail as text


def format_trail(rows: Sequence[TrailRow], fenced: Sequence[FencedWrite]) -> list[str]:
    """Format each row or refused write as ``[mm:ss.mmm] STATE - what happened``, in time order."""
    if not rows:
        return []
    origin = rows[0].created_at
    lines = []
    for entry, before in interleave_fenced_writes(rows, fenced):
        if isinstance(entry, TrailRow):
            text = describe_trail_row(entry, before=before)
            lines.append(_format_trail_line(entry.created_at - origin, entry.state, text))
        else:
            text = describe_fenced_write(entry)
            lines.append(_format_trail_line(entry.noted_at - origin, FENCED_OUT_LABEL, text))
    return lines


def interleave_fenced_writes(
    rows: Sequence[TrailRow], fenced: Sequence[FencedWrite]
) -> Iterator[tuple[TrailRow | FencedWrite, TrailRow | None]]:
    """Yield trail rows and refused writes in time order, each with the preceding row."""
    pending_writes = sorted(fenced, key=lambda write: write.noted_at)
    before = None
    for row in rows:
        while pending_writes and pending_writes[0].noted_at < row.created_at:
            yield pending_writes.pop(0), before
        yield row, before
        before = row
    yield from ((write, before) for write in pending_writes)


def format_time_offset(offset: timedelta) -> str:
    """Format an offset as ``02:03.004``, or as ``1d 02:03:04.005`` if it is an hour or more."""
    sign = "-" if offset < timedelta(0) else ""
    seconds, ms = divmod(abs(offset) // timedelta(milliseconds=1), 1000)
    minutes, second = divmod(seconds, 60)
    hours, minute = divmod(minutes, 60)
    if not hours:
        return f"{sign}{minute:02d}:{second:02d}.{ms:03d}"
    day, hour = divmod(hours, 24)
    return f"{sign}{day}d {hour:02d}:{minute:02d}:{second:02d}.{ms:03d}"


def describe_trail_row(row: TrailRow, *, before: TrailRow | None = None) -> str:
    """Describe a trail row in a single line, without its time and state."""
    detail = row.detail or {}
    if row.state == State.RETRIED:
        return escape_to_one_line(_describe_retried(detail, before))
    return escape_to_one_line(_DESCRIBER_BY_STATE[row.state](row, detail))


def describe_fenced_write(write: FencedWrite) -> str:
    """Describe a refused write in a single line."""
    if write.would_write == "heartbeat":
        text = f"Worker {write.worker_id} lost its lease while its request was in flight"
    else:
        text = f"Worker {write.worker_id} was not allowed to write {write.would_write}"
    return escape_to_one_line(f"{text}, stale token={write.fencing_token}")


def _format_trail_line(offset: timedelta, state: str, what: str) -> str:
    return f"[{format_time_offset(offset)}] {state:<{_STATE_COLUMN_WIDTH}} - {what}"


def _describe_received(row: TrailRow, detail: Mapping[str, object]) -> str:
    if backfill := detail.get("backfill"):
        published = detail.get("published_at")
        return f"Created by backfill {backfill} for an event published at {published}"
    node = detail.get("node") or row.worker_id
    if source := source_name_from_event_host(node):
        return f"Written to the outbox of source {source}"
    return f"Payload received by node {node}"


def _describe_encrypted(_: TrailRow, detail: Mapping[str, object]) -> str:
    phrase_by_sealer = {
        "producer": "by its producer",
        "fan-out": "at fan-out",
        "relay": "by the relay",
    }
    how = phrase_by_sealer.get(str(detail.get("sealed_by")), "")
    return f"Encrypted {how} (key id: {_shorten_key_id(detail.get('key_id'))})".replace("  ", " ")


def _shorten_key_id(key_id: object) -> str:
    text = str(key_id)
    return text if len(text) <= 4 else f"...{text[-4:]}"  # noqa: PLR2004


def _describe_leased(row: TrailRow, detail: Mapping[str, object]) -> str:
    seconds = detail.get("lease_seconds")
    length = f" ({seconds:g} s)" if isinstance(seconds, int | float) else ""
    waited_for = str(detail.get("waited_for") or "worker")
    waited = f", waited for {describe_wait_reason(waited_for, of_tenant='tenant_wait' in detail)}"
    return f"Worker {row.worker_id} claimed lease{length}, token={row.fencing_token}{waited}"


def _describe_attempted(_: TrailRow, detail: Mapping[str, object]) -> str:
    return f"{detail.get('method', 'POST')} {detail.get('url')} (attempt {detail.get('attempt')})"


def _describe_failure_row(row: TrailRow, detail: Mapping[str, object]) -> str:
    if row.http_status_code is not None:
        message = row.error_message or ""
        code = str(row.http_status_code)
        # Prefer the message if it starts with the status code: it then also has the reason phrase
        # or the redirect's target.
        answer = message if message.startswith(code) else code
        wait_ms = detail.get("retry_after_ms")
        asked = (
            f", and asked to wait {format_duration(wait_ms)}"
            if isinstance(wait_ms, int | float) and wait_ms
            else ""
        )
        return f"Endpoint returned HTTP {answer}{_latency_suffix(row)}{asked}"
    why = _after_colon(row.error_message)
    if detail.get("class") == ErrorClass.TOKEN_UNAVAILABLE:
        return f"{ErrorClass.TOKEN_UNAVAILABLE}, so no request was sent{why}"
    return f"{detail.get('class') or 'failed'}{why}{_latency_suffix(row)}"


def _describe_retried(detail: Mapping[str, object], before: TrailRow | None) -> str:
    delay = detail.get("delay_ms")
    delay_ms = delay if isinstance(delay, int | float) else 0
    if detail.get("restored"):
        return "Back on its retry schedule"
    if delay_ms <= 0:
        return "Rescheduled, due immediately"
    why = _RETRY_REASON_PHRASES.get(str(detail.get("reason")))
    if why is None and before is not None and before.state == Fact.FAILED:
        why = "backoff with jitter"
    suffix = f" ({why})" if why else ""
    return f"Rescheduled for +{format_duration(delay_ms)}{suffix}"


def _describe_delivered(row: TrailRow, detail: Mapping[str, object]) -> str:
    if detail.get("restored"):
        return "Delivered, as before the replay"
    status = row.http_status_code and format_status_with_phrase(row.http_status_code)
    text = f"HTTP {status}{_latency_suffix(row)}"
    if not row.error_message:
        return text
    if row.did_receiver_close_early:
        return f"{text}; {row.error_message}"
    return f"{text}; its body: {row.error_message}"


def _latency_suffix(row: TrailRow) -> str:
    return "" if row.latency_ms is None else f" (latency {row.latency_ms} ms)"


def _describe_dead_lettered(_: TrailRow, detail: Mapping[str, object]) -> str:
    if detail.get("reason") == "filtered":
        return "Closed without a request, which is not a failure"
    return f"Dead-lettered: {detail.get('reason')}"


def _describe_lease_expired(row: TrailRow, detail: Mapping[str, object]) -> str:
    holder = detail.get("held_by") or row.worker_id
    return f"The lease of worker {holder} expired without an outcome, token={row.fencing_token}"


def _describe_released(row: TrailRow, detail: Mapping[str, object]) -> str:
    reason = str(detail.get("reason"))
    has_cause = row.error_message and reason in FIXABLE_RELEASE_CODES
    why = f" ({row.error_message})" if has_cause else ""
    phrase = reason_for_code(reason).operator_text or reason
    return f"Released unsent by worker {row.worker_id}: {phrase}{why}"


def _describe_replayed(row: TrailRow, detail: Mapping[str, object]) -> str:
    if row.is_brought_forward:
        return "Retry brought forward: the endpoint may be back"
    bulk = f" in replay {detail['replay_id']}" if detail.get("replay_id") else ""
    operator = detail.get("operator") or row.worker_id
    return f"Replayed by {operator}{bulk}{_after_colon(detail.get('reason'))}"


def _describe_discarded(row: TrailRow, detail: Mapping[str, object]) -> str:
    if "condition" in detail:
        return f"Left out by the filter: {detail['condition']} is false"
    operator = detail.get("operator") or row.worker_id
    return f"Discarded by {operator}{_after_colon(detail.get('reason'))}"


def _describe_withdrawn(_: TrailRow, detail: Mapping[str, object]) -> str:
    replay = f"replay {detail['replay_id']}" if detail.get("replay_id") else "its replay"
    return f"Withdrawn, because {replay} was stopped"


def _after_colon(text: object) -> str:
    return f": {text}" if text else ""


_DESCRIBER_BY_STATE: Final[Mapping[str, Callable[[TrailRow, Mapping[str, object]], str]]] = {
    State.RECEIVED: _describe_received,
    State.ENCRYPTED: _describe_encrypted,
    State.LEASED: _describe_leased,
    State.ATTEMPTED: _describe_attempted,
    State.DELIVERED: _describe_delivered,
    State.DLQ: _describe_dead_lettered,
    Fact.FAILED: _describe_failure_row,
    Fact.LEASE_EXPIRED: _describe_lease_expired,
    Fact.RELEASED: _describe_released,
    Fact.REPLAYED: _describe_replayed,
    Fact.DISCARDED: _describe_discarded,
    Fact.WITHDRAWN: _describe_withdrawn,
}


def summarize_skip_reasons(not_eligible: Mapping[str, int]) -> str:
    """Summarize skip reasons, most frequent first: ``7 payload erased, 2 discarded``."""
    by_number = sorted(not_eligible.items(), key=lambda item: -item[1])
    return ", ".join(f"{number:,} {REPLAY_SKIP_PHRASES[reason]}" for reason, number in by_number)
