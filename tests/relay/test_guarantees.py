"""Guarantees about durability, tenants, keys, copies and uninstalling also hold for sources."""

import json

import pytest

from fencepost import publish
from fencepost.encryption.keyring import Keyring
from fencepost.errors import NotInTransactionError
from fencepost.producer import Producer
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from support.commands import Commands
from support.transitions import LEASE


@pytest.fixture
def fencepost(environ, ours):
    return Commands(environ, ours.url)


def publish_with(app, key):
    with app.conn.transaction():
        return publish(app.conn, "a.b", {}, producer=Producer(Keyring.parse(key), to_outbox=True))


def use_of(fencepost, key, **settings):
    listed = json.loads(fencepost.run("keys", "list", "--json", **settings).stdout)["data"]
    line = next(line for line in listed if line["key"] == key.split(":")[0])
    return line["role"], line["wraps"]


def test_publish_needs_a_transaction(app, keyring):
    with pytest.raises(NotInTransactionError):
        publish(app.conn, "a.b", {}, producer=Producer(keyring, to_outbox=True))


def test_a_transaction_that_publishes_commits_durably(app, keyring):
    for setting, raised in (("off", "on"), ("remote_apply", "remote_apply")):
        app.conn.execute(f"SET synchronous_commit = {setting}")
        with app.conn.transaction():
            publish(app.conn, "a.b", {}, producer=Producer(keyring, to_outbox=True))
            assert app.conn.execute("SHOW synchronous_commit").fetchone() == (raised,)
        assert app.conn.execute("SHOW synchronous_commit").fetchone() == (setting,)


def test_routing_and_idempotency_keys_of_relayed_rows_are_per_tenant(app, ours, relay, records):
    subs = {t: records.subscription(tenant=t, name=f"of {t}").id for t in ("a", "b", "*", None)}
    ids = {t: app.insert(tenant=t, idempotency_key="k") for t in ("a", "b", None)}
    addressed = app.insert(tenant="a", subscription=subs["a"])
    wrong = {app.insert(tenant="b", subscription=subs["a"]), app.insert(tenant="")}
    ours.drain(relay)
    ours.fan_out()
    expected = {(id_, subs[to]) for tenant, id_ in ids.items() for to in (tenant, "*")}
    made = ours.conn.execute("SELECT event_id, subscription_id FROM webhook_deliveries")
    assert set(made) == {*expected, (addressed, subs["a"])}
    assert {row.id for row in ours.refused()} == wrong


@pytest.mark.parametrize("limit", ["--max-in-flight", "--rate-limit-per-second"])
def test_tenant_pause_and_limits_apply_to_relayed_events(
    app, ours, relay, records, fencepost, limit
):
    def claim():
        room = FreeWorkerCapacity(slots=9, share=9)
        with ours.db.borrow() as conn:
            return claim_due_deliveries(
                conn, worker_id="a", lease=LEASE, room=room, has_tenants=True
            ).claimed

    records.subscription(tenant="acme")
    fencepost.run("tenant", "edit", "acme", limit, 1)
    fencepost.run("tenant", "pause", "acme")
    app.insert_many(5, tenant="'acme'")
    ours.drain(relay)
    ours.fan_out()
    assert (app.count(), len(claim())) == (0, 0)
    fencepost.run("tenant", "resume", "acme")
    assert len(claim()) == 1


def test_a_reference_finds_its_event_until_that_is_erased(app, ours, relay, fencepost):
    id_ = app.insert(refs={"order": "A-4711"})
    ours.drain(relay)
    ours.fan_out()
    assert str(id_) in fencepost.run("search", "A-4711", "--json").stdout
    fencepost.run("event", "erase", id_, "--yes")
    assert str(id_) not in fencepost.run("search", "A-4711", "--json").stdout


def test_keys_list_names_the_key_that_a_refused_row_lacks(app, ours, relay, fencepost, environ):
    own = environ()["FENCEPOST_KEYS"]
    other = Keyring.generate_key_setting()
    name = own.split(":")[0]
    publish_with(app, other)
    publish_with(app, f"{name}:{other.split(':')[1]}")
    ours.drain(relay)
    assert use_of(fencepost, own) == ("seals", {"refused rows": 2})
    for key in (other, f"{name} (not this one)"):
        assert use_of(fencepost, key) == ("missing", {"refused rows": 1})


def test_a_rotated_key_is_in_use_while_rows_wait_or_are_kept(app, ours, fencepost, environ):
    old = environ()["FENCEPOST_KEYS"]
    both = f"{Keyring.generate_key_setting()},{old}"
    ours.add(app.url, keep_seconds=600)
    relay = ours.relay(keyring=Keyring.parse(both))
    publish_with(app, old)
    ours.drain(relay)
    publish_with(app, old)
    app.insert()
    fencepost.run("keys", "rotate", keys=both)
    assert use_of(fencepost, old, keys=both) == ("opens", {"rows in source billing": 2})
    app.conn.execute("ALTER TABLE fencepost_outbox RENAME TO away")
    assert "source billing may need any key" in fencepost.run("keys", "list").stderr
    assert fencepost.json("keys", "list")["uncounted_sources"] == ["billing"]


def test_detaching_a_copy_drops_its_sources_without_erasing_their_rows(app, ours, relay, fencepost):
    app.insert("{")
    ours.drain(relay)
    app.insert(tenant="acme")
    fencepost.run("tenant", "add", "acme")
    fencepost.run("tenant", "remove", "acme", "--yes")
    fencepost.run("environment", "detach", "--yes", "--force", environment="staging")
    ours.tidy(relay)
    assert (fencepost.json("source", "list")["data"], app.count()) == ([], 1)
    assert fencepost.json("tenant", "show", "acme")["state"] == "removed"


@pytest.mark.slow
def test_uninstall_counts_refused_rows_and_names_the_sources(app, ours, relay, fencepost):
    app.insert("{")
    ours.drain(relay)
    app.insert()
    refusal = fencepost.run("uninstall", "--yes", status=1)
    assert "refused rows (1)" in refusal.stderr
    assert "Refused rows: 1." in refusal.stdout
    assert "pile up in source billing" in refusal.stdout
    fencepost.run("uninstall", "--yes", "--force")
    assert app.count() == 1
