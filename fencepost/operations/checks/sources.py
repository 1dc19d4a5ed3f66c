"""Checks of sources: workers' reports, and an inspection from here."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import FencepostError
from fencepost.operations.checks.findings import DoctorFinding, ok, problem, warning
from fencepost.operations.sources import Inspection, inspect_sources
from fencepost.relay.sources import Source
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.relay.sources import read_source_settings
from fencepost.text import format_duration

_MAX_SOURCE_CLOCK_SKEW_SECONDS: Final = 60.0


def check_sources(status: DatabaseStatus, settings: Settings) -> Iterator[DoctorFinding]:
    """Report each source's state, refused rows and clock skew, and sources that share a table."""
    first_source_by_table: dict[tuple[str, str], str] = {}
    sources = status.sources
    inspections = _inspect(status.conn, settings, sources) if sources else {}
    for source in sources:
        subject = f"source {source.name}"
        yield _source_state_finding(subject, source)
        yield from _table_findings(source, inspections.get(source.name, Inspection()))
        first = first_source_by_table.setdefault((source.address, source.schema), source.name)
        if first != source.name:
            yield warning(
                subject,
                f"it has the same table as source {first}, so events may overtake each other",
                "remove one of them",
            )
        if source.lacks_key_since:
            yield problem(
                subject,
                "new rows are refused, because the workers lack the key that encrypted them",
                "add the application's key to the workers' FENCEPOST_KEYS, and restart them",
            )
        if source.refused:
            yield warning(
                subject,
                f"refused rows: {source.refused:,}",
                f"see why with: fencepost source refused {source.name}; then retry or discard them",
            )
        skew = abs(source.clock_ahead or 0)
        if skew > _MAX_SOURCE_CLOCK_SKEW_SECONDS:
            yield warning(
                subject,
                f"its clock is off by {format_duration(skew * 1000)}: no event is missed, but lists"
                " of events sort and filter by the time in their ids",
                "sync it with NTP",
            )


def _inspect(
    conn: Connection[Any], settings: Settings, sources: Sequence[Source]
) -> dict[str, Inspection]:
    specs = []
    with suppress(FencepostError):  # another check reports missing keys
        ring = settings.endpoint_keyring(DatabaseKeyStore(settings, "dashboard", is_read_only=True))
        for source in sources:
            with suppress(FencepostError):
                specs.append(read_source_settings(conn, ring, source))
    return inspect_sources(specs, sources)


def _table_findings(source: Source, found: Inspection) -> Iterator[DoctorFinding]:
    subject = f"outbox {source.name}"
    if found.access:
        yield ok(subject, found.access)
    if found.problem and found.problem != source.problem:
        if found.was_reached:
            yield problem(subject, found.problem)
        elif source.is_being_read:
            yield warning(
                subject,
                f"its relay's connection still works, but from here {found.problem}",
                "unless only the workers can reach it, correct its URL before they restart:"
                f" fencepost source edit {source.name}",
            )
    for text in dict.fromkeys([*found.warnings, *source.warnings]):
        yield warning(subject, text)


def _source_state_finding(subject: str, source: Source) -> DoctorFinding:
    lag = format_duration(source.lag_seconds * 1000)
    message = f"{source.status_in_words} (backlog {source.backlog_in_words}, lag {lag})"
    return DoctorFinding(source.severity, subject, message, source.advice)
