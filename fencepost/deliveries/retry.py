"""When to try again: back-off with jitter, presets, Retry-After and the end of a budget."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from http import HTTPStatus
from random import Random
from types import MappingProxyType
from typing import Final

from fencepost.deliveries.models import ErrorClass, Reply
from fencepost.text import mask_url

DEFAULT_MAX_ATTEMPTS: Final = 5
DEFAULT_BASE: Final = timedelta(seconds=15)
DEFAULT_CAP: Final = timedelta(hours=1)
DEFAULT_PRESET: Final = "three-days"
"""Of new subscriptions whose retries nobody chose."""
MAX_RETRY_AFTER: Final = timedelta(hours=24)


@dataclass(frozen=True, slots=True)
class Preset:
    """A retry policy with a name."""

    max_attempts: int
    delays: tuple[timedelta, ...]
    """After the first, second … attempt; the last one stays for all that follow."""
    horizon: timedelta | None = None
    """No attempt later than this after the first one of the budget."""
    jitter: tuple[float, float] = (0.5, 1.0)
    """Each delay is multiplied by a random number between these two."""
    retries_all_but_gone: bool = False
    """Retry every status but 2xx and 410, not only those that are usually retried."""


def _doubling(base: timedelta, cap: timedelta) -> tuple[timedelta, ...]:
    delays = [base]
    while delays[-1] < cap:
        delays.append(min(cap, delays[-1] * 2))
    return tuple(delays)


PRESETS: Final[Mapping[str, Preset]] = MappingProxyType(
    {
        "standard-webhooks": Preset(
            max_attempts=10,
            delays=(
                timedelta(seconds=5),
                timedelta(minutes=5),
                timedelta(minutes=30),
                *(timedelta(hours=hours) for hours in (2, 5, 10, 14, 20, 24)),
            ),
            jitter=(1.0, 1.1),  # shorter delays would end it before its 75 hours are over
            retries_all_but_gone=True,
        ),
        # Were every delay the shortest that jitter allows, the 24th attempt would be too late:
        # here it is the horizon that ends a budget.
        "three-days": Preset(
            max_attempts=24,
            delays=_doubling(timedelta(seconds=15), timedelta(hours=12)),
            horizon=timedelta(hours=72),
        ),
    }
)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How often, and after how long, one subscription's deliveries are tried again."""

    max_attempts: int = DEFAULT_MAX_ATTEMPTS
    base: timedelta = DEFAULT_BASE
    cap: timedelta = DEFAULT_CAP
    preset: str | None = None
    """A name in ``PRESETS``; it replaces base and cap."""

    def delay(self, attempt_of_budget: int, random: Random) -> timedelta:
        """Return the wait after an attempt: the step with jitter.

        Args:
            attempt_of_budget: which attempt of the budget has just failed, from 1.
            random: where the jitter comes from.
        """
        step = self.step(attempt_of_budget)
        return step * random.uniform(*self.jitter)

    @property
    def jitter(self) -> tuple[float, float]:
        """The smallest and the largest part of a step that is waited."""
        return (0.5, 1.0) if self.preset is None else PRESETS[self.preset].jitter

    def step(self, attempt_of_budget: int) -> timedelta:
        """Give the wait after an attempt before jitter: exponential up to a cap."""
        if attempt_of_budget < 1:
            raise ValueError("attempts are counted from 1")
        if self.preset is not None:
            delays = PRESETS[self.preset].delays
            return delays[min(attempt_of_budget, len(delays)) - 1]
        # Compared before it is computed: 2 ** 999 does not fit a timedelta.
        doublings = attempt_of_budget - 1
        if doublings >= (self.cap // max(self.base, timedelta.resolution)).bit_length():
            return self.cap
        return self.base * (1 << doublings)

    def next_attempt(
        self,
        attempt_of_budget: int,
        first_attempt_at: datetime,
        now: datetime,
        random: Random,
        floor: timedelta | None = None,
    ) -> timedelta | None:
        """Say how long to wait before the next attempt; None when the budget is spent.

        Args:
            attempt_of_budget: which attempt of the budget has just failed, from 1.
            first_attempt_at: of this budget, aware.
            now: when the attempt ended, aware.
            random: where the jitter comes from.
            floor: what the receiver asked for (``parse_retry_after``).
        """
        if attempt_of_budget >= self.max_attempts:
            return None
        wait = max(self.delay(attempt_of_budget, random), floor or timedelta(0))
        horizon = None if self.preset is None else PRESETS[self.preset].horizon
        if horizon is not None and now + wait > first_attempt_at + horizon:
            return None
        return wait


_SECONDS: Final = re.compile(r"[0-9]+")
_MONTHS: Final = (
    *("jan", "feb", "mar", "apr", "may", "jun"),
    *("jul", "aug", "sep", "oct", "nov", "dec"),
)
_MONTH: Final = r"(?P<month>[a-z]{3})"
_TIME: Final = r"(?P<hour>[0-9]{2}):(?P<minute>[0-9]{2}):(?P<second>[0-9]{2})"
# RFC 9110, section 5.6.7: IMF-fixdate, and the two forms that a recipient still has to know.
_DATES: Final = tuple(
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        rf"[a-z]{{3}}, (?P<day>[0-9]{{2}}) {_MONTH} (?P<year>[0-9]{{4}}) {_TIME} GMT",
        rf"[a-z]{{6,9}}, (?P<day>[0-9]{{2}})-{_MONTH}-(?P<year>[0-9]{{2}}) {_TIME} GMT",
        rf"[a-z]{{3}} {_MONTH} (?P<day>[ 0-9][0-9]) {_TIME} (?P<year>[0-9]{{4}})",
    )
)


