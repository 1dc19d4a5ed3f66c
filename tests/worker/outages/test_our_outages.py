"""When nearly all hosts fail on one route (proxy, resolver), the route is blamed, not they."""

from dataclasses import replace

import pytest

from fencepost.models import AttemptResult, ErrorClass
from fencepost.worker.sending.oauth import _result_for_missing_token
from support.outages import OK, UNAVAILABLE

pytestmark = pytest.mark.slow

PROXY_503 = AttemptResult(None, ErrorClass.CONNECT, "503", detail={"proxy": True})
NO_NAME = AttemptResult(None, ErrorClass.DNS)
BY_PROXY = replace(OK, detail={"proxy": True})
THREE_ATTEMPTS = {
    "retry_preset": None, "max_attempts": 3, "backoff_base_seconds": 15, "backoff_cap_seconds": 60,
}  # fmt: skip


def add_customers(receivers, count, **options):
    for n in range(count):
        receivers.add(f"h{n}.example", tenant=f"t{n}", **options)


def publish_to(receivers, numbers):
    return [id_ for n in numbers for id_ in receivers.publish(tenant=f"t{n}")]


def failing_routes(receivers):
    return receivers.column("SELECT name FROM webhook_routes WHERE failing_since IS NOT NULL")


def blamed(receivers):
    return set(receivers.column("SELECT tenant FROM webhook_incidents"))


@pytest.mark.parametrize(("failure", "route"), [(PROXY_503, "proxy"), (NO_NAME, "resolver")])
def test_route_outage_alerts_once_opens_no_incident_and_loses_no_event(receivers, failure, route):
    add_customers(receivers, 5, **THREE_ATTEMPTS)
    for outages in (1, 2):
        receivers.answer(failure)
        events = publish_to(receivers, range(5))
        receivers.run(40)
        receivers.run(660, every=110)
        assert (failing_routes(receivers), blamed(receivers)) == ([route], set())
        receivers.answer(BY_PROXY)
        receivers.run(120, every=60)
        assert receivers.arrivals.keys() >= set(events)
        assert failing_routes(receivers) == []
        receivers.run(400, every=200)
        alerts = receivers.column("SELECT kind FROM webhook_alerts WHERE closed_at IS NOT NULL")
        assert alerts == ["deliveries.blocked"] * outages


@pytest.mark.parametrize(
    ("hosts", "tenants", "failure"),
    [
        ("0123", "0123", NO_NAME),
        ("000000", "012345", NO_NAME),
        ("012345", "000000", NO_NAME),
        ("012345555", "000001234", NO_NAME),
        ("012345", "012345", UNAVAILABLE),
    ],
    ids=["few", "one host", "one tenant", "one host and one tenant", "answers"],
)
def test_http_errors_or_too_few_hosts_or_tenants_are_no_route_outage(
    receivers, hosts, tenants, failure
):
    for host, tenant in zip(hosts, tenants, strict=True):
        receivers.add(f"h{host}.example", tenant=f"t{tenant}")
    receivers.answer(failure)
    publish_to(receivers, sorted(set(tenants)))
    receivers.run(40)
    assert failing_routes(receivers) == []
    assert blamed(receivers) == {f"t{each}" for each in tenants}


def test_failures_count_against_endpoints_while_successes_are_recent(receivers):
    add_customers(receivers, 8)
    publish_to(receivers, range(3))
    receivers.run()
    receivers.answer(NO_NAME)
    publish_to(receivers, range(3, 8))
    receivers.run(140)
    assert len(blamed(receivers)) == 5
    receivers.run(200, every=100)
    assert blamed(receivers) == set()


def test_success_through_the_failing_route_ends_its_outage(receivers):
    add_customers(receivers, 7)
    replies = {"h5.example": OK, "h6.example": BY_PROXY}
    receivers.answer(lambda request: replies.get(request.host, PROXY_503))
    publish_to(receivers, range(5))
    receivers.run(40)
    for number, routes in ((5, ["proxy"]), (6, [])):
        (event,) = publish_to(receivers, [number])
        receivers.run()
        assert event in receivers.arrivals
        receivers.run(240, every=40)
        assert failing_routes(receivers) == routes
    assert len(blamed(receivers)) == 5


def test_an_endpoint_that_was_failing_before_keeps_its_incident(receivers):
    add_customers(receivers, 6)
    receivers.answer(lambda request: PROXY_503 if request.host == "h0.example" else BY_PROXY)
    publish_to(receivers, [0])
    receivers.run(120, every=40)
    publish_to(receivers, range(1, 6))
    receivers.run(20)
    receivers.answer(PROXY_503)
    publish_to(receivers, range(1, 6))
    receivers.run(60)
    assert (failing_routes(receivers), blamed(receivers)) == (["proxy"], {"t0"})


