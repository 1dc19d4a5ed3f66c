"""Write ``migrations/schema``, the baseline, from a dump of a database that ran every revision.

pg_dump finds every object. This module only sorts its entries into subjects, and shortens them.
"""

import re
import subprocess
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import psycopg

from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir
from fencepost.store.connections import views_of
from fencepost.store.installation import baseline
from fencepost.store.installation.ddl import TOTAL_LOCK_RETRY_TIME
from fencepost.store.installation.migration import migrate
from fencepost.store.installation.migration_lock import connect_with_migration_lock
from fencepost.store.installation.rights import create_roles_and_schemas
from fencepost.store.installation.upgrade import run_pending_revisions
from fencepost.store.rows import fetch_column
from fencepost.store.schema_version import head_revision

FOLDER: Final = Path(__file__).resolve().parent.parent / "migrations" / "schema"
_GENERATED: Final = (
    "-- Written by `make docs`, and installed in a new database. To change it, add a migration.\n"
    f"-- {baseline.SCHEMA} is the installation's schema, and {baseline.VIEWS} that of the tenants'"
    " views. The rights are in grants.toml."
)
_SCHEMA: Final = "dumped_schema"
"""A name that no revision has in its text, so that all its occurrences can be replaced."""
_LIST_VALIDATIONS: Final = """
    SELECT format('ALTER TABLE %s VALIDATE CONSTRAINT %I', conrelid::regclass, conname)
      FROM pg_constraint WHERE NOT convalidated"""
_HEADER: Final = re.compile(
    r"^--\n-- Name: (.+); Type: (.+); Schema: (.+); Owner: .*\n--\n", re.MULTILINE
)

Subjects = Mapping[str, Mapping[str, str]]
"""For each file, the description of each of its objects."""


@dataclass(frozen=True)
class Entry:
    """One entry of a dump, such as a table, or one of its indexes."""

    object_name: str
    """The name of the table, view, sequence or function."""
    kind: str
    is_for_tenants: bool
    sql: str


def files() -> dict[Path, str]:
    """Return the text of each generated file."""
    subjects = tomllib.loads((FOLDER / "subjects.toml").read_text(encoding="utf-8"))
    texts = by_subject(_list_entries(), subjects)
    written = {FOLDER / f"{name}.sql": f"{_GENERATED}\n\n{text}\n" for name, text in texts.items()}
    head = head_revision()
    return written | {FOLDER / baseline.FINGERPRINT_FILE: f"{head} {baseline.fingerprint(head)}\n"}


def read() -> dict[Path, str]:
    """Return the generated files as they are stored."""
    stored = [*FOLDER.glob("*.sql"), *FOLDER.glob(baseline.FINGERPRINT_FILE)]
    return {path: path.read_text(encoding="utf-8") for path in stored}


def write() -> None:
    """Replace the generated files."""
    current = files()
    for path in read().keys() - current.keys():
        path.unlink()
    for path, text in current.items():
        path.write_text(text, encoding="utf-8")
    baseline.read_statements.cache_clear()


def by_subject(entries: list[Entry], subjects: Subjects) -> dict[str, str]:
    """Return each subject's objects, in the order of their descriptions.

    Raises:
        ValueError: an object has no description, or a description has no object.
    """
    described = [name for objects in subjects.values() for name in objects]
    found = {entry.object_name for entry in entries}
    if missing := sorted(found.difference(described)):
        raise ValueError(f"describe these in subjects.toml: {', '.join(missing)}")
    if obsolete := sorted({n for n in described if n not in found or described.count(n) > 1}):
        raise ValueError(f"subjects.toml has these twice, or they are gone: {', '.join(obsolete)}")
    return {
        subject: "\n\n\n".join(
            _describe(description, [entry for entry in entries if entry.object_name == name])
            for name, description in objects.items()
        )
        for subject, objects in subjects.items()
    }


