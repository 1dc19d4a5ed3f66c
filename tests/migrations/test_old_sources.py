"""Sources that an earlier release stored keep their rows, unless something speaks against it."""

import psycopg
import pytest

from fencepost.store.installation.migration import migrate

pytestmark = pytest.mark.slow

ADD = """
INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds, warnings)
VALUES (gen_random_uuid(), %s, '', '', 'public', %s, %s)"""
AUDIT = """
INSERT INTO webhook_operator_actions (actor, action, target, params, outcome)
VALUES ('dana', 'source.add', %s, '{"keep_seconds": 600}', 'done')"""


def test_a_source_with_the_former_default_keeps_rows_for_an_hour(restored):
    with psycopg.connect(url := restored("0.8.0"), autocommit=True) as conn:
        conn.execute(AUDIT, ("added-again",))
        for name, seconds in (("added-again", 0), ("chosen", 600), ("lowered", 0)):
            conn.execute(ADD, (name, seconds, []))
        conn.execute(AUDIT, ("lowered",))
        conn.execute(ADD, ("unmarkable", 0, ["the login cannot mark the rows that are kept"]))
        migrate(url)
        kept = dict(conn.execute("SELECT name, keep_seconds FROM webhook_sources").fetchall())
    assert kept == {
        "billing": 3600,
        "added-again": 3600,
        "chosen": 600,
        "lowered": 0,
        "unmarkable": 0,
    }
