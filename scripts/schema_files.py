"""Render today's schema for ``migrations/schema``, from a dump of a migrated database.

pg_dump finds every object. This module only sorts its entries into subjects, and shortens them.
"""

import re
import subprocess
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir
from fencepost.store.connections import views_of
from fencepost.store.schema import migrate

FOLDER: Final = Path(__file__).resolve().parent.parent / "migrations" / "schema"
_GENERATED: Final = "-- Written by `make docs`, for reading. To change the schema, add a migration."
_HEADER: Final = re.compile(
    r"^--\n-- Name: (.+); Type: (.+); Schema: (.+); Owner: .*\n--\n", re.MULTILINE
)
_COLUMN_GRANT: Final = re.compile(r"^GRANT (\w+\(.+\)) (ON TABLE .+)\n?", re.MULTILINE)

Subjects = Mapping[str, Mapping[str, str]]
"""For each file, the description of each of its objects."""


@dataclass(frozen=True)
class Entry:
    """One entry of a dump, such as a table, one of its indexes, or its grants."""

    object_name: str
    """The name of the table, view, sequence, function or schema."""
    kind: str
    is_for_tenants: bool
    sql: str


def files() -> dict[Path, str]:
    """Return the text of each generated file."""
    subjects = tomllib.loads((FOLDER / "subjects.toml").read_text(encoding="utf-8"))
    texts = by_subject(_list_entries(), subjects)
    return {FOLDER / f"{name}.sql": f"{_GENERATED}\n\n{text}\n" for name, text in texts.items()}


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
    statements = _merge_column_grants("\n".join(entry.sql for entry in entries))
    return "".join(f"-- {line}\n" for line in comment.splitlines()) + statements


def _merge_column_grants(sql: str) -> str:
    """Replace pg_dump's grant for each column by one for each privilege and role."""
    columns: dict[tuple[str, str], list[str]] = defaultdict(list)
    for privileges, target in _COLUMN_GRANT.findall(sql):
        for privilege, column in re.findall(r"(\w+)\((.+?)\)", privileges):
            columns[target, privilege].append(column)
    grants = (
        f"GRANT {privilege} ({', '.join(names)})\n    {target}"
        for (target, privilege), names in sorted(columns.items())
    )
    return "\n".join([_COLUMN_GRANT.sub("", sql).rstrip(), *grants])


def _dump_new_database() -> str:
    with (
        TemporaryDirectory(prefix="fencepost-") as folder,
        EmbeddedServer(Path(folder, "server"), configuration={"fsync": "off"}) as server,
    ):
        migrate(server.url(), "public")
        pg_dump = str(packaged_bin_dir() / "pg_dump")
        command = [pg_dump, "--schema-only", "--no-owner", server.superuser_url()]
        dump = subprocess.check_output(command, encoding="utf-8")  # noqa: S603
    return dump.rpartition("--\n-- PostgreSQL database dump complete")[0]


def _list_entries() -> list[Entry]:
    entries = list(_parse(_dump_new_database()))
    # To break a cycle of dependencies, pg_dump creates an empty view and replaces it later.
    replacements = {
        entry.object_name: entry for entry in entries if entry.sql.startswith("CREATE OR")
    }
    return [
        replacements.get(entry.object_name, entry)
        if entry.kind == "VIEW" and not entry.is_for_tenants
        else entry
        for entry in entries
        if entry not in replacements.values()
    ]


def _parse(dump: str) -> Iterator[Entry]:
    parts = _HEADER.split(dump)[1:]
    for name, kind, schema, text in zip(*[iter(parts)] * 4, strict=True):
        sql = re.sub(r"\n*^SET default_table\w+ = .*", "", text, flags=re.MULTILINE).strip()
        if kind != "FUNCTION":
            sql = sql.replace("\n\n", "\n")
        sql = re.sub(r"\bpublic\.", "", sql)
        # Indexes and statistics have names of their own. The other entries begin with the object's.
        table = re.search(r" (?:ON|FROM) (?:ONLY )?(\w+)(?: USING|;)", sql)
        if kind in {"INDEX", "STATISTICS"} and table:
            object_name = table[1]
        else:
            object_name = re.split(r"\W", re.sub(r"^[A-Z ]+ ", "", name))[0]
        yield Entry(object_name, kind, schema == views_of("public"), sql)