def _describe(description: str, entries: list[Entry]) -> str:
    text = _comment(description, (entry for entry in entries if not entry.is_for_tenants))
    if view := [entry for entry in entries if entry.is_for_tenants]:
        text += "\n\n" + _comment("What a tenant sees of it.", view)
    return text


def _comment(comment: str, entries: Iterable[Entry]) -> str:
    statements = "\n".join(entry.sql for entry in entries)
    return "".join(f"-- {line}\n" for line in comment.splitlines()) + statements


def run_all_revisions(url: str, schema: str) -> None:
    """Install as a database of the first release has been upgraded, without the baseline."""
    with connect_with_migration_lock(url, schema, TOTAL_LOCK_RETRY_TIME) as conn:
        create_roles_and_schemas(conn, schema)
    run_pending_revisions(url, schema, TOTAL_LOCK_RETRY_TIME, in_use=())
    migrate(url, schema)


def validate_constraints(url: str) -> None:
    """Validate what a revision has left NOT VALID, so that an upgrade reads no large table."""
    with psycopg.connect(url) as conn:
        for statement in fetch_column(conn, _LIST_VALIDATIONS):
            conn.execute(statement)


def _dump_upgraded_database() -> str:
    with (
        TemporaryDirectory(prefix="fencepost-") as folder,
        EmbeddedServer(Path(folder, "server"), configuration={"fsync": "off"}) as server,
    ):
        run_all_revisions(server.url(), _SCHEMA)
        validate_constraints(server.superuser_url())
        pg_dump = str(packaged_bin_dir() / "pg_dump")
        command = [pg_dump, "--schema-only", "--no-owner", "--no-acl", server.superuser_url()]
        dump = subprocess.check_output(command, encoding="utf-8")  # noqa: S603
    return dump.rpartition("--\n-- PostgreSQL database dump complete")[0]


def _list_entries() -> list[Entry]:
    entries: list[Entry] = []
    for entry in _parse(_dump_upgraded_database()):
        # To break a cycle of dependencies, pg_dump creates an empty view and replaces it later.
        if entry.sql.startswith("CREATE OR REPLACE VIEW"):
            view = replace(entry, kind="VIEW", sql=entry.sql.replace(" OR REPLACE", "", 1))
            heads = [each.sql.split()[:3] for each in entries]
            entries[heads.index(view.sql.split()[:3])] = view
        elif entry.kind != "SCHEMA":
            entries.append(entry)
    return entries


def _parse(dump: str) -> Iterator[Entry]:
    parts = _HEADER.split(dump)[1:]
    for name, kind, schema, text in zip(*[iter(parts)] * 4, strict=True):
        sql = re.sub(r"\n*^SET default_table\w+ = .*", "", text, flags=re.MULTILINE).strip()
        if kind != "FUNCTION":
            sql = sql.replace("\n\n", "\n")
        sql = _without_schema_names(sql)
        # Indexes and statistics have names of their own. The other entries begin with the object's.
        table = re.search(r" (?:ON|FROM) (?:ONLY )?(\w+)(?: USING|;)", sql)
        if kind in {"INDEX", "STATISTICS"} and table:
            object_name = table[1]
        else:
            object_name = re.split(r"\W", re.sub(r"^[A-Z ]+ ", "", name))[0]
        yield Entry(object_name, kind, schema == views_of(_SCHEMA), sql)


def _without_schema_names(sql: str) -> str:
    """Leave the schema to the search path, except in a function's body, which has its caller's."""
    sql = sql.replace(f"'{_SCHEMA}', 'pg_temp'", f"{_SCHEMA}, pg_temp")
    sql = sql.replace(views_of(_SCHEMA), baseline.VIEWS).replace(_SCHEMA, baseline.SCHEMA)
    head, separator, body = sql.partition("\n    AS $")
    return head.replace(f"{baseline.SCHEMA}.", "") + separator + body


if __name__ == "__main__":
    write()
