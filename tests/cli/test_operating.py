"""Sharing a database with an application that has migrations of its own."""

from __future__ import annotations

import re
from pathlib import Path

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from support.commands import findings, make_healthy
from support.doors import engine_url

PAGE = (Path(__file__).parents[2] / "docs/guides/production.md").read_text(encoding="utf-8")


def block(language: str, holding: str) -> str:
    """Return the block of code that has these words."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (found,) = (text for text in blocks if holding in text)
    return str(found)


@pytest.mark.slow
@pytest.mark.parametrize("include_schemas", [False, True])
def test_alembic_with_the_recipe_changes_only_the_applications_tables(db_url, include_schemas):
    models = sa.MetaData()
    sa.Table("webhook_notes", models, sa.Column("id", sa.Integer))
    env = {"target_metadata": models}
    exec(block("python", "def include_name"), env)  # noqa: S102 - the page's code
    options = {"include_name": env["include_name"], "include_schemas": include_schemas}
    with sa.create_engine(engine_url(db_url), poolclass=sa.NullPool).begin() as conn:
        models.create_all(conn)
        conn.exec_driver_sql("CREATE TABLE obsolete (id int)")
        changes = compare_metadata(MigrationContext.configure(conn, opts=options), models)
    assert [(change, table.name) for change, table in changes] == [("remove_table", "obsolete")]


def test_the_doctor_warns_of_a_schema_shared_with_the_application(fencepost, superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        make_healthy(conn)
        conn.execute("CREATE SCHEMA shop CREATE TABLE orders ()")
        assert findings(fencepost, allow_networks=None) == []
        conn.execute("ALTER TABLE shop.orders SET SCHEMA public")
    (found,) = findings(fencepost, allow_networks=None)
    assert found.startswith("warning  schema: it is shared with other tables (public.orders)")
    assert "FENCEPOST_SCHEMA=webhooks" in found
