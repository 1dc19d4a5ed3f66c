"""Retention of audit entries, bulk actions and tokens, which spares the records still in use."""

import random
import re
from contextlib import closing, contextmanager
from datetime import timedelta

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Discard
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history import deliveries, old_records
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.sending import bulk, discards, replays
from fencepost.worker.jobs.upkeep import AuditRetentionStep
from fencepost.worker.loop import ReconnectingDbConnection
from support import ROOT
from support.factories import pass_time
from support.waiting import Clock
from support.workers import SteppedWorker

DAY = 86_400
PAGE = ROOT / "docs/reference/what-is-kept.md"


@pytest.fixture
def prune(db_url, monkeypatch):
    def run(days=30):
        for kind in old_records.BATCH_SIZE_BY_KIND:
            monkeypatch.setitem(old_records.BATCH_SIZE_BY_KIND, kind, 2)
            step = AuditRetentionStep(link, kind, keep=timedelta(days=days), clock=Clock())
            assert any(step() for _ in range(20))

    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        yield run


@contextmanager
def as_acme(records):
    with records.conn.transaction():
        confine_to_tenant(records.conn, "acme")
        yield records.conn


def column(records, name, table):
    return sorted(row[0] for row in records.conn.execute(f"SELECT {name} FROM webhook_{table}"))


def audit(records, action, target):
    with records.conn.transaction():
        write_audit_entry(
            records.conn, actor="a", action=action, target=target, params={}, affected=1
        )


def test_manual_documents_the_retention_of_every_table(superuser):
    rows = [line.split("|") for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    named = [name for row in rows if row[2].strip() for name in re.findall(r"`(\w+)`", row[3])]
    tables = superuser.execute(
        "SELECT replace(tablename, 'webhook_', '') FROM pg_tables"
        " WHERE schemaname = 'public' AND tablename ~ '^(webhook|fencepost)_'"
    )
    assert sorted(named) == sorted(name for (name,) in tables)


def test_old_audit_entries_are_deleted_except_a_subscription_pause(records, prune):
    audit(records, "subscription.pause", str(records.subscription().id))
    for _ in range(3):
        audit(records, "delivery.replay", "no uuid")
    pass_time(records.conn, 2 * DAY)
    audit(records, "recent", "acme")
    pass_time(records.conn, 31 * DAY)
    prune()
    assert column(records, "action", "operator_actions") == ["recent", "subscription.pause"]
    with pytest.raises(psycopg.errors.InvalidParameterValue):
        prune(days=29)


def test_tenants_actions_are_kept_as_long_as_their_deliveries(records, prune):
    sub = records.subscription(tenant="acme")
    ids = records.deliveries(sub.id, 3)
    for id_ in ids:
        records.send(id_, 404)
    who = {"actor": "guest", "reason": "mine"}
    with as_acme(records) as conn:
        deliveries.discard_delivery(conn, ids[0], actor="guest", reason="alone")
        replay = replays.draft_replay(conn, DeliveryFilter(id=(ids[1],)), **who)
        replays.start_replay(conn, replay.id, **who)
        discard = discards.draft_discard(conn, DeliveryFilter(id=(ids[2],)), **who)
        discard = bulk.start_action(conn, Discard, discard.id, **who)
        replays.draft_replay(conn, DeliveryFilter(), **who)
    records.requeue()
    discards.run_discard_batch(records.conn, discard)
    pass_time(records.conn, 31 * DAY)
    prune()
    with as_acme(records):
        own = "SELECT count(*) FROM webhook_delivery_attempts WHERE detail ->> 'operator' = 'guest'"
        assert records.value(own) == 3
    assert column(records, "id", "replays") == [replay.id]
    records.send(ids[1], 200)
    records.requeue()
    pass_time(records.conn, 62 * DAY)
    records.conn.execute("DELETE FROM webhook_deliveries")
    prune()
    for table in ("replays", "discards", "operator_actions"):
        assert column(records, "id", table) == []


def test_unfinished_replay_is_kept(records, prune):
    records.dead(records.subscription().id, 1)
    with records.conn.transaction():
        running = replays.draft_replay(records.conn, DeliveryFilter(), actor="a")
        replays.start_replay(records.conn, running.id, actor="a", reason="r")
    pass_time(records.conn, 31 * DAY)
    prune()
    assert column(records, "state", "replays") == ["RUNNING"]


def test_revoked_token_of_a_tenant_is_deleted_unless_it_has_a_child(records, prune):
    for _ in range(3):
        records.token(tenant="acme")
    records.token()
    _, parent, child, unbound = column(records, "id", "api_tokens")
    records.conn.execute("UPDATE webhook_api_tokens SET revoked_at = fencepost_now()")
    records.conn.execute(
        "UPDATE webhook_api_tokens SET revoked_at = NULL, expires_at = NULL, parent_id = %s"
        " WHERE id = %s",
        (parent, child),
    )
    pass_time(records.conn, 31 * DAY)
    prune()
    assert column(records, "id", "api_tokens") == [parent, child, unbound]


@pytest.mark.parametrize(
    ("limits", "left"),
    [
        ({}, 1),
        ({"audit_retention_days": 30}, 0),
        ({"audit_retention_days": 30, "retention_days": 90}, 1),
    ],
)
def test_worker_deletes_audit_entries_only_when_configured(records, db_url, settings, limits, left):
    audit(records, "tenant.portal_link", "acme")
    pass_time(records.conn, 60 * DAY)
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        worker = SteppedWorker(
            settings(db_url, **limits),
            link,
            name="w",
            clock=Clock(),
            rng=random.Random(0),
            on_request=print,
        )
        with closing(worker):
            worker.steps["background"]()
    assert len(column(records, "id", "operator_actions")) == left
