"""``fencepost doctor``'s checks of sources. They read workers' reports, not the sources."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from psycopg import Connection

from fencepost.cli.findings import DoctorFinding
from fencepost.deliveries.explanation import format_duration
from fencepost.relay.sources import Source, SourceState
from fencepost.store.relay.sources import list_sources

_MAX_SOURCE_CLOCK_SKEW_SECONDS: Final = 60.0


def check_sources(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report each source's state, refused rows and clock skew, and sources that share a table."""
    first_source_by_table: dict[tuple[str, str], str] = {}
    for source in list_sources(conn):
        subject = f"source {source.name}"
        yield _source_state_finding(subject, source)
        first = first_source_by_table.setdefault((source.address, source.schema), source.name)
        if first != source.name:
            yield DoctorFinding(
                "warning",
                subject,
                f"it has the same table as source {first}, so events may overtake each other",
                "remove one of them",
            )
        if source.refused:
            yield DoctorFinding(
                "warning",
                subject,
                f"refused rows: {source.refused:,}",
                f"see why with: fencepost source refused {source.name}; then retry or discard them",
            )
        skew = abs(source.clock_ahead or 0)
        if skew > _MAX_SOURCE_CLOCK_SKEW_SECONDS:
            yield DoctorFinding(
                "warning",
                subject,
                f"its clock is off by {format_duration(skew * 1000)}: no event is missed, but lists"
                " of events sort and filter by the time in their ids",
                "sync it with NTP",
            )


def _source_state_finding(subject: str, source: Source) -> DoctorFinding:
    lag = format_duration(source.lag_seconds * 1000)
    message = f"{source.status_in_words} (backlog {source.backlog_in_words}, lag {lag})"
    if source.state is SourceState.RELAYING:
        return DoctorFinding("ok", subject, message)
    is_broken = source.state is SourceState.FAILING or (
        source.state is SourceState.UNREAD and source.is_lagging
    )
    return DoctorFinding("problem" if is_broken else "warning", subject, message, source.advice)
