"""Workers send only for the subscriptions whose options they know."""

import json
import time
from functools import partial

import psycopg
import pytest

from fencepost.cli.doctor import check_schema
from fencepost.cli.session import Session
from fencepost.errors import InvalidInputError
from fencepost.operations import subscriptions
from fencepost.operations.context import Caller
from fencepost.publish import Producer, publish
from fencepost.store import fanout
from fencepost.store.leases import Room, claim_due
from fencepost.store.schema import GATE, head
from fencepost.worker.prepare import Preparer
from support.commands import WORKER, Commands
from support.moves import LEASE

ROOM = Room(slots=100, share=100)
CLIENT = {"token_url": "https://a.example/token", "client_id": "a", "client_secret": "b"}


def need(records, sub, revision):
    query = "UPDATE webhook_subscriptions SET needs_revision = %s WHERE id = %s"
    records.conn.execute(query, (revision, sub.id))


def claim(records):
    return claim_due(records.conn, worker_id="w", lease=LEASE, room=ROOM).claimed


def served_from(records):
    return records.value("SELECT serves_from FROM fencepost_schema_version")


def needs(records):
    return records.value("SELECT needs_revision FROM webhook_subscriptions")


@pytest.fixture
def edit(records, settings, db_url, monkeypatch):
    def update(sub, *, bound_to=None, **fields):
        monkeypatch.setattr(Session, "caller", Caller("dana", bound_to))
        ctx = Session(records.conn, settings(db_url), "dashboard")
        return subscriptions.update(ctx, sub.id, fields)

    return update


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_a_claim_skips_what_needs_a_later_revision(records, tenant):
    subs = {each: records.subscription(str(each), tenant=tenant) for each in (None, head(), "9999")}
    for revision, sub in subs.items():
        need(records, sub, revision)
        records.deliveries(sub.id)
    assert {one.subscription_id for one in claim(records)} == {subs[None].id, subs[head()].id}

    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = fencepost_now()")
    assert [one.subscription_id for one in claim(records)] == [subs["9999"].id], "for the DLQ"


def test_the_fan_out_leases_what_the_workers_revision_can_send(records, keyring):
    known, newer = records.subscription("known"), records.subscription("newer")
    need(records, known, head())
    need(records, newer, "9999")
    records.beat("w")
    with records.conn.transaction():
        publish(records.conn, "a.b", {}, producer=Producer(keyring))
    made = fanout.fan_out_and_lease(records.conn, worker_id="w", lease=LEASE, room=ROOM, batch=9)
    assert (made.deliveries, [one.subscription_id for one in made.claimed]) == (2, [known.id])


def test_an_edit_after_the_claim_releases_the_delivery(
    records, settings, db_url, keyring, endpoint_keyring
):
    sub = records.subscription()
    records.give_payload(*records.deliveries(sub.id), b"{}")
    claimed = claim(records)
    need(records, sub, "9999")
    preparer = Preparer(
        settings(db_url), keyring=keyring, endpoint_keyring=endpoint_keyring, clock=time.monotonic
    )
    ready, released = preparer.prepare(records.conn, claimed)
    assert (ready, [one.reason for one in released]) == ([], ["unsupported"])


@pytest.mark.parametrize("option", [{"resource": "urn:a"}, {"parameters": {"a": "b"}}])
def test_a_new_option_waits_for_workers_of_0_3_0_and_then_shuts_them_out(records, edit, option):
    sub = edit(records.subscription(tenant="acme"), oauth2=CLIENT)
    records.conn.execute(WORKER, ("old", "0.3.0", 0))
    for bound_to, message in (
        (None, "while a worker of 0.3.0 runs"),
        ("acme", "try again tomorrow$"),
    ):
        with pytest.raises(InvalidInputError, match=f"^oauth2: {min(option)} .*{message}"):
            edit(sub, oauth2=CLIENT | option, bound_to=bound_to)
    assert (needs(records), served_from(records)) == (None, "0054")

    records.conn.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '31 s'")
    sub = edit(sub, oauth2=CLIENT | option)
    assert (needs(records), served_from(records)) == (GATE, GATE)
    with pytest.raises(psycopg.errors.CannotConnectNow, match=r"0\.3\.0 is too old"):
        records.conn.execute(WORKER + " ON CONFLICT DO NOTHING", ("old", "0.3.0", 0))

    sub = edit(sub, name="renamed")
    assert needs(records) == GATE
    edit(sub, oauth2=CLIENT)
    assert needs(records) is None


