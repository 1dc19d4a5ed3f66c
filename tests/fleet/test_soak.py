"""Short soaks of three nodes; ``make soak-fleet`` and ``make soak-relay`` are the long ones."""

import os
from functools import partial

from support.random_faults import ABSENCE, CRASH, CUT, FREEZE, KILL, SWITCHOVER
from system.soak import relay as soak_relay
from system.soak.fleet import Endpoint, judge_arrivals, soak
from system.soak.single import run_in_folder

SEED = int(os.environ.get("TEST_SEED", "11"))
ACKNOWLEDGED = {(1, "t"): "first", (3, "t"): "second", (5, "t"): "third"}


def test_nothing_is_lost_while_nodes_crash_and_tenants_move():
    account = run_in_folder(partial(soak, 3_000, SEED))
    assert account.faults == ()
    rows = dict(account.rows)
    assert rows["deliveries DELIVERED"] >= 3_000
    happened = (
        "redirects that producers followed",
        "requests that the receiver saw again",
        "times that a node lagged during edits",
        "endpoints given another URL",
    )
    assert all(rows[name] for name in (ABSENCE, CRASH, CUT, FREEZE, KILL, *happened))


def test_each_row_of_two_sources_is_one_event_while_all_servers_crash():
    account = run_in_folder(partial(soak_relay.soak, 3_000, SEED, fleet=True))
    assert account.faults == ()
    rows = dict(account.rows)
    assert rows["effects at the receiver"] + rows["rows refused and kept"] >= 3_000
    assert all(rows[name] for name in (CRASH, FREEZE, KILL, "tenants moved", "rows rolled back"))
    assert rows[SWITCHOVER] >= 2


def judge(endpoint, *answers):
    """Return what is lost, early and unwanted. An answer is an event, a status and maybe a path."""
    requests = [("-", event, "1", "1", status, *(at or ["/t"])) for event, status, *at in answers]
    return judge_arrivals([endpoint], ACKNOWLEDGED, requests)


def test_soak_check_detects_lost_and_out_of_order_events():
    ordered = Endpoint("id", "t", is_ordered=True, path="/t")
    first, second, third = (("first", "204"), ("second", "204"), ("third", "204"))
    assert judge(ordered, first, second, first, third) == (0, 0, 0)
    assert judge(ordered, first, second, ("third", "503")) == (1, 0, 0)
    assert judge(ordered, ("first", "0"), second, first, third) == (0, 1, 0)


def test_soak_check_detects_an_edit_that_was_not_in_force():
    added = Endpoint("id", "t", is_ordered=False, path="/t", since=2)
    second, third = ("second", "204"), ("third", "204")
    assert judge(added, second, third) == (0, 0, 0)
    assert judge(added, third) == (1, 0, 0)
    changed = added._replace(path="/new", ends=(("/t", 4),))
    assert judge(changed, second, (*third, "/new")) == (0, 0, 0)
    assert judge(changed, second, third) == (0, 0, 1)
    removed = changed._replace(path=None)
    assert judge(removed) == (0, 0, 0)
    assert judge(removed, ("third", "503")) == (0, 0, 1)
