"""Keys in a fleet."""

import json

from fencepost.encryption.keyring import Keyring
from fencepost.store.configuration.keys import DatabaseKeyStore
from support.commands import Commands
from support.kms import AwsKms

KMS = {"keys": "aws-kms:alias/fleet", "endpoint_keys": "aws-kms:alias/fleet"}
PUBLISH = ("publish", "a.b", "--data", "{}")


def test_a_key_is_in_use_until_no_node_needs_it(fleet, environ, monkeypatch):
    def run(*args, **options):
        return Commands(environ, fleet.b.url).run_quietly("keys", *args, **rings, **options)

    def old_keys():
        lines = json.loads(run("list", "--json").stdout)["data"]
        return [line["wraps"] for line in lines if line["role"] == "opens"]

    old = environ()
    rings = {
        name: f"{Keyring.generate_key_setting()},{old[f'FENCEPOST_{name.upper()}']}" for name in KMS
    }
    fleet.tenant("acme", "b")
    fleet.a.records.subscription()
    fleet.catch_up()
    for node in fleet:
        Commands(environ, node.url).run(*PUBLISH)
    endpoints = {"endpoint URLs": 1, "signing secrets": 1}
    assert old_keys() == [{"payloads": 2}, endpoints]

    fleet.b.rows("UPDATE webhook_residents SET state = 'leaving', peer = 'a'")
    assert "'acme' is moving" in run("list", status=1).stderr
    fleet.b.rows("UPDATE webhook_residents SET state = 'here'")

    with fleet.b.records.conn.transaction(), monkeypatch.context() as patch:
        fleet.b.rows("LOCK webhook_subscriptions IN SHARE MODE")
        patch.setattr("fencepost.operations.fleet.keys.REPLICATION_TIMEOUT_SECONDS", 0.2)
        assert "node b, so it still needs the old keys" in run("rotate", status=1).stderr
        assert old_keys()[1] == endpoints
    run("rotate")
    assert old_keys() == [{}, {}]

    fleet.b.crash()
    for command in ("list", "rotate"):
        refused = Commands(environ, fleet.a.url).run("keys", command, status=1)
        assert ("node b is away" in refused.stderr, refused.stdout) == (True, "")


def test_a_copy_gets_its_kms_keys_through_the_owner(fleet, environ, settings, monkeypatch):
    def stored(node):
        return node.rows("SELECT id, rotated_at FROM webhook_wrapped_keys ORDER BY number, id")

    def keyring():
        chosen = settings(fleet.b.url, **KMS)
        return chosen.keyring(DatabaseKeyStore(chosen, "worker"))

    on_b = Commands(environ, fleet.b.url)
    with AwsKms() as kms:
        kms.create_key("alias/fleet")
        for name, value in kms.environ.items():
            monkeypatch.setenv(name, value)
        fleet.a.crash()
        assert not keyring().can_seal
        fleet.a.start()

        first = keyring().sealing_key_id
        assert stored(fleet.a) == stored(fleet.b) == [(first, None)]
        on_b.run(*PUBLISH, **KMS)
        on_b.run("keys", "rotate", **KMS)
        fleet.catch_up()
        assert stored(fleet.a) == stored(fleet.b)

        fleet.a.crash()
        on_b.run(*PUBLISH, **KMS)
        (used,) = fleet.b.rows("SELECT DISTINCT key_id FROM webhook_payloads")
        assert used == (keyring().sealing_key_id,) != (first,)
