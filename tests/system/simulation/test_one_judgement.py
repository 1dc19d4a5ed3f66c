"""Pages, alerts, mail, ``doctor`` and ``/statusz`` agree on whose trouble it is."""

import html

import pytest

from fencepost.models import AttemptResult, ErrorClass
from fencepost.operations.checks.sending import check_delivery_health, check_outbound_connectivity
from fencepost.store.health.status import DatabaseStatus
from support.small_ledger import MINUTE, Span, Trouble
from support.world import forms_of

pytestmark = pytest.mark.slow

TENANTS = ("11", "12", "13", "14", "15")


@pytest.fixture
def world(new_small_world):
    with new_small_world(dead_letter_days=None, workers=1) as world:
        for tenant in TENANTS:
            body = {"tenant": tenant, "contacts": [f"{tenant}@customer.test"]}
            world.calls.post("/tenants", json=body, status=201)
            world.add_endpoint(f"shop{tenant}", tenant)
        yield world


def wait(world, minutes):
    world.expect_mail(*range(0, minutes * MINUTE, 2 * MINUTE))
    world.run_until(world.now + minutes * MINUTE)
    world.look()


def cut_off(world, error):
    world.troubles["proxy"] = Trouble("our network is down", error)
    world.ledger.proxy_outages.append(Span(world.now))


def mail_to(world, tenant):
    return [f"{each.title}. {each.text}" for each in world.ledger.mail if each.tenant == tenant]


def read_pages(world, tenant, *paths):
    return [" ".join(html.unescape(world.person(tenant).read(each)).split()) for each in paths]


def read_status(world):
    return DatabaseStatus(world.simulation.people)


@pytest.mark.parametrize(
    ("silent", "error", "operators_read", "customers_read", "level", "stoppage"),
    [
        (3, "connect", "proxy or DNS may be down", "may be on our side", "problem", "outage"),
        (2, "reset", "proxy or DNS may be down", "may be on our side", "problem", "outage"),
        (1, "timeout", "Nothing shows yet whether", "cannot rule out", "warning", None),
    ],
)
def test_everything_shows_the_same_doubt_until_somebody_answers(
    world, silent, error, operators_read, customers_read, level, stoppage
):
    cut_off(world, error)
    for tenant in TENANTS[:silent]:
        world.publish(tenant)
    wait(world, 12)
    (incident,) = world.api("/incidents?tenant=11")["data"]
    pages = f"/incidents/{incident['id']}", f"/subscriptions/{incident['subscription_id']}"
    (finding,) = check_outbound_connectivity(read_status(world))
    alerts = mail_to(world, None)
    assert (len(alerts), finding.level, read_status(world).stoppage) == (silent, level, stoppage)
    for said in [*alerts, finding.message, *read_pages(world, None, "/overview", "/dlq", *pages)]:
        assert operators_read in said
    for said in [*mail_to(world, "11"), *read_pages(world, "11", *pages)]:
        assert customers_read in said

    world.ledger.proxy_outages.clear()
    for endpoint in world.ledger.endpoints[:silent]:
        world.servers[endpoint] = lambda _: (None, 0)
    world.publish(TENANTS[-1])
    wait(world, 1)
    assert read_status(world).stoppage is None
    overview, incident, subscription = read_pages(world, None, "/overview", *pages)
    assert operators_read not in overview + incident.partition("Timeline")[0] + subscription
    assert not any(customers_read in each for each in read_pages(world, "11", *pages))


def test_alerts_say_what_changed_once_the_outage_is_known_as_ours(world):
    cut_off(world, "connect")
    for tenants, minutes in ((TENANTS[:3], 12), (TENANTS[3:], 24)):
        for tenant in tenants:
            world.publish(tenant)
        wait(world, minutes)
    *_, blocked, first, second, third = mail_to(world, None)
    assert "are blocked" in blocked
    for each in (first, second, third):
        assert each.startswith("Closed after")
        assert "because the cause turned out to be on our side" in each


@pytest.mark.parametrize("other_error", [ErrorClass.DNS, ErrorClass.CONNECT])
def test_an_expired_certificate_keeps_its_advice_and_is_no_evidence(
    world, monkeypatch, other_error
):
    expired = AttemptResult(None, ErrorClass.TLS, "certificate has expired")
    monkeypatch.setattr(
        world,
        "_reply",
        lambda sent: expired if "12" in sent.url else AttemptResult(None, other_error),
    )
    for tenant in ("11", "12"):
        world.publish(tenant)
    wait(world, 12)
    (mail,) = mail_to(world, "12")
    assert mail.endswith("Its certificate has expired. Renew it.")
    assert read_status(world).stoppage is None


