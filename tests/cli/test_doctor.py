"""``fencepost doctor`` reports each problem, and none on a healthy installation."""

import json
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import Connection, sql

from fencepost import __version__
from fencepost.operations.checks import database as database_checks
from fencepost.operations.checks.settings import check_secret_file_modes
from fencepost.store.sending.refused_rows import record_database_refusals
from support.commands import WORKER, Commands, findings, make_healthy
from support.factories import make_deliveries, make_subscription

AT_0_6_0 = """UPDATE fencepost_schema_version SET version_num = '0125';
              ALTER TABLE fencepost_schema_version ALTER version_num SET DEFAULT '0125'"""


@pytest.fixture
def owner(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def healthy(owner: Connection[Any]) -> None:
    make_healthy(owner)


@pytest.mark.usefixtures("healthy")
def test_healthy_installation_has_no_unexpected_findings(fencepost: Commands) -> None:
    assert findings(fencepost, allow_networks=None) == []
    found = json.loads(fencepost.run_quietly("doctor", "--json", status=1).stdout)["data"]
    network, tenants, fsync = [finding for finding in found if finding["level"] != "ok"]
    assert fsync["level"] == "problem"
    assert network["level"] == tenants["level"] == "warning", "the tests' loopback exemptions"


def test_rows_that_are_set_aside_are_named_with_the_reason(fencepost, owner):
    (bad,) = make_deliveries(owner, make_subscription(owner))
    record_database_refusals(owner, "replay", {bad: psycopg.Error("not this one")})
    (found,) = (line for line in findings(fencepost) if "set aside" in line)
    assert "could not replay 1 delivery: not this one" in found
    assert f"fencepost delivery show {bad}" in found


@pytest.mark.usefixtures("healthy")
def test_a_table_that_lost_its_primary_key_is_a_problem(fencepost, owner):
    owner.execute("ALTER TABLE webhook_payloads DROP CONSTRAINT webhook_payloads_pkey CASCADE")
    (found,) = findings(fencepost, allow_networks=None)
    assert found.startswith("problem")
    assert "no primary key: webhook_payloads." in found


def test_no_worker_is_a_problem(fencepost: Commands, owner: Connection[Any]) -> None:
    owner.execute(WORKER, ("w-gone", __version__, 600))
    (found,) = (line for line in findings(fencepost) if "workers" in line)
    assert "none is alive" in found
    assert "w-gone was the last" in found


@pytest.mark.usefixtures("healthy")
def test_a_worker_of_another_version_is_named(fencepost: Commands, owner: Connection[Any]) -> None:
    owner.execute(WORKER, ("w-old", "0.0.1", 1))
    assert any("w-old runs 0.0.1" in line for line in findings(fencepost))


@pytest.mark.usefixtures("healthy")
def test_risky_settings_are_warnings(fencepost: Commands) -> None:
    found = findings(fencepost, lease_seconds=5, bind="0.0.0.0:8080", allow_networks="10.0.0.0/8")
    assert [line.split()[:2] for line in found] == [
        ["warning", "lease:"],
        ["warning", "dashboard:"],
        ["warning", "endpoints:"],
        ["warning", "tenants:"],
    ]


def test_invalid_settings_are_reported_and_skip_the_other_checks(fencepost: Commands) -> None:
    found = findings(fencepost, bind="x", keys="nonsense")
    assert len(found) == 2
    assert all(line.startswith("problem  settings: FENCEPOST_") for line in found)


@pytest.mark.usefixtures("healthy")
def test_disabled_guard_trigger_is_reported_with_a_working_fix(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    owner.execute("ALTER TABLE webhook_deliveries ENABLE TRIGGER webhook_deliveries_legal_move")
    (found,) = findings(fencepost, allow_networks=None)
    fix = found.split("Fix: ")[1]
    owner.execute(fix)
    assert findings(fencepost, allow_networks=None) == []


@pytest.mark.usefixtures("healthy")
def test_stale_outbox_event_and_long_expired_lease_are_problems(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    owner.execute(
        "INSERT INTO webhook_tenant_outbox (event_id, payload, created_at)"
        " VALUES (gen_random_uuid(), '', fencepost_now() - interval '5 minutes')"
    )
    delivery_id = make_deliveries(owner, make_subscription(owner))[0]
    owner.execute(
        "UPDATE webhook_deliveries SET current_state = 'LEASED', seq = seq + 1, worker_id = 'w',"
        " fencing_token = 1, lease_expires_at = fencepost_now() - interval '2 hours'"
        " WHERE id = %s",
        (delivery_id,),
    )
    found = findings(fencepost, allow_networks=None)
    assert any(line.startswith("problem  outbox: an event has waited 5 min") for line in found)
    assert any(line.startswith("problem  leases: a lease expired 2 h 00 min ago") for line in found)


@pytest.mark.usefixtures("healthy")
def test_keys_that_cannot_decrypt_stored_data_are_reported(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    delivery_id = make_deliveries(owner, make_subscription(owner, name="orders"))[0]
    owner.execute(
        "INSERT INTO webhook_payloads SELECT event_id, 'k-lost', '' FROM webhook_deliveries"
        " WHERE id = %s",
        (delivery_id,),
    )
    found = findings(fencepost, allow_networks=None)
    assert any("keys that are not set: k-lost" in line for line in found)
    assert any("the URL of subscription orders cannot be decrypted" in line for line in found)


def test_unreachable_database_is_a_problem(fencepost: Commands) -> None:
    away = Commands(fencepost.environ, "postgresql://nobody@127.0.0.1:9/none")
    assert "problem  database: The database cannot be reached" in findings(away)[-1]


def test_outdated_schema_suggests_fencepost_migrate(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    owner.execute("UPDATE fencepost_schema_version SET version_num = '0000'")
    assert "run `fencepost migrate`" in findings(fencepost)[-1]


def test_missing_database_suggests_fencepost_up(fencepost: Commands) -> None:
    none = Commands(fencepost.environ, None)
    assert "fencepost up" in findings(none)[-1]


def test_world_readable_secret_file_is_a_problem(tmp_path: Path) -> None:
    for name, mode in (("keys", 0o644), ("secret_key", 0o600)):
        (tmp_path / name).touch(mode)
        (tmp_path / name).chmod(mode)
    (found,) = check_secret_file_modes(tmp_path)
    assert (found.level, found.fix) == ("problem", f"chmod 600 {tmp_path / 'keys'}")
    (tmp_path / "keys").chmod(0o600)
    assert [finding.level for finding in check_secret_file_modes(tmp_path)] == ["ok"]


@pytest.mark.usefixtures("healthy")
def test_publish_settings_that_differ_from_the_database_are_reported(fencepost: Commands) -> None:
    (found,) = findings(fencepost, allow_networks=None, require_sealed=1)
    assert "FENCEPOST_REQUIRE_SEALED=1, but the installation has default" in found
    fencepost.run("migrate", require_sealed=1)
    assert findings(fencepost, allow_networks=None, require_sealed=1) == []


@pytest.mark.usefixtures("healthy")
def test_long_transaction_and_missing_stats_privilege_are_reported(
    fencepost: Commands, owner: Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database_checks, "_LONG_TRANSACTION_SECONDS", 0)
    with owner.transaction():
        (found,) = findings(fencepost, allow_networks=None)
    assert "a transaction has been open" in found
    # Each login that migrated has granted this role, and each grant needs its own REVOKE.
    granted = "SELECT DISTINCT grantor::regrole FROM pg_auth_members WHERE roleid = %s::regrole"
    roles = "fencepost_owner, fencepost_worker, fencepost_dashboard"
    revoke = sql.SQL(f"REVOKE {{}} FROM {roles} GRANTED BY {{}}")
    right = "pg_read_all_stats"
    for (grantor,) in owner.execute(granted, (right,)).fetchall():
        owner.execute(revoke.format(sql.Identifier(right), sql.Identifier(grantor)))
    assert findings(fencepost, allow_networks=None) == [], "only an administrator could help"
    assert f"without {right}" in fencepost.run_quietly("doctor", status=1).stdout
    owner.execute(f"GRANT {right} TO fencepost_owner")
    assert right not in fencepost.run_quietly("doctor", status=1).stdout
    owner.execute(f"GRANT {right} TO {roles}")


@pytest.mark.usefixtures("healthy")
@pytest.mark.parametrize(
    ("line", "change"),
    [
        ("its guards are on", "DROP TRIGGER webhook_deliveries_legal_move ON webhook_deliveries"),
        ("workers: 1 alive", "UPDATE webhook_workers SET trouble = 'the key is away'"),
        ("grants are as declared", "DROP TABLE webhook_tenant_outbox CASCADE"),
    ],
)
def test_an_ok_line_goes_when_it_is_false(fencepost, owner, line, change):
    assert line in fencepost.run_quietly("doctor", status=1).stdout
    owner.execute(change)
    assert line not in fencepost.run_quietly("doctor", status=1).stdout
    found = [each for each in findings(fencepost) if each.startswith("problem")]
    assert len(found) == 1
    assert "fencepost migrate" not in found[0]


@pytest.mark.parametrize("has_grants", [True, False])
@pytest.mark.parametrize(
    ("damage", "says"),
    [
        ("DROP TABLE webhook_tenant_outbox CASCADE", "--no-toast-compression"),
        (
            "ALTER TABLE webhook_mail DROP CONSTRAINT webhook_mail_pkey",
            "no primary key: webhook_mail",
        ),
        (AT_0_6_0, "restored over a newer schema"),
        (f"{AT_0_6_0}; DROP SCHEMA public_fencepost_tenant CASCADE", "is missing or empty"),
    ],
)
def test_a_failed_restore_is_named_and_not_migrated(fencepost, owner, damage, says, has_grants):
    owner.execute(damage)
    if not has_grants:
        owner.execute("REVOKE USAGE ON SCHEMA public FROM PUBLIC, fencepost_dashboard")
    found = fencepost.run_quietly("doctor", status=1).stdout
    assert says in found
    assert "fencepost migrate" not in found
    assert says in fencepost.run_quietly("migrate", status=1).stderr


@pytest.mark.usefixtures("healthy")
@pytest.mark.parametrize(
    ("damage", "says"),
    [
        ("REVOKE USAGE ON SCHEMA public FROM PUBLIC, fencepost_producer", "is closed to"),
        ("DELETE FROM webhook_publish_settings", "schema-only dump"),
    ],
)
def test_migrate_repairs_what_it_is_advised_for(fencepost, owner, damage, says):
    owner.execute(damage)
    (found,) = findings(fencepost, allow_networks=None)
    assert says in found
    assert "fencepost migrate" in found
    fencepost.run_quietly("migrate")
    assert not any(each.startswith("problem") for each in findings(fencepost))


def test_a_restore_into_existing_tables_is_named(fencepost, owner, records):
    records.subscription()
    assert "its guards are on" in fencepost.run_quietly("doctor", status=1).stdout
    owner.execute("DELETE FROM webhook_signing_secrets")
    (found,) = [each for each in findings(fencepost) if " schema: " in each]
    assert found.endswith("repeat it into an empty database")


def test_a_wrong_schema_is_told_the_right_one_instead_of_to_migrate(fencepost):
    (found,) = findings(fencepost, allow_networks=None, schema="webhooks")
    assert "in the schema public" in found
    assert "FENCEPOST_SCHEMA" in found
    assert "migrate" not in found


def test_a_token_in_use_is_named_before_it_expires(fencepost, records):
    records.token(life=timedelta(days=90))
    records.conn.execute(
        "UPDATE webhook_api_tokens SET last_used_at = now(),"
        " created_at = now() - interval '89 days', expires_at = now() + interval '1 day'"
    )
    (found,) = (line for line in findings(fencepost) if " tokens: " in line)
    fencepost.run_quietly(*found.rpartition("fencepost ")[2].split())
    assert not any(" tokens: " in line for line in findings(fencepost))


@pytest.mark.usefixtures("healthy")
def test_worker_clock_skew_is_reported(fencepost: Commands, owner: Connection[Any]) -> None:
    owner.execute("UPDATE webhook_workers SET clock_ahead = -61")
    (found,) = findings(fencepost, allow_networks=None)
    assert "w-1 and of the database differ by 1 min 01 s" in found


def test_client_certificates_are_named_a_month_before_they_expire(fencepost, owner):
    for name, days in (("past", -1), ("soon", 29), ("later", 31)):
        owner.execute(
            "UPDATE webhook_subscriptions"
            " SET certificate_expires_at = now() + %s * interval '1 day' WHERE id = %s",
            (days, make_subscription(owner, name=name)),
        )
    past, soon = (line for line in findings(fencepost) if "certificates" in line)
    assert "of past expired at" in past
    assert "of soon expires at" in soon


@pytest.mark.usefixtures("healthy")
def test_a_worker_that_cannot_deliver_is_named_beside_a_healthy_one(fencepost, owner):
    owner.execute(WORKER, ("w-stuck", __version__, 1))
    owner.execute("UPDATE webhook_workers SET trouble = 'no KMS' WHERE worker_id = 'w-stuck'")
    assert any("w-stuck cannot deliver: no KMS" in line for line in findings(fencepost))
