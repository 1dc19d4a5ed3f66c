"""``fencepost doctor`` on bloat, replication slots, replicas, egress and newer schemas."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.models import ErrorClass
from fencepost.store.health.diagnoses import ReleasedDelivery, record_release_reasons
from fencepost.store.installation import checks
from support import transitions
from support.commands import Commands, findings, make_healthy
from support.factories import make_deliveries, make_subscription

ROWS = 60_000


@pytest.fixture
def owner(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        make_healthy(conn)
        yield conn


@pytest.mark.slow
def test_dead_rows_and_index_bloat_are_reported_with_working_fixes(
    fencepost: Commands,
    owner: Connection[Any],
    superuser_url: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checks, "MAX_INDEX_BLOAT_BYTES", 1024**2)
    # An ANALYZE that overlaps the DELETE would overwrite its count of dead rows.
    owner.execute("ALTER TABLE webhook_tenant_outbox SET (autovacuum_enabled = off)")
    with psycopg.connect(superuser_url) as reader:
        reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        reader.execute("SELECT FROM webhook_tenant_outbox")
        owner.execute(
            "INSERT INTO webhook_tenant_outbox (event_id, payload, created_at)"
            " SELECT gen_random_uuid(), '', fencepost_now() FROM generate_series(1, %s)",
            (ROWS,),
        )
        owner.execute("DELETE FROM webhook_tenant_outbox")
        owner.execute("SELECT pg_stat_force_next_flush()")
        (found,) = findings(fencepost, allow_networks=None)
        assert f"public.webhook_tenant_outbox has {ROWS:,} dead rows and 0 live ones" in found
        owner.execute(found.rpartition("then: ")[2])
        assert findings(fencepost, allow_networks=None) == [found], "the snapshot blocks VACUUM"
    owner.execute("SET ROLE fencepost_owner")
    owner.execute("SET search_path = pg_catalog")
    owner.execute(found.rpartition("then: ")[2])
    swollen = findings(fencepost, allow_networks=None)
    assert swollen
    for found in swollen:
        assert "the index public.webhook_tenant_outbox_" in found
        fix = found.rpartition("Fix: ")[2]
        assert fix.startswith("REINDEX INDEX CONCURRENTLY public.webhook_tenant_outbox_")
        owner.execute(fix)
    assert findings(fencepost, allow_networks=None) == []


def test_unused_replication_slot_is_reported_with_a_working_fix(
    fencepost: Commands, owner: Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "MAX_RETAINED_WAL_BYTES", 0)
    owner.execute("SELECT pg_create_physical_replication_slot('forgotten', true)")
    owner.execute("SELECT pg_switch_wal()")
    (found,) = findings(fencepost, allow_networks=None)
    assert "the slot forgotten keeps" in found
    owner.execute(found.rpartition("or: ")[2])
    assert findings(fencepost, allow_networks=None) == []


def test_replica_that_is_unreachable_or_no_standby_is_a_warning(
    fencepost: Commands, owner: Connection[Any], db_url: str
) -> None:
    del owner
    for url, why in (
        (db_url, "it is not a standby"),
        ("postgresql://fencepost@127.0.0.1:1/away", "The database cannot be reached"),
    ):
        (found,) = findings(fencepost, allow_networks=None, replica_url=url)
        assert found.startswith(f"warning  replica: exports are read from the primary: {why}")


def test_read_only_database_is_a_problem(fencepost, owner):
    owner.execute(f'ALTER DATABASE "{owner.info.dbname}" SET default_transaction_read_only = on')
    assert "it is read-only" in fencepost.run_quietly("doctor", status=1).stdout
    owner.execute(f'ALTER DATABASE "{owner.info.dbname}" RESET default_transaction_read_only')


def fail(conn: Connection[Any], error: str, status: int | None = None) -> None:
    """Fail a new subscription's first attempt with this error and status."""
    ids = make_deliveries(conn, make_subscription(conn, name=f"to {error}"))
    transitions.fail(conn, ids, error=ErrorClass(error), status=status)
    transitions.track(conn)


def test_blocked_egress_is_distinguished_from_one_failing_receiver(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    def of_egress() -> list[str]:
        found = findings(fencepost, allow_networks=None)
        return [line for line in found if " egress: " in line]

    assert of_egress() == []
    fail(owner, "reset")
    (found,) = of_egress()
    assert "requests fail with: reset. Nothing shows yet whether the fault is" in found
    fail(owner, "http_5xx", 500)
    assert of_egress() == []
    fail(owner, "address_forbidden")
    (found,) = of_egress()
    assert "of to address_forbidden, were blocked" in found


def test_an_old_answer_is_no_evidence_that_receivers_answer(fencepost, owner):
    def of_egress():
        lines = fencepost.run_quietly("doctor", status=1).stdout.splitlines()
        return [" ".join(line.split()[:6]) for line in lines if " egress: " in line]

    fail(owner, "http_5xx", 500)
    assert of_egress() == ["ok egress: receivers answer"]
    owner.execute("UPDATE webhook_deliveries SET updated_at = now() - interval '11 minutes'")
    assert of_egress() == []
    fail(owner, "connect")
    assert of_egress() == ["warning egress: requests fail with: connect."]
    (id_,) = make_deliveries(owner, make_subscription(owner))
    record_release_reasons(owner, [ReleasedDelivery(id_, "local_error", "the proxy is down")])
    assert of_egress() == ["problem egress: no receiver answers, because"]


def test_an_endpoint_that_was_paused_for_failing_is_not_simply_to_be_resumed(fencepost, owner):
    stop = {"state": "paused", "paused_reason": "failing", "stop_cause": "failing"}
    make_subscription(owner, **stop)
    found = " ".join(findings(fencepost))
    assert "1 is paused, and the endpoint had kept failing" in found
    assert "resume it" not in found


def test_blocked_endpoints_of_tenants_are_reported_with_their_setting(fencepost, owner):
    fail(owner, "address_forbidden")
    owner.execute("UPDATE webhook_subscriptions SET tenant = 'acme'")
    found = findings(fencepost, tenant_allow_networks=None)
    named = [line.split()[1] for line in found if "FENCEPOST_TENANT_ALLOW_NETWORKS" in line]
    assert named == ["egress:", "subscriptions:", "tenants:"]


def test_newer_schema_is_a_warning_if_compatible_and_else_a_problem(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    owner.execute("UPDATE fencepost_schema_version SET version_num = '9999'")
    (found,) = findings(fencepost, allow_networks=None)
    assert found.startswith("warning  schema: it is at 9999, newer than this version needs")
    assert "a newer release" in fencepost.run("migrate").stderr
    owner.execute("UPDATE fencepost_schema_version SET serves_from = '9999'")
    (found,) = findings(fencepost, allow_networks=None)
    assert found.startswith("problem  schema: The schema is at 9999 and serves versions from 9999")
