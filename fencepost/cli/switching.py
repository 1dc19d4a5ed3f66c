"""``fencepost import``: another sender's endpoints, as a file for ``fencepost apply``."""

import os
import sys
import tempfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import load_settings_in_force
from fencepost.cli.subscription_fields import (
    fields_from_options,
    read_file_named_by_option,
    signing_and_request_options,
    signing_secret_options,
)
from fencepost.cli.terminal import combine_options, print_to_stderr
from fencepost.client.svix import SvixClient, SvixError
from fencepost.encryption.transfer import RecipientPublicKey
from fencepost.errors import SettingsError
from fencepost.files import FileTooLargeError, read_all_within_limit
from fencepost.operations.configuration.reading import MAX_CONFIG_FILE_BYTES, NOT_IMPORTED_SECTION
from fencepost.operations.switching import table
from fencepost.operations.switching.draft import ConfigFileDraft
from fencepost.operations.switching.svix import SvixImportOptions, import_from_svix
from fencepost.subscriptions import templates
from fencepost.subscriptions.conventions import check_signature_and_templates
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.subscriptions.signing import SIGNATURE_OPTION_NAMES
from fencepost.text import capitalize_first, escape_to_one_line

EXIT_CODE_PARTIAL_IMPORT: Final = 3
_MAX_SKIPPED_ENTRIES_SHOWN: Final = 20
_ENDPOINTS_PER_PROGRESS_LINE: Final = 1000

_import_output_options = combine_options(
    click.option(
        "--disabled-as-off",
        is_flag=True,
        help="Turn disabled endpoints off instead of pausing them, so that no events wait.",
    ),
    click.option(
        "-o",
        "--output",
        default="imported.yaml",
        show_default=True,
        type=click.Path(dir_okay=False, allow_dash=True),
        help="The file to write, which only you can read; or - for standard output.",
    ),
    click.option("--force", is_flag=True, help="Replace that file if it exists."),
    click.option(
        "--seal-for",
        "recipient",
        metavar="KEY",
        callback=lambda _ctx, _option, key: key and RecipientPublicKey.parse(key.strip()),
        help="Encrypt its secrets for the installation whose `fencepost keys public` this is.",
    ),
)


@click.group("import", cls=GroupWithExamples)
def import_command() -> None:
    """Write another sender's endpoints as a file for `fencepost apply`.

    This changes nothing, here or there. What would not behave as before is left out and listed,
    and the exit status is then 3. See docs/guides/switching.md.
    """


@import_command.command(
    "svix", examples=("fencepost import svix --url https://api.eu.svix.com --token-file svix.key",)
)
@click.option("--url", required=True, help="Svix's API.")
@click.option(
    "--token-file",
    "token",
    required=True,
    type=click.File("rb"),
    callback=read_file_named_by_option,
    help="File with an API key.",
)
@click.option(
    "--channels-as-refs",
    is_flag=True,
    help="Move endpoints with channels. Publish an event's as the references channel, channel2, …",
)
@click.option(
    "--ignore-field",
    "ignored",
    metavar="NAME",
    multiple=True,
    help="A field of applications or endpoints that does not affect what they get. Repeatable.",
)
@_import_output_options
def svix(
    url: str,
    token: str,
    ignored: tuple[str, ...],
    output: str,
    recipient: RecipientPublicKey | None,
    *,
    channels_as_refs: bool,
    disabled_as_off: bool,
    force: bool,
) -> None:
    """Read the event types, applications and endpoints of a running Svix."""
    _check_output_path(output, force=force)
    draft = ConfigFileDraft(load_settings_in_force(), disabled_as_off=disabled_as_off)

    def print_endpoint_count(count: int) -> None:
        if count % _ENDPOINTS_PER_PROGRESS_LINE == 0:
            print_to_stderr(f"Read {count:,} endpoints so far.")

    try:
        with closing(SvixClient(url, token)) as server:
            import_from_svix(
                server,
                draft,
                SvixImportOptions(channels_as_refs, ignored),
                on_progress=print_endpoint_count,
            )
    except SvixError as error:
        raise click.ClickException(f"{error}. Nothing was written.") from None
    _write_config_print_summary(draft, output, recipient)


def _parse_column_mapping(
    _ctx: click.Context, _option: click.Parameter, mappings: Iterable[str]
) -> object:
    pairs = [text.partition("=") for text in mappings]
    if any(name not in table.HEADING_PATTERN_BY_FIELD or not equals for name, equals, _ in pairs):
        raise click.BadParameter(
            f"write FIELD=HEADING; the fields are {', '.join(table.HEADING_PATTERN_BY_FIELD)}"
        )
    return {name: heading for name, _, heading in pairs}


