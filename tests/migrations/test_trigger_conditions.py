"""Triggers that fill in columns or take locks act only on the changes that they are for."""

import pytest
from psycopg.types.json import Jsonb

from support.factories import make_subscription

TURN_OFF = "state = 'off', paused_reason = 'x'"
UNSENT = {"unsent": True}
CHANGES_OF_REMOVED_AT = pytest.mark.parametrize(
    ("before", "after", "erases"),
    [("NULL", "now()", True), ("NULL", "NULL", False), ("now()", "now()", False)],
)


def change_subscription(db, assignments, returning):
    query = f"UPDATE webhook_subscriptions SET {assignments} RETURNING {returning}"
    return db.execute(query).fetchone()[0]


def test_editing_the_types_of_a_subscription_that_is_off_begins_a_new_period(db):
    make_subscription(db)
    assert len(change_subscription(db, TURN_OFF, "off_periods")) == 1
    before, after = change_subscription(db, "event_types = '{a.b}'", "off_periods")
    assert (after["since"], after["event_types"]) == (before["until"], ["a.b"])


@pytest.mark.parametrize(
    ("state", "tenant", "scope", "locks"),
    [
        ("DRAFT", None, UNSENT, True),
        ("RUNNING", None, UNSENT, False),
        ("DRAFT", "acme", UNSENT, False),
        ("DRAFT", None, {}, False),
    ],
)
def test_only_starting_an_operators_discard_of_unsent_events_locks_the_fan_out(
    db, state, tenant, scope, locks
):
    db.execute(
        "INSERT INTO webhook_discards (id, filter, snapshot, reason, matched, eligible, created_by,"
        " created_at, expires_at, started_by, started_at, state)"
        " VALUES (gen_random_uuid(), %s, pg_current_snapshot(), 'x', 1, 1, 'dana',"
        " now(), now(), 'dana', now(), %s)",
        (Jsonb(scope), state),
    )
    db.execute("UPDATE webhook_discards SET state = 'RUNNING', tenant = %s", (tenant,))
    held = db.execute("SELECT FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
    assert bool(held.rowcount) == locks


@CHANGES_OF_REMOVED_AT
def test_only_the_removal_of_a_tenant_searches_the_mail_for_its_name(db, before, after, erases):
    db.execute(f"INSERT INTO webhook_tenants (id, removed_at) VALUES ('17', {before})")
    db.execute(
        "INSERT INTO webhook_mail (recipient, items, next_attempt_at)"
        """ VALUES ('ops@shop.test', '[{"title": "Acme Tools (17) is paused"}]', NULL)"""
    )
    db.execute(f"UPDATE webhook_tenants SET removed_at = {after}")
    assert db.execute("SELECT FROM webhook_mail").rowcount == (0 if erases else 1)


@CHANGES_OF_REMOVED_AT
def test_only_the_removal_of_a_tenant_erases_its_metadata_and_counts(db, before, after, erases):
    db.execute(f"INSERT INTO webhook_tenants (id, removed_at) VALUES ('17', {before})")
    update = f"EXPLAIN (ANALYZE, FORMAT JSON) UPDATE webhook_tenants SET removed_at = {after}"
    with db.transaction():
        db.execute("SET CONSTRAINTS ALL IMMEDIATE")
        (plan,) = db.execute(update).fetchone()[0]
    fired = {trigger["Trigger Name"] for trigger in plan["Triggers"]}
    assert ("webhook_tenants_metadata" in fired) == erases
    assert ("webhook_tenants_outcomes" in fired) == erases
