"""``fencepost verify``: its output, its exit status, and which rows it checks."""

import json
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.store.history import verify as invariants
from fencepost.store.history.verify import INVARIANT_RULES, verify_database, verify_deliveries
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from support.commands import Commands
from support.factories import fan_out, make_subscription, pass_time, publish

pytestmark = pytest.mark.slow


@pytest.fixture
def owner(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def claimed(owner: Connection[Any]) -> list[UUID]:
    """Three hundred deliveries, made yesterday, of which ten were claimed just now."""
    pass_time(owner, -86_400)
    make_subscription(owner)
    publish(owner, "invoice.paid", 300)
    with owner.transaction():
        fan_out(owner)
    pass_time(owner, 0)
    found = claim_due_deliveries(
        owner,
        worker_id="a",
        lease=timedelta(minutes=1),
        room=FreeWorkerCapacity(slots=10, share=10),
    )
    return [one.lease.delivery_id for one in found.claimed]


@pytest.mark.usefixtures("claimed")
def test_verify_prints_an_ok_line_for_each_rule(fencepost: Commands) -> None:
    *lines, last = fencepost.run("verify").stdout.splitlines()
    assert [line.split()[:2] for line in lines] == [["ok", name] for name in INVARIANT_RULES]
    assert last == "Checked all 300 deliveries and 300 events."


def test_rule_violations_are_listed_and_exit_with_1(
    fencepost: Commands, owner: Connection[Any], claimed: list[UUID]
) -> None:
    owner.execute("ALTER TABLE webhook_deliveries DISABLE TRIGGER USER")
    owner.execute(
        "UPDATE webhook_deliveries SET fencing_token = 7 WHERE id = ANY(%s)", (claimed[:2],)
    )
    owner.execute("UPDATE webhook_deliveries SET seq = 9 WHERE worker_id IS NULL")
    lines = fencepost.run_quietly("verify", status=1).stdout.splitlines()
    assert [line.split()[1] for line in lines if line.startswith("broken")] == ["newest", "tokens"]
    assert sum(str(claimed[0]) in line for line in lines) == 1
    assert "        and 280 more" in lines
    found = json.loads(fencepost.run_quietly("verify", "--json", status=1).stdout)
    (tokens,) = (rule for rule in found["rules"] if rule["rule"] == "tokens")
    assert tokens["broken"] == 2
    assert {row["delivery_id"] for row in tokens["rows"]} == {str(id_) for id_ in claimed[:2]}


def test_since_checks_only_recently_changed_rows(
    fencepost: Commands, owner: Connection[Any], claimed: list[UUID]
) -> None:
    publish(owner, "invoice.paid", 2)
    with owner.transaction():
        fan_out(owner)
    assert "Checked 12 deliveries and 2 events" in fencepost.run("verify", "--since", "-1h").stdout
    owner.execute("ALTER TABLE webhook_deliveries DISABLE TRIGGER USER")
    owner.execute("UPDATE webhook_deliveries SET seq = 9 WHERE id = %s", (claimed[0],))
    fencepost.run_quietly("verify", "--since", "-1h", status=1)
    fencepost.run("verify", "--since", "9999-01-01")


@pytest.mark.usefixtures("claimed")
def test_large_database_is_checked_by_sample(owner: Connection[Any]) -> None:
    found = verify_database(owner, maximum=200)
    assert found.coverage == "sample"
    assert 0 < found.judged["deliveries"] <= 300
    assert verify_database(owner, maximum=10_000).judged == {"deliveries": 300, "events": 300}


@pytest.mark.usefixtures("claimed")
def test_statement_timeout_halves_the_batch_size(
    fencepost: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []

    def judge(conn: Connection[Any], stretch: invariants.IdBatch) -> list[invariants.RuleViolation]:
        sizes.append(len(stretch.ids))
        if len(stretch.ids) > 60:
            conn.execute("SET statement_timeout = '1ms'; SELECT pg_sleep(1)")
        conn.execute("SET statement_timeout = '15s'")
        return verify_deliveries(conn, stretch)

    monkeypatch.setattr(invariants, "verify_deliveries", judge)
    assert "Checked all 300 deliveries" in fencepost.run("verify").stdout
    assert sizes[:3] == [100, 50, 50]
