"""The page for operators, followed line by line."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from support.commands import findings, make_healthy
from support.doors import engine_url
from support.receiver import Receiver

PAGE = (Path(__file__).parents[2] / "docs/guides/production.md").read_text(encoding="utf-8")


def block(language: str, holding: str) -> str:
    """Return the block of code that has these words."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (found,) = (text for text in blocks if holding in text)
    return str(found)


@pytest.fixture
def login_url(superuser_url: str) -> Iterator[str]:
    """The database, for the login that the page creates."""
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        conn.execute("CREATE ROLE your_application")
        conn.execute(block("sql", "CREATE ROLE fencepost_login"))
        yield f"postgresql://fencepost_login@/{conn.info.dbname}?host={conn.info.host}"
        conn.execute("DROP OWNED BY fencepost_login, your_application")
        conn.execute("DROP ROLE fencepost_login, your_application")


@pytest.mark.slow
def test_the_first_steps_lead_to_a_delivered_event(
    login_url: str, db_url: str, tmp_path: Path
) -> None:
    files = re.sub(r"'.*' > database-url", f"'{login_url}' > database-url", block("sh", "> keys"))
    steps = block("sh", "fencepost delivery list")
    with Receiver() as receiver:
        script = f"""set -e
            {files}
            echo FENCEPOST_ALLOW_NETWORKS=127.0.0.0/8 >>fencepost.conf
            echo FENCEPOST_ALLOW_HTTP=1 >>fencepost.conf
            {steps.partition("fencepost doctor")[0]}
            echo '{db_url}' >owner-url
            FENCEPOST_DATABASE_URL_FILE=$PWD/owner-url fencepost migrate | grep 'schema webhooks'
            fencepost worker & trap "kill $!" EXIT
            {steps.replace("https://example.com", receiver.url)}
            until fencepost delivery list | grep DELIVERED; do sleep 0.1; done"""
        script = script.replace("--role admin", "--role admin --password-stdin <secret-key")
        # It reports that the test server runs without fsync.
        script = script.replace("fencepost doctor", "fencepost doctor || true")
        done = subprocess.run(
            ["sh", "-c", script.replace("/etc/fencepost", str(tmp_path))],
            env={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
            capture_output=True, text=True, check=False, timeout=240,
        )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert [request.body for request in receiver.requests] == [
        b'{"type": "invoice.paid", "invoice": 1, "amount": 4200}'
    ]
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert modes.pop("fencepost.conf") == 0o644
    assert set(modes.values()) == {0o600}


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
