"""Reads the SQL of past revisions, for a database that is yet to be upgraded."""

import re
from functools import cache
from typing import Final

from fencepost.resources import resource_path

_CREATE_OR_DROP_PATTERN: Final = re.compile(
    r"^(CREATE|DROP) (?:OR REPLACE |UNLOGGED |MATERIALIZED )?(TABLE|VIEW|SEQUENCE|FUNCTION) (\w+)",
    re.MULTILINE,
)
_RENAME_PATTERN: Final = re.compile(r"^ALTER TABLE (\w+) RENAME TO (\w+)", re.MULTILINE)
_GRANT_PATTERN: Final = re.compile(rb"\bGRANT [A-Z][^;]*?\sTO fencepost_\w+(,\s*fencepost_\w+)*")


def list_names(revision: str, *, of_functions: bool) -> set[str]:
    """Return the names that were created up to a revision, and not dropped by a later one."""
    names = set()
    for number, is_created, kind, name in _read_creates_and_drops():
        if number > revision or (kind == "FUNCTION") != of_functions:
            continue
        if is_created:
            names.add(name)
        else:
            names.discard(name)
    return names


def list_tables_created_after(revision: str) -> set[str]:
    """Return the tables that a database lacks at this revision, and that a later one creates."""
    later = {
        name
        for number, is_created, kind, name in _read_creates_and_drops()
        if number > revision and is_created and kind == "TABLE"
    }
    return later - list_names(revision, of_functions=False)


def omit_grants(statements: bytes) -> bytes:
    """Replace an early revision's grants to our roles, which may be inside ``EXECUTE``."""
    return _GRANT_PATTERN.sub(b"SELECT", statements)


@cache
def _read_creates_and_drops() -> list[tuple[str, bool, str, str]]:
    """Return the revisions' CREATE and DROP statements, by revision and with drops first."""
    return sorted(
        (file.name.partition("_")[0], verb == "CREATE", kind, name)
        for file in (resource_path("migrations") / "sql").glob("*.sql")
        for verb, kind, name in _CREATE_OR_DROP_PATTERN.findall(
            _expand_renames(file.read_text(encoding="utf-8"))
        )
    )


def _expand_renames(ddl: str) -> str:
    return _RENAME_PATTERN.sub(r"DROP TABLE \1\nCREATE TABLE \2", ddl)
