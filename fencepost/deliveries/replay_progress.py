"""A replay's progress in words, for its page, the lists and the commands."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fencepost.models import Replay, ReplayProgress, ReplayWait, SubscriptionReplayProgress
from fencepost.text import format_count_with_noun

_AWAITED: Final[Mapping[ReplayWait, str]] = {
    "endpoint": "a paused endpoint",
    "hold": "the end of a hold",
    "retry": "the retry of an earlier event",
    "retry_after": "an endpoint that asked for a break (429 with Retry-After)",
}
_ESTIMATE_STEPS: Final = (  # below this many seconds: the unit, its length, and the precision
    (10, "second", 1, 1),
    (57.5, "second", 1, 5),
    (90 * 60, "minute", 60, 1),
    (48 * 3600, "hour", 3600, 1),
    (float("inf"), "day", 86400, 1),
)


@dataclass(frozen=True, slots=True)
class ReplayFailureCause:
    """The deliveries that failed again with one HTTP status, or else with one class of error."""

    status: int | None
    error: str | None
    dead: int
    retrying: int


def describe_progress(replay: Replay, *, has_worker: bool) -> str:
    """Return a sentence without its full stop: ``773 of 2,120 have arrived; about 40 seconds…``."""
    outcomes = _describe_outcomes(replay.progress)
    outlook = _describe_outlook(replay, has_worker=has_worker)
    return f"{outcomes}; {outlook}" if outlook else outcomes


def _describe_outcomes(progress: ReplayProgress) -> str:
    arrived = progress.arrived
    others = progress.failed_again + progress.in_flight + progress.not_started + progress.skipped
    if arrived > 1 and not others:
        return f"All {arrived:,} have arrived"
    text = f"{arrived:,} of {arrived + others:,} {'has' if arrived == 1 else 'have'} arrived"
    if progress.failed_again:
        return f"{text}, and {progress.failed_again:,} failed again"
    return text


def _describe_outlook(replay: Replay, *, has_worker: bool) -> str:
    progress = replay.progress
    if replay.state == "RUNNING":
        return _describe_running(replay) if has_worker else "no worker is running"
    if replay.state == "PAUSED":
        return "the rest is paused"
    if progress.not_started:
        return _format_count_that_was(progress.not_started, "not sent")
    if progress.skipped:
        return _format_count_that_was(progress.skipped, "sent or changed outside this replay")
    return ""


def _describe_running(replay: Replay) -> str:
    if replay.waits_for:
        return f"the rest waits for {_AWAITED[replay.waits_for]}"
    clauses = []
    if replay.seconds_left is not None:
        clauses.append(f"about {format_estimate(replay.seconds_left)} to go")
    if replay.paused_parts:
        clauses.append(f"paused for {format_count_with_noun(replay.paused_parts, 'endpoint')}")
    return ", but ".join(clauses)


def _format_count_that_was(count: int, participle: str) -> str:
    return f"{count:,} {'was' if count == 1 else 'were'} {participle}"


def describe_part(part: SubscriptionReplayProgress, replay: Replay) -> str:
    """Return why a subscription's part is paused or waits, or else how far it is."""
    progress = part.progress
    if not (progress.not_started or progress.in_flight):
        return "Done"
    if replay.state not in ("RUNNING", "PAUSED"):
        return "Stopped"
    if part.paused_reason:
        return f"Paused itself: {part.paused_reason}"
    if replay.state == "PAUSED":
        return "Paused"
    if part.waits_for:
        return f"Waits for {_AWAITED[part.waits_for]}"
    return "Sending" if part.requeued else "Not started"


def format_estimate(seconds: float) -> str:
    """Round a duration as a person would: ``40 seconds``, ``3 minutes``."""
    _, unit, length, precision = next(step for step in _ESTIMATE_STEPS if seconds < step[0])
    return format_count_with_noun(max(1, round(seconds / length / precision) * precision), unit)
