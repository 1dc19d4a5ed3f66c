"""Answers about the endpoint, such as 404: what is retried, and what ``doctor`` advises."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from fencepost.deliveries.retry import ENDPOINT_STATUSES
from fencepost.models import AttemptResult
from fencepost.operations.checks.sending import check_retry_statuses
from support.commands import Commands, findings
from support.outages import HOUR, OK

pytestmark = pytest.mark.slow

NOT_FOUND = AttemptResult(404)


@pytest.mark.parametrize("status", [302, 401, 404])
def test_events_wait_for_an_endpoint_that_answers_a_retried_status(receivers, status):
    receivers.add(retry_statuses=list(ENDPOINT_STATUSES))
    events = receivers.go_down(reply=AttemptResult(status))
    receivers.answer(OK)
    receivers.run(240)
    assert receivers.arrivals.keys() == set(events)


def test_a_notice_that_gets_404_is_not_retried(receivers):
    for n in range(3):
        receivers.add(f"gone{n}.example", tenant="acme", event_types=["a.b"])
    patterns = ["a.b", "fencepost.endpoint.%"]
    receivers.add(
        tenant="acme", event_type_patterns=patterns, retry_statuses=list(ENDPOINT_STATUSES)
    )

    def reply(request):
        if request.host != "shop.example":
            return AttemptResult(410)
        return OK if request.type == "a.b" else NOT_FOUND

    receivers.answer(reply)
    receivers.publish(tenant="acme")
    receivers.run(300)
    notices = [each for each in receivers.requests if each.type != "a.b"]
    assert {each.attempt for each in notices} == {1}
    assert not receivers.down


@pytest.mark.parametrize("way", [0, 1], ids=["one", "all"])
def test_doctors_advice_makes_stored_subscriptions_retry(receivers, environ, way):
    simulation = receivers.simulation
    keys = ",".join(simulation.keys)

    def advice():
        lines = findings(Commands(environ, simulation.url), keys=keys)
        return "".join(line for line in lines if "RETRY_STATUSES" in line)

    receivers.add(name="NAME", tenant="acme")
    receivers.answer(NOT_FOUND)
    receivers.publish(tenant="acme")
    receivers.run()
    (statuses,) = re.findall(r"STATUSES=(\S+)", advice())
    env = environ(simulation.url, keys=keys, retry_statuses=statuses)
    env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    subprocess.run(["/bin/sh", "-c", re.findall(r"`(.+?)`", advice())[way]], env=env, check=True)
    assert not advice()
    receivers.run(60)
    events = receivers.publish(tenant="acme")
    receivers.run()
    receivers.answer(OK)
    receivers.run(40)
    assert list(receivers.arrivals) == events


def test_doctor_names_only_recent_losses_that_the_setting_would_prevent(receivers, settings):
    conn = receivers.simulation.root
    receivers.add(name="plain")
    receivers.add(ordered=True)
    receivers.add(retry_preset=None)
    receivers.add(no_retry_statuses=[404])
    receivers.add("strict.example")
    receivers.answer(lambda each: AttemptResult(422) if "strict" in each.host else NOT_FOUND)
    receivers.publish()
    receivers.run()
    assert len(receivers.dead) == 5
    (finding,) = check_retry_statuses(conn, settings())
    assert finding.message.endswith("see plain")
    assert not list(check_retry_statuses(conn, settings(retry_statuses="403")))
    receivers.simulation.wait(8 * 24 * HOUR)
    assert not list(check_retry_statuses(conn, settings()))