def parse_retry_after(value: str | None, now: datetime) -> timedelta | None:
    """Read a ``Retry-After`` header: seconds or an HTTP-date, at most 24 hours.

    None for whatever cannot be read or lies in the past; it raises nothing, whatever a
    receiver sends.

    Args:
        value: the header's value; two headers joined with a comma are unreadable.
        now: what a date is measured from, aware.
    """
    text = (value or "").strip(" \t")
    if _SECONDS.fullmatch(text):
        digits = text.lstrip("0") or "0"
        # More digits than the limit has are too many seconds, and int() refuses very many.
        too_long = len(digits) > len(str(int(MAX_RETRY_AFTER.total_seconds())))
        return MAX_RETRY_AFTER if too_long else min(MAX_RETRY_AFTER, timedelta(seconds=int(digits)))
    moment = _parse_http_date(text, now)
    if moment is None or moment <= now:
        return None
    return min(MAX_RETRY_AFTER, moment - now)


def _parse_http_date(text: str, now: datetime) -> datetime | None:
    found = next((match for date in _DATES if (match := date.fullmatch(text))), None)
    if found is None or found["month"].lower() not in _MONTHS:
        return None
    year = int(found["year"])
    if len(found["year"]) == 2:  # noqa: PLR2004 - of RFC 850's form
        latest = now.year + 50
        year = latest - (latest - year) % 100
    try:
        return datetime(
            year,
            _MONTHS.index(found["month"].lower()) + 1,
            int(found["day"]),
            int(found["hour"]),
            int(found["minute"]),
            int(found["second"]),
            tzinfo=UTC,
        )
    except ValueError:  # 31 February, 25:61
        return None


# What a reply means for the delivery: the only place that judges status codes.

DEFAULT_RETRY_STATUSES: Final = frozenset({408, 425, 429, *range(500, 600)})
"""Retried unless the subscription says otherwise; no other 3xx or 4xx is."""

# The request could not leave as it is written, and will not be written otherwise next time.
_NEVER_SENDABLE: Final = frozenset({ErrorClass.INVALID_URL, ErrorClass.INVALID_HEADER})

MAX_TEXT_CHARACTERS: Final = 500


class Verdict(StrEnum):
    """What to do with the delivery after an attempt."""

    DELIVERED = "delivered"
    RETRY = "retry"  # if its budget allows
    REJECT = "reject"  # never again: the dead letter queue


