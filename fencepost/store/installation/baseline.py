"""Today's schema, from which a new database starts: the files of ``migrations/schema``.

They are in the order for reading, so the order of creation is worked out here.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.resources import resource_path
from fencepost.store.connections import views_of

SCHEMA: Final = "@schema@"
VIEWS: Final = "@views@"
"""In the files, these stand for the installation's schema, and for that of the tenants' views."""

FINGERPRINT_FILE: Final = "revisions.txt"
"""Holds the last revision from which the files were written, and their ``fingerprint``."""

_BODY: Final = r"(?P<quote>\$\w*\$)(?:[^$]++|\$)*?(?P=quote)"
_BODY_PATTERN: Final = re.compile(_BODY)
_STATEMENT_PATTERN: Final = re.compile(rf"^[A-Z](?:[^;'$]++|'[^']*'|{_BODY})*+;", re.MULTILINE)
_NAME: Final = rf"(?:{VIEWS}\.)?(?:webhook|fencepost)_\w+"
_NAME_PATTERN: Final = re.compile(_NAME)
_CREATE_PATTERN: Final = re.compile(
    rf"CREATE (?:UNLOGGED |MATERIALIZED )?(?P<kind>TABLE|VIEW|SEQUENCE|FUNCTION) (?P<name>{_NAME})"
)
_IDENTITY_PATTERN: Final = re.compile(rf"ALTER .*\s+SEQUENCE NAME (?P<name>{_NAME})")
_PRIMARY_KEY_PATTERN: Final = re.compile(rf"ALTER TABLE ONLY (?P<name>{_NAME})\s.* PRIMARY KEY ")


def create_objects(conn: Connection[Any], schema: str) -> None:
    """Create everything, without rows or grants, in a transaction whose search path is ``schema``.

    Raises:
        SchemaError: a revision was edited after the files were written.
    """
    _require_current()
    script = "\n".join(_order_statements())
    quote = "SELECT quote_ident(%s), quote_ident(%s)"
    (names,) = conn.execute(quote, (schema, views_of(schema)))
    for placeholder, name in zip((SCHEMA, VIEWS), names, strict=True):
        in_literal = name.replace("'", "''")
        script = script.replace(f"'{placeholder}", f"'{in_literal}").replace(placeholder, name)
    # A function's body may name what comes later. Not checking it also saves time.
    conn.execute(f"SET LOCAL check_function_bodies = off;\n{script}".encode())


def list_names(*, of_functions: bool) -> set[str]:
    """Return the names of our functions, or else of our tables, views and sequences."""
    return {
        created["name"].removeprefix(f"{VIEWS}.")
        for created in map(_CREATE_PATTERN.match, read_statements())
        if created and (created["kind"] == "FUNCTION") == of_functions
    }


def fingerprint(revision: str) -> str:
    """Return a hash of the revisions up to this one."""
    digest = hashlib.sha256()
    for pattern in ("versions/[0-9]*.py", "sql/[0-9]*.sql"):
        for file in _list_files(pattern):
            if file.name.partition("_")[0] <= revision:
                digest.update(file.read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()


def _require_current() -> None:
    """A revision that was added since does no harm, because ``migrate`` runs it afterwards."""
    file = resource_path("migrations") / "schema" / FINGERPRINT_FILE
    revision, written_from = file.read_text(encoding="utf-8").split()
    if written_from != fingerprint(revision):
        raise SchemaError(
            "A revision has changed since migrations/schema was written; run `make docs`."
        )


def _order_statements() -> Iterator[str]:
    """Yield each object after those that it names, and then the indexes, triggers and the like.

    A primary key comes with its table, because a view's GROUP BY may rely on it.
    """
    definitions: dict[str, list[str]] = defaultdict(list)
    others = []
    for statement in read_statements():
        if name := _name_defined_by(statement):
            definitions[name].append(statement)
        else:
            others.append(statement)
    needs = {
        name: [each for each in _list_mentions(statements) if each in definitions and each != name]
        for name, statements in definitions.items()
    }
    for name in TopologicalSorter(needs).static_order():
        yield from definitions[name]
    # On a table without statistics, plans often tie, and the planner then takes the newest index.
    yield from sorted(others, key=_is_partial_index)


def _is_partial_index(statement: str) -> bool:
    return statement.startswith("CREATE INDEX ") and " WHERE " in statement


def _name_defined_by(statement: str) -> str | None:
    for pattern in (_CREATE_PATTERN, _IDENTITY_PATTERN, _PRIMARY_KEY_PATTERN):
        if found := pattern.match(statement):
            return found["name"]
    return None


def _list_mentions(statements: list[str]) -> list[str]:
    return _NAME_PATTERN.findall(_BODY_PATTERN.sub("", "\n".join(statements)))


@cache
def read_statements() -> list[str]:
    """Return the files' statements, in the order for reading."""
    return [
        statement[0]
        for file in _list_files("schema/*.sql")
        for statement in _STATEMENT_PATTERN.finditer(file.read_text(encoding="utf-8"))
    ]


def _list_files(pattern: str) -> list[Path]:
    return sorted(resource_path("migrations").glob(pattern), key=lambda file: file.name)
