"""Starting, listing and releasing holds."""

from uuid import uuid4

import pytest


@pytest.fixture(autouse=True)
def _without_holds_and_workers(owner):
    clear = "DELETE FROM webhook_sending_holds; DELETE FROM webhook_workers"
    owner.execute(clear)
    yield
    owner.execute(clear)


def start(api, status=200, **body):
    return api.post("/holds", role="operator", json={"reason": "bad", **body}, status=status)


def test_a_repeated_start_or_release_happens_once(api, owner):
    hold = start(api)
    assert (hold["event_types"], hold["in_force"], hold["warnings"]) == (["*"], True, [])
    assert start(api) == hold
    other = start(api, reason="another matter")
    path = f"/holds/{hold['id']}/release"
    api.post(path, role="viewer", json={}, status=403)
    assert api.post(path, role="operator", json={}) == api.post(path, role="admin", json={})
    assert [each["id"] for each in api.get("/holds")["data"]] == [other["id"]]
    log = "SELECT action FROM webhook_operator_actions WHERE target = %s AND outcome = 'done'"
    assert sorted(owner.execute(log, (hold["id"],))) == [("hold.release",), ("hold.start",)]
    assert start(api)["id"] != hold["id"]
    api.post(f"/holds/{uuid4()}/release", role="operator", json={}, status=404)


@pytest.mark.parametrize("types", [[], [""], ["a b"], ["fencepost.*"], "a.b"])
def test_invalid_event_types_are_a_422_and_start_no_hold(api, types):
    start(api, 422, event_types=types)
    assert api.get("/holds")["data"] == []


def test_start_response_warns_of_typos(api):
    api.post("/event-types", role="admin", json={"name": "voucher.paid"}, status=201)
    hold = start(api, event_types=["voucher.payd", "voucher.*"])
    assert hold["in_force"]
    (typo,) = hold["warnings"]
    assert "Did you mean voucher.paid?" in typo


def test_a_hold_is_not_in_force_while_an_attempt_is_being_recorded(api, owner, monkeypatch):
    monkeypatch.setattr("fencepost.store.sending.holds.CONFIRM_TIMEOUT", "1ms")
    with owner.transaction():
        owner.execute("SELECT webhook_lock_held_types()")
        hold = start(api)
    assert not hold["in_force"]
    assert start(api) == hold | {"in_force": True, "warnings": []}
