"""``fencepost source``: the databases whose outbox tables are relayed, and their refused rows."""

import base64
import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    combine_options,
    json_option,
    print_json,
    print_table,
    print_table_with_tenant_column,
    print_to_stderr,
    require_typed_confirmation,
    yes_option,
)
from fencepost.files import read_all_within_limit
from fencepost.operations.configuration.reading import read_referenced_file
from fencepost.operations.context import OperationContext
from fencepost.relay.rows import RefusalCode
from fencepost.relay.sources import (
    DEFAULT_ROW_RETENTION_SECONDS,
    MAX_ROW_RETENTION_SECONDS,
    SourceSettings,
    SourceState,
)
from fencepost.settings import values
from fencepost.settings.table import decode_text_file
from fencepost.shapes import convert
from fencepost.store.configuration.tenant_names import read_tenant_names
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.store.relay.refusals import RefusedRowSelection
from fencepost.store.rows import read_database_time
from fencepost.subscriptions.credentials import MAX_CREDENTIAL_FILE_BYTES
from fencepost.text import escape_to_one_line, format_count_with_noun, format_duration

_SOURCE_NAME_ARGUMENT = click.argument("name")
_REFUSAL_CODE_OPTION_TYPE = click.Choice([*map(str, RefusalCode)])
_EXAMPLE_DATABASE_URL = "postgresql://relay:secret@db.internal/billing"
_EXAMPLE_ROW_ID = "01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f"

_source_settings_options = combine_options(
    click.option(
        "--url-file",
        type=click.Path(dir_okay=False, allow_dash=True),
        help="Read the URL from a file, or with - from standard input.",
    ),
    click.option("--schema", help="The schema of fencepost_outbox. A new source has public."),
    click.option(
        "--keep-seconds",
        type=click.IntRange(0, MAX_ROW_RETENTION_SECONDS),
        help="Keep relayed rows this long, so that a failover of Fencepost's database loses"
        f" no event. A new source has {DEFAULT_ROW_RETENTION_SECONDS}.",
    ),
    click.option("--no-check", is_flag=True, help="Do not inspect the table from this machine."),
)
_refused_row_options = combine_options(
    _SOURCE_NAME_ARGUMENT,
    click.argument("ids", metavar="[ID]...", nargs=-1, type=click.UUID),
    click.option("--code", type=_REFUSAL_CODE_OPTION_TYPE, help="All rows with this code."),
    click.option("--all", "is_all", is_flag=True, help="All refused rows."),
)


@click.group("source", cls=GroupWithExamples)
def source_command() -> None:
    """Relay the outbox tables of other databases.

    A source is a PostgreSQL database with the table fencepost_outbox. Workers turn each committed
    row into one event.
    """


@source_command.command("sql", examples=("fencepost source sql > 0042_outbox.sql",))
@click.option("--schema", help="Name the table with this schema.")
def sql(schema: str | None) -> None:
    """Print the statement that creates the table, for your own migrations."""
    try:
        click.echo(outbox_table_ddl(schema and values.parse_schema_name(schema)), nl=False)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--schema") from None


@source_command.command(
    "add",
    examples=(
        f"fencepost source add billing {_EXAMPLE_DATABASE_URL}",
        "fencepost source add billing --url-file /run/secrets/billing",
    ),
)
@_SOURCE_NAME_ARGUMENT
@click.argument("url", required=False)
@_source_settings_options
def add(
    name: str,
    url: str | None,
    url_file: str | None,
    *,
    no_check: bool,
    **fields: Any,  # noqa: ANN401
) -> None:
    """Add a source. Its login needs SELECT, UPDATE and DELETE on that table, and nothing else."""
    url = _read_url_or_url_file(url, url_file)
    if url is None:
        raise click.UsageError("give the URL, or --url-file")
    spec = ops.sources.parse_source_spec({"name": name, "url": url, **fields})
    with open_session(require=("endpoint_keys",)) as db:
        notes = [] if no_check else _inspect(db, spec)
        source = ops.sources.register_source(db, spec)
    for note in notes:
        print_to_stderr(note)
    click.echo(f"Added source {source.name}. Workers relay its rows from {source.address}.")


