"""Managing sources and their refused rows."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.unsent import UnsentScope
from fencepost.errors import ConflictError, FencepostError, InvalidInputError
from fencepost.operations.context import OperationContext
from fencepost.relay.inspection.access import describe_access
from fencepost.relay.rows import RefusedRowSummary, Row
from fencepost.relay.sources import (
    DEFAULT_ROW_RETENTION_SECONDS,
    Source,
    SourceSettings,
    check_row_retention,
    check_source_name,
)
from fencepost.settings import values
from fencepost.settings.database_url import parse_database_url
from fencepost.store.relay import readers, refusals, sources
from fencepost.store.relay.outbox import SourceError, SourceOutboxTable
from fencepost.store.relay.refusals import RefusedRowSelection
from fencepost.store.relay.visits import visit_sources
from fencepost.store.rows import read_database_time
from fencepost.text import escape_to_one_line

_COUNT_TIMEOUT_SECONDS: Final = 3.0
_INSPECTION_TIMEOUT_SECONDS: Final = 15.0


class Inspection(NamedTuple):
    """What this process found in a source. ``access`` says who else can insert and read."""

    problem: str | None = None
    warnings: Sequence[str] = ()
    access: str | None = None
    was_reached: bool = True


def parse_source_spec(fields: Mapping[str, Any]) -> SourceSettings:
    """Validate a source's settings, using defaults for None. Raises InvalidInputError."""
    keep_seconds = fields.get("keep_seconds")
    if keep_seconds is None:
        keep_seconds = DEFAULT_ROW_RETENTION_SECONDS
    return SourceSettings(
        name=check_source_name(fields.get("name")),
        url=_parse_source_field("url", parse_database_url, fields.get("url") or ""),
        schema=_parse_source_field(
            "schema", values.parse_schema_name, fields.get("schema") or "public"
        ),
        keep_seconds=check_row_retention(keep_seconds),
    )


def _parse_source_field(name: str, read: Callable[[str], str], text: str) -> str:
    try:
        return read(text)
    except ValueError as error:
        raise InvalidInputError(name, f"{name} {error}") from None


def inspect_sources(
    specs: Sequence[SourceSettings], known: Sequence[Source], *, even_paused: bool = False
) -> dict[str, Inspection]:
    """Inspect tables, and return the results by name. ``known`` are the installation's sources."""

    def inspect(spec: SourceSettings, table: SourceOutboxTable) -> Inspection:
        address = sources.host_port_and_database(spec.url)
        relayed = [one.schema for one in known if one.address == address and one.name != spec.name]
        try:
            access = describe_access(table.inspect(with_all_roles=True))
            warnings = table.check_usable(lambda: relayed)
        except SourceError as error:
            return Inspection(str(error))
        return Inspection(warnings=warnings, access=access)

    paused = {source.name for source in known if source.paused_at}
    chosen = [spec for spec in specs if even_paused or spec.name not in paused]
    results = visit_sources(chosen, inspect, seconds=_INSPECTION_TIMEOUT_SECONDS)
    return {
        name: Inspection(str(found), was_reached=False) if isinstance(found, SourceError) else found
        for name, found in results.items()
    }


def check_source(ctx: OperationContext, spec: SourceSettings) -> Inspection:
    """Inspect a source before it is saved, and raise if it could not be relayed."""
    found = inspect_sources([spec], list_all_sources(ctx), even_paused=True)[spec.name]
    if found.problem:
        raise ConflictError(
            f"source {spec.name}: {escape_to_one_line(found.problem)}. Nothing was saved; to save"
            " it anyway, add --no-check"
        )
    readers.refuse_second_readers(ctx.conn, [spec], replaced=[spec.name])
    return found


def list_all_sources(ctx: OperationContext) -> Sequence[Source]:
    """Return all sources, sorted by name."""
    return sources.list_sources(ctx.conn)


def count_unsent_rows(ctx: OperationContext, scope: UnsentScope) -> dict[str, int | None]:
    """Count each source's waiting rows in a scope. None means paused, or no answer in time."""
    counts: dict[str, int | None] = {}
    specs = []
    for source in sources.list_sources(ctx.conn):
        counts[source.name] = None
        if source.paused_at is None:
            with suppress(FencepostError):  # the key of its URL may be missing
                specs.append(sources.read_source_settings(ctx.conn, ctx.endpoint_keyring, source))
    now = read_database_time(ctx.conn)
    began = time.monotonic()

    def count(_: SourceSettings, table: SourceOutboxTable) -> int:
        return table.count_unsent(scope, now + timedelta(seconds=time.monotonic() - began))

    results = visit_sources(specs, count, seconds=_COUNT_TIMEOUT_SECONDS)
    return counts | {name: found for name, found in results.items() if isinstance(found, int)}


