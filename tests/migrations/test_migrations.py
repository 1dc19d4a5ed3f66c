"""Migrations stay compatible with earlier releases, limit their lock waits and run one by one."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import pytest
from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.resources import resource_path
from fencepost.store.publishing import compression
from fencepost.store.schema import check_schema_compatible, current_revision, head_revision, migrate
from support.programs import PREVIOUS, RELEASES, migrate_as, of_release, unpacked

pytestmark = pytest.mark.slow

Fresh = Callable[..., AbstractContextManager[str]]

LATER = sorted(resource_path("migrations").glob("versions/*.py"))[1:]
"""Revisions that may run while the database is in use: all but the first."""
DROPPED_OVERLOADS = (
    "webhook_publish_json(anycompatible, json, anyelement, text, text, jsonb, uuid)",
    "webhook_expire_trail(interval)",
)
"""The first raised an error for every call. Only workers before 0.6.0 called the second."""
USED: dict[str, LiteralString] = {
    "columns": """
        SELECT table_name, column_name, data_type FROM information_schema.columns
         WHERE table_schema = 'public'""",
    "calls of functions, with and without their optional arguments": f"""
        SELECT p.proname, p.proargnames[:n]::text, (p.proargtypes::oid[])[:n - 1]::text,
               pg_get_function_result(p.oid), p.proargnames[p.pronargs + 1:]::text
          FROM pg_proc p, generate_series(p.pronargs - p.pronargdefaults, p.pronargs::int) AS n
         WHERE p.pronamespace = 'public'::regnamespace
           AND NOT EXISTS (SELECT FROM unnest(ARRAY{list(DROPPED_OVERLOADS)}) AS dropped
                            WHERE to_regprocedure(dropped) = p.oid)
           AND p.prorettype <> 'trigger'::regtype -- which no program can call""",
    "rights": """
        SELECT table_name, column_name, grantee, privilege_type
          FROM information_schema.column_privileges
         WHERE table_schema = 'public' AND grantee LIKE 'fencepost%'""",
}
"""Queries for the parts of the schema that a release's statements depend on."""

DROPPED = {
    (table, column)
    for table in ("webhook_replays", "webhook_discards")
    for column in ("scope", "true_state", "is_hidden")
}
"""Columns that neither a producer nor the release before uses."""
DROPPED_OBJECTS = {
    "fencepost_take_in_one",
    "webhook_attach_partition",
    "webhook_ensure_partitions",
    "webhook_failing_subscriptions",
    "webhook_fan_out_and_lease",
    "webhook_news",
    "webhook_recoveries",
}
"""Tables and functions that neither a producer nor the previous release uses."""

DEMANDING: LiteralString = """
    SELECT table_name, column_name FROM information_schema.columns
     WHERE table_schema = 'public' AND is_nullable = 'NO' AND column_default IS NULL
       AND is_identity = 'NO' AND is_generated = 'NEVER'
"""
"""Columns that an INSERT must name."""


def _read(conn: Connection[Any], query: LiteralString) -> set[tuple[str, ...]]:
    return set(conn.execute(query).fetchall())


