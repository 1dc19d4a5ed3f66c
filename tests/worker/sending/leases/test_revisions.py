"""Workers send only for the subscriptions whose options they know."""

import time
from dataclasses import replace

import psycopg
import pytest

from fencepost.cli.session import Session
from fencepost.operations import subscriptions
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.configuration.subscriptions import get_subscription_by_id_or_name
from fencepost.store.schema import head_revision
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.worker.sending.prepare import DeliveryPreparer
from support.commands import Commands
from support.fan_outs import fan_out_and_lease
from support.transitions import LEASE
from support.workers import prepare_claimed

ROOM = FreeWorkerCapacity(slots=100, share=100)
CLIENT = {"token_url": "https://a.example/token", "client_id": "a", "client_secret": "b"}


def need(records, sub, revision):
    query = "UPDATE webhook_subscriptions SET needs_revision = %s WHERE id = %s"
    records.conn.execute(query, (revision, sub.id))


def claim(records):
    return claim_due_deliveries(records.conn, worker_id="w", lease=LEASE, room=ROOM).claimed


def needs(records):
    return records.value("SELECT needs_revision FROM webhook_subscriptions")


@pytest.fixture
def edit(records, settings, db_url):
    def update(sub, **fields):
        ctx = Session(records.conn, settings(db_url), "dashboard")
        return subscriptions.edit_subscription(ctx, sub.id, fields)

    return update


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_claim_skips_subscriptions_that_need_a_later_revision(records, tenant):
    subs = {
        each: records.subscription(str(each), tenant=tenant)
        for each in (None, head_revision(), "9999")
    }
    for revision, sub in subs.items():
        need(records, sub, revision)
        records.deliveries(sub.id)
    assert {one.subscription_id for one in claim(records)} == {
        subs[None].id,
        subs[head_revision()].id,
    }

    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = fencepost_now()")
    assert [one.subscription_id for one in claim(records)] == [subs["9999"].id], "for the DLQ"


def test_fan_out_does_not_lease_for_a_subscription_of_a_later_revision(records, keyring):
    known, newer = records.subscription("known"), records.subscription("newer")
    need(records, known, head_revision())
    need(records, newer, "9999")
    records.beat("w")
    with records.conn.transaction():
        publish(records.conn, "a.b", {}, producer=Producer(keyring))
    made = fan_out_and_lease(records.conn)
    assert (made.deliveries, [one.subscription_id for one in made.claimed]) == (2, [known.id])


def test_delivery_is_released_if_needs_revision_rises_after_the_claim(
    records, settings, db_url, keyring, endpoint_keyring
):
    sub = records.subscription()
    records.give_payload(*records.deliveries(sub.id), b"{}")
    claimed = claim(records)
    need(records, sub, "9999")
    preparer = DeliveryPreparer(
        settings(db_url), keyring=keyring, endpoint_keyring=endpoint_keyring, clock=time.monotonic
    )
    ready, released = prepare_claimed(preparer, records.conn, claimed)
    assert (ready, [one.reason for one in released]) == ([], ["unsupported"])


def test_a_subscription_needs_the_revision_of_its_newest_option(
    records, edit, environ, db_url, monkeypatch
):
    for name, since in (("max_in_flight", "0085"), ("deadline_seconds", head_revision())):
        monkeypatch.setitem(OPTIONS_BY_NAME, name, replace(OPTIONS_BY_NAME[name], since=since))
    Commands(environ, db_url).json(
        "subscription", "add", "a", "https://a.example", "--max-in-flight=2"
    )
    assert needs(records) == "0085"
    sub = get_subscription_by_id_or_name(records.conn, "a")
    edit(sub, deadline_seconds=5)
    assert needs(records) == head_revision()
    edit(sub, name="renamed")
    assert needs(records) == head_revision()
    edit(sub, max_in_flight=None, deadline_seconds=None)
    assert needs(records) is None


def test_parts_of_an_oauth2_client_can_be_cleared(records, edit, environ, db_url):
    client = CLIENT | {"scope": "write", "resource": "urn:a", "parameters": {"a": "b"}}
    sub = edit(records.subscription(), oauth2=client)
    commands = Commands(environ, db_url)
    clear = ("--clear=oauth2.resource", "--clear=oauth2-parameters")
    left = commands.json("subscription", "edit", sub.id, *clear)["oauth2"]
    assert (left["scope"], left.get("resource"), left.get("parameters")) == ("write", None, None)
    plain = records.subscription("plain").id
    assert commands.json("subscription", "edit", plain, *clear)["oauth2"] is None
    both = commands.run("subscription", "edit", sub.id, *clear, "--oauth2-resource=a", status=2)
    assert "oauth2.resource is both set and cleared" in both.stderr


def test_edit_keeps_a_needs_revision_set_by_a_later_release(records, edit):
    sub = records.subscription()
    need(records, sub, "9999")
    edit(sub, name="renamed")
    assert needs(records) == "9999"


@pytest.mark.parametrize("version", ["0.1.0", "0.2.0.dev0", "0.3.0.dev0"])
def test_heartbeat_of_a_too_old_worker_is_rejected(records, version):
    with pytest.raises(psycopg.errors.CannotConnectNow, match="too old"):
        records.conn.execute(
            "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency)"
            " VALUES ('old', 'n', %s, 'requests', 64)",
            (version,),
        )
