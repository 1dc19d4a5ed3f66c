"""Whether and when to retry: response classification, back-off, presets and Retry-After."""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from http import HTTPStatus
from random import Random
from types import MappingProxyType
from typing import Final, Self

from fencepost.models import AttemptResult, ErrorClass
from fencepost.subscriptions.options import THREE_DAYS, SendingOptions
from fencepost.text import mask_url

DEFAULT_MAX_ATTEMPTS: Final = SendingOptions().max_attempts
DEFAULT_BACKOFF_BASE: Final = timedelta(seconds=SendingOptions().backoff_base_seconds)
DEFAULT_BACKOFF_CAP: Final = timedelta(seconds=SendingOptions().backoff_cap_seconds)
MAX_RETRY_AFTER: Final = timedelta(hours=24)
MAX_LOCAL_ERROR_DELAY: Final = timedelta(seconds=100)  # after a failure on our side
SUCCESS_STATUSES: Final = frozenset(range(200, 300))
ENDPOINT_STATUSES: Final = (301, 302, 303, 307, 308, 401, 403, 404, 405)
"""Answers that mostly come from a proxy or a wrong setting, and say nothing about the event."""
DEFAULT_RETRY_STATUSES: Final = frozenset({408, 425, 429, *ENDPOINT_STATUSES, *range(500, 600)})
# A request with one of these errors cannot be sent, and a retry would fail in the same way.
_NEVER_SENDABLE_ERRORS: Final = frozenset({ErrorClass.INVALID_URL, ErrorClass.INVALID_HEADER})
MAX_ERROR_TEXT_LENGTH: Final = 500


_RETRY_AFTER_SECONDS_PATTERN: Final = re.compile(r"[0-9]+")
_MONTH_ABBREVIATIONS: Final = (
    *("jan", "feb", "mar", "apr", "may", "jun"),
    *("jul", "aug", "sep", "oct", "nov", "dec"),
)
_MONTH_PATTERN: Final = r"(?P<month>[a-z]{3})"
_TIME_OF_DAY_PATTERN: Final = r"(?P<hour>[0-9]{2}):(?P<minute>[0-9]{2}):(?P<second>[0-9]{2})"
# RFC 9110, section 5.6.7: IMF-fixdate and the two obsolete formats that recipients must accept.
_HTTP_DATE_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        (
            rf"[a-z]{{3}}, (?P<day>[0-9]{{2}}) {_MONTH_PATTERN} (?P<year>[0-9]{{4}})"
            rf" {_TIME_OF_DAY_PATTERN} GMT"
        ),
        (
            rf"[a-z]{{6,9}}, (?P<day>[0-9]{{2}})-{_MONTH_PATTERN}-(?P<year>[0-9]{{2}})"
            rf" {_TIME_OF_DAY_PATTERN} GMT"
        ),
        (
            rf"[a-z]{{3}} {_MONTH_PATTERN} (?P<day>[ 0-9][0-9]) {_TIME_OF_DAY_PATTERN}"
            r" (?P<year>[0-9]{4})"
        ),
    )
)


@dataclass(frozen=True, slots=True)
class RetryPreset:
    """A named retry policy."""

    max_attempts: int
    delays: tuple[timedelta, ...]  # the delay after each failed attempt; the last delay repeats
    horizon: timedelta | None = None  # the time from the first attempt to the last
    jitter: tuple[float, float] = (0.5, 1.0)  # range of the random factor applied to each delay
    retries_all_but_gone: bool = False  # retry every status except 2xx and 410


def _doubling_delays(base: timedelta, cap: timedelta) -> tuple[timedelta, ...]:
    delays = [base]
    while delays[-1] < cap:
        delays.append(min(cap, delays[-1] * 2))
    return tuple(delays)


