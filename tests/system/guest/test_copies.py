"""A copy of the database sends nothing until its environment is confirmed or detached."""

import subprocess
import sys
from datetime import timedelta

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import packaged_bin_dir
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.health import mail
from fencepost.store.installation import environment
from fencepost.store.installation.choices import read_choices
from fencepost.store.installation.migration import migrate
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from support.dumps import Dump
from support.fan_outs import fan_out_and_lease
from support.host_app import INVOICES, as_login, pay, run, tool
from support.programs import PREVIOUS, migrate_as, of_release
from support.receiver import Receiver, in_turn
from support.waiting import LIMIT, eventually

HELD = "SELECT trouble FROM webhook_workers WHERE environment = %s AND trouble IS NOT NULL"
QUEUE_MAIL = """
    INSERT INTO webhook_mail (id, tenant, recipient, items, next_attempt_at)
    VALUES (gen_random_uuid(), 'acme', 'it@acme.test', '[]', now())"""


@pytest.fixture
def copy_of(fresh_database):
    return lambda url: fresh_database(conninfo_to_dict(url)["dbname"])


def accepts(url, name):
    with psycopg.connect(url) as conn:
        return name in environment.record_environment_if_accepted(conn, name)


@pytest.mark.parametrize("has_own_keys", [False, True])
def test_staging_copy_sends_only_after_detach_and_only_to_new_endpoints(
    guest, url, copy_of, caplog, has_own_keys
):
    guest.receiver.script = in_turn(503)
    pay(url)
    with guest.worker(url):
        guest.receiver.wait_for(1)
    run(url, "UPDATE webhook_deliveries SET next_attempt_at = now()")
    run(url, "UPDATE webhook_tenants SET contacts = '{it@acme.test}'")
    run(url, QUEUE_MAIL)
    sent = len(guest.arrived())
    staging = {"environment": "staging"}
    if has_own_keys:
        staging |= {
            "keys": Keyring.generate_key_setting(),
            "endpoint_keys": Keyring.generate_key_setting(),
        }

    with copy_of(url) as copy, guest.worker(copy, **staging), Receiver() as tester:
        pay(copy)
        (why,) = eventually(lambda: run(copy, HELD, "staging"))
        assert "another copy" in why
        (finding,) = guest.findings(copy, "environment", **staging)
        assert "environment detach" in finding["mend"]
        assert "another copy" in guest.command(copy, "migrate", **staging).stderr

        guest.command(copy, "environment", "detach", "--yes", **staging)
        guest.subscribe(copy, tester, **staging)
        guest.command(copy, "environment", "detach", "--yes", **staging)  # changes nothing
        pay(copy)
        states = "SELECT current_state FROM webhook_deliveries ORDER BY id"
        eventually(lambda: run(copy, states) == ["DLQ", "DELIVERED"])
        assert len(tester.requests) == 1
        assert not any(run(copy, "SELECT contacts FROM webhook_tenants"))
        assert run(copy, "SELECT id FROM webhook_mail") == []
        assert {each["level"] for each in guest.findings(copy, "keys", **staging)} == {"ok"}
        assert not accepts(copy, "production")
        guest.command(copy, "verify")
    assert len(guest.arrived()) == sent
    assert "FENCEPOST_KEYS" not in caplog.text


@pytest.mark.parametrize("command", ["detach", "confirm"])
def test_a_copy_takes_the_settings_of_its_new_environment(guest, url, copy_of, command):
    staging = {"environment": "staging", "require_sealed": "1", "retention_days": "400"}
    with copy_of(url) as copy:
        guest.command(copy, "migrate", **staging)
        guest.command(copy, "environment", command, "--yes", **staging)
        with pytest.raises(psycopg.Error, match="FENCEPOST_REQUIRE_SEALED"):
            pay(copy)
        with psycopg.connect(copy) as conn:
            assert read_choices(conn)["retention_days"] == "400"


def test_worker_sends_without_a_restart_once_its_environment_is_confirmed(guest, url):
    pay(url)
    with guest.worker(url, "production-eu"):
        (why,) = eventually(lambda: run(url, HELD, "production-eu"))
        assert 'belongs to "production"' in why
        assert "may be a copy" in guest.command(url, "migrate", environment="production-eu").stderr
        guest.command(url, "environment", "confirm", environment="production-eu", status=2)
        assert guest.arrived() == []
        guest.command(url, "environment", "confirm", "--yes", environment="production-eu")
        guest.wait_until_delivered(url)
    assert accepts(url, "production")


