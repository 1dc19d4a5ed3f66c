"""Sharing a database with an application that has migrations of its own."""

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from fencepost.alembic import without_fencepost
from support.commands import findings, make_healthy
from support.libraries import engine_url


@pytest.mark.slow
@pytest.mark.parametrize(("include_schemas", "schema"), [(False, None), (True, "public")])
def test_alembic_changes_only_the_applications_tables(db_url, include_schemas, schema):
    models = sa.MetaData(schema=schema)
    options = {"include_name": without_fencepost([models]), "include_schemas": include_schemas}
    sa.Table("webhook_notes", models, sa.Column("id", sa.Integer))
    if include_schemas:
        sa.Table("webhook_events", models, sa.Column("id", sa.Integer), schema="shop")
    with sa.create_engine(engine_url(db_url), poolclass=sa.NullPool).begin() as conn:
        conn.exec_driver_sql("CREATE SCHEMA shop")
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
    assert "without_fencepost" in found


def test_the_warning_escapes_names_and_spares_django(fencepost, superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        make_healthy(conn)
        conn.execute('CREATE TABLE "orders\x1b[2J" ()')
        (found,) = findings(fencepost, allow_networks=None)
        assert "\x1b" not in found
        conn.execute("CREATE TABLE django_migrations ()")
        assert findings(fencepost, allow_networks=None) == []
