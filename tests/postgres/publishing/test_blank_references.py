"""Publishing by SQL leaves a blank reference out."""

import json

import psycopg
import pytest


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True, prepare_threshold=None) as conn:
        yield conn


def published(db, call, columns):
    """Return the event that a producer's call makes, or its SQLSTATE."""
    try:
        with db.transaction(force_rollback=True):
            db.execute(f"SET ROLE fencepost_producer; SELECT {call}; RESET ROLE")
            return db.execute(f"SELECT {columns} FROM webhook_published").fetchone()
    except psycopg.Error as error:
        return error.sqlstate


def test_a_blank_reference_is_absent(db):
    def stored(refs):
        call = f"webhook_publish_json('a.b', '[]', refs => '{json.dumps(refs)}')"
        return published(db, call, "refs")

    spaces = "".join(filter(str.isspace, map(chr, range(0x10000))))
    blank = {"a": None, "b": "", "c": spaces}
    ten = {f"n{n}": f" {n}" for n in range(10)}
    assert stored(blank) == (None,)
    assert stored(blank | {"order": 0}) == ({"order": "0"},)
    assert stored(blank | ten) == (ten,)
    assert stored(ten | {"order": 0}) == stored({"a": False}) == stored({"a": []}) == "22023"
