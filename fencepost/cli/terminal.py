"""Shared options, output, prompts and progress bars. Output is plain text when piped."""

import codecs
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, Final

import click

from fencepost.text import (
    escape_each_line,
    escape_multiline_text,
    escape_to_one_line,
    format_timestamp,
    warn_of_lookalike_tenant,
)

# A progress callback; takes the number of items done so far.
ProgressCallback = Callable[[int], None]

_PROGRESS_INTERVAL_SECONDS: Final = 5.0  # without a terminal, print a progress line this often

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def tenant_option[CallableT: Callable[..., Any]](
    help_text: str,
) -> Callable[[CallableT], CallableT]:
    """Return a ``--tenant`` option that may be given only once. Click would keep the last value."""

    def require_single_value(
        _ctx: click.Context, _option: click.Parameter, values: tuple[str, ...]
    ) -> str | None:
        if len(values) > 1:
            raise click.BadParameter("may be given only once")
        return values[0] if values else None

    return click.option(
        "--tenant", metavar="ID", multiple=True, callback=require_single_value, help=help_text
    )


def combine_options[CallableT: Callable[..., Any]](
    *options: Callable[[Any], Any],
) -> Callable[[CallableT], CallableT]:
    """Combine option decorators into one, keeping their order in the help."""

    def apply_options(command: CallableT) -> CallableT:
        for option in reversed(options):
            command = option(command)
        return command

    return apply_options


def print_json(value: object, *, dumps: Callable[..., str] = json.dumps) -> None:
    """Print a value as JSON, escaping non-ASCII characters unless stdout is UTF-8."""
    is_ascii = codecs.lookup(sys.stdout.encoding).name != "utf-8"
    click.echo(escape_multiline_text(dumps(value, ensure_ascii=is_ascii, indent=2)))


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print rows under their headings."""
    texts = [[format_one_line_value(value) for value in row] for row in rows]
    if sys.stdout.isatty():
        from rich.console import Console
        from rich.table import Table
        from rich.text import Text

        table = Table(*columns, box=None, pad_edge=False, header_style="bold")
        for row in texts:
            table.add_row(*(Text(text, overflow="fold") for text in row))
        Console().print(table)
        return
    lines = [[column.upper() for column in columns], *texts]
    widths = [max(len(line[index]) for line in lines) for index in range(len(columns))]
    for line in lines:
        padded = (text.ljust(width) for text, width in zip(line, widths, strict=True))
        click.echo("  ".join(padded).rstrip())


def print_table_with_tenant_column(
    columns: Sequence[str],
    rows: Sequence[Sequence[object]],
    tenants: Sequence[str | None],
    tenant_names: Mapping[str, str],
    **extra_columns: Sequence[object],
) -> None:
    """Print a table, plus the tenant's columns and the keyword columns, if they have a value."""
    names = [tenant_names.get(each or "") for each in tenants]
    for name, values in {"tenant": tenants, **extra_columns, "tenant name": names}.items():
        if any(values):
            columns = (*columns, name)
            rows = [(*row, value) for row, value in zip(rows, values, strict=True)]
    print_table(columns, rows)
    print_tenant_warnings(*tenants)


def print_tenant_warnings(*tenants: object) -> None:
    """Warn of each of these tenants that looks like another, once in a command."""
    warned = click.get_current_context().meta.setdefault("fencepost.warned_tenants", set())
    for tenant in tenants:
        if isinstance(tenant, str) and tenant not in warned:
            warned.add(tenant)
            if warning := warn_of_lookalike_tenant(tenant):
                print_to_stderr(f"Warning: {warning}")


def print_name_value_lines(facts: Mapping[str, object]) -> None:
    """Print one name and value per line, skipping values that are None."""
    texts = {
        escape_to_one_line(name): format_one_line_value(value)
        for name, value in facts.items()
        if value is not None
    }
    width = max(map(len, texts), default=0)
    for name, text in texts.items():
        click.echo(f"{name:<{width}}  {text}")
    print_tenant_warnings(facts.get("tenant"))


def format_one_line_value(value: object) -> str:
    """Format a value on one line, without control characters."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, datetime):
        return format_timestamp(value)
    if isinstance(value, tuple | list):
        return ", ".join(map(format_one_line_value, value)) or "-"
    return escape_to_one_line(str(value))


def print_to_stderr(line: str) -> None:
    """Print a status message to stderr, keeping stdout clean for scripts."""
    click.echo(escape_each_line(line), err=True)


def require_typed_confirmation(action: str, answer: str, *, yes: bool, hint: str = "") -> None:
    """Require the user to type ``answer`` before an irreversible action, unless ``yes`` is set."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"no terminal to ask on: {hint} add --yes".replace("  ", " "))
    answer = escape_to_one_line(answer)
    typed = click.prompt(f"Type {answer} to {escape_to_one_line(action)}", err=True)
    if str(typed).strip() != answer:
        raise click.ClickException(f"{typed!r} is not {answer}; nothing was changed")


@contextmanager
def show_progress(label: str, total: int) -> Iterator[ProgressCallback]:
    """Show progress from 0 to ``total``, which may be an estimate, on stderr."""
    if not sys.stderr.isatty():
        yield _make_progress_printer(label, total)
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

    columns = BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
    with Progress("{task.description}", *columns, console=Console(stderr=True)) as bar:
        task = bar.add_task(label, total=total)
        yield lambda done: bar.update(task, completed=done, total=max(done, total))


def _make_progress_printer(label: str, total: int) -> ProgressCallback:
    printed_at = time.monotonic()

    def print_progress(done: int) -> None:
        nonlocal printed_at
        now = time.monotonic()
        if done != total and now - printed_at < _PROGRESS_INTERVAL_SECONDS:
            return
        printed_at = now
        of_total = "" if done > total else f" of {total}"
        print_to_stderr(f"{label}: {done}{of_total}")

    return print_progress
