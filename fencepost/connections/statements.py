"""Runs statements written for psycopg, and translates them for psycopg2 and asyncpg.

psycopg2 and asyncpg get every parameter as text, so the adapters or codecs that the application has
registered do not matter. A statement must therefore cast each parameter that is not text.
"""

import re
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from datetime import timedelta
from functools import cache
from typing import Any, Final, cast

type AnyConnection = Any  # untyped, since the connection's library may not be installed
type NamedSqlParameters = Mapping[str, object]
type ResultRows = Sequence[Sequence[Any]]
type StatementRunner = Callable[[str, NamedSqlParameters], ResultRows]
type AsyncStatementRunner = Callable[[str, NamedSqlParameters], Awaitable[ResultRows]]
type StatementGenerator[ResultT] = Generator[tuple[str, NamedSqlParameters], ResultRows, ResultT]
"""A generator that yields statements and receives their rows, so sync and async code share it."""

_PSYCOPG_PLACEHOLDER_PATTERN: Final = re.compile(r"%%|%\((?P<name>\w+)\)[sb](?P<array>::\w+\[\])?")


def run_statements[ResultT](steps: StatementGenerator[ResultT], run: StatementRunner) -> ResultT:
    """Run the statements that ``steps`` yields, and return its result."""
    try:
        call = next(steps)
        while True:
            call = steps.send(run(*call))
    except StopIteration as end:
        return cast("ResultT", end.value)


async def run_statements_async[ResultT](
    steps: StatementGenerator[ResultT], run: AsyncStatementRunner
) -> ResultT:
    """Await the statements that ``steps`` yields, and return its result."""
    try:
        call = next(steps)
        while True:
            call = steps.send(await run(*call))
    except StopIteration as end:
        return cast("ResultT", end.value)


def translate_for_psycopg2(
    statement: str, parameters: NamedSqlParameters
) -> tuple[str, tuple[object, ...]]:
    """Return the statement with ``%s`` placeholders, and its arguments."""
    text, names = _with_positional_placeholders(statement, "%s")
    return text, tuple(_parameter_as_text(parameters[name]) for name in names)


def translate_for_asyncpg(
    statement: str, parameters: NamedSqlParameters
) -> tuple[str, tuple[object, ...]]:
    """Return the statement with ``$1`` placeholders, and its arguments."""
    text, names = _with_positional_placeholders(statement, "${number}")
    return text, tuple(_parameter_as_text(parameters[name]) for name in names)


@cache
def _with_positional_placeholders(statement: str, placeholder: str) -> tuple[str, Sequence[str]]:
    names: list[str] = []

    def replace_placeholder(match: re.Match[str]) -> str:
        if match["name"] is None:
            return match[0]
        names.append(match["name"])
        casts = f"::text[]{match['array']}" if match["array"] else "::text"
        return placeholder.format(number=len(names)) + casts

    text = _PSYCOPG_PLACEHOLDER_PATTERN.sub(replace_placeholder, statement)
    # Psycopg2 unescapes %% itself, but only if there are arguments.
    if placeholder == "%s" and names:
        return text, names
    return text.replace("%%", "%"), names


def _parameter_as_text(value: object) -> object:
    match value:
        case None:
            return None
        case bytes():
            return "\\x" + value.hex()
        case list():
            return [_parameter_as_text(item) for item in value]
        case timedelta():
            return f"{value.total_seconds():f} seconds"
        case _:
            return str(value)
