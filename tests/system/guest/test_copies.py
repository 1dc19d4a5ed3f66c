"""A copy of the database sends nothing until its environment is confirmed or detached."""

from datetime import timedelta

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.health import mail
from fencepost.store.installation import environment
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from support.fan_outs import fan_out_and_lease
from support.host_app import pay, run
from support.receiver import Receiver, in_turn
from support.waiting import eventually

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
        assert 'belongs to "production"' in why
        (finding,) = guest.findings(copy, "environment", **staging)
        assert "environment detach" in finding["mend"]
        assert "may be a copy" in guest.command(copy, "migrate", **staging).stderr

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


def test_worker_sends_without_a_restart_once_its_environment_is_confirmed(guest, url):
    pay(url)
    with guest.worker(url, "production-eu"):
        eventually(lambda: run(url, HELD, "production-eu"))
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
    assert accepts(db_url, "")
    assert not accepts(db_url, "staging")