@pytest.mark.quick
def test_claims_return_nothing_for_an_environment_that_is_not_accepted(url, settings):
    asked = {
        "worker_id": "w",
        "lease": timedelta(seconds=30),
        "room": FreeWorkerCapacity(slots=9, share=9),
    }
    with psycopg.connect(url) as conn:
        conn.execute(QUEUE_MAIL)
        publish(conn, "a.b", {}, tenant="acme", producer=Producer.of(settings(url)))
        made = fan_out_and_lease(conn, environment="staging")
        assert (made.deliveries, made.claimed) == (1, [])
        for name in ("staging", "", "production"):
            claims = claim_due_deliveries(conn, environment=name, has_tenants=True, **asked)
            assert bool(claims.claimed) == (name == "production")
            assert bool(mail.claim_message(conn, name)) == (name == "production")


def test_detach_is_rejected_on_the_original_database(guest, url):
    detach = ("environment", "detach", "--yes")
    assert "may be the original" in guest.command(url, *detach, status=1).stderr
    guest.command(url, *detach, environment="", status=2)
    with guest.worker(url):
        eventually(lambda: run(url, "SELECT worker_id FROM webhook_workers"))
        refusal = guest.command(url, *detach, "--force", environment="staging", status=1).stderr
    assert "not a copy" in refusal
    assert run(url, "SELECT removed_at FROM webhook_subscriptions") == [None]


@pytest.mark.quick
def test_unnamed_database_adopts_an_environment_name_but_its_copy_does_not(db_url, copy_of):
    assert accepts(db_url, "")
    with copy_of(db_url) as copy:
        assert not accepts(copy, "staging")
    assert accepts(db_url, "production")
    assert not accepts(db_url, "")
    assert not accepts(db_url, "staging")


@pytest.mark.parametrize("name", ["", "production"])
def test_dump_on_another_server_sends_nothing_until_it_is_confirmed(
    guest, db_url, restore, start_server, name
):
    guest.subscribe(db_url, guest.receiver, environment=name)
    assert accepts(db_url, name)
    run(db_url, INVOICES)
    run(db_url, QUEUE_MAIL)
    copy = start_server("other").url()
    restore(db_url, copy, "--no-owner", "--no-acl")
    migrate(copy)

    with guest.worker(copy, name):
        pay(copy)
        guest.command(copy, "subscription", "test", "shop", "--tenant=acme", environment=name)
        (why,) = eventually(lambda: run(copy, HELD, name))
        assert "restored" in why
        with psycopg.connect(copy) as conn:
            assert mail.claim_message(conn, name) is None
        assert "restored" in guest.command(copy, "migrate").stderr
        (finding,) = guest.findings(copy, "environment")
        assert (finding["level"], finding["message"]) == ("problem", why)
        guest.command(copy, "environment", "confirm", status=2)
        assert run(copy, "SELECT id FROM webhook_deliveries") == []
        assert guest.receiver.requests == []

    with guest.worker(copy):
        eventually(lambda: run(copy, HELD, "production"))
        guest.confirm(copy)
        guest.receiver.wait_for(2)


def test_restore_under_a_running_worker_stops_its_claims_at_once(url, restore):
    asked = {
        "worker_id": "w",
        "lease": timedelta(seconds=30),
        "room": FreeWorkerCapacity(slots=9, share=9),
        "environment": "production",
        "has_tenants": True,
    }
    admin = as_login(url, "postgres")
    pay(url)
    with psycopg.connect(url) as conn:
        restore(admin, admin, "--clean")
        assert fan_out_and_lease(conn, environment="production").claimed == []
        assert not claim_due_deliveries(conn, **asked).claimed
        environment.accept_environment(conn, "production", is_only=False)
        assert claim_due_deliveries(conn, **asked).claimed


def test_dump_of_a_restored_database_is_recognised_on_an_identical_server(
    guest, url, restore, start_server
):
    """Both get the same oids, and have the same name."""
    first, second = (start_server(name).url() for name in ("first", "second"))
    for source, target in ((url, first), (first, second)):
        restore(source, target, "--no-owner", "--no-acl")
        guest.command(target, "migrate")
        assert not accepts(target, "production")
        guest.confirm(target)
        assert accepts(target, "production")


