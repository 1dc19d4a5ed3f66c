"""Sources (the databases whose outbox tables are relayed) and their status."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Final, Literal
from uuid import UUID

from fencepost.errors import InvalidInputError
from fencepost.relay.readers import SHARED_TABLE_PROBLEM
from fencepost.text import format_duration

DEFAULT_ROW_RETENTION_SECONDS: Final = 3600
"""How long a source keeps relayed rows, so that events that our database loses are made again."""

MAX_ROW_RETENTION_SECONDS: Final = 86_400
"""The longest that a source may keep relayed rows, which equals the shortest event retention.

The relay knows that a kept row was relayed only by finding its event, so the event must exist.
"""

LAG_WARNING_SECONDS: Final = 60
"""The lag at which a running source needs attention."""
PAUSED_LAG_WARNING_SECONDS: Final = 3600
"""The lag at which a paused source needs attention."""

MAX_EXACT_BACKLOG_COUNT: Final = 10_000
"""A backlog is counted exactly up to this many rows, and estimated above."""

MAX_READ_AGE_SECONDS: Final = 10
"""A source counts as being read for this long after its last good read."""

# The age at which a worker's report on a source is outdated. Workers report every 2 seconds.
_MAX_WORKER_REPORT_AGE_SECONDS: Final = 5

_SOURCE_NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9_-]{0,39}")


class SourceState(StrEnum):
    """The status of a source."""

    RELAYING = "relaying"
    BEHIND = "behind"
    FAILING = "failing"
    UNREAD = "unread"  # no worker holds the source's lease, or none has read it lately
    PAUSED = "paused"


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceSettings:
    """The settings of a source, as an administrator enters them."""

    name: str
    url: str = field(repr=False)
    schema: str = "public"
    keep_seconds: int = DEFAULT_ROW_RETENTION_SECONDS


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """A stored source, with the last report of the worker that relays it.

    Attributes:
        address: the URL's host, port and database.
        worker_id: the worker that holds the source's lease. None if the lease has expired.
        backlog: the number of rows that waited at ``read_at``. None before the first read.
        reported_lag: how long the oldest of those rows had waited, in seconds.
        unread_seconds: the time since ``read_at``, or since the source was added.
        clock_ahead: how many seconds the source's clock is ahead of ours.
        refused: the number of refused rows that wait for a retry or a discard.
        lacks_key_since: when a row of the last hour was first refused for a key that is missing.
        warnings: what the last inspection of the table found that does not stop the relay.
    """

    id: UUID
    name: str
    address: str
    schema: str
    keep_seconds: int
    paused_at: datetime | None
    worker_id: str | None
    problem: str | None
    backlog: int | None
    reported_lag: float
    read_at: datetime | None
    unread_seconds: float
    clock_ahead: float | None
    refused: int
    lacks_key_since: datetime | None = None
    warnings: Sequence[str] = ()
    is_abandoned: bool = False  # its lease has ended, and no worker has taken it

    @property
    def state(self) -> SourceState:
        """The status, from the last report and its age. A lease alone proves nothing."""
        if self.paused_at:
            return SourceState.PAUSED
        if self.problem:
            return SourceState.FAILING
        if not self.is_being_read:
            return SourceState.UNREAD
        if self.is_lagging:
            return SourceState.BEHIND
        return SourceState.RELAYING

    @property
    def is_being_read(self) -> bool:
        """Whether a worker read the source a moment ago, and goes on doing so."""
        if self.paused_at or self.problem or self.worker_id is None or self.read_at is None:
            return False
        return self.unread_seconds < MAX_READ_AGE_SECONDS

    @property
    def has_given_way(self) -> bool:
        """Whether its worker paused it, because its table has another reader."""
        return bool(self.paused_at and self.problem)

    @property
    def is_shared(self) -> bool:
        """Whether something else has taken rows of its table, while its relay goes on."""
        return self.problem == SHARED_TABLE_PROBLEM and not self.is_abandoned

    @property
    def is_up(self) -> bool:
        """Whether the source is being read, or is paused on purpose."""
        return self.is_being_read or (self.paused_at is not None and not self.has_given_way)

    @property
    def lag_seconds(self) -> float:
        """The longest that a row may have waited, which includes the time since the last read."""
        if self.is_being_read and not self.backlog:
            return self.reported_lag
        return self.reported_lag + self.unread_seconds

    @property
    def is_lagging(self) -> bool:
        """Whether the source's lag needs attention."""
        threshold = PAUSED_LAG_WARNING_SECONDS if self.paused_at else LAG_WARNING_SECONDS
        return self.lag_seconds >= threshold

    @property
    def is_failing(self) -> bool:
        """Whether its worker reports a problem, or paused it because of one."""
        return self.state is SourceState.FAILING or self.has_given_way

    @property
    def needs_attention(self) -> bool:
        """Whether the overview and the alerts report the source."""
        return self.is_failing or self.is_lagging

    @property
    def severity(self) -> Literal["ok", "warning", "problem"]:
        """How serious the status is. Refused rows and ``warnings`` are reported beside it."""
        if self.state is SourceState.RELAYING:
            return "ok"
        return "problem" if self.needs_attention and not self.is_up else "warning"

    @property
    def status_in_words(self) -> str:
        """The status in words, without a leading capital or a full stop."""
        lag = format_duration(self.lag_seconds * 1000)
        match self.state:
            case SourceState.PAUSED:
                return self.problem or f"it is paused, and any rows have waited for up to {lag}"
            case SourceState.FAILING:
                prefix = "no worker reads it; the last one reported: " if self.is_abandoned else ""
                return f"{prefix}{self.problem}"
            case SourceState.UNREAD:
                return f"no worker has read it for {format_duration(self.unread_seconds * 1000)}"
            case SourceState.BEHIND:
                return f"{self.backlog_in_words} rows wait, the oldest for {lag}"
            case SourceState.RELAYING:
                return "its rows are being relayed"

    @property
    def advice(self) -> str | None:
        """What the operator should do about the status, formatted like ``status_in_words``."""
        if self.has_given_way:
            return f"remove it, or stop that reader and run `fencepost source resume {self.name}`"
        if self.is_abandoned:
            return _ADVICE_BY_STATE[SourceState.UNREAD]
        if self.is_shared:
            return (
                "look for another installation or a cleanup job; this clears after ten minutes, or"
                f" with `fencepost source resume {self.name}`"
            )
        if self.state is SourceState.UNREAD and self.worker_id:
            return f"if this lasts, check the log and the load of worker {self.worker_id}"
        return _ADVICE_BY_STATE.get(self.state, "").format(name=self.name) or None

    @property
    def backlog_in_words(self) -> str:
        """The number of waiting rows, marked if it is an estimate or from an earlier read."""
        if self.backlog is None:
            return "unknown"
        if not self.is_being_read and self.unread_seconds >= _MAX_WORKER_REPORT_AGE_SECONDS:
            return f"at least {self.backlog:,}" if self.backlog else "unknown"
        if self.backlog > MAX_EXACT_BACKLOG_COUNT:
            return f"up to {self.backlog:,}"
        return f"{self.backlog:,}"


_ADVICE_BY_STATE: Final = {
    SourceState.PAUSED: "run `fencepost source resume {name}`",
    SourceState.FAILING: "workers keep trying, and go on by themselves once that is fixed",
    SourceState.UNREAD: "start a worker",
    SourceState.BEHIND: "if the backlog does not shrink, check the load of both databases",
}


def check_source_name(name: object) -> str:
    """Return a source's name if it is valid, or raise InvalidInputError."""
    if not isinstance(name, str) or not _SOURCE_NAME_PATTERN.fullmatch(name):
        raise InvalidInputError(
            "name", "name must be a lowercase letter and up to 39 more, digits, _ or -"
        )
    return name


def check_row_retention(seconds: object) -> int:
    """Return a valid time to keep relayed rows, or raise InvalidInputError."""
    if type(seconds) is not int or not 0 <= seconds <= MAX_ROW_RETENTION_SECONDS:
        raise InvalidInputError(
            "keep_seconds",
            f"keep_seconds must be a whole number from 0 to {MAX_ROW_RETENTION_SECONDS}",
        )
    return seconds
