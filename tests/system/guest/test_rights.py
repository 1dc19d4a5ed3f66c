"""``migrate`` restores owners and grants, and ``doctor`` reports other roles' privileges."""

import psycopg
import pytest

from fencepost.errors import SchemaError
from support.dumps import RELEASES, Dump
from support.host_app import Application, as_login, run, tool


def rights(url):
    dump = tool("pg_dump", "--schema-only", url).splitlines()
    kept = (line for line in dump if line.startswith(("GRANT", "REVOKE")) or "OWNER TO" in line)
    return sorted(line for line in kept if " SCHEMA " not in line and "invoices" not in line)


def trouble(guest, url):
    return [each for each in guest.findings(url, "rights") if each["level"] != "ok"]


def test_doctor_reports_and_migrate_repairs_a_restore_without_grants(
    guest, url, empty_url, restore
):
    with Application(url):
        restore(url, empty_url, "--no-owner", "--no-acl")
    said = " ".join(each["message"] for each in trouble(guest, empty_url))
    assert "fencepost, not fencepost_owner, owns" in said
    assert "every login (PUBLIC) has too many rights" in said
    assert "fencepost_worker lacks rights" in said
    assert "fencepost migrate" in guest.command(empty_url, "delivery", "list", status=1).stderr
    with pytest.raises(SchemaError, match="fencepost migrate"):
        (thread := guest.worker(empty_url)).worker.run(thread.stop)

    with Application(empty_url):
        assert "Restored" in guest.command(empty_url, "migrate").stderr
    assert rights(empty_url) == rights(url)
    guest.confirm(empty_url)
    with guest.serving(empty_url):
        assert trouble(guest, empty_url) == []
        assert "Restored" not in guest.command(empty_url, "migrate").stderr


@pytest.mark.release
@pytest.mark.parametrize("release", RELEASES)
def test_migrate_repairs_an_earlier_releases_restore_without_grants(
    guest, url, empty_url, restore, fresh_database, release
):
    with fresh_database("template0") as old:
        Dump(release).restore(old)
        restore(old, empty_url, "--no-owner", "--no-acl")
    guest.command(empty_url, "migrate", **Dump(release).record["settings"])
    assert rights(empty_url) == rights(url)


def test_migrate_reverts_manual_changes_to_grants_and_owners(guest, db_url, superuser_url):
    before = rights(db_url)
    run(
        superuser_url,
        "GRANT UPDATE ON webhook_deliveries TO fencepost_dashboard;"
        " GRANT SELECT (sealed) ON webhook_payloads TO PUBLIC;"
        " REVOKE UPDATE (payload) ON webhook_tenant_outbox FROM fencepost_worker;"
        " ALTER FUNCTION webhook_ring OWNER TO postgres",
    )
    assert len(trouble(guest, db_url)) == 4
    assert "once as 'postgres'" in guest.command(db_url, "migrate", status=1).stderr
    guest.command(superuser_url, "migrate")
    assert rights(db_url) == before


def test_the_applications_objects_keep_their_owner(guest, superuser_url, login):
    name, theirs = login
    run(superuser_url, f"GRANT CREATE ON SCHEMA public TO {name}")
    run(theirs, "CREATE TABLE webhook_logs (id serial)")
    run(theirs, "CREATE FUNCTION webhook_publish(int) RETURNS int SECURITY DEFINER RETURN 1")
    before = rights(superuser_url)
    guest.command(superuser_url, "migrate")
    assert rights(superuser_url) == before


def test_doctor_reports_a_broad_grant_with_the_sql_to_revoke_it(guest, url, superuser_url, login):
    name, theirs = login
    run(superuser_url, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")
    run(superuser_url, f"GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO {name}")
    guest.command(url, "migrate")  # it is the administrator's decision
    _, exposure, readers, producers = guest.findings(url, "rights")
    assert all(name in each["message"] for each in (exposure, readers, producers))

    run(superuser_url, exposure["mend"].partition(": ")[2])
    assert name not in str(guest.findings(url, "rights"))
    assert run(theirs, "SELECT count(*) FROM invoices") == [0]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        run(theirs, "SELECT FROM webhook_events")


def test_doctor_reports_a_backup_role_that_cannot_read_our_tables(
    guest, db_url, superuser_url, login
):
    name, theirs = login
    run(db_url, f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {name}")
    with pytest.raises(AssertionError, match="permission denied"):
        tool("pg_dump", theirs)
    (finding,) = trouble(guest, db_url)
    run(superuser_url, finding["mend"].partition(": ")[2])
    assert "COPY public.webhook_events" in tool("pg_dump", theirs)
    assert trouble(guest, db_url) == []


def test_migrate_suggests_another_schema_when_table_names_collide(guest, empty_url):
    run(empty_url, "CREATE TABLE webhook_events (id int); CREATE VIEW webhook_mail AS SELECT 1")
    before = rights(empty_url)
    refusal = guest.command(empty_url, "migrate", schema="public", status=1).stderr
    assert "webhook_events, webhook_mail" in refusal
    assert "FENCEPOST_SCHEMA" in refusal
    assert rights(empty_url) == before


@pytest.mark.release
def test_an_owner_who_cannot_create_roles_is_told_the_choices(guest, start_server):
    server = start_server("managed")
    admin = server.superuser_url()
    run(admin, "CREATE ROLE shop LOGIN; ALTER DATABASE fencepost OWNER TO shop")
    url = as_login(admin, "shop")
    refusal = guest.command(url, "migrate", status=1).stderr
    assert "add --without-roles" in refusal
    run(admin, refusal.partition("first: ")[2])
    guest.move_in(url)
    with guest.serving(url):
        assert trouble(guest, url) == []


@pytest.mark.release
def test_grants_in_a_separate_schema_are_checked_and_repaired(guest, start_server):
    server = start_server("apart")
    admin, url = server.superuser_url(), server.url()
    guest.command(url, "migrate", schema="webhooks")
    run(admin, "CREATE ROLE bi; GRANT SELECT ON ALL TABLES IN SCHEMA webhooks TO bi")
    run(url, "REVOKE fencepost_tenant FROM fencepost_dashboard")
    portal, exposure, *_ = guest.findings(url, "rights", schema="webhooks")
    assert "the portal fails" in portal["message"]
    assert exposure["mend"].endswith(": REVOKE ALL ON ALL TABLES IN SCHEMA webhooks FROM bi")
    run(url, "REVOKE USAGE ON SCHEMA webhooks FROM fencepost_dashboard")
    assert "lack their rights" in guest.findings(url, "schema", schema="webhooks")[0]["message"]
    guest.command(url, "migrate", schema="webhooks")
    assert guest.findings(url, "rights", schema="webhooks")[0]["level"] == "ok"


def test_row_security_from_a_trigger_is_named_with_its_fix(guest, empty_url):
    guest.command(empty_url, "migrate")
    admin = as_login(empty_url, "postgres")
    run(admin, "ALTER TABLE webhook_events ENABLE ROW LEVEL SECURITY")
    refused = guest.command(empty_url, "migrate", status=1).stderr
    assert any(
        "row-level security hides" in each["message"]
        for each in guest.findings(empty_url, "rights")
    )
    run(admin, refused.partition("run: ")[2])
    guest.command(empty_url, "migrate")
