"""Batches of which the database refuses some rows."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.store.sending.refused_rows import (
    delete_stale_refusals,
    read_refused_row_groups,
    record_database_refusals,
    write_batch_bisecting,
)
from support.factories import pass_time, stop_time


@pytest.fixture
def db(db_url: str) -> Any:
    with psycopg.connect(db_url, autocommit=True) as conn:
        conn.execute(
            "CREATE TEMP TABLE numbers (n int CONSTRAINT neither_3_nor_7 CHECK (n NOT IN (3, 7)))"
        )
        yield conn


def written(conn: Connection[Any]) -> list[int]:
    return [row[0] for row in conn.execute("SELECT n FROM numbers")]


def write(conn: Connection[Any], rows: Sequence[int]) -> list[int]:
    conn.execute("INSERT INTO numbers SELECT unnest(%s::int[])", (list(rows),))
    return list(rows)


@pytest.mark.parametrize("is_nested", [False, True])
def test_only_the_refused_rows_of_a_batch_are_not_written(
    db: Connection[Any], *, is_nested: bool
) -> None:
    def write_all() -> tuple[list[int], list[tuple[int, psycopg.Error]]]:
        return write_batch_bisecting(db, range(10), lambda rows: write(db, rows))

    if is_nested:
        with db.transaction():
            done, refused = write_all()
    else:
        done, refused = write_all()
    assert done == written(db) == [0, 1, 2, 4, 5, 6, 8, 9]
    assert [(row, error.diag.constraint_name) for row, error in refused] == [
        (3, "neither_3_nor_7"),
        (7, "neither_3_nor_7"),
    ]


def test_error_unrelated_to_any_row_is_raised(db: Connection[Any]) -> None:
    db.execute("DROP TABLE numbers")
    with pytest.raises(psycopg.errors.UndefinedTable):
        write_batch_bisecting(db, [1], lambda rows: write(db, rows))


def test_refused_row_backs_off_and_its_stale_record_is_deleted(
    db: Connection[Any],
) -> None:
    id_ = uuid4()
    ((_, error),) = write_batch_bisecting(db, [3], lambda rows: write(db, rows))[1]

    def wait() -> float:
        row = db.execute(
            "SELECT extract(epoch FROM retry_at - refused_at)::float8 FROM webhook_refused_rows"
        ).fetchone()
        assert row is not None
        return float(row[0])

    waits, began = [], datetime.now(UTC)
    for seconds in (0, 30, 100, 1000):
        stop_time(db, began + timedelta(seconds=seconds))
        record_database_refusals(db, "claim", {id_: error})
        waits.append(round(wait()))
    assert waits == [5, 30, 100, 300]
    (noted,) = read_refused_row_groups(db)
    assert (noted.step, noted.count, noted.example) == ("claim", 1, id_)
    assert "neither_3_nor_7" in noted.error
    delete_stale_refusals(db)
    assert read_refused_row_groups(db)
    pass_time(db, 1500)
    delete_stale_refusals(db)
    assert read_refused_row_groups(db) == []
