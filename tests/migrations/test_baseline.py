"""A new database starts from ``migrations/schema``, and ends as an upgraded one does."""

import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from difflib import unified_diff
from unittest.mock import patch
from uuid import UUID

import psycopg
import pytest
from psycopg.errors import OutOfMemory
from schema_files import run_all_revisions, validate_constraints

from fencepost.errors import SchemaError
from fencepost.resources import resource_path
from fencepost.store.installation import baseline, objects, old_revisions, without_roles
from fencepost.store.installation.migration import migrate
from fencepost.store.rows import fetch_column
from fencepost.store.schema_version import head_revision
from support.host_app import as_login, run, tool
from support.programs import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.versions]

SCHEMA = "order"  # a name that needs quoting
RANDOM_ID = r"\w{8}-\w{4}-4\w{3}-\w{4}-\w{12}"
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:[\d.]+[-+][\d:]+"
TRANSACTION_ID = r"\t\d+(?=\t{})"  # of a job's progress, before its pending ones
GRANTS = r"(?m)(?:^GRANT .*\n)+"


def dump(url):
    """Return a dump's lines, without what tells when it was installed, or granted."""

    def name_the_present(time):
        age = datetime.now(UTC) - datetime.fromisoformat(time[0])
        return "now" if age.days == 0 else time[0]

    text = tool("pg_dump", "--restrict-key=k", as_login(url, "postgres"))
    text = re.sub(TIME, name_the_present, text)
    text = re.sub(f"{RANDOM_ID}|{TRANSACTION_ID}", "any", text)
    text = re.sub(GRANTS, lambda found: "".join(sorted(found[0].splitlines(keepends=True))), text)
    return text.splitlines()


def test_it_ends_as_all_revisions_do_with_its_owners_grants_comments_and_rows(fresh_database):
    with fresh_database("template0") as url:
        migrate(url, SCHEMA)
        installed = dump(url)
    with fresh_database("template0") as url:
        run_all_revisions(url, SCHEMA)
        # These are the only differences. An upgrade reads no large table just to validate a
        # constraint, chooses no compression, and leaves the stored events to one pass of three.
        validate_constraints(as_login(url, "postgres"))
        run(url, f'UPDATE "{SCHEMA}".webhook_publish_settings SET compress = true')
        run(url, f'UPDATE "{SCHEMA}".webhook_type_passes SET last_id = %s', UUID(int=0))
        upgraded = dump(url)
    difference = "\n".join(unified_diff(upgraded, installed, lineterm=""))
    assert not difference, difference


def test_the_previous_releases_rows_meet_the_constraints_of_a_new_database(restored):
    migrate(url := restored(PREVIOUS))
    validate_constraints(as_login(url, "postgres"))


@pytest.mark.quick
@pytest.mark.parametrize("of_functions", [False, True])
def test_the_next_release_will_find_todays_objects_in_the_revisions(of_functions):
    found = old_revisions.list_names(head_revision(), of_functions=of_functions)
    assert baseline.list_names(of_functions=of_functions) - found <= {objects.ALEMBIC_VERSION_TABLE}


def test_partial_indexes_are_the_newest_so_that_they_win_before_there_are_statistics(conn):
    query = (
        "SELECT indpred IS NOT NULL FROM pg_index"
        " WHERE indrelid = 'webhook_deliveries'::regclass ORDER BY indexrelid"
    )
    are_partial = fetch_column(conn, query)
    assert are_partial == sorted(are_partial)


def test_an_interrupted_installation_leaves_no_object_and_can_be_repeated(empty_url):
    with (
        patch.object(without_roles, "hide_tables", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate(empty_url)
    ours = "SELECT relname FROM pg_class WHERE relnamespace = 'webhooks'::regnamespace"
    assert run(empty_url, ours) == []
    assert migrate(empty_url) == head_revision()


def test_it_is_tried_again_if_other_installations_have_filled_the_table_of_locks(empty_url):
    with patch.object(without_roles, "hide_tables", side_effect=[OutOfMemory, None]):
        assert migrate(empty_url) == head_revision()


def test_it_waits_for_no_transaction_of_the_application(empty_url):
    with psycopg.connect(empty_url) as application:
        application.execute("CREATE TABLE invoices AS SELECT 1 AS id")
        assert migrate(empty_url, "public", patience=timedelta(0)) == head_revision()


def test_the_command_installs_without_loading_alembic_or_sqlalchemy(empty_url, environ):
    command = [sys.executable, "-X", "importtime", "-m", "fencepost", "migrate"]
    done = subprocess.run(
        command, env=environ(empty_url), capture_output=True, text=True, check=True
    )
    assert {"psycopg", "alembic", "sqlalchemy"} & set(done.stderr.split()) == {"psycopg"}


def test_nothing_is_installed_after_a_revision_was_edited(empty_url, tmp_path, monkeypatch):
    copy = shutil.copytree(resource_path("migrations"), tmp_path / "migrations")
    monkeypatch.setattr(baseline, "resource_path", lambda _: copy)
    with (copy / "sql/0001_tables.sql").open("a") as file:
        file.write("ALTER TABLE webhook_events ADD colour text;")
    with pytest.raises(SchemaError, match="make docs"):
        migrate(empty_url)
