"""Why a delivery is in its state and what happens next, in plain words, for page, API and CLI."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from http import HTTPStatus
from itertools import takewhile
from types import MappingProxyType
from typing import Final
from uuid import UUID

from fencepost.deliveries.models import (
    Delivery,
    ErrorClass,
    FencedWrite,
    Subscription,
    TrailRow,
)
from fencepost.deliveries.states import WAITING, Fact, State
from fencepost.deliveries.timeline import Segment, SegmentKind, Timeline
from fencepost.text import format_moment, one_line


@dataclass(frozen=True, slots=True)
class DeliveryContext:
    """What stands around a delivery at the moment of looking.

    Attributes:
        now: the database's clock.
        subscription: where it goes.
        is_erased: its payload is gone.
        workers: how many report themselves.
        last_beat: when one did last; None when there never was one.
        behind: of an ordered subscription, the earlier delivery that is not finished.
        trouble: what keeps every worker from claiming anything; None where one can.
    """

    now: datetime
    subscription: Subscription
    is_erased: bool
    workers: int
    last_beat: datetime | None
    behind: UUID | None
    trouble: str | None = None

    @property
    def is_removed(self) -> bool:
        """Whether there is nowhere to send it any more."""
        return self.subscription.removed_at is not None

    @property
    def is_paused(self) -> bool:
        """Whether what waits is held."""
        return self.subscription.state == "paused" and not self.is_removed


@dataclass(frozen=True, slots=True)
class Explanation:
    """What an engineer asks first.

    Attributes:
        state: why it is in the state it is in.
        next: what happens next.
        next_at: when, where that is known; ``next`` names it too.
        causes: what went wrong or took long on the way, the gravest first.
    """

    state: str
    next: str
    next_at: datetime | None
    causes: tuple[str, ...]


def explain(delivery: Delivery, timeline: Timeline, about: DeliveryContext) -> Explanation:
    """Say why a delivery stands where it stands, what comes next, and what led to it."""
    due: datetime | None = None
    match delivery.current_state:
        case State.DELIVERED:
            state, following = _delivered(delivery, timeline, about)
        case State.DLQ:
            state, following = _dead(delivery, about)
        case State.LEASED | State.ATTEMPTED:
            state, following = _held(delivery, about)
        case State.RECEIVED:
            state = "It is taken in and not encrypted yet."
            following = f"Fan-out encrypts it{_unless_no_worker(about)}."
        case _:
            state, following, due = _waiting(delivery, timeline, about)
    return Explanation(state, following, due, tuple(causes(timeline)))


def _delivered(delivery: Delivery, timeline: Timeline, about: DeliveryContext) -> tuple[str, str]:
    answer = f"answered {delivery.last_status}" if delivery.last_status else "accepted it"
    took = ""
    if timeline.origin is not None and timeline.rows[-1].state == State.DELIVERED:
        after = (timeline.rows[-1].created_at - timeline.origin) / timedelta(milliseconds=1)
        took = f", {format_duration(after)} after it was taken in"
    state = f"{about.subscription.name} {answer} on attempt {delivery.attempt_count}{took}."
    return state, "Nothing more, unless somebody replays it."


_DEAD: Final = MappingProxyType(
    {
        "budget_spent": "Its last attempt failed too, and its budget of attempts is spent",
        "not_retryable": "The endpoint refused it in a way that no retry mends",
        "crash_loop": "Every worker that took it died: it is kept away from the others",
        "lease_expired": "Its lease ran out, and its budget of attempts is spent",
        "payload_undecryptable": "Its payload cannot be decrypted: it was changed after sealing",
        "payload_erased": "Its payload was erased, so there is nothing to send",
        "invalid_url": "The URL of its subscription may not be called as it is written",
        "invalid_header": "A header of its subscription cannot be sent as it is written",
        "subscription_removed": "Its subscription was removed, so there is nowhere to send it",
    }
)


def _dead(delivery: Delivery, about: DeliveryContext) -> tuple[str, str]:
    reason = delivery.dead_reason or "unknown"
    if delivery.discarded_at is not None:
        given_up = reason.removeprefix("discarded").removeprefix(": ")
        state = "An operator gave it up" + (f": {given_up}" if given_up else "") + "."
        return state, "Nothing more: it is not sent again, and bulk replays pass over it."
    last = delivery.last_status or delivery.last_error
    said = f" (the last outcome: {last})" if last and str(last) != reason else ""
    state = f"{_DEAD.get(reason, f'It was dead-lettered: {reason}')}{said}."
    if about.is_removed:
        return state, "Nothing more: its subscription is removed, so it cannot be replayed."
    if about.is_erased:
        return state, "Nothing more: its payload is erased, so it cannot be replayed."
    return state, "It stays in the DLQ until somebody replays or discards it."


def _held(delivery: Delivery, about: DeliveryContext) -> tuple[str, str]:
    holder, attempt = delivery.worker_id, delivery.attempt_count
    if delivery.current_state is State.LEASED:
        state = f"{holder} has claimed it and prepares attempt {attempt + 1}."
    else:
        state = f"{holder} waits for the answer to attempt {attempt}."
    expires = delivery.lease_expires_at
    if expires is None:
        return state, "The worker settles it."
    until = format_moment(expires)
    if expires > about.now:
        return state, f"Its lease holds until {until}; should the worker die, another takes over."
    following = f"Its lease ran out at {until}: the next worker that looks takes it back."
    return state, following if about.workers else f"{following} {_no_worker(about)}"


def _waiting(
    delivery: Delivery, timeline: Timeline, about: DeliveryContext
) -> tuple[str, str, datetime | None]:
    state = _why_waiting(timeline)
    if about.is_removed:
        return state, "A worker moves it to the DLQ: its subscription is removed.", None
    if about.is_erased:
        return state, "A worker moves it to the DLQ: its payload is erased.", None
    attempt = delivery.attempt_count + 1
    if about.is_paused:
        why = about.subscription.paused_reason
        held = f"It is held: its subscription is paused{f' ({why})' if why else ''}."
        return f"{state} {held}", f"Attempt {attempt} is made when somebody resumes it.", None
    due = delivery.next_attempt_at
    if due is not None and due > about.now:
        when = f"Attempt {attempt} is due at {format_moment(due)}"
        return state, f"{when}{_unless_no_worker(about)}.", due
    return state, f"Attempt {attempt} is due. {_what_for(about)}", None


def _why_waiting(timeline: Timeline) -> str:
    """Say what the newest rows say: a RETRIED row follows the fact that led to it."""
    before = timeline.rows[-2] if len(timeline.rows) > 1 else None
    if before is None or before.state not in set(Fact):
        return "It is encrypted and waits for its first attempt."
    detail = before.detail or {}
    match before.state:
        case Fact.FAILED:
            said = before.http_status_code or detail.get("class") or "an error"
            return f"Its last attempt ended with {said}, which is retried."
        case Fact.LEASE_EXPIRED:
            return f"The lease of {before.worker_id} ran out without an outcome."
        case Fact.RELEASED if detail.get("reason") == ErrorClass.KEY_UNAVAILABLE:
            return _without_key(timeline, before)
        case Fact.RELEASED:
            return f"{before.worker_id} gave it back unsent: {detail.get('reason')}."
        case _:
            return f"{detail.get('operator') or before.worker_id} sends it again."


def _without_key(timeline: Timeline, last: TrailRow) -> str:
    """Say which key it waits for, and since when: it was claimed and given back ever since."""
    again = {State.LEASED, Fact.RELEASED, State.RETRIED}
    run = takewhile(lambda row: row.state in again, reversed(timeline.rows))
    since = min(row.created_at for row in run if row.state == Fact.RELEASED)
    return f"It has waited since {format_moment(since)} for a key: {last.error_message}."


def _what_for(about: DeliveryContext) -> str:
    """Say what a due delivery waits for; only its claim will know for certain."""
    subscription = about.subscription
    if not about.workers:
        return _no_worker(about)
    if about.trouble is not None:
        return f"No worker claims anything now: {about.trouble}."
    if about.behind is not None:
        return f"It waits for its turn behind {about.behind}."
    limits = []
    if subscription.rate_limit_per_second is not None:
        limits.append(f"{subscription.rate_limit_per_second:g} per second")
    if subscription.max_in_flight is not None:
        limits.append(f"{subscription.max_in_flight} in flight")
    if limits:
        return f"A worker claims it as its subscription's limit allows: {', '.join(limits)}."
    return "The next worker with a free slot claims it."


def _unless_no_worker(about: DeliveryContext) -> str:
    return "" if about.workers else f", if a worker runs by then. {_no_worker(about)[:-1]}"


def _no_worker(about: DeliveryContext) -> str:
    if about.last_beat is None:
        return "No worker has ever reported itself."
    return f"No worker is running: the last one reported at {format_moment(about.last_beat)}."


def why_not_sendable(about: DeliveryContext) -> str | None:
    """Say why it cannot be sent any more, whatever its state; None when it can."""
    if about.is_removed:
        return "Its subscription was removed: there is nowhere to send it."
    if about.is_erased:
        return "Its payload was erased: there is nothing to send."
    return None


def is_held(delivery: Delivery, about: DeliveryContext) -> bool:
    """Tell whether it waits because its subscription is paused."""
    return about.is_paused and delivery.current_state in WAITING


# What went wrong or took long on the way of a delivery, one sentence a cause.

_LONG_WAIT_MS: Final = 1_000
_MOST_EXPIRIES: Final = 3
_MOST_NAMED: Final = 4
_UNKNOWN_OUTCOMES: Final = frozenset(
    {ErrorClass.TIMEOUT, ErrorClass.RESET, ErrorClass.BAD_RESPONSE}
)
"""Failures after which the receiver may have acted all the same."""

_WAITED: Final[Mapping[str, str]] = MappingProxyType(
    {
        "worker": "for a worker: none was running, or none had come to it yet",
        "slot": "for a free slot: as many requests as may were in flight already",
        "rate": "for the rate limit of its subscription",
        "order": "for its turn: an earlier delivery of its subscription was not finished",
        "paused": "because its subscription was paused",
    }
)


def causes(timeline: Timeline) -> Iterator[str]:
    """Give the causes, the gravest first; none for a delivery that just went through."""
    yield from _expiries(timeline)
    yield from _failures(timeline)
    yield from _duplicates(timeline)
    yield from _waits(timeline)
    yield from _releases(timeline.rows)
    yield from _acts(timeline.rows)


def _expiries(timeline: Timeline) -> Iterator[str]:
    lost = [
        (segment, ending)
        for segment in timeline.segments
        if (ending := timeline.ended_by(segment)) is not None and ending.state == Fact.LEASE_EXPIRED
    ]
    late = {(write.worker_id, write.fencing_token): write for write in timeline.fenced}
    for segment, ending in lost[:_MOST_EXPIRIES]:
        while_ = (
            "while its request was open"
            if segment.kind is SegmentKind.IN_FLIGHT
            else "before its request left"
        )
        told = f"The lease of {ending.worker_id} (token {ending.fencing_token}) ran out {while_}"
        write = late.get((ending.worker_id or "", ending.fencing_token or 0))
        if write is None:
            yield f"{told}; there was no further sign of it."
            continue
        gap = format_duration((write.noted_at - ending.created_at).total_seconds() * 1000)
        if write.would_write == "heartbeat":
            yield f"{told}; it noticed {gap} later and dropped its result."
        else:
            yield f"{told}; {gap} later its write of {write.would_write} was refused."
    if len(lost) > _MOST_EXPIRIES:
        yield f"{len(lost) - _MOST_EXPIRIES} more leases ran out without an outcome."


def _failures(timeline: Timeline) -> Iterator[str]:
    attempts: dict[str, list[int]] = defaultdict(list)
    newest: dict[str, TrailRow] = {}
    for segment in timeline.segments:
        ending = timeline.ended_by(segment)
        if ending is None or ending.state != Fact.FAILED:
            continue
        code = ending.http_status_code
        name = f"HTTP {code}" if code else str((ending.detail or {}).get("class") or "failure")
        attempts[name].append(segment.attempt or 0)
        newest[name] = ending
    for name, numbers in attempts.items():
        said = newest[name].error_message if not newest[name].http_status_code else None
        why = f": {said}" if said else ""
        yield f"{_which(numbers)} ended with {name}{why}."


def _which(numbers: list[int]) -> str:
    if len(numbers) == 1:
        return f"Attempt {numbers[0]}"
    if numbers == list(range(numbers[0], numbers[-1] + 1)) and len(numbers) > 2:  # noqa: PLR2004
        return f"Attempts {numbers[0]} to {numbers[-1]}"
    named = [str(number) for number in numbers[:_MOST_NAMED]]
    if len(numbers) > _MOST_NAMED:
        return f"{len(numbers)} attempts ({', '.join(named)}, …)"
    return f"Attempts {', '.join(named[:-1])} and {named[-1]}"


def _duplicates(timeline: Timeline) -> Iterator[str]:
    """Warn where a request left, no answer is known, and another one followed."""
    flights = [each for each in timeline.segments if each.kind is SegmentKind.IN_FLIGHT]
    unknown = [each.attempt or 0 for each in flights[:-1] if _is_unknown(timeline.ended_by(each))]
    if unknown:
        yield (
            f"The receiver may have seen it more than once: no answer to {_which(unknown).lower()}"
            " is known, and it was sent again. It deduplicates on webhook-id."
        )


def _is_unknown(ending: TrailRow | None) -> bool:
    if ending is None:
        return False
    is_lost = ending.state == Fact.LEASE_EXPIRED
    failed_as = (ending.detail or {}).get("class")
    return is_lost or (ending.http_status_code is None and failed_as in _UNKNOWN_OUTCOMES)


def _waits(timeline: Timeline) -> Iterator[str]:
    waits: dict[str, list[Segment]] = defaultdict(list)
    for segment in timeline.segments:
        if segment.kind is SegmentKind.HELD:
            waits["paused"].append(segment)
        elif segment.kind is SegmentKind.WAITING and not segment.is_open:
            waits[segment.waited_for or "worker"].append(segment)
    for reason, segments in sorted(waits.items(), key=lambda item: -_total(item[1])):
        if _total(segments) < _LONG_WAIT_MS:
            continue
        longest = max(segments, key=lambda segment: segment.duration_ms)
        verb = "was held" if reason == "paused" else "waited"
        times = "" if len(segments) == 1 else (
            f" in all, the longest time {format_duration(longest.duration_ms)}"
            f" before attempt {longest.attempt}"
        )  # fmt: skip
        what = _WAITED.get(reason, f"for {reason}")
        yield f"It {verb} {format_duration(_total(segments))}{times} {what}."


def _total(segments: Iterable[Segment]) -> int:
    return sum(segment.duration_ms for segment in segments)


def _releases(rows: Iterable[TrailRow]) -> Iterator[str]:
    released = [row for row in rows if row.state == Fact.RELEASED]
    counts = Counter(describe(row).rpartition(": ")[2] for row in released)
    for reason, count in counts.most_common():
        often = "once" if count == 1 else f"{count} times"
        yield f"It was given back unsent {often}: {reason}."


def _acts(rows: Iterable[TrailRow]) -> Iterator[str]:
    acts = [row for row in rows if row.state in (Fact.REPLAYED, Fact.DISCARDED)]
    for row in acts[-_MOST_NAMED:]:
        yield f"{describe(row)}."


# The words of a timeline: what each row of a trail says to a person.

FENCED_OUT: Final = "FENCED_OUT"
"""What texts call a refused write; it is no state and never in the trail."""

_STATE_WIDTH: Final = 9


def as_text(rows: Sequence[TrailRow], fenced: Sequence[FencedWrite]) -> list[str]:
    """Tell a delivery's story, one line a row, refused writes where they arrived."""
    if not rows:
        return []
    origin = rows[0].created_at
    late = sorted(fenced, key=lambda write: write.noted_at)
    lines = []
    for before, row in zip((None, *rows[:-1]), rows, strict=True):
        while late and late[0].noted_at < row.created_at:
            lines.append(format_fenced(late.pop(0), origin))
        lines.append(format_line(row, origin, before=before))
    return lines + [format_fenced(write, origin) for write in late]


