"""Runs the commands of the incident guide's three scenarios against simulated outages."""

import os
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from fencepost.models import AttemptResult, ErrorClass
from support.commands import Terminal, steps
from support.manual import INCIDENT_STORIES, guide
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow

STORIES = {title: list(steps(text)) for title, text in INCIDENT_STORIES.findall(guide("incidents"))}


@pytest.fixture
def follow(receivers, environ, tmp_path):
    simulation = receivers.simulation
    settings = environ(simulation.url, keys=",".join(simulation.keys))
    settings["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    def follow(commands, shown):
        with Terminal(tmp_path, settings, name="operator") as terminal:
            terminal.type(commands)
            assert terminal.shows(shown), terminal.output
            return terminal.output

    return follow


def customers_in(output):
    return sorted(re.findall(r"\bt\d\b", output))


def test_guide_commands_work_during_a_receivers_outage(receivers, follow):
    during, after = STORIES["Their outage"]
    events = []
    for tenant, name in (("globex", "t0"), ("acme", "t1")):
        receivers.add(name=name, tenant=tenant)
        events += receivers.publish(5, "invoice.paid", tenant)
    receivers.answer(UNAVAILABLE)
    receivers.run(140)
    assert set(customers_in(follow(*during))) == {"t0"}
    receivers.answer(OK)
    receivers.run(160)
    assert customers_in(follow(*after)) == ["t0"]
    assert receivers.arrivals.keys() == set(events)


def test_guide_commands_work_during_a_proxy_outage(receivers, follow):
    during, after = STORIES["Our outage"]
    events = []
    for n in range(5):
        receivers.add(f"h{n}.example", tenant=f"t{n}")
        events += receivers.publish(1, "invoice.paid", f"t{n}")
    receivers.answer(AttemptResult(None, ErrorClass.CONNECT, detail={"proxy": True}))
    receivers.run(80)
    assert "it is ours" in follow(*during)
    receivers.answer(replace(OK, detail={"proxy": True}))
    receivers.run(120)
    assert customers_in(follow(*after)) == [f"t{n}" for n in range(5)]
    assert receivers.arrivals.keys() == set(events)


def test_guide_commands_hold_and_discard_the_events_of_a_bad_deploy(receivers, follow):
    hold, discard, release = STORIES["A bad deploy"]
    receivers.add()
    older = receivers.publish(1, "invoice.paid")
    receivers.simulation.wait(HOUR)
    deployed_at = receivers.simulation.now.isoformat()
    receivers.publish(2, "invoice.paid")
    follow(*hold)
    others = receivers.publish(1, "user.created")
    receivers.run(20)
    assert list(receivers.arrivals) == others
    receivers.publish(3, "invoice.paid")
    receivers.simulation.wait(HOUR / 2)
    commands, shown = discard
    commands = commands.replace("2026-11-30T16:50Z", deployed_at)
    commands = commands.replace("2026-11-30T17:10Z", receivers.simulation.now.isoformat())
    follow(commands, shown)
    newer = receivers.publish(1, "invoice.paid")
    follow(*release)
    receivers.run(40)
    assert receivers.arrivals.keys() == {*older, *others, *newer}


def test_guide_lists_only_the_customers_who_got_a_wrong_event(receivers, follow):
    hold, *later_steps = STORIES["A bad deploy"]
    tenants = [f"t{n}" for n in range(4)]

    def publish_for(chosen, type_="invoice.paid"):
        for tenant in chosen:
            receivers.publish(1, type_, tenant)
        receivers.run(20)

    for tenant in tenants:
        receivers.add(tenant=tenant)
    publish_for(tenants)
    deployed_at = receivers.simulation.now.isoformat()
    publish_for(tenants[:2])
    publish_for(tenants, "user.created")
    follow(*hold)
    publish_for(tenants)
    script = "\n".join(commands.strip() for commands, _ in later_steps)
    script = script.replace("2026-11-30T16:50Z", deployed_at)
    script = script.replace("2026-11-30T17:10Z", receivers.simulation.now.isoformat())
    repair, listing = script.rsplit("\n", 1)
    follow(repair, "")
    publish_for(tenants)
    assert customers_in(follow(listing, "")) == tenants[:2]
