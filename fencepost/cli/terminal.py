"""How commands print: tables on a terminal, aligned plain lines elsewhere, JSON on request."""

from __future__ import annotations

import codecs
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, Final, Protocol, TypeVar

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table
from rich.text import Text

from fencepost.text import format_moment, keep_lines, one_line

F = TypeVar("F", bound=Callable[..., Any])


def json_option(command: F) -> F:
    """Give a command its ``--json``."""
    return click.option("--json", "as_json", is_flag=True, help="Print JSON, as the API gives it.")(
        command
    )


def print_json(value: object) -> None:
    """Print a value as JSON, for programs; what the output cannot show is escaped as JSON does."""
    is_ascii = codecs.lookup(sys.stdout.encoding).name != "utf-8"
    click.echo(keep_lines(json.dumps(value, ensure_ascii=is_ascii, indent=2)))


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print rows under their headings."""
    texts = [[cell(value) for value in row] for row in rows]
    if sys.stdout.isatty():
        table = Table(*columns, box=None, pad_edge=False, header_style="bold")
        for row in texts:
            table.add_row(*(Text(text, overflow="fold") for text in row))
        Console().print(table)
        return
    lines = [[column.upper() for column in columns], *texts]
    widths = [max(len(line[place]) for line in lines) for place in range(len(columns))]
    for line in lines:
        padded = (text.ljust(width) for text, width in zip(line, widths, strict=True))
        click.echo("  ".join(padded).rstrip())


def print_facts(facts: Mapping[str, object]) -> None:
    """Print names and values, one a line, without those that are None."""
    shown = {name: cell(value) for name, value in facts.items() if value is not None}
    width = max(map(len, shown), default=0)
    for name, text in shown.items():
        click.echo(f"{name:<{width}}  {text}")


def cell(value: object) -> str:
    """Word one value; nothing in it can break the line or drive the terminal."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, datetime):
        return format_moment(value)
    if isinstance(value, tuple | list):
        return ", ".join(map(cell, value)) or "-"
    return one_line(str(value))


def say(line: str) -> None:
    """Tell the person how it goes; on stderr, so that what is printed stays clean."""
    click.echo(line, err=True)


# How commands ask before they do what cannot be taken back.


def confirm(what: str, answer: str, *, yes: bool, look: str = "") -> None:
    """Let nothing happen before somebody has typed what it happens to.

    Args:
        what: would be done, as in ``discard 3``.
        answer: what has to be typed.
        yes: ``--yes`` was given: nobody is asked.
        look: how to see first what would happen, as in ``look with --dry-run, then``.

    Raises:
        click.UsageError: there is no terminal to ask on.
        click.ClickException: something else was typed.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"no terminal to ask on: {look} add --yes".replace("  ", " "))
    typed = click.prompt(f"Type {answer} to {what}", err=True)
    if str(typed).strip() != answer:
        raise click.ClickException(f"{typed!r} is not {answer}; nothing was changed")


# How long work shows that it goes on: a bar on a terminal, plain lines elsewhere.

_EVERY: Final = 5.0
"""Seconds between two plain lines."""


class Show(Protocol):
    """Shows how many are done by now."""

    def __call__(self, done: int) -> None:
        """Say that so many are done."""


@contextmanager
def progress(what: str, total: int) -> Iterator[Show]:
    """Show the way from 0 to ``total``, on stderr.

    Args:
        what: is being done, as in ``Sending again``.
        total: how many there are.
    """
    if not sys.stderr.isatty():
        yield _plain(what, total)
        return
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task(what, total=total)

        def show(done: int) -> None:
            bar.update(task, completed=done)

        yield show


def _plain(what: str, total: int) -> Show:
    said_at = time.monotonic()

    def show(done: int) -> None:
        nonlocal said_at
        now = time.monotonic()
        if done < total and now - said_at < _EVERY:
            return
        said_at = now
        say(f"{what}: {done} of {total}")

    return show