@source_command.command("edit", examples=("fencepost source edit billing --keep-seconds 7200",))
@_SOURCE_NAME_ARGUMENT
@click.option("--url", help="The new URL.")
@_source_settings_options
def edit(
    name: str,
    url: str | None,
    url_file: str | None,
    *,
    no_check: bool,
    **fields: Any,  # noqa: ANN401
) -> None:
    """Change a source's URL, its schema, or how long it keeps rows."""
    options = {"url": _read_url_or_url_file(url, url_file), **fields}
    changes = {field: value for field, value in options.items() if value is not None}
    if not changes:
        raise click.UsageError("give at least one option to change")
    with open_session(require=("endpoint_keys",)) as db:
        spec = ops.sources.settings_with_changes(db, name, changes)
        affects_connection = changes.keys() != {"keep_seconds"}
        notes = _inspect(db, spec) if affects_connection and not no_check else []
        ops.sources.replace_source_settings(db, spec)
    for note in notes:
        print_to_stderr(note)
    click.echo(f"Changed source {name}.")


def _read_url_or_url_file(url: str | None, file: str | None) -> str | None:
    if file is None:
        return url
    if url is not None:
        raise click.UsageError("give the URL or --url-file, not both")
    try:
        if file != "-":
            return read_referenced_file(Path(file))
        data = read_all_within_limit(sys.stdin.buffer, MAX_CREDENTIAL_FILE_BYTES)
        return decode_text_file(data).strip()
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--url-file") from None


def _inspect(db: OperationContext, spec: SourceSettings) -> list[str]:
    return describe_inspection(spec.name, ops.sources.check_source(db, spec))


def describe_inspection(name: str, found: ops.sources.Inspection) -> list[str]:
    """Return the lines that report an inspection."""
    lines = [f"Source {name}: {found.access}."] if found.access else []
    if found.problem:
        verdict = "cannot be relayed" if found.was_reached else "was not inspected"
        lines.append(f"Warning: source {name} {verdict}: {found.problem}")
    lines += [f"Warning: source {name}: {warning}" for warning in found.warnings]
    return [escape_to_one_line(line) for line in lines]


@source_command.command("list", examples=("fencepost source list",))
@json_option
def list_(*, as_json: bool) -> None:
    """List the sources, with their backlog and lag."""
    with open_session() as db:
        sources = ops.sources.list_all_sources(db)
    if as_json:
        print_json({"data": [convert.source_json(source) for source in sources]})
        return
    print_table(
        ("name", "state", "backlog", "lag", "refused", "address"),
        [
            (one.name, one.state, one.backlog_in_words, format_duration(one.lag_seconds * 1000),
             one.refused, one.address)
            for one in sources
        ],
    )  # fmt: skip
    for source in sources:
        if source.problem:
            print_to_stderr(f"Source {source.name}: {source.status_in_words}")
        for warning in source.warnings:
            print_to_stderr(f"Warning: source {source.name}: {warning}")


@source_command.command("pause", examples=("fencepost source pause billing",))
@_SOURCE_NAME_ARGUMENT
def pause(name: str) -> None:
    """Stop relaying a source, and disconnect from it. Its rows wait."""
    with open_session() as db:
        ops.sources.pause_or_resume_source(db, name, is_paused=True)
    click.echo(f"Source {name} is paused. Its rows wait in the outbox.")


@source_command.command("resume", examples=("fencepost source resume billing",))
@_SOURCE_NAME_ARGUMENT
def resume(name: str) -> None:
    """Go on relaying a source."""
    with open_session() as db:
        ops.sources.pause_or_resume_source(db, name, is_paused=False)
    click.echo(f"Source {name} is relayed again.")


@source_command.command("remove", examples=("fencepost source remove billing --yes",))
@_SOURCE_NAME_ARGUMENT
@yes_option
def remove(name: str, *, yes: bool) -> None:
    """Remove a source. Its table stays, and so do the rows that have not been relayed."""
    with open_session() as db:
        source = ops.sources.get_source_by_name(db, name)
        if source.backlog or source.state is not SourceState.RELAYING:
            print_to_stderr(
                f"Source {name} may have rows that were not relayed"
                f" ({source.backlog_in_words}): {source.status_in_words}."
            )
        require_typed_confirmation("remove this source", name, yes=yes)
        ops.sources.unregister_source(db, name)
    click.echo(f"Removed source {name}.")