@import_command.command(
    "csv",
    examples=(
        "fencepost import csv endpoints.csv --signature-scheme github",
        "fencepost import csv endpoints.csv --column tenant=shop_id --column url=address",
    ),
)
@click.argument("file", type=click.File("rb"))
@click.option(
    "--column",
    "columns",
    metavar="FIELD=HEADING",
    multiple=True,
    callback=_parse_column_mapping,
    help="The column that holds a field, or with no heading, that none does. Repeatable.",
)
@click.option(
    "--ignore-column",
    "ignored",
    metavar="HEADING",
    multiple=True,
    help="A column that does not affect what an endpoint gets. Repeatable.",
)
@click.option("--blank-means-all", is_flag=True, help="A row without event types gets all.")
@signing_and_request_options
@signing_secret_options
@_import_output_options
def csv(
    file: BinaryIO,
    columns: dict[str, str],
    ignored: tuple[str, ...],
    output: str,
    recipient: RecipientPublicKey | None,
    *,
    blank_means_all: bool,
    disabled_as_off: bool,
    force: bool,
    **options: Any,  # noqa: ANN401 - click's
) -> None:
    """Read a table with the columns tenant, url, secret and event_types.

    With a column id, another import finds each endpoint again, whatever has changed. It may also
    have name, headers, http_method, signature_scheme, and active or disabled. A value in another
    column leaves its row out. The signature is the installation's, unless options or the row name
    another. A secret given as an option is for the rows that have none.
    """
    _check_output_path(output, force=force)
    settings = load_settings_in_force()
    option_fields = fields_from_options(options)
    signature_fields = {
        name: OPTIONS_BY_NAME[name].validate_or_default_if_none(option_fields[name])
        for name in SIGNATURE_OPTION_NAMES
        if name in option_fields
    }
    signature = settings.conventions.fill_signature_defaults(signature_fields)
    lines = templates.check_templates(
        option_fields.get("header_templates", settings.conventions.header_templates)
    )
    check_signature_and_templates(signature, lines)
    fields = {"retry_preset": settings.conventions.retry_preset, **option_fields, **signature}
    fields["header_templates"] = list(lines) or None
    if settings.conventions.http_method != OPTIONS_BY_NAME["http_method"].default:
        fields.setdefault("http_method", settings.conventions.http_method)
    draft = ConfigFileDraft(settings, disabled_as_off=disabled_as_off)
    try:
        data = read_all_within_limit(file, table.MAX_FILE_BYTES)
        table.import_from_table(
            data, draft, table.TableImportOptions(columns, fields, blank_means_all, ignored)
        )
    except (SettingsError, FileTooLargeError) as error:
        raise SettingsError(
            escape_to_one_line(f"{file.name}: {error}. Nothing was written.")
        ) from None
    _write_config_print_summary(draft, output, recipient)


def _check_output_path(output: str, *, force: bool) -> None:
    """Check the output path up front, so that writing does not fail after a long import."""
    if output == "-":
        return
    if Path(output).exists() and not force:
        raise click.UsageError(f"{output} exists; pass --force to replace it, or another --output")
    if not os.access(Path(output).parent, os.W_OK):
        raise click.UsageError(f"cannot write {output}; check its folder")


def _write_config_print_summary(
    draft: ConfigFileDraft, output: str, recipient: RecipientPublicKey | None
) -> None:
    left_out = draft.sections[NOT_IMPORTED_SECTION]
    if not any(draft.sections.values()):
        raise click.ClickException("there is nothing to import. Nothing was written.")
    seal = recipient.seal if recipient else None
    if _write_output_file(draft.iter_yaml_chunks(seal), output) > MAX_CONFIG_FILE_BYTES:
        print_to_stderr(
            f"Warning: apply reads at most {MAX_CONFIG_FILE_BYTES // 1_000_000} MB, and this file"
            " is larger. Import the tenants in several parts."
        )
    for signature, count in draft.signatures.most_common():
        print_to_stderr(f"{count:,} will be signed as {signature.describe()}.")
    for note, count in (+draft.notes).items():
        print_to_stderr(escape_to_one_line(f"{capitalize_first(note)}: {count:,}."))
    for entry in left_out[:_MAX_SKIPPED_ENTRIES_SHOWN]:
        tenant_note = f" (tenant {entry['tenant']})" if entry.get("tenant") else ""
        print_to_stderr(
            escape_to_one_line(f"Left out {entry['from']}{tenant_note}: {entry['why']}")
        )
    kinds = {"subscriptions": "endpoints", "event_types": "event types"}
    counts = ", ".join(f"{word}: {len(draft.sections[name]):,}" for name, word in kinds.items())
    destination = "the file" if output == "-" else output
    print_to_stderr(f"Wrote {destination} with {counts}.")
    if left_out:
        print_to_stderr(
            f"Left out: {len(left_out):,}, all listed in the file under {NOT_IMPORTED_SECTION}."
        )
        raise click.exceptions.Exit(EXIT_CODE_PARTIAL_IMPORT)


def _write_output_file(chunks: Iterable[bytes], output: str) -> int:
    """Write to stdout, or atomically to a file that only its owner can read. Return the size."""
    if output == "-":
        return sum(map(sys.stdout.buffer.write, chunks))
    with tempfile.TemporaryDirectory(dir=Path(output).parent) as folder:
        path = Path(folder, "file")
        path.touch(mode=0o600)
        with path.open("wb") as file:
            size = sum(map(file.write, chunks))
        path.replace(output)
    return size
