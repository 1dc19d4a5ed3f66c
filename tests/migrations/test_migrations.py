"""Migrations limit their lock waits, run one by one, and leave running statements valid."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.resources import resource_path
from fencepost.store.installation.migration import migrate
from fencepost.store.schema_version import check_schema_compatible, current_revision, head_revision
from support.programs import PREVIOUS

pytestmark = pytest.mark.slow

Fresh = Callable[..., AbstractContextManager[str]]

LATER = sorted(resource_path("migrations").glob("versions/*.py"))[1:]
"""Revisions that may run while the database is in use: all but the first."""


@contextmanager
def _connected(url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(url, autocommit=True) as conn:
        yield conn


def test_no_function_changes_its_language(restored):
    """A statement that is running would read the new body in the old language, and fail."""
    query = "SELECT oid::regprocedure::text, prolang FROM pg_proc"
    with _connected(url := restored(PREVIOUS)) as conn:
        before = dict(conn.execute(query).fetchall())
        migrate(url)
        after = dict(conn.execute(query).fetchall())
    assert "fencepost_now()" in before
    assert [name for name in before.keys() & after.keys() if before[name] != after[name]] == []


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


def test_migration_lock_timeout_explains_what_blocks_it(restored) -> None:
    with _connected(url := restored("0.1.0")) as other:
        other.execute("SELECT pg_advisory_lock(%s)", (0x66656E6365,))
        with pytest.raises(SchemaError, match="Another `fencepost migrate` is running"):
            migrate(url, patience=timedelta(milliseconds=50))
        other.execute("SELECT pg_advisory_unlock_all()")
        with other.transaction():
            other.execute("SELECT FROM fencepost_schema_version")
            with pytest.raises(SchemaError, match="pg_stat_activity"):
                migrate(url, patience=timedelta(0))
    assert migrate(url) == head_revision()


def test_a_view_of_the_applications_that_needs_a_dropped_column_is_named(restored):
    with _connected(url := restored("0.8.0")) as conn:
        conn.execute("CREATE VIEW customers AS SELECT * FROM webhook_tenants")
        with pytest.raises(SchemaError, match="view customers depends on column node"):
            migrate(url)
        conn.execute("DROP VIEW customers")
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