@source_command.command("refused", examples=("fencepost source refused billing",))
@_SOURCE_NAME_ARGUMENT
@click.option("--limit", type=click.IntRange(1, 10_000), default=50, help="How many to show.")
@click.option("--code", type=_REFUSAL_CODE_OPTION_TYPE, help="Only rows with this code.")
@json_option
def refused(name: str, limit: int, code: str | None, *, as_json: bool) -> None:
    """List the rows that could not become events, newest first."""
    with open_session() as db:
        rows = ops.sources.list_refused_rows(db, name, limit=limit, code=code).rows
        tenant_names = read_tenant_names(db.conn, (row.tenant for row in rows))
    if as_json:
        print_json({"data": [convert.refused_row_json(row) for row in rows]})
        return
    print_table_with_tenant_column(
        ("id", "published", "type", "code", "reason"),
        [(row.id, row.published_at, row.event_type, row.code, row.reason) for row in rows],
        [row.tenant for row in rows],
        tenant_names,
        retrying=[row.is_retrying for row in rows],
    )


@source_command.command("reveal", examples=(f"fencepost source reveal billing {_EXAMPLE_ROW_ID}",))
@_SOURCE_NAME_ARGUMENT
@click.argument("row_id", metavar="ID", type=click.UUID)
def reveal(name: str, row_id: UUID) -> None:
    """Print a refused row as JSON, so that you can publish it again corrected. This is audited.

    A payload that is not UTF-8 is printed as payload_base64, and one that could not be decrypted as
    encrypted_base64.
    """
    with open_session(require=("keys",)) as db:
        row = ops.sources.reveal_refused_row(db, name, row_id)
    texts = ("event_type", "tenant", "content_type", "idempotency_key", "traceparent")
    columns: dict[str, object] = {name: getattr(row, name) for name in texts}
    columns["refs"] = _parse_json_or_keep_text(row.refs)
    columns["subscription"] = row.subscription and str(row.subscription)
    for column in ("payload", "binary_payload", "encrypted"):
        columns |= _as_text_or_base64(
            column, getattr(row, column), is_only_payload=row.payload is None
        )
    print_json({column: value for column, value in columns.items() if value is not None})


def _parse_json_or_keep_text(text: str | None) -> object:
    try:
        return text and json.loads(text)
    except ValueError, RecursionError:
        return text


def _as_text_or_base64(
    column: str, body: bytes | None, *, is_only_payload: bool
) -> dict[str, object]:
    if body is None:
        return {}
    if column == "binary_payload" and is_only_payload:
        column = "payload"
    try:
        return {column: body.decode()}
    except UnicodeDecodeError:
        return {f"{column}_base64": base64.b64encode(body).decode()}


@source_command.command(
    "retry",
    examples=(
        f"fencepost source retry billing {_EXAMPLE_ROW_ID}",
        "fencepost source retry billing --code too_large",
    ),
)
@_refused_row_options
def retry(name: str, ids: tuple[UUID, ...], code: str | None, *, is_all: bool) -> None:
    """Try refused rows again, as after raising a limit. Those that still fail stay refused."""
    count = _retry_or_discard_rows(
        name, "retry", ops.sources.parse_refused_row_selection(ids, code, select_all=is_all)
    )
    click.echo(f"Rows to be tried again: {count:,}. See: fencepost source refused {name}")


@source_command.command(
    "discard", examples=(f"fencepost source discard billing {_EXAMPLE_ROW_ID} --yes",)
)
@_refused_row_options
@yes_option
def discard(name: str, ids: tuple[UUID, ...], code: str | None, *, is_all: bool, yes: bool) -> None:
    """Delete refused rows for good."""
    count = _retry_or_discard_rows(
        name,
        "discard",
        ops.sources.parse_refused_row_selection(ids, code, select_all=is_all),
        is_confirmed=yes,
    )
    click.echo(f"Rows discarded: {count:,}.")


def _retry_or_discard_rows(
    name: str,
    verb: Literal["retry", "discard"],
    selection: RefusedRowSelection,
    *,
    is_confirmed: bool = True,
) -> int:
    with open_session() as db:
        bounded_selection = replace(selection, until=read_database_time(db.conn))
        count = ops.sources.count_refused_rows(db, name, bounded_selection)
        rows = format_count_with_noun(count, "row")
        require_typed_confirmation(f"delete {rows} for good", verb, yes=is_confirmed)
        return ops.sources.retry_or_discard_rows(db, name, verb, bounded_selection)