def test_dump_over_a_new_installation_is_recognised(guest, url, empty_url, tmp_path):
    guest.command(empty_url, "migrate", environment="staging")
    tool("pg_dump", "-Fc", "-f", tmp_path / "dump", url)
    command = [packaged_bin_dir() / "pg_restore", "-d", empty_url, tmp_path / "dump"]
    subprocess.run(command, capture_output=True, check=False)  # it goes on after each error
    assert run(empty_url, "SELECT name FROM webhook_subscriptions") == ["shop"]
    assert not accepts(empty_url, "staging")


def test_detached_dump_is_detached_again_after_each_refresh(guest, url, empty_url, restore):
    admin = as_login(empty_url, "postgres")
    for _ in range(2):
        restore(url, admin, "--clean", "--if-exists")
        assert not accepts(empty_url, "staging")
        guest.command(empty_url, "environment", "detach", "--yes", environment="staging")
        assert run(empty_url, "SELECT id FROM webhook_subscriptions WHERE removed_at IS NULL") == []
        assert [accepts(empty_url, name) for name in ("staging", "production")] == [True, False]


@pytest.mark.quick
def test_maintenance_is_not_taken_for_a_restore(db_url):
    assert accepts(db_url, "production")
    run(db_url, "REFRESH MATERIALIZED VIEW webhook_origin")
    run(db_url, "VACUUM FULL webhook_origin, webhook_environment")
    assert accepts(db_url, "production")


def test_previous_release_needs_no_confirmation_after_a_restart_but_its_dump_does(
    start_server, environ, empty_url, tmp_path
):
    server = start_server("previous")
    migrate_as(of_release(PREVIOUS, environ(server.url())), tmp_path / "log")
    server.stop()
    server.start()
    migrate(server.url())
    assert accepts(server.url(), "test")

    Dump(PREVIOUS).restore(empty_url)
    migrate(empty_url)
    assert not accepts(empty_url, "production")


@pytest.mark.parametrize("options", [(), ("--single-transaction",)])
def test_previous_releases_dump_is_recognised_on_an_identical_server(
    start_server, empty_url, restore, options
):
    Dump(PREVIOUS).restore(empty_url)
    first, second = start_server("first"), start_server("second")
    restore(empty_url, first.url(), "--no-owner", "--no-acl", *options)
    assert accepts(first.url(), "production")  # as that release's programs do when they start
    restore(first.url(), second.url(), "--no-owner", "--no-acl", *options)
    oid = "SELECT 'webhook_environment'::regclass::oid"
    assert run(first.url(), oid) == run(second.url(), oid)
    first.stop()
    first.start()

    for server in (first, second):
        migrate(server.url())
    assert accepts(first.url(), "production")
    assert not accepts(second.url(), "production")


@pytest.mark.quick
def test_migrate_without_a_name_creates_nothing(guest, empty_url):
    refusal = guest.command(empty_url, "migrate", environment=None, status=2).stderr
    assert "FENCEPOST_ENVIRONMENT" in refusal
    assert run(empty_url, "SELECT relname FROM pg_class WHERE relname ~ 'webhook|fencepost'") == []


@pytest.mark.parametrize("command", ["migrate", "worker", "environment confirm --yes"])
def test_a_command_without_a_name_shows_the_stored_one_and_does_not_take_it(
    empty_url, environ, command
):
    Dump(PREVIOUS).restore(empty_url)
    if command != "migrate":
        migrate(empty_url)
    before = tool("pg_dump", "--restrict-key=same", empty_url)
    refusal = subprocess.run(
        [sys.executable, "-P", "-m", "fencepost", *command.split()],
        env=environ(empty_url, environment=None),
        capture_output=True, text=True, timeout=LIMIT, check=False,
    )  # fmt: skip
    assert ('belongs to "production"' in refusal.stderr, refusal.returncode) == (True, 2)
    assert tool("pg_dump", "--restrict-key=same", empty_url) == before


def test_publishing_needs_no_name_and_no_confirmation(url, empty_url, restore, settings):
    restore(url, as_login(empty_url, "postgres"))
    producer = Producer.of(settings(empty_url, environment=None))
    with psycopg.connect(empty_url) as conn:
        publish(conn, "a.b", {}, producer=producer)
    assert run(empty_url, "SELECT event_type FROM webhook_published") == ["a.b"]