def test_a_url_that_only_our_settings_forbid_waits_and_blames_nobody(world):
    shop = world.ledger.endpoints[0]
    world.calls.patch(f"/subscriptions/{shop.id}", json={"url": "http://shop11.example/"})
    world.simulation.restart_workers(allow_http=0)
    (delivery,) = world.publish("11")
    wait(world, 14)
    (waiting,) = world.api("/deliveries?err=invalid_url")["data"]
    (alert,) = mail_to(world, None)
    (finding,) = check_delivery_health(world.simulation.people)
    assert (waiting["state"], read_status(world).stoppage) == ("RETRIED", "blocked")
    assert "FENCEPOST_ALLOW_HTTP=1" in alert
    assert "FENCEPOST_ALLOW_HTTP=1" in finding.message
    assert (mail_to(world, "11"), world.api("/incidents")["data"]) == ([], [])
    pages = f"/subscriptions/{shop.id}", f"/deliveries/{waiting['id']}", "/subscriptions", "/events"
    for page in read_pages(world, "11", *pages):
        assert "problem on our side" in page or "Our settings keep us" in page
        assert not any(each in page for each in ("FENCEPOST_", "public https"))

    world.simulation.restart_workers(allow_http=1)
    wait(world, 10)
    assert (delivery.has_arrived, read_status(world).stoppage) == (True, None)


def test_a_token_url_that_only_our_settings_forbid_waits_too(world):
    shop = world.ledger.endpoints[0]
    client = {"token_url": "http://login.example/", "client_id": "a", "client_secret": "b" * 20}
    change = {"url": "https://shop11.example/", "oauth2": client}
    world.calls.patch(f"/subscriptions/{shop.id}", json=change)
    world.simulation.restart_workers(allow_http=0)
    world.publish("11")
    wait(world, 14)
    (alert,) = mail_to(world, None)
    assert ("FENCEPOST_ALLOW_HTTP=1" in alert, mail_to(world, "11")) == (True, [])


@pytest.mark.parametrize("stop", ["pause", "hold"])
def test_a_stop_does_not_resolve_what_our_settings_block(world, stop):
    shop = world.ledger.endpoints[0]
    world.calls.patch(f"/subscriptions/{shop.id}", json={"url": "http://shop11.example/"})
    world.simulation.restart_workers(allow_http=0)
    world.publish("11")
    wait(world, 14)
    if stop == "pause":
        world.calls.post(f"/subscriptions/{shop.id}/pause", json={})
        shop.pauses.append(Span(world.now))
    else:
        world.calls.post("/holds", json={"event_types": ["*"], "reason": "a bad deploy"})
    wait(world, 25)
    closing = [each for each in mail_to(world, None) if "are blocked" in each][-1]
    assert "but events still cannot leave" in closing


def test_an_outage_that_lost_nothing_names_an_older_loss_with_its_date(world):
    shop = world.ledger.endpoints[0]
    day = f"{world.simulation.now:%Y-%m-%d}"
    for status, minutes in ((422, 1), (200, 10), (503, 12), (200, 30)):
        world.servers[shop] = lambda _, status=status: (status, 0)
        world.publish("11")
        wait(world, minutes)
    (end,) = [each for each in mail_to(world, "11") if "works again" in each]
    assert "works again. No event was lost." in end
    assert f"it still lacks 1 older event from {day}." in end


@pytest.mark.parametrize("events", [1, 4, 12])
def test_an_outage_is_not_charged_with_a_bad_event_from_before(world, events):
    shop = world.ledger.endpoints[0]
    day = f"{world.simulation.now:%Y-%m-%d}"
    (bad,) = world.publish("11")
    world.bad_events[bad] = 500, Trouble("a bad event", "http_5xx")
    for status, count, minutes in ((200, 1, 2), (200, 5, 10), (503, events, 18), (200, 0, 50)):
        world.servers[shop] = lambda _, status=status: (status, 0)
        for _ in range(count):
            world.publish("11")
        wait(world, minutes)
    _, end = mail_to(world, "11")
    assert "works again. No event was lost." in end
    assert end.endswith(f"it still lacks 1 older event from {day}.")
    (incident,) = world.api("/incidents")["data"]
    assert (incident["status"], incident["relapses"]) == (503, 0)


def test_an_outage_is_not_charged_with_a_later_ones_dead_letters(world):
    shop = world.ledger.endpoints[0]
    for status, count, minutes in ((422, 3, 2), (200, 1, 30), (422, 2, 2), (200, 1, 2)):
        world.servers[shop] = lambda _, status=status: (status, 0)
        for _ in range(count):
            world.publish("11")
        wait(world, minutes)
    world.servers[shop] = lambda each: (503 if each is waiting else 200, 0)
    (waiting,) = world.publish("11")
    wait(world, 2)
    *_, first = world.api("/incidents")["data"]
    operator = world.person(None)
    page = operator.read(f"/incidents/{first['id']}")
    assert "has missed 3 events" in page
    assert "Also replay 2 later dead letters" in page
    assert "1 later event from" in page
    assert "discard-waiting" not in page
    (form,) = [each for each in forms_of(page) if each.action.endswith("/send-missing")]
    operator.submit(form)
    wait(world, 2)
    assert [each.has_arrived for each in shop.deliveries[:6]] == [*[True] * 4, False, False]
