"""Installations on one server share no right."""

import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from fencepost import publish
from fencepost.errors import SettingsError
from fencepost.producer import Producer
from fencepost.store.connections import confine_to_tenant, connect
from fencepost.store.installation import checks, own_roles, rights
from fencepost.store.roles import USUAL_ROLES
from support.host_app import Application, as_login, pay, run

PUBLISH = "SELECT webhooks.webhook_publish_json('invoice.paid', '\"forged\"', tenant => 'acme')"
ROLES = "SELECT rolname FROM pg_roles WHERE rolname ^@ 'fencepost_' ORDER BY 1"


@pytest.fixture
def own_server(start_server):
    return start_server("shared")


def make_database(server, name, options=""):
    """Return the URL of a new database, for a login of the same name that owns it."""
    admin = server.superuser_url("postgres")
    run(admin, f"CREATE ROLE {name} LOGIN CREATEROLE")
    run(admin, f"CREATE DATABASE {name} OWNER {name} {options}")
    return as_login(server.superuser_url(name), name)


def assert_is_shut_out(url):
    for statement in (PUBLISH, "SELECT FROM webhooks.webhook_events"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            run(url, statement)


def trouble(guest, url):
    printed = guest.command(url, "doctor", "--json", status=1).stdout
    found = json.loads(printed)["data"]
    ours = [each for each in found if each["subject"] in {"rights", "roles"}]
    assert ours
    return [each for each in ours if each["level"] != "ok"]


def test_stagings_logins_can_do_nothing_in_production(guest, own_server, keyring):
    production, staging = (make_database(own_server, name) for name in ("production", "staging"))
    guest.move_in(production)
    run(production, "CREATE ROLE shop LOGIN; GRANT fencepost_producer TO shop")
    said = guest.command(staging, "migrate").stderr
    run(staging, "CREATE ROLE its_login LOGIN")
    with (
        psycopg.connect(as_login(staging, "its_login")) as conn,
        pytest.raises(SettingsError, match="GRANT fencepost_staging_producer TO"),
    ):
        publish(conn, "a.b", {}, producer=Producer(keyring))
    run(staging, said.partition("needs: ")[2].splitlines()[0])

    guest.move_in(staging)
    run(as_login(staging, "its_login"), PUBLISH.replace("forged", "of staging"))
    run(as_login(production, "shop"), PUBLISH.replace("forged", "of production"))
    for login in ("staging", "its_login"):
        assert_is_shut_out(as_login(production, login))
    for login in ("production", "shop"):
        assert_is_shut_out(as_login(staging, login))
    for url in (production, staging):
        with guest.serving(url):
            assert trouble(guest, url) == []
    assert {"of staging", "of production"} <= set(guest.arrived())
    assert "forged" not in guest.arrived()

    with connect(staging, role="dashboard") as conn, conn.transaction():
        confine_to_tenant(conn, "globex")
        assert conn.execute("SELECT FROM webhook_events").fetchall() == []
    guest.command(staging, "uninstall", "--yes")
    assert run(production, ROLES) == sorted(USUAL_ROLES.all)


def test_the_doctor_fails_for_a_copy_until_its_statements_have_run(guest, own_server):
    production = make_database(own_server, "production")
    guest.move_in(production)
    staging = make_database(own_server, "staging", "TEMPLATE production")
    admin = own_server.superuser_url("staging")
    run(admin, "ALTER SCHEMA webhooks OWNER TO staging; ALTER TABLE invoices OWNER TO staging")
    run(admin, "ALTER SCHEMA webhooks_fencepost_tenant OWNER TO staging")
    run(admin, f"GRANT {', '.join(USUAL_ROLES.for_logins)} TO staging")
    run(production, "CREATE ROLE shop LOGIN; GRANT fencepost_producer TO shop")
    run(production, "CREATE ROLE staging_shop LOGIN; GRANT fencepost_producer TO staging_shop")
    run(admin, "GRANT ALL ON invoices TO staging_shop")

    printed = guest.command(staging, "migrate").output
    assert "shares its roles with the database production" in printed
    assert "GRANT" not in printed
    run(as_login(staging, "shop"), PUBLISH.replace("forged", "nothing is revoked"))
    assert "the database staging" in guest.findings(production, "roles")[0]["message"]
    (finding,) = guest.findings(staging, "roles")
    assert finding["level"] == "problem"

    preparation, grants, _, revocations = (
        part.splitlines()[1:] for part in finding["mend"].split("\n-- ")
    )
    with Application(as_login(staging, "staging_shop")) as application:
        run(admin, "".join(preparation))
        run(admin, "".join(each for each in grants if " TO staging" in each))
        guest.command(staging, "migrate")
        run(admin, "".join(each for each in revocations if " FROM staging" in each))
        application.goes_on()

    for login in ("staging", "staging_shop"):
        assert_is_shut_out(as_login(production, login))
    for login in ("production", "shop"):
        assert_is_shut_out(as_login(staging, login))
    assert trouble(guest, production) == trouble(guest, staging) == []
    assert "Restored" not in guest.command(staging, "migrate").stderr
    pay(production)
    with guest.serving(production):
        pass
    run(own_server.superuser_url("postgres"), "DROP DATABASE production WITH (FORCE)")
    run(admin, "DROP ROLE shop")
    run(admin, f"DROP ROLE {', '.join(USUAL_ROLES.all)}")  # so nothing is left of their rights


def test_a_dump_that_is_restored_without_grants_gets_its_own_roles(guest, own_server, restore):
    production, staging = (make_database(own_server, name) for name in ("production", "staging"))
    guest.move_in(production)
    restore(production, staging, "--no-owner", "--no-acl")
    assert "GRANT" not in guest.command(staging, "delivery", "list", status=1).stderr
    guest.command(staging, "migrate")
    assert_is_shut_out(as_login(production, "staging"))
    assert_is_shut_out(as_login(staging, "production"))
    assert trouble(guest, production) == trouble(guest, staging) == []


def test_a_dropped_installations_logins_get_only_a_database_of_its_name(guest, own_server):
    admin = own_server.superuser_url("postgres")
    production, staging = map(own_server.superuser_url, ("production", "staging"))
    run(
        admin, "CREATE ROLE fencepost_producer; CREATE ROLE tester LOGIN IN ROLE fencepost_producer"
    )
    run(admin, "CREATE DATABASE staging")
    guest.command(staging, "migrate")
    run(as_login(staging, "tester"), PUBLISH)

    run(admin, "DROP DATABASE staging WITH (FORCE)")
    run(admin, "CREATE DATABASE production")
    assert "GRANT fencepost_production_producer" in guest.command(production, "migrate").stderr
    assert_is_shut_out(as_login(production, "tester"))

    run(admin, "CREATE DATABASE staging")
    guest.command(staging, "migrate")
    run(as_login(staging, "tester"), PUBLISH)


def test_services_see_the_age_of_transactions_but_no_statement(guest, own_server):
    admin = own_server.superuser_url()
    guest.command(admin, "migrate")
    run(admin, "CREATE ROLE service LOGIN IN ROLE fencepost_worker, fencepost_dashboard")
    service = as_login(admin, "service")
    with psycopg.connect(admin) as application:
        application.execute(PUBLISH)
        assert "forged" not in str(run(service, "SELECT query FROM pg_stat_activity"))
        for role in ("worker", "dashboard"):
            with connect(service, role=role) as conn:
                assert checks.can_see_all_transactions(conn)
                assert checks.oldest_transaction_age(conn) > 0


def test_first_migrations_at_once_take_different_roles(own_server):
    def prepare(url):
        with psycopg.connect(url, autocommit=True) as conn:
            return rights.create_roles_and_schemas(conn, "webhooks")

    names = ["a", "b", "c", "d"]
    for name in names:
        make_database(own_server, name)
    with ThreadPoolExecutor(len(names)) as pool:
        chosen = set(pool.map(prepare, map(own_server.superuser_url, names)))
    assert len(chosen) == len(names)


def test_own_roles_have_short_plain_names_that_no_login_has(own_server):
    admin = own_server.superuser_url()
    with psycopg.connect(admin) as conn:
        assert own_roles.name_own_roles(conn, "webhooks").owner == "fencepost_fencepost_owner"
        assert own_roles.name_own_roles(conn, "Käse 7").owner == "fencepost_k_se_7_owner"
        assert len(own_roles.name_own_roles(conn, "x" * 63).dashboard) < 63
    run(admin, "CREATE ROLE fencepost_eu_worker LOGIN")
    with psycopg.connect(admin) as conn:
        assert own_roles.name_own_roles(conn, "eu").owner == "fencepost_eu_2_owner"