def test_a_tenant_cannot_end_an_upgrade_on_its_first_day(records, edit):
    sub, new = records.subscription(tenant="acme"), CLIENT | {"resource": "urn:a"}
    records.conn.execute(WORKER, ("old", "0.3.0", 23 * 3600))
    records.conn.execute("UPDATE webhook_workers SET state = 'stopped'")
    with pytest.raises(InvalidInputError, match="not available yet") as refused:
        edit(sub, oauth2=new, bound_to="acme")
    assert (refused.value.part, served_from(records)) == ("resource", "0054")

    records.conn.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '2 h'")
    edit(sub, oauth2=new, bound_to="acme")
    assert served_from(records) == GATE


def test_doctor_names_what_to_clear_before_a_rollback(records, edit, environ, db_url):
    def named():
        said = [each.message for each in check_schema(records.conn)]
        return [text.rpartition(": ")[2] for text in said if "0.3.0" in text]

    sub = edit(records.subscription(), oauth2=CLIENT | {"scope": "write"})
    assert named() == []
    edit(sub, oauth2=CLIENT | {"scope": "write", "resource": "urn:a", "parameters": {"a": "b"}})
    assert named() == [str(sub.id)]

    commands = Commands(environ, db_url)
    clear = ("--clear=oauth2.resource", "--clear=oauth2-parameters")
    left = commands.json("subscription", "edit", sub.id, *clear)["oauth2"]
    assert (left["scope"], left.get("resource"), named()) == ("write", None, ["none"])
    plain = records.subscription("plain").id
    assert commands.json("subscription", "edit", plain, *clear)["oauth2"] is None
    both = commands.run("subscription", "edit", sub.id, *clear, "--oauth2-resource=a", status=2)
    assert "oauth2.resource is both set and cleared" in both.stderr


def test_an_edit_keeps_what_a_later_release_needs(records, edit):
    sub = records.subscription()
    need(records, sub, "9999")
    edit(sub, name="renamed")
    assert needs(records) == "9999"


@pytest.mark.parametrize("version", ["0.1.0", "0.2.0.dev0"])
def test_a_worker_that_slept_through_the_migration_gets_no_heartbeat(records, version):
    with pytest.raises(psycopg.errors.CannotConnectNow):
        records.conn.execute(WORKER, ("old", version, 0))


@pytest.mark.parametrize(
    "fields",
    [
        *({"signature_scheme": each} for each in ("github", "shopify", "svix")),
        {"signature_scheme": "custom", "signature_header": "X-Sig"},
        {"signature_scheme": "stripe", "standard_signature": True},
        {"filter": "'channel' in event.refs"},
        {"transform": "'a'", "transform_content_type": "text/csv"},
        {"secret": "whsec_c2hvcnQ="},
    ],
    ids=str,
)
def test_no_worker_of_0_3_0_gets_a_signature_or_expression_that_it_lacks(
    records, environ, db_url, fields
):
    file = json.dumps({"subscriptions": [{"name": "a", "url": "https://a.example", **fields}]})
    apply = partial(Commands(environ, db_url).run, "apply", "-f", "-", stdin=file, one_line=False)
    records.conn.execute(WORKER, ("old", "0.3.0", 0))
    assert "while a worker of 0.3.0 runs" in apply(status=2).stderr
    records.conn.execute("DELETE FROM webhook_workers")
    apply()
    assert (needs(records), served_from(records)) == ("0084", GATE)
