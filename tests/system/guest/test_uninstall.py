"""``fencepost uninstall`` drops all of Fencepost's objects, and no others."""

import pytest

from support.host_app import INVOICES, pay, run, tool

IS_THERE = "SELECT to_regclass('webhook_tenant_outbox') IS NOT NULL"
ROLES = "SELECT rolname FROM pg_roles WHERE rolname ~ '^fencepost_'"


def dump(url):
    return tool("pg_dump", "--restrict-key=same", url)


def test_uninstall_leaves_the_database_as_it_was_before_migrate(guest, start_server):
    url = start_server("shared").url()
    run(url, f"{INVOICES}; CREATE TABLE webhook_logs AS SELECT 7 AS id")
    without_us = dump(url)
    guest.command(url, "migrate", schema="other")
    with_one, its_roles = dump(url), set(run(url, ROLES))
    guest.command(url, "migrate", "--another-installation", schema="public")
    guest.move_in(url)

    guest.command(url, "uninstall", "--yes")
    assert (dump(url), set(run(url, ROLES))) == (with_one, its_roles)
    guest.command(url, "uninstall", "--yes")
    assert dump(url) == without_us
    assert run(url, ROLES) == []


def test_uninstall_keeps_the_roles_that_another_installation_shares(guest, db_url):
    assert "The roles stay" in guest.command(db_url, "uninstall", "--yes").stdout


def test_uninstall_drops_nothing_in_a_dry_run_or_without_yes(guest, db_url):
    assert "public.webhook_events\n" in guest.command(db_url, "uninstall", "--dry-run").stdout
    assert "add --yes" in guest.command(db_url, "uninstall", status=2).stderr
    assert run(db_url, IS_THERE) == [True]


@pytest.mark.parametrize("is_fanned_out", [False, True])
def test_uninstall_refuses_while_events_wait_unless_forced(guest, url, records, is_fanned_out):
    if is_fanned_out:
        records.deliveries(records.subscription().id)
    else:
        pay(url)
    assert "--force" in guest.command(url, "uninstall", "--yes", status=1).stderr
    assert run(url, IS_THERE) == [True]
    guest.command(url, "uninstall", "--yes", "--force")
    assert run(url, IS_THERE) == [False]


@pytest.mark.parametrize(
    "theirs",
    [
        "VIEW report AS SELECT id FROM webhook_events",
        "TABLE report (event uuid REFERENCES webhook_events)",
        "TABLE report (id uuid DEFAULT fencepost_uuid7(now()))",
    ],
)
def test_uninstall_refuses_when_application_objects_depend_on_ours(guest, db_url, theirs):
    run(db_url, f"CREATE {theirs}")
    assert "report" in guest.command(db_url, "uninstall", "--yes", "--force", status=1).stderr
    assert run(db_url, IS_THERE) == [True]


def test_uninstall_refuses_and_names_application_functions_that_publish(guest, db_url):
    body = "BEGIN PERFORM webhook_publish_json('a.b', to_jsonb(NEW)); RETURN NEW; END"
    run(db_url, f"CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
    assert "public.announce" in guest.command(db_url, "uninstall", "--yes", status=1).stderr
