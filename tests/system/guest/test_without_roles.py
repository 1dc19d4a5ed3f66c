"""An installation whose only login may not create roles, as on Heroku."""

import re

import psycopg
import pytest

from fencepost.store.connections import confine_to_tenant, connect
from support.host_app import as_login, pay, run, tool

OWNERS = "SELECT DISTINCT tableowner FROM pg_tables WHERE tablename ^@ 'webhook_'"
ROLES = "SELECT rolname FROM pg_roles WHERE rolname ^@ 'fencepost_'"


@pytest.fixture
def start_plain_server(start_server):
    """Start a server whose login ``fencepost`` owns a database, and may not create roles."""

    def start(name):
        server = start_server(name)
        run(server.superuser_url(), "ALTER ROLE fencepost NOCREATEROLE")
        return server

    return start


def problems(guest, url):
    found = guest.findings(url, "rights") + guest.findings(url, "schema")
    return [each["message"] for each in found if each["level"] == "problem"]


def assert_confined(url):
    with connect(url, role="dashboard") as conn, conn.transaction(force_rollback=True):
        confine_to_tenant(conn, "globex")
        assert conn.execute("SELECT FROM webhook_events").fetchall() == []
        with pytest.raises(psycopg.ProgrammingError, match="webhook_users"):
            conn.execute("SELECT FROM webhook_users")


def test_it_is_installed_dumped_restored_and_given_roles(guest, start_plain_server, restore):
    first, second = start_plain_server("first"), start_plain_server("second")
    url = first.url()
    refusal = guest.command(url, "migrate", status=1).stderr
    assert re.findall(r"--[\w-]+", refusal) == ["--without-roles"]
    guest.command(url, "migrate", "--without-roles")
    guest.move_in(url)  # which migrates again, without the option
    with guest.serving(url):
        assert problems(guest, url) == []
    assert run(url, ROLES) == []
    assert_confined(url)

    pay(url)
    run(second.superuser_url(), "CREATE ROLE other LOGIN; ALTER DATABASE fencepost OWNER TO other")
    url = as_login(second.url(), "other")
    restore(first.url(), url, "--no-owner", "--no-acl")
    assert_confined(url)
    assert any("PUBLIC" in each for each in problems(guest, url))
    guest.command(url, "migrate")
    guest.confirm(url)
    assert problems(guest, url) == []

    with guest.serving(url) as application:
        guest.command(second.superuser_url(), "migrate")
        application.goes_on()
    assert run(url, OWNERS) == ["fencepost_owner"]
    assert problems(guest, url) == []
    assert_confined(url)


def test_a_dump_with_roles_moves_in_and_is_uninstalled(guest, url, start_plain_server, restore):
    pay(url)
    target = start_plain_server("plain").url()
    restore(url, target, "--no-owner", "--no-acl")
    guest.command(target, "migrate", "--without-roles")
    guest.confirm(target)
    assert_confined(target)
    with guest.serving(target):
        pass

    run(target, "DROP TYPE public_fencepost_tenant.webhook_users")
    assert problems(guest, target) == ["tenants' requests are not kept from webhook_users"]
    guest.command(target, "migrate")
    assert_confined(target)

    run(target, "CREATE TABLE webhook_of_the_application ()")
    assert "role" not in guest.command(target, "uninstall", "--yes").stdout
    left = "SELECT tablename FROM pg_tables WHERE tableowner = current_user ORDER BY 1"
    assert run(target, left) == ["invoices", "webhook_of_the_application"]
    assert run(target, "SELECT nspname FROM pg_namespace WHERE nspname ~ 'fencepost'") == []


def test_its_schema_is_the_usual_one_and_grants_our_roles_nothing(
    guest, db_url, server, empty_url, login
):
    """The server has roles, of another installation, which this login may not use."""
    name, _ = login
    database = psycopg.conninfo.conninfo_to_dict(empty_url)["dbname"]
    admin = server.superuser_url(database)
    run(admin, f"ALTER DATABASE {database} OWNER TO {name}")
    try:
        guest.command(as_login(empty_url, name), "migrate", "--without-roles", schema="public")
        granted = re.findall(r"^GRANT .* TO (\w+)", tool("pg_dump", "-s", admin), re.MULTILINE)
        assert set(granted) <= {"PUBLIC", name}
        own, usual = (tool("pg_dump", "-sOx", "--restrict-key=k", each) for each in (admin, db_url))
        empty_type = (
            r"(?m)^--\n-- Name: \w+; Type: TYPE; .*\n--\n\nCREATE TYPE \S+ AS \(\n\);\n\n\n"
        )
        assert re.sub(empty_type, "", own) == usual
    finally:
        run(admin, f"ALTER DATABASE {database} OWNER TO fencepost; DROP OWNED BY {name} CASCADE")


def test_an_installation_never_loses_its_roles(guest, url, login):
    _, stranger = login
    refusal = guest.command(stranger, "migrate", "--without-roles", status=1).stderr
    assert "--without-roles" not in refusal
    guest.command(url, "migrate", "--without-roles")
    assert run(url, OWNERS) == ["fencepost_owner"]
    assert problems(guest, url) == []


def test_an_applications_table_with_our_prefix_needs_no_primary_key(guest, start_plain_server):
    url = start_plain_server("plain").url()
    guest.command(url, "migrate", "--without-roles")
    run(url, "CREATE TABLE webhook_endpoints_topics (endpoint int, topic int)")
    guest.command(url, "migrate")
    assert problems(guest, url) == []
