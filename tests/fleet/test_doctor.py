"""``fencepost doctor`` and ``fencepost migrate`` in a fleet."""

import json
from dataclasses import replace

import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.operations.checks import fleet as fleet_checks
from fencepost.store.fleet import nodes
from fencepost.store.installation import checks
from fencepost.store.schema import head_revision
from support.commands import Commands, make_healthy
from support.waiting import LIMIT, eventually


@pytest.fixture
def faults(fleet, environ, monkeypatch):
    """Runs the doctor on node b of a healthy fleet, and returns what it finds wrong."""
    monkeypatch.setattr(fleet_checks, "REPLICATION_TIMEOUT_SECONDS", LIMIT)
    for node in fleet:
        make_healthy(node.records.conn)
        node.rows("UPDATE webhook_workers SET beat_at = beat_at + interval '1 hour'")

    def run():
        printed = Commands(environ, fleet.b.url).run_quietly("doctor", "--json", status=1).stdout
        return {
            (one["node"], one["subject"]): f"{one['message']}. {one['mend']}"
            for one in json.loads(printed)["data"]
            if "node" in one and one["level"] != "ok" and "fsync" not in one["message"]
        }

    return run


def test_doctor_reports_differences_between_nodes(fleet, faults, endpoint_keyring, monkeypatch):
    def ahead_on_b(conn, read=checks.read_postgres_server_info):
        server = read(conn)
        return replace(
            server, clock=server.clock + 3600 * (conn.info.host == fleet.b.records.conn.info.host)
        )

    fleet.tenant("acme", "b")
    fleet.a.records.subscription()
    assert list(faults()) == [("a", "replication")]
    assert checks.read_standby_status(fleet.a.records.conn).standbys == 0

    fleet.a.rows("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'")
    fleet.a.rows("SELECT pg_reload_conf()")
    fleet.a.rows("UPDATE webhook_publish_settings SET max_payload_bytes = 1000")
    fleet.b.rows("ALTER TABLE webhook_subscriptions DISABLE TRIGGER webhook_fleet_flow")
    fleet.b.rows("DROP TRIGGER webhook_fleet_guard ON webhook_users")
    fleet.a.rows("INSERT INTO webhook_moves (tenant, source, target) VALUES ('acme', 'b', 'a')")
    other = Keyring.parse(Keyring.generate_key_setting())
    fleet.b.rows("UPDATE webhook_workers SET key_checks = %s", other.key_check_values("endpoints"))
    found = faults()
    assert found.pop(("a", "publishing"))
    assert "differ from those of node a" in found.pop(("b", "publishing"))
    assert f"lack key {endpoint_keyring.sealing_key_id}" in found.pop(("b", "keys"))
    assert "fencepost tenant move acme --to a" in found.pop(("a", "tenants"))
    assert found.pop(("b", "schema")).endswith(
        ": webhook_subscriptions.webhook_fleet_flow, webhook_users.webhook_fleet_guard."
        " run on the owner: fencepost node add b URL"
    )
    assert found == {}

    monkeypatch.setattr(checks, "read_postgres_server_info", ahead_on_b)
    fleet.a.rows("UPDATE fencepost_schema_version SET version_num = '9999'")
    found = faults()
    assert "node a at 9999: copies may stall" in found["b", "schema"]
    assert "differs from that of node a" in found["b", "clock"]


def test_doctor_reports_stalled_replication_lost_slot_and_owner_outage(fleet, faults, monkeypatch):
    monkeypatch.setattr(fleet_checks, "REPLICATION_TIMEOUT_SECONDS", 0.05)
    slot = fleet.b.value("SELECT subname FROM pg_subscription")
    fleet.b.rows(f"ALTER SUBSCRIPTION {slot} DISABLE")
    eventually(lambda: not fleet.a.value("SELECT active FROM pg_replication_slots"))
    assert "has not reached it" in faults()["b", "replication"]

    with monkeypatch.context() as patch:
        for module in (checks, nodes):
            patch.setattr(module, "MAX_RETAINED_WAL_BYTES", 0)
        found = faults()
    assert found["b", "replication"].endswith("fencepost node remove b --lost")
    assert "pg_drop_replication_slot" not in str(found)

    fleet.a.rows("SELECT pg_drop_replication_slot(%s)", slot)
    assert faults()["b", "replication"].endswith("fencepost node add b URL")

    fleet.a.crash()
    assert list(faults()) == [("a", "database"), ("b", "replication")]


def test_the_owner_is_migrated_last_and_only_after_all_others(servers, environ):
    def limits():
        query = "SELECT max_payload_bytes = 1000 FROM webhook_publish_settings"
        return [node.value(query) for node in (a, c)]

    a, b, c = servers.join("b", "c")
    on_c = Commands(environ, c.url)
    b.rows("UPDATE fencepost_schema_version SET version_num = '0001'")
    assert on_c.run("migrate").stderr.startswith("Node b is still at 0001; run: ")
    behind = (
        f"node b: schema: it is at 0001, and this version needs {head_revision()}. Fix: fencepost"
    )
    assert f"{behind} migrate --all-nodes" in on_c.run_quietly("doctor", status=1).stdout
    b.rows("UPDATE fencepost_schema_version SET version_num = %s", head_revision())

    b.crash()
    stopped = on_c.run("migrate", "--all-nodes", status=1, max_payload_bytes=1000)
    assert "node b is not migrated, nor is the owner" in stopped.stderr
    assert limits() == [False, True]

    b.start()
    printed = on_c.run("migrate", "--all-nodes", max_payload_bytes=1000).stdout
    assert [line[:6] for line in printed.splitlines()] == ["Node b", "Node c", "Node a"]
    assert limits() == [True, True]


def test_platform_migrate_needs_the_payload_keys_of_every_node(fleet, environ):
    hosted = {"platform": 1, "dashboard_url": "https://ops.example.com"}
    hosted["keys"] = Keyring.generate_key_setting()
    subscription = fleet.a.records.subscription("shop")
    fleet.catch_up()
    (waiting,) = fleet.b.records.deliveries(subscription.id)
    fleet.b.records.give_payload(waiting, b"{}")
    refused = Commands(environ, fleet.a.url).run("migrate", "--all-nodes", status=2, **hosted)
    assert "FENCEPOST_KEYS" in refused.stderr