def get_source_by_name(ctx: OperationContext, name: str) -> Source:
    """Return a source, or raise NotFoundError."""
    return sources.get_source(ctx.conn, name)


def register_source(ctx: OperationContext, spec: SourceSettings) -> Source:
    """Add a source, which a worker then relays."""
    with ctx.audited_transaction("source.add", spec.name) as (conn, actor):
        return sources.add_source(conn, ctx.endpoint_keyring, spec, actor=actor)


def settings_with_changes(
    ctx: OperationContext, name: str, changes: Mapping[str, Any]
) -> SourceSettings:
    """Return a source's settings with ``changes`` applied.

    The stored URL is decrypted only if it stays, so a URL whose key is lost can be replaced.
    """
    source = get_source_by_name(ctx, name)
    stored = SourceSettings(
        name=name, url="", schema=source.schema, keep_seconds=source.keep_seconds
    )
    if "url" not in changes:
        stored = sources.read_source_settings(ctx.conn, ctx.endpoint_keyring, source)
    spec = replace(stored, **changes)
    return parse_source_spec({field: getattr(spec, field) for field in spec.__slots__})


def replace_source_settings(ctx: OperationContext, spec: SourceSettings) -> Source:
    """Replace the settings of the source of this name."""
    source = get_source_by_name(ctx, spec.name)
    with ctx.audited_transaction("source.update", spec.name) as (conn, actor):
        return sources.update_source(conn, ctx.endpoint_keyring, source, spec, actor=actor)


def pause_or_resume_source(ctx: OperationContext, name: str, *, is_paused: bool) -> Source:
    """Pause or resume a source. While it is paused, its rows wait and nobody connects to it."""
    action = "source.pause" if is_paused else "source.resume"
    with ctx.audited_transaction(action, name) as (conn, actor):
        return sources.set_source_paused(conn, name, is_paused=is_paused, actor=actor)


def unregister_source(ctx: OperationContext, name: str) -> Source:
    """Remove a source. Its table and the rows in it stay."""
    with ctx.audited_transaction("source.remove", name) as (conn, actor):
        return sources.remove_source(conn, name, actor=actor)


def list_refused_rows(
    ctx: OperationContext,
    name: str,
    *,
    limit: int,
    code: str | None = None,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[RefusedRowSummary]:
    """Return a page of a source's refused rows, newest first."""
    source = get_source_by_name(ctx, name)
    return refusals.list_refusals(
        ctx.conn, source, limit=limit, code=code, after=after, before=before
    )


def count_refused_rows(ctx: OperationContext, name: str, selection: RefusedRowSelection) -> int:
    """Count the rows that a retry or a discard would act on."""
    return refusals.count_selected_rows(ctx.conn, get_source_by_name(ctx, name), selection)


def explain_refused_event(ctx: OperationContext, text: str) -> str | None:
    """Return why the source's row with this event id was refused. Tenants always get None."""
    if ctx.caller.tenant is None:
        with suppress(ValueError):
            return refusals.explain_refused_event(ctx.conn, UUID(text))
    return None


def parse_refused_row_selection(
    ids: Sequence[UUID], code: str | None, *, select_all: bool
) -> RefusedRowSelection:
    """Select refused rows by ids, by code, or all. No choice is an error, rather than all rows."""
    if bool(ids) + bool(code) + select_all != 1:
        raise InvalidInputError("ids", "Choose the rows by either their ids, or a code, or all.")
    return RefusedRowSelection(ids=list(ids) or None, code=code)


def retry_or_discard_rows(
    ctx: OperationContext,
    name: str,
    verb: Literal["retry", "discard"],
    selection: RefusedRowSelection,
) -> int:
    """Retry or discard refused rows, and return their number."""
    source = get_source_by_name(ctx, name)
    act = (
        refusals.mark_refused_rows_for_retry
        if verb == "retry"
        else refusals.discard_refused_source_rows
    )
    with ctx.audited_transaction(f"source.{verb}", name) as (conn, actor):
        return act(conn, source, selection, actor=actor)


def reveal_refused_row(ctx: OperationContext, name: str, id_: UUID) -> Row:
    """Return a refused row as it was written, and log the access."""
    source = get_source_by_name(ctx, name)
    with ctx.audited_transaction("source.reveal", name) as (conn, actor):
        return refusals.reveal_refused_row(conn, ctx.keyring, source, id_, actor=actor)
