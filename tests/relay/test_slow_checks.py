"""Rows with slow schema checks are committed in small batches, and delay only their own tenant."""

import pytest

from fencepost.catalogue import json_schemas
from fencepost.store.relay import outbox, refusals
from support.factories import describe

SLOW = "slow.to_check"


@pytest.fixture(autouse=True)
def checked(ours, records, monkeypatch):
    """The payloads that were checked. Each takes a second on the relay's clock."""
    payloads = []
    find_violation = json_schemas.find_schema_violation

    def find_slowly(schema, payload):
        payloads.append(payload)
        ours.clock.skipped += 1.1
        return find_violation(schema, payload)

    describe(records.conn, SLOW, schema={"type": "integer"}, validation="refuse")
    monkeypatch.setattr(json_schemas, "find_schema_violation", find_slowly)
    return payloads


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_rows_with_slow_checks_are_committed_incrementally(app, ours, relay, checked, tenant):
    ids = [app.insert(payload, event_type=SLOW, tenant=tenant) for payload in ("1", "{}") * 4]
    assert relay() == 0
    assert (ours.event_ids(), app.count()) == (ids[:1], 7)
    ours.drain(relay)
    assert (ours.event_ids(), app.count()) == (ids[::2], 0)
    assert {row.id for row in ours.refused()} == set(ids[1::2])
    assert len(checked) == len(ids)


def test_other_tenants_overtake_those_with_slow_checks(app, ours, relay, monkeypatch):
    monkeypatch.setattr(outbox, "MAX_BATCH_ROWS", 3)
    slow = {
        name: [app.insert("1", event_type=SLOW, tenant=name) for _ in range(5)] for name in "ab"
    }
    slow["a"].append(app.insert(tenant="a"))
    others = [app.insert(tenant="c"), app.insert()]
    for _ in range(3):
        relay()
    assert ours.event_ids() == [slow["a"][0], slow["b"][0], *others]
    assert relay.current_status().backlog >= app.count()
    ours.drain(relay)
    for ids in slow.values():
        assert [each for each in ours.event_ids() if each in ids] == ids


def test_a_busy_source_still_relays_a_tenant_with_slow_checks(app, ours, relay, monkeypatch):
    monkeypatch.setattr(outbox, "MAX_BATCH_ROWS", 3)
    slow = [app.insert("1", event_type=SLOW, tenant="a") for _ in range(2)]
    app.insert_many(30)
    for _ in range(3):
        relay()
        ours.clock.skipped += 2
    assert set(slow) < set(ours.event_ids())


def test_slow_retries_take_turns_with_new_rows(app, ours, relay, checked):
    for _ in range(3):
        app.insert("{}", event_type=SLOW)
    ours.drain(relay)
    ours.decide(refusals.mark_refused_rows_for_retry)
    new = app.insert()
    checked.clear()
    ours.clock.skipped += 31
    relay()
    assert (ours.event_ids(), len(checked)) == ([new], 1)
    ours.drain(relay)
    assert [row.is_retrying for row in ours.refused()] == [False] * 3
