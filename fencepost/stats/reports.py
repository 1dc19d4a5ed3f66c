"""Each tenant's outcomes in a period, such as a calendar month."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from fencepost.errors import InvalidInputError
from fencepost.stats.figures import MINUTE, TimeWindow, round_down_to_period
from fencepost.stats.outcomes import KnownSince, TenantOutcomes, start_of_month

_MONTH_PATTERN: Final = r"(20[0-9]{2})-(0[1-9]|1[0-2])"
COLUMNS: Final = ("tenant", "name", "deliveries", "arrived", "failed", "open", "success_rate")


@dataclass(frozen=True, slots=True)
class CountedPeriod:
    """A period that was asked for, and how much of it the counts know."""

    asked: TimeWindow
    known: KnownSince
    as_of: datetime  # what happened later is not counted yet

    @property
    def counted(self) -> TimeWindow:
        """The period that the figures are of."""
        return self.known.counted_part_of(self.asked)

    @property
    def is_known(self) -> bool:
        """Whether any part of the period is known."""
        return self.asked.until > self.known.counts

    @property
    def is_whole(self) -> bool:
        """Whether the period is known from its start."""
        return self.asked.since >= self.known.counts

    @property
    def has_ended(self) -> bool:
        """Whether the period is over."""
        return self.asked.until < round_down_to_period(self.known.now, MINUTE)

    @property
    def window(self) -> TimeWindow:
        """The period to name: what was counted, or else what was asked for."""
        return self.counted if self.is_known else self.asked

    @property
    def note(self) -> str | None:
        """A sentence on what is not known, if anything."""
        if self.is_whole:
            return None
        effect = "these figures begin then" if self.is_known else "this period has no figures"
        return f"Counts are not known before {self.known.counts:%Y-%m-%d} (UTC), so {effect}."


@dataclass(frozen=True, slots=True)
class TenantReport(CountedPeriod):
    """Tenants with their outcomes in the part of a period that is known."""

    rows: Sequence[TenantOutcomes]

    def list_figures(self) -> list[dict[str, Any]]:
        """Return each row by ``COLUMNS``. A figure that is not known is None, and never 0."""
        if not self.is_known:
            unknown = dict.fromkeys(COLUMNS)
            return [unknown | {"tenant": row.tenant, "name": row.name} for row in self.rows]
        return [
            {
                "tenant": row.tenant,
                "name": row.name,
                "deliveries": row.outcomes.deliveries,
                "arrived": row.outcomes.arrived,
                "failed": row.outcomes.failed,
                "open": row.outcomes.open,
                "success_rate": row.outcomes.success_rate,
            }
            for row in self.rows
        ]

    def as_spreadsheet(self) -> Iterator[Sequence[object]]:
        """Yield the headings and the rows. Each row names its period, since rows get copied."""
        window = self.window
        bounds = (f"{at.astimezone(UTC):%Y-%m-%d %H:%M}" for at in (window.since, window.until))
        about = (*bounds, self.note)
        yield (*COLUMNS, "from_utc", "to_utc", "note")
        for row in self.list_figures():
            yield (*row.values(), *about)


def month_of(at: datetime, months_later: int = 0) -> TimeWindow:
    """Return a time's calendar month in UTC, or a later or earlier one."""
    return TimeWindow(start_of_month(at, months_later), start_of_month(at, months_later + 1))


def parse_month(text: str | None, now: datetime) -> TimeWindow:
    """Return a calendar month of UTC that has begun. The default is the last whole one."""
    if text is None:
        return month_of(now, -1)
    match = re.fullmatch(_MONTH_PATTERN, text)
    if not match:
        example = f"{month_of(now, -1).since:%Y-%m}"
        raise InvalidInputError("month", f"month must be a year and a month, such as {example}")
    month = month_of(datetime(int(match[1]), int(match[2]), 1, tzinfo=UTC))
    if month.since > now:
        current = f"{month_of(now).since:%Y-%m}"
        raise InvalidInputError("month", f"{text} has not begun; in UTC it is now {current}")
    return month