@dataclass(frozen=True, slots=True)
class Outcome:
    """The meaning of one attempt."""

    verdict: Verdict
    error: ErrorClass | None
    """None for what was delivered, and for nothing else."""
    message: str | None
    """One line for a person; of a delivered one, what was wrong with the answer's body."""
    status: int | None
    retry_after_raw: str | None = None
    """As the receiver wrote it, cleaned; for ``retry.parse_retry_after`` and the trail."""
    pauses: bool = False
    """The receiver says it is gone for good: pause its subscription."""


def classify(
    reply: Reply,
    *,
    retry_statuses: Collection[int] = (),
    no_retry_statuses: Collection[int] = (),
    preset: str | None = None,
) -> Outcome:
    """Judge the reply to one request.

    Args:
        reply: from the transport; its status line decides, whatever became of its body.
        retry_statuses: the subscription's own, beside ``DEFAULT_RETRY_STATUSES``.
        no_retry_statuses: the subscription's own exceptions; they win over everything else.
        preset: the subscription's retry preset, which may retry more than usual.
    """
    status = reply.status
    if status is None:
        error = reply.error or ErrorClass.BAD_RESPONSE
        verdict = Verdict.REJECT if error in _NEVER_SENDABLE else Verdict.RETRY
        return Outcome(verdict, error, reply.message, None)
    if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        return Outcome(Verdict.DELIVERED, None, reply.message, status)
    error = _class_of(status)
    if preset is not None and PRESETS[preset].retries_all_but_gone:
        retried = status != HTTPStatus.GONE
    else:
        retried = status in DEFAULT_RETRY_STATUSES or error is ErrorClass.BAD_RESPONSE
    retried = (retried or status in retry_statuses) and status not in no_retry_statuses
    return Outcome(
        verdict=Verdict.RETRY if retried else Verdict.REJECT,
        error=error,
        message=_describe(reply, status, error),
        status=status,
        retry_after_raw=_retry_after(reply) if retried else None,
        # A subscription that wants 410 tried again has said that it does not mean gone.
        pauses=status == HTTPStatus.GONE and not retried,
    )


def _class_of(status: int) -> ErrorClass:
    match status // 100:
        case 3:
            return ErrorClass.REDIRECT
        case 4:
            return ErrorClass.HTTP_4XX
        case 5:
            return ErrorClass.HTTP_5XX
        case _:  # 1xx as a final answer, and 600 to 999, which HTTP does not know
            return ErrorClass.BAD_RESPONSE


def _describe(reply: Reply, status: int, error: ErrorClass) -> str:
    try:
        text = f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        text = f"{status}"
    location = header(reply, "location")
    if error is ErrorClass.REDIRECT and location:
        text += f" to {mask_url(location)}, not followed"  # it often repeats ours
    if reply.message:
        text += f"; {reply.message}"
    return clean_text(text)


def _retry_after(reply: Reply) -> str | None:
    value = header(reply, "retry-after")
    return None if value is None else clean_text(value)


def header(reply: Reply, name: str) -> str | None:
    """Find a header of a reply in any case of its letters; several are joined by commas."""
    values = [value for key, value in reply.headers if key.lower() == name]
    return ", ".join(values) if values else None


def clean_text(text: str, *, limit: int = MAX_TEXT_CHARACTERS) -> str:
    r"""Make text from outside safe to store, to log and to show in one line.

    What does not print (NUL, control characters, lone surrogates, marks that turn the reading
    direction) becomes a visible escape such as ``\x00``; what is too long is cut, and says so.
    PostgreSQL refuses NUL and surrogates, and with them the whole batch of outcomes.
    """
    shown = text[: limit + 1]
    if not shown.isprintable():
        shown = "".join(letter if letter.isprintable() else _escape(letter) for letter in shown)
    return shown if len(shown) <= limit else shown[: limit - 1] + "…"


def clean_bytes(raw: bytes, *, limit: int = MAX_TEXT_CHARACTERS) -> str:
    r"""Make bytes of unknown encoding safe as text: all but printable ASCII is escaped."""
    return clean_text(raw[: limit + 1].decode("ascii", "backslashreplace"), limit=limit)


def _escape(letter: str) -> str:
    return letter.encode("unicode_escape").decode("ascii")
