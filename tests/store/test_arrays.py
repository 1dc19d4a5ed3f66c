"""Arrays that we encode in PostgreSQL's binary format are decoded correctly by the server."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.models import ErrorClass
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bool_array,
    encode_bytea_array,
    encode_float_array,
    encode_jsonb_array,
    encode_text_array,
    encode_timestamp_array,
    encode_uuid_array,
)


@pytest.mark.parametrize(
    ("make", "kind", "values"),
    [
        (encode_uuid_array, "uuid", [UUID(int=0), UUID(int=2**128 - 1)]),
        (encode_bigint_array, "bigint", [1, None, -(2**63), 2**63 - 1]),
        (encode_bigint_array, "bigint", [None, None]),
        (encode_float_array, "double precision", [0.5, None, 1e300]),
        (encode_bool_array, "boolean", [True, False]),
        (
            encode_timestamp_array,
            "timestamp with time zone",
            [
                datetime(1969, 7, 20, 20, 17, 40, 1, tzinfo=UTC),
                None,
                datetime(2026, 12, 1, 7, tzinfo=timezone(timedelta(hours=5.5))),
            ],
        ),
        (encode_text_array, "text", ["", None, "NULL", '{"a,b"}', "é 🐘\n", ErrorClass.TIMEOUT]),
        (encode_text_array, "text", []),
        (encode_bytea_array, "bytea", [b"", None, bytes(range(256))]),
        (
            encode_jsonb_array,
            "jsonb",
            [{}, {"class": ErrorClass.DNS, "ms": 1.5, "no": None, "é": [1]}],
        ),
    ],
)
def test_encoded_array_round_trips_with_its_type(
    db: Connection[Any], make: Callable[[list[Any]], bytes], kind: str, values: list[Any]
) -> None:
    row = db.execute("SELECT %(a)s, pg_typeof(%(a)s)::text", {"a": make(values)}).fetchone()
    assert row == (values, f"{kind}[]")


@pytest.mark.parametrize(
    ("make", "value"), [(encode_text_array, "a\0b"), (encode_jsonb_array, {"a": "\0"})]
)
def test_nul_character_raises_a_data_error(
    db: Connection[Any], make: Callable[[list[Any]], bytes], value: object
) -> None:
    with pytest.raises(psycopg.DataError), db.transaction():
        db.execute("SELECT %s", (make([value]),))


def test_statement_is_prepared_once_even_for_null_or_empty_arrays(db: Connection[Any]) -> None:
    none: list[int | None] = []
    for values in ([1], [None], [2**40], none):
        db.execute("SELECT %s AS told", (encode_bigint_array(values),), prepare=True)
    row = db.execute(
        "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE '%AS told'"
    ).fetchone()
    assert row == (1,)