RETRY_PRESETS: Final[Mapping[str, RetryPreset]] = MappingProxyType(
    {
        "standard-webhooks": RetryPreset(
            max_attempts=10,
            delays=(
                timedelta(seconds=5),
                timedelta(minutes=5),
                timedelta(minutes=30),
                *(timedelta(hours=hours) for hours in (2, 5, 10, 14, 20, 24)),
            ),
            jitter=(1.0, 1.1),  # jitter never shortens a delay, so retries last the full 75 hours
            retries_all_but_gone=True,
        ),
        # This preset always reaches its 72-hour limit before it uses all 24 attempts.
        THREE_DAYS: RetryPreset(
            max_attempts=24,
            delays=_doubling_delays(timedelta(seconds=15), timedelta(hours=12)),
            horizon=timedelta(hours=72),
        ),
    }
)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """A subscription's retry schedule. ``attempt_of_budget`` counts from 1 after each replay."""

    max_attempts: int = DEFAULT_MAX_ATTEMPTS
    base: timedelta = DEFAULT_BACKOFF_BASE
    cap: timedelta = DEFAULT_BACKOFF_CAP
    preset: str | None = None  # a key of RETRY_PRESETS; under three-days, base and cap still apply

    @classmethod
    def of(cls, options: SendingOptions, max_attempts: int) -> Self:
        """Return a subscription's schedule, for a delivery that has this many attempts."""
        base = timedelta(seconds=options.backoff_base_seconds)
        cap = timedelta(seconds=options.backoff_cap_seconds)
        return cls(max_attempts, base, cap, options.retry_preset)

    @property
    def horizon(self) -> timedelta | None:
        """The time from the first attempt to the last, unless only the attempts are limited."""
        return None if self.preset is None else RETRY_PRESETS[self.preset].horizon

    def delay_with_jitter(self, attempt_of_budget: int, random: Random) -> timedelta:
        """Return the delay after a failed attempt, with jitter."""
        return self.delay_before_jitter(attempt_of_budget) * random.uniform(*self.jitter_range)

    @property
    def jitter_range(self) -> tuple[float, float]:
        """The range of the random factor by which each delay is multiplied."""
        return (0.5, 1.0) if self.preset is None else RETRY_PRESETS[self.preset].jitter

    def delay_before_jitter(self, attempt_of_budget: int) -> timedelta:
        """Return the delay after a failed attempt, before jitter."""
        if attempt_of_budget < 1:
            raise ValueError("attempts are counted from 1")
        if self.preset not in (None, THREE_DAYS):
            delays = RETRY_PRESETS[self.preset].delays
            return delays[min(attempt_of_budget, len(delays)) - 1]
        # Check the exponent first, because 2 ** 999 would overflow a timedelta.
        doublings = attempt_of_budget - 1
        if doublings >= (self.cap // max(self.base, timedelta.resolution)).bit_length():
            return self.cap
        return self.base * (1 << doublings)

    def next_delay_unless_exhausted(
        self,
        attempt_of_budget: int,
        first_attempt_at: datetime,
        now: datetime,
        random: Random,
        floor: timedelta | None = None,
    ) -> timedelta | None:
        """Return the next delay, at least ``floor``, or None if attempts or time have run out.

        ``now`` is when the failed attempt began. A schedule with a horizon has its last one there.
        """
        if attempt_of_budget >= self.max_attempts:
            return None
        wait = self.delay_with_jitter(attempt_of_budget, random)
        if self.horizon is not None:
            time_left = first_attempt_at + self.horizon - now
            if time_left <= timedelta(0):
                return None
            wait = min(max(wait, self._delay_to_last(attempt_of_budget, time_left)), time_left)
        return max(wait, floor or timedelta(0))

    def _delay_to_last(self, attempt_of_budget: int, time_left: timedelta) -> timedelta:
        """Spread the second half of the attempts evenly, if they could run out before the horizon.

        So delays of a second last three days too, without a quarter of a million requests.
        """
        attempts_left = self.max_attempts - attempt_of_budget
        even_delay = time_left / attempts_left
        could_run_out = even_delay > self.cap * self.jitter_range[0]
        return even_delay if could_run_out and attempts_left <= attempt_of_budget else timedelta(0)


def parse_retry_after(value: str | None, now: datetime) -> timedelta | None:
    """Parse ``Retry-After`` as seconds or an HTTP date, capped at 24 hours.

    Never raises. Returns None for a past date or an invalid value, including a repeated header.
    """
    text = (value or "").strip(" \t")
    if _RETRY_AFTER_SECONDS_PATTERN.fullmatch(text):
        digits = text.lstrip("0") or "0"
        # Check the length first, because int() rejects very long numbers.
        too_long = len(digits) > len(str(int(MAX_RETRY_AFTER.total_seconds())))
        if too_long:
            return MAX_RETRY_AFTER
        return min(MAX_RETRY_AFTER, timedelta(seconds=int(digits)))
    moment = _parse_http_date(text, now)
    if moment is None or moment <= now:
        return None
    return min(MAX_RETRY_AFTER, moment - now)


def _parse_http_date(text: str, now: datetime) -> datetime | None:
    matches = (pattern.fullmatch(text) for pattern in _HTTP_DATE_PATTERNS)
    parts = next(filter(None, matches), None)
    if parts is None or parts["month"].lower() not in _MONTH_ABBREVIATIONS:
        return None
    year = int(parts["year"])
    if len(parts["year"]) == 2:  # noqa: PLR2004 - RFC 850 has two-digit years
        latest_year = now.year + 50
        year = latest_year - (latest_year - year) % 100
    month = _MONTH_ABBREVIATIONS.index(parts["month"].lower()) + 1
    day, hour, minute, second = map(int, parts.group("day", "hour", "minute", "second"))
    try:
        return datetime(year, month, day, hour, minute, second, tzinfo=UTC)
    except ValueError:  # an impossible date or time, such as 31 February or 25:61
        return None


class AttemptVerdict(StrEnum):
    """What to do with the delivery after an attempt."""

    DELIVERED = "delivered"
    RETRY = "retry"  # retry later, or dead-letter if no attempts remain
    REJECT = "reject"  # dead-letter without retrying


@dataclass(frozen=True, slots=True)
class ClassifiedAttempt:
    """The classified result of one attempt."""

    verdict: AttemptVerdict
    error: ErrorClass | None  # None if, and only if, the attempt succeeded
    message: str | None  # the error text, or for a success any fault in the response body
    status: int | None
    retry_after_raw: str | None = None  # the Retry-After header, escaped but not parsed
    pauses: bool = False  # the endpoint is permanently gone, so pause the subscription


@dataclass(frozen=True, slots=True)
class SuccessCriteria:
    """A subscription's own rules for what counts as delivered."""

    statuses: Collection[int] = ()  # the HTTP statuses that count as success; empty means any 2xx
    text: str | None = None
    failure_text: str | None = None
    says_failed: Callable[[bytes], bool] | None = None

    def why_not_successful(self, reply: AttemptResult) -> str | None:
        """Return why a response does not count as a success, without quoting its body."""
        if self.statuses and reply.status not in self.statuses:
            return "that is not a success status of this endpoint"
        if self.failure_text and self.failure_text.encode() in reply.body:
            return "its body contains the failure text"
        if reply.message and reply.body_truncated and (self.failure_text or self.says_failed):
            return "its body was cut off and may report a failure"
        if self.text and self.text.encode() not in reply.body:
            return "its body lacks the success text"
        if self.says_failed and reply.status in SUCCESS_STATUSES and self.says_failed(reply.body):
            return "its body reports a failure"
        return None


def classify_attempt_result(
    reply: AttemptResult,
    *,
    retry_statuses: Collection[int] = (),
    no_retry_statuses: Collection[int] = (),
    preset: str | None = None,
    success: SuccessCriteria | None = None,
) -> ClassifiedAttempt:
    """Decide whether an attempt succeeded, is retried, or makes the delivery a dead letter.

    ``retry_statuses`` and ``preset`` extend the defaults. ``no_retry_statuses`` overrides them all.
    Only the rules in ``success`` look at the response body.
    """
    status = reply.status
    if status is None:
        error = reply.error or ErrorClass.BAD_RESPONSE
        verdict = AttemptVerdict.REJECT if error in _NEVER_SENDABLE_ERRORS else AttemptVerdict.RETRY
        return ClassifiedAttempt(verdict, error, reply.message, None)
    if status in SUCCESS_STATUSES or (success and status in success.statuses):
        objection = success.why_not_successful(reply) if success else None
        if objection:
            message = f"{format_status_with_phrase(status)}, but {objection}"
            kind = ErrorClass.BAD_RESPONSE
            return ClassifiedAttempt(
                AttemptVerdict.RETRY, kind, message, status, _read_retry_after_header(reply)
            )
        return ClassifiedAttempt(AttemptVerdict.DELIVERED, None, reply.message, status)
    error = _error_class_for_status(status)
    is_retried = _is_retried_by_default(status, error, preset) or status in retry_statuses
    is_retried = is_retried and status not in no_retry_statuses
    return ClassifiedAttempt(
        verdict=AttemptVerdict.RETRY if is_retried else AttemptVerdict.REJECT,
        error=error,
        message=_describe_response(reply, status, error),
        status=status,
        retry_after_raw=_read_retry_after_header(reply) if is_retried else None,
        # 410 Gone pauses the subscription, unless the subscription is set to retry that status.
        pauses=status == HTTPStatus.GONE and not is_retried,
    )


def _is_retried_by_default(status: int, error: ErrorClass, preset: str | None) -> bool:
    if preset is not None and RETRY_PRESETS[preset].retries_all_but_gone:
        return status != HTTPStatus.GONE
    return status in DEFAULT_RETRY_STATUSES or error is ErrorClass.BAD_RESPONSE


def _error_class_for_status(status: int) -> ErrorClass:
    match status // 100:
        case 3:
            return ErrorClass.REDIRECT
        case 4:
            return ErrorClass.HTTP_4XX
        case 5:
            return ErrorClass.HTTP_5XX
        case _:  # a 1xx as the final response, or an undefined status from 600 to 999
            return ErrorClass.BAD_RESPONSE


def format_status_with_phrase(status: int) -> str:
    """Return a status with its standard phrase, such as ``503 Service Unavailable``."""
    try:
        return f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        return f"{status}"


def _describe_response(reply: AttemptResult, status: int, error: ErrorClass) -> str:
    text = format_status_with_phrase(status)
    location = get_response_header(reply, "location")
    if error is ErrorClass.REDIRECT and location:
        # Mask the redirect's URL, because it may repeat secrets from the endpoint's URL.
        text += f" to {mask_url(location)}, not followed"
    if reply.message:
        text += f"; {reply.message}"
    return escape_and_truncate(text)


def _read_retry_after_header(reply: AttemptResult) -> str | None:
    value = get_response_header(reply, "retry-after")
    return None if value is None else escape_and_truncate(value)


def get_response_header(reply: AttemptResult, name: str) -> str | None:
    """Look up a header case-insensitively, joining repeated values with commas."""
    values = [value for key, value in reply.headers if key.lower() == name]
    return ", ".join(values) if values else None


def escape_and_truncate(text: str, *, limit: int = MAX_ERROR_TEXT_LENGTH) -> str:
    """Escape unprintable characters in untrusted text and truncate it, for storage and display.

    PostgreSQL rejects NUL and lone surrogates, which would fail a whole batch of outcomes.
    """
    shown = text[: limit + 1]
    if not shown.isprintable():
        escaped = (char if char.isprintable() else _escape_character(char) for char in shown)
        shown = "".join(escaped)
    return shown if len(shown) <= limit else shown[: limit - 1] + "…"


def bytes_to_printable_text(raw: bytes, *, limit: int = MAX_ERROR_TEXT_LENGTH) -> str:
    """Convert untrusted bytes to text, escaping everything except printable ASCII."""
    return escape_and_truncate(raw[: limit + 1].decode("ascii", "backslashreplace"), limit=limit)


def _escape_character(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")
