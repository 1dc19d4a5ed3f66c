"""Migrating without a superuser: each refusal names the missing right, and its advice works."""

import re
import uuid

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from fencepost.errors import SchemaError
from fencepost.local.postgres import EmbeddedServer
from fencepost.store.installation import rights
from fencepost.store.installation.migration import migrate
from fencepost.store.roles import USUAL_ROLES
from fencepost.store.schema_version import head_revision
from support import ROOT


@pytest.fixture
def admin(server, fresh_database):
    """The superuser of an empty database, on a server that has the roles already."""
    with fresh_database("template0") as url:
        name = psycopg.conninfo.conninfo_to_dict(url)["dbname"]
        with psycopg.connect(server.superuser_url(name), autocommit=True) as conn:
            yield conn


@pytest.fixture
def login(admin):
    """A new login whose name needs quotes."""
    name = f"App {uuid.uuid4().hex}"
    admin.execute(f'CREATE ROLE "{name}" LOGIN')
    yield name
    admin.execute(f'REASSIGN OWNED BY "{name}" TO fencepost; DROP OWNED BY "{name}"')
    admin.execute(f'DROP ROLE "{name}"')


def url_of(admin, login):
    return make_conninfo(admin.info.dsn, user=login)


def refusal(admin, login, schema):
    with pytest.raises(SchemaError) as caught:
        migrate(url_of(admin, login), schema)
    return re.fullmatch(r".* It lacks: (.*?)\. .* first: (.*)", str(caught.value)).groups()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schema", "lacks"),
    [("public", "ownership of the schema public"), ("webhooks", "CREATE on the database")],
)
def test_non_owner_is_told_the_grants_needed_to_migrate(admin, login, schema, lacks):
    admin.execute(f'GRANT {", ".join(USUAL_ROLES.for_logins)} TO "{login}"')
    named, statements = refusal(admin, login, schema)
    assert lacks in named
    assert "ROLE" not in named + statements
    admin.execute(statements)
    assert migrate(url_of(admin, login), schema) == head_revision()


def test_a_login_that_did_not_create_the_roles_is_told_the_grants_it_needs(admin, login):
    is_16 = admin.info.server_version >= 160000  # before, CREATEROLE could grant any role
    admin.execute(f'ALTER ROLE "{login}" {"CREATEROLE" if is_16 else "NOCREATEROLE"}')
    admin.execute(f'ALTER DATABASE {admin.info.dbname} OWNER TO "{login}"')
    named, statements = refusal(admin, login, "webhooks")
    assert named.startswith("ADMIN OPTION on the fencepost roles" if is_16 else "CREATEROLE")
    assert statements == " ".join(
        f'GRANT "{role}" TO "{login}";' for role in USUAL_ROLES.for_logins
    )
    admin.execute(statements.partition(";")[0])  # the owner's role is enough to migrate
    with psycopg.connect(url_of(admin, login), autocommit=True) as conn:
        rights.create_roles_and_schemas(conn, "webhooks")


@pytest.mark.slow
def test_owner_without_createrole_can_migrate_after_the_suggested_sql(tmp_path):
    with (
        EmbeddedServer(tmp_path / "home") as server,
        psycopg.connect(server.superuser_url(), autocommit=True) as admin,
    ):
        admin.execute("ALTER ROLE fencepost NOCREATEROLE")
        named, statements = refusal(admin, "fencepost", "webhooks")
        assert named == "CREATEROLE"
        admin.execute(statements)
        assert migrate(server.url(), "webhooks") == head_revision()


def test_migrate_names_the_other_role_that_owns_its_tables(db_url, superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        conn.execute(f"ALTER TABLE fencepost_schema_version OWNER TO {conn.info.user}")
    with pytest.raises(SchemaError, match="once as 'postgres', who owns them now"):
        migrate(db_url)


def test_no_statement_names_a_role_by_a_keyword():
    """On Supabase, that crashes servers with supautils before 3.2.3."""
    keyword = re.compile(
        r"\b(TO|GRANTED BY|ROLE|USER|AUTHORIZATION|REVOKE\b.*\bFROM)\s+"
        r"(CURRENT_USER|CURRENT_ROLE|SESSION_USER)\b",
        re.IGNORECASE,
    )
    files = [
        path
        for folder in ("fencepost", "worker", "dashboard", "migrations", "docs", "deploy")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in {".py", ".sql", ".md"}
    ]
    assert ROOT / "fencepost/store/installation/rights.py" in files
    assert [path for path in files if keyword.search(path.read_text())] == []