def format_line(row: TrailRow, origin: datetime, *, before: TrailRow | None = None) -> str:
    """Word one row of a trail as ``[mm:ss.mmm] STATE - what happened``.

    Args:
        row: the row.
        origin: when the delivery's first row was written.
        before: the row before it, which tells why a RETRIED row was written.
    """
    return _line(row.created_at - origin, row.state, describe(row, before=before))


def format_fenced(write: FencedWrite, origin: datetime) -> str:
    """Word a refused write like a row of the trail."""
    return _line(write.noted_at - origin, FENCED_OUT, describe_fenced(write))


def format_offset(offset: timedelta) -> str:
    """Write ``02:03.004``, or ``1d 02:03:04.005`` from an hour on."""
    sign = "-" if offset < timedelta(0) else ""
    seconds, ms = divmod(abs(offset) // timedelta(milliseconds=1), 1000)
    minutes, second = divmod(seconds, 60)
    hours, minute = divmod(minutes, 60)
    if not hours:
        return f"{sign}{minute:02d}:{second:02d}.{ms:03d}"
    day, hour = divmod(hours, 24)
    return f"{sign}{day}d {hour:02d}:{minute:02d}:{second:02d}.{ms:03d}"


def format_duration(ms: float) -> str:
    """Write a length of time in the unit that suits it: ``380 ms``, ``6.48 s``, ``4 h 02 m``."""
    seconds = ms / 1000
    if seconds < 1:
        return f"{ms:.0f} ms"
    if seconds < 60:  # noqa: PLR2004 - seconds in a minute
        return f"{seconds:.2f}".rstrip("0").rstrip(".") + " s"
    minutes, second = divmod(round(seconds), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days} d {hour:02d} h"
    if hours:
        return f"{hours} h {minute:02d} m"
    return f"{minute} m {second:02d} s" if second else f"{minute} m"


def describe(row: TrailRow, *, before: TrailRow | None = None) -> str:
    """Say what happened, without the time and the state. One line, whatever the row holds."""
    detail = row.detail or {}
    if row.state == State.RETRIED:
        return one_line(_retried(detail, before))
    return one_line(_WORDS[row.state](row, detail))


def describe_fenced(write: FencedWrite) -> str:
    """Say whose late write was refused, and why."""
    if write.would_write == "heartbeat":
        told = f"Worker {write.worker_id} found its lease lost while its request was open"
    else:
        told = f"Worker {write.worker_id} was refused: it would have written {write.would_write}"
    return one_line(f"{told}, stale token={write.fencing_token}")


def _line(offset: timedelta, state: str, what: str) -> str:
    return f"[{format_offset(offset)}] {state:<{_STATE_WIDTH}} - {what}"


def _received(row: TrailRow, detail: Mapping[str, object]) -> str:
    return f"Payload taken in by node {detail.get('node') or row.worker_id}"


def _encrypted(_: TrailRow, detail: Mapping[str, object]) -> str:
    by = {"producer": "by its producer", "fan-out": "at fan-out"}
    how = by.get(str(detail.get("sealed_by")), "")
    return f"Encrypted {how} (key id: {_short(detail.get('key_id'))})".replace("  ", " ")


def _short(key_id: object) -> str:
    text = str(key_id)
    return text if len(text) <= 4 else f"...{text[-4:]}"  # noqa: PLR2004 - the seed shows four


_WAITED_FOR: Final = MappingProxyType(
    {
        "worker": "a worker",
        "slot": "a free slot of its subscription",
        "rate": "its subscription's rate limit",
        "order": "its turn",
        "paused": "its subscription to be resumed",
    }
)


def _leased(row: TrailRow, detail: Mapping[str, object]) -> str:
    seconds = detail.get("lease_seconds")
    length = f" ({seconds:g} s)" if isinstance(seconds, int | float) else ""
    waited_for = str(detail.get("waited_for") or "worker")
    waited = f", waited for {_WAITED_FOR.get(waited_for, waited_for)}"
    return f"Worker {row.worker_id} claimed lease{length}, token={row.fencing_token}{waited}"


def _attempted(_: TrailRow, detail: Mapping[str, object]) -> str:
    return f"POST {detail.get('url')} (attempt {detail.get('attempt')})"


def _failed(row: TrailRow, detail: Mapping[str, object]) -> str:
    if row.http_status_code is not None:
        said = row.error_message or ""
        code = str(row.http_status_code)
        answer = said if said.startswith(code) else code  # with its phrase, or where it leads
        return f"Endpoint returned HTTP {answer}{_latency(row)}"
    why = f": {row.error_message}" if row.error_message else ""
    return f"{detail.get('class') or 'failed'}{why}{_latency(row)}"


_RETRIED_FOR: Final = MappingProxyType(
    {
        "retry_after": "the endpoint asked to wait",
        "local_error": "a fault of our own, which uses no attempt",
    }
)


def _retried(detail: Mapping[str, object], before: TrailRow | None) -> str:
    delay = detail.get("delay_ms")
    delay_ms = delay if isinstance(delay, int | float) else 0
    if delay_ms <= 0:
        return "Rescheduled, due at once"
    why = _RETRIED_FOR.get(str(detail.get("reason")))
    if why is None and before is not None and before.state == Fact.FAILED:
        why = "backoff with jitter"
    return f"Rescheduled for +{format_duration(delay_ms)}{f' ({why})' if why else ''}"


def _delivered_row(row: TrailRow, _: Mapping[str, object]) -> str:
    body = f"; its body: {row.error_message}" if row.error_message else ""
    return f"HTTP {_status(row.http_status_code)}{_latency(row)}{body}"


def _latency(row: TrailRow) -> str:
    return "" if row.latency_ms is None else f" (latency {row.latency_ms} ms)"


def _status(code: int | None) -> str:
    try:
        return f"{code} {HTTPStatus(code or 0).phrase}"
    except ValueError:  # no registered phrase
        return str(code)


def _dead_row(_: TrailRow, detail: Mapping[str, object]) -> str:
    return f"Dead-lettered: {detail.get('reason')}"


def _lease_expired(row: TrailRow, detail: Mapping[str, object]) -> str:
    holder = detail.get("held_by") or row.worker_id
    return f"The lease of worker {holder} ran out without an outcome, token={row.fencing_token}"


_RELEASED: Final = MappingProxyType(
    {
        "key_unavailable": "the key that sealed it is not to be had",
        "paused": "its subscription is paused",
        "limited": "its subscription's limit is reached",
        "unsupported": "this worker cannot send it",
        "draining": "the worker is stopping",
    }
)


def _released(row: TrailRow, detail: Mapping[str, object]) -> str:
    reason = str(detail.get("reason"))
    return f"Given back unsent by worker {row.worker_id}: {_RELEASED.get(reason, reason)}"


def _replayed(row: TrailRow, detail: Mapping[str, object]) -> str:
    bulk = f" in replay {detail['replay_id']}" if detail.get("replay_id") else ""
    return f"Sent again by {_operator(row, detail)}{bulk}{_because(detail)}"


def _discarded(row: TrailRow, detail: Mapping[str, object]) -> str:
    return f"Given up by {_operator(row, detail)}{_because(detail)}"


def _operator(row: TrailRow, detail: Mapping[str, object]) -> object:
    return detail.get("operator") or row.worker_id


def _because(detail: Mapping[str, object]) -> str:
    return f": {detail['reason']}" if detail.get("reason") else ""


_WORDS: Final[Mapping[str, Callable[[TrailRow, Mapping[str, object]], str]]] = MappingProxyType(
    {
        State.RECEIVED: _received,
        State.ENCRYPTED: _encrypted,
        State.LEASED: _leased,
        State.ATTEMPTED: _attempted,
        State.DELIVERED: _delivered_row,
        State.DLQ: _dead_row,
        Fact.FAILED: _failed,
        Fact.LEASE_EXPIRED: _lease_expired,
        Fact.RELEASED: _released,
        Fact.REPLAYED: _replayed,
        Fact.DISCARDED: _discarded,
    }
)


# Why deliveries that a bulk replay matches cannot be sent again, for pages and commands.

REASONS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "replayed": "already being replayed",
        "held": "in a worker's hands",
        "waiting": "still before their first attempt",
        "erased": "payload erased",
        "removed": "subscription removed",
        "discarded": "discarded",
    }
)


def in_words(not_eligible: Mapping[str, int]) -> str:
    """Say how many for which reason, the most frequent first: ``7 payload erased, 2 discarded``."""
    by_number = sorted(not_eligible.items(), key=lambda item: -item[1])
    return ", ".join(f"{number:,} {REASONS[reason]}" for reason, number in by_number)