def test_an_endpoint_that_had_answered_with_errors_keeps_its_incident(receivers):
    add_customers(receivers, 6)
    receivers.answer(UNAVAILABLE)
    publish_to(receivers, [0])
    receivers.run(20)
    receivers.answer(PROXY_503)
    receivers.run(80, every=80)
    publish_to(receivers, range(1, 6))
    receivers.run(40)
    assert (failing_routes(receivers), blamed(receivers)) == (["proxy"], {"t0"})


def test_second_route_outage_is_detected_with_different_tenants(receivers):
    add_customers(receivers, 10)
    for numbers in (range(5), range(5, 10)):
        receivers.answer(PROXY_503)
        publish_to(receivers, numbers)
        receivers.run(40)
        assert failing_routes(receivers) == ["proxy"]
        receivers.answer(BY_PROXY)
        receivers.run(240, every=120)


def test_reused_connection_or_token_failure_does_not_hide_a_route_outage(receivers):
    add_customers(receivers, 7, **THREE_ATTEMPTS)
    replies = {
        "h5.example": replace(OK, detail={"proxy": True, "reused": True}),
        "h6.example": _result_for_missing_token(PROXY_503, "no token"),
    }
    receivers.answer(lambda request: replies.get(request.host, PROXY_503))
    publish_to(receivers, [*range(5), 6])
    receivers.run(20)
    publish_to(receivers, [5])
    receivers.run(200, every=50)
    assert (blamed(receivers), receivers.dead) == (set(), [])


def test_route_outage_is_detected_from_five_tenants_under_low_traffic(receivers):
    add_customers(receivers, 5)
    receivers.answer(PROXY_503)
    for n in range(5):
        publish_to(receivers, [n])
        receivers.run(200, every=100)
    assert failing_routes(receivers) == ["proxy"]


def test_route_outage_does_not_reopen_a_recovered_incident(receivers):
    add_customers(receivers, 5)
    receivers.answer(UNAVAILABLE)
    receivers.publish(10, tenant="t0")
    receivers.run(20)
    receivers.answer(BY_PROXY)
    receivers.run(640, every=160)
    incidents = "SELECT (cause, relapses, recovered_at, told_at)::text FROM webhook_incidents"
    before = receivers.column(incidents)
    receivers.answer(PROXY_503)
    receivers.publish(10, tenant="t0")
    for n in range(1, 5):
        publish_to(receivers, [n])
        receivers.run(21, every=21)
    assert failing_routes(receivers) == ["proxy"]
    assert receivers.column(incidents) == before


def test_attempts_used_before_a_route_outage_was_detected_are_refunded(receivers):
    add_customers(receivers, 5, **THREE_ATTEMPTS)
    receivers.answer(PROXY_503)
    events = publish_to(receivers, range(5))
    receivers.run(40)
    receivers.requests.clear()
    receivers.answer(replace(UNAVAILABLE, detail={"proxy": True}))
    receivers.run(400, every=100)
    assert receivers.requests_by_event == dict.fromkeys(events, 3)


def test_events_follow_the_repair_of_an_outage_that_was_recognised_late(receivers):
    add_customers(receivers, 5)
    receivers.answer(PROXY_503)
    events = publish_to(receivers, range(4))
    receivers.run(3600, every=300)
    events += publish_to(receivers, [4])
    receivers.run(40)
    receivers.answer(BY_PROXY)
    receivers.run(120)
    assert receivers.arrivals.keys() == set(events)


def test_events_follow_the_repair_of_a_proxy_that_was_unreachable_for_long(receivers):
    receivers.add()
    receivers.answer(UNAVAILABLE)
    events = receivers.publish()
    receivers.run(900, every=150)
    receivers.answer(replace(PROXY_503, error=ErrorClass.LOCAL_ERROR))
    events += receivers.publish()
    receivers.run(3600, every=600)
    receivers.answer(BY_PROXY)
    receivers.run(120)
    assert receivers.arrivals.keys() == set(events)


def test_incident_with_a_dead_letter_outlasts_our_outage_and_blames_nobody(receivers):
    add_customers(receivers, 5, **THREE_ATTEMPTS, ordered=True)
    receivers.answer(PROXY_503)
    lost = publish_to(receivers, [0])
    receivers.run(120, every=40)
    publish_to(receivers, range(1, 5))
    receivers.run(40)
    receivers.answer(BY_PROXY)
    receivers.run(900, every=150)
    assert receivers.dead == lost
    incidents = receivers.simulation.root.execute(
        "SELECT tenant, health, told_at, settled_at FROM webhook_incidents"
        " WHERE opened_at IS NOT NULL"
    )
    assert incidents.fetchall() == [("t0", "degraded", None, None)]


def test_first_answer_after_our_outage_moves_the_events_of_only_three_customers(receivers):
    add_customers(receivers, 3)
    receivers.answer(PROXY_503)
    events = publish_to(receivers, range(3))
    receivers.run(9 * 3600, every=3600)
    receivers.answer(BY_PROXY)
    events += publish_to(receivers, [0])
    receivers.run(40)
    assert receivers.arrivals.keys() == set(events)