@contextmanager
def _connected(url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(url, autocommit=True) as conn:
        yield conn


@pytest.mark.parametrize("release", RELEASES)
def test_migration_keeps_columns_functions_and_grants_of_supported_releases(
    release: str, fresh_database: Fresh, environ: Any, tmp_path: Path
) -> None:
    with fresh_database("template0") as url:
        migrate_as(of_release(release, environ(url)), tmp_path / "migrate.log")
        with _connected(url) as conn:
            before = {what: _read(conn, query) for what, query in USED.items()}
            demanded = _read(conn, DEMANDING)
            migrate(url)
            for what, there in before.items():
                assert there, what
                gone = there - _read(conn, USED[what])
                # Programs reach the trail's daily partitions only through their parent.
                gone = {row for row in gone if not re.search(r"_attempts_\d{8}", row[0])}
                gone = {row for row in gone if row[0] not in DROPPED_OBJECTS}
                assert {row for row in gone if row[:2] not in DROPPED} == set(), what
            tables = {table for table, *_ in before["columns"]}
            assert {
                column for column in _read(conn, DEMANDING) - demanded if column[0] in tables
            } == set(), "new required columns would break that release's INSERTs"


def test_no_function_changes_its_language(fresh_database, environ, tmp_path):
    """A statement that is running would read the new body in the old language, and fail."""
    query = "SELECT oid::regprocedure::text, prolang FROM pg_proc"
    with fresh_database("template0") as url, _connected(url) as conn:
        migrate_as(of_release(PREVIOUS, environ(url)), tmp_path / "migrate.log")
        before = dict(conn.execute(query).fetchall())
        migrate(url)
        after = dict(conn.execute(query).fetchall())
    assert "fencepost_now()" in before
    assert [name for name in before.keys() & after.keys() if before[name] != after[name]] == []


def test_previous_release_uses_no_dropped_column_table_or_function():
    statements = "".join(path.read_text() for path in unpacked(PREVIOUS).glob("fencepost/**/*.sql"))
    words = set(re.findall(r"\w+", re.sub(r"--.*|\{\w+\}", "", statements)))
    for table, column in DROPPED:
        assert table in words
        assert column not in words
    assert not words & DROPPED_OBJECTS


@pytest.mark.parametrize("path", LATER, ids=lambda path: path.stem)
def test_every_revision_starts_with_a_lock_timeout(path: Path) -> None:
    code = path.read_text(encoding="utf-8")
    body = code[code.index("def upgrade") :]
    first = re.search(r"\w*execute\w*\(", body)
    assert first is not None
    assert first[0] == "execute_sql("  # which sets a lock_timeout


def test_concurrent_migrations_all_reach_the_head_revision(fresh_database: Fresh) -> None:
    with fresh_database("template0") as url:
        found: list[str] = []
        threads = [threading.Thread(target=lambda: found.append(migrate(url))) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert found == [head_revision()] * 3


def test_migration_lock_timeout_explains_what_blocks_it(
    fresh_database: Fresh, environ: Any, tmp_path: Path
) -> None:
    with fresh_database("template0") as url:
        migrate_as(of_release(RELEASES[0], environ(url)), tmp_path / "migrate.log")
        with _connected(url) as other:
            other.execute("SELECT pg_advisory_lock(%s)", (0x66656E6365,))
            with pytest.raises(SchemaError, match="Another `fencepost migrate` is running"):
                migrate(url, patience=timedelta(milliseconds=50))
            other.execute("SELECT pg_advisory_unlock_all()")
            with other.transaction():
                other.execute("SELECT FROM fencepost_schema_version")
                with pytest.raises(SchemaError, match="pg_stat_activity"):
                    migrate(url, patience=timedelta(0))
        assert migrate(url) == head_revision()


def _pretend(conn: Connection[Any], found: str, serves_from: str = "0001") -> None:
    conn.execute(
        "UPDATE fencepost_schema_version SET version_num = %s, serves_from = %s",
        (found, serves_from),
    )


def test_newer_schema_is_accepted_unless_serves_from_excludes_this_release(db_url: str) -> None:
    with _connected(db_url) as conn:
        _pretend(conn, "9998", head_revision())
        check_schema_compatible(conn)
        assert migrate(db_url) == "9998", "a deployment that is rolled back"
        assert current_revision(conn) == "9998"
        _pretend(conn, "9999", "9998")
        for use in (lambda: check_schema_compatible(conn), lambda: migrate(db_url)):
            with pytest.raises(SchemaError, match=r"serves versions from 9998 on.*upgrade"):
                use()


def test_an_interrupted_installation_is_finished_as_a_new_one(fresh_database, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with fresh_database("template0") as url, psycopg.connect(url, autocommit=True) as conn:
        with monkeypatch.context() as patched:
            patched.setattr("fencepost.store.installation.grants.restore_grants", interrupt)
            with pytest.raises(KeyboardInterrupt):
                migrate(url)
        assert "0001" < current_revision(conn) < head_revision()
        migrate(url)
        assert conn.execute("SELECT is_open FROM webhook_environment").fetchall() == [(False,)]
        assert compression.read_choice(conn) is True
