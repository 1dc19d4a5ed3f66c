"""Pages during a hold; discarded events are not sent by backfills, replays or incidents."""

import html
import re
from contextlib import closing
from datetime import UTC, timedelta

import pytest

from fencepost import operations as ops
from fencepost.cli.session import Session
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import AttemptResult
from support.outages import HOUR, OK, UNAVAILABLE, Receivers
from support.world import World, forms_of

pytestmark = pytest.mark.slow


class Shop(Receivers):
    def __init__(self, world, ctx):
        super().__init__(world.simulation)
        self.world = world
        self.ctx = ctx

    def read(self, tenant, path):
        return html.unescape(" ".join(self.world.person(tenant).read(path).split()))

    def draft_discard(self):
        self.simulation.wait(1)
        scope = DeliveryFilter(type=("a.*",), since=timedelta(minutes=5))
        return ops.bulk.draft_unsent_discard(self.ctx, scope, reason="wrong")

    def discard(self):
        started = ops.bulk.start_own_draft(self.ctx, self.draft_discard())
        assert ops.bulk.run_discard_batch(self.ctx, started).state == "DONE"

    def press(self, tenant, path, action, **fields):
        person = self.world.person(tenant)
        form = next(each for each in forms_of(person.read(path)) if action in each.action)
        person.submit(form, **fields)


@pytest.fixture
def shop(fresh_database, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    with fresh_database() as url, closing(World(url, settings, endpoint_keyring)) as world:
        shop = Shop(world, Session(world.simulation.people, settings(url), "dashboard"))
        world.simulation.root.execute("UPDATE webhook_subscriptions SET event_types = '{none}'")
        yield shop


def test_backfills_and_earlier_replay_drafts_skip_discarded_events(shop):
    shop.add()
    shop.answer(AttemptResult(422))
    since = shop.simulation.now
    shop.publish(2)
    right = shop.publish(1, "c.d")
    shop.run(20)
    shop.answer(OK)
    missed = (shop.ctx, shop.add("new.example"), since, shop.simulation.now)
    ops.bulk.start_own_draft(shop.ctx, ops.bulk.draft_backfill(*missed, reason="x"))
    replay = ops.bulk.draft_replay(shop.ctx, DeliveryFilter(), reason="x")
    shop.discard()
    assert ops.bulk.draft_backfill(*missed, reason="x").eligible == 1
    ops.bulk.start_own_draft(shop.ctx, replay)
    shop.simulation.finish_bulk_actions()
    shop.run(20)
    assert list(shop.arrivals) == right


def test_incident_does_not_offer_to_send_held_or_discarded_events(shop):
    sub = shop.add(tenant="acme", event_types=["a.*", "c.*"])
    shop.answer(UNAVAILABLE)
    right = shop.publish(5, "c.d", "acme")
    shop.run(140)
    shop.press(None, f"/subscriptions/{sub}/confirm/turn-off", str(sub), reason="x")
    shop.simulation.wait(1)
    shop.answer(OK)
    shop.hold("a.*")
    wrong = shop.publish(3, "a.b", "acme")
    right += shop.publish(2, "c.d", "acme")
    shop.run(20)
    shop.world.calls.post(f"/subscriptions/{sub}/resume", json={})
    shop.run(180, every=60)
    page = f"/incidents/{shop.column('SELECT id FROM webhook_incidents')[0]}"
    assert "Replay 2 events" in shop.read(None, page)
    shop.discard()
    shop.release_holds()
    assert "Replay 2 events" in shop.read("acme", page)
    shop.press("acme", page, "send-missing")
    shop.simulation.finish_bulk_actions()
    shop.run(60, every=30)
    assert shop.arrivals.keys() & {*right, *wrong} == set(right)
    assert "3 that passed it by were cancelled" in shop.read("acme", page)


def test_portal_shows_held_events_as_on_hold_instead_of_retrying(shop):
    shop.add(tenant="acme")
    shop.answer(UNAVAILABLE)
    shop.publish(5, "a.b", "acme")
    shop.run(140)
    shop.hold("*")
    page = shop.read("acme", "/")
    assert "We have put 5 events on hold" in page
    assert "still trying" not in page


def test_pages_explain_an_ordered_endpoint_blocked_by_a_hold(shop):
    shop.add(tenant="acme", ordered=True)
    shop.hold("a.b")
    shop.publish(1, "a.b", "acme")
    shop.publish(5, "c.d", "acme")
    shop.run(HOUR / 2, every=HOUR / 4)
    page = shop.read("acme", "/")
    assert "Send a test" not in page
    assert "problem on our side" not in page
    assert "we are holding back some events" in page
    page = shop.read(None, "/holds")
    assert "1 delivery (and 5 more behind, in order)" in page
    form = shop.read(None, re.search(r'href="(/holds/discard[^"]*)', page)[1])
    assert "The hold began" in form
    (warning,) = ops.bulk.read_unsent_counts(shop.ctx, shop.draft_discard()).warnings
    assert "1 waiting event of these types, published before" in warning


def is_blamed(shop, sub):
    is_told = any("failing" in each.type for each in shop.requests)
    return is_told or shop.world.api(f"/subscriptions/{sub}")["health"] == "failing"


def fail_on_wrong_events(shop, status):
    sub = shop.add(tenant="acme", event_types=["a.*", "c.*"])
    shop.add("other.example", tenant="acme", event_types=["none"])
    shop.answer(lambda request: AttemptResult(status) if request.host == "shop.example" else OK)
    shop.publish(3, "a.b", "acme")
    shop.run(140)
    assert is_blamed(shop, sub)
    return sub


@pytest.mark.parametrize("status", [422, 500])
def test_failures_of_events_that_are_discarded_as_wrong_count_against_nobody(shop, status):
    sub = fail_on_wrong_events(shop, status)
    shop.discard()
    shop.run(900, every=300)
    assert not is_blamed(shop, sub)
    assert shop.world.api(f"/subscriptions/{sub}")["health"] == "healthy"


@pytest.mark.parametrize("status", [422, 500])
def test_failures_of_events_on_hold_count_only_once_it_is_released(shop, status):
    sub = fail_on_wrong_events(shop, status)
    shop.hold("a.*")
    shop.run(900, every=300)
    assert not is_blamed(shop, sub)
    shop.release_holds()
    shop.run(120, every=60)
    assert is_blamed(shop, sub)


def test_discarding_held_events_from_their_incident_blames_nobody(shop):
    sub = fail_on_wrong_events(shop, 422)
    shop.hold("a.*")
    shop.run(40)
    page = f"/incidents/{shop.column('SELECT id FROM webhook_incidents')[0]}"
    assert "failed on events that were put on hold" in shop.read("acme", page)
    shop.world.calls.post(f"{page}/discard-missing", json={})
    shop.simulation.finish_bulk_actions()
    shop.release_holds()
    shop.run(900, every=300)
    assert not is_blamed(shop, sub)


def test_discard_does_not_excuse_an_endpoint_that_also_fails_on_right_events(shop):
    sub = fail_on_wrong_events(shop, 422)
    shop.publish(1, "c.d", "acme")
    shop.run(20)
    shop.publish(1, "a.b", "acme")
    shop.run(20)
    shop.discard()
    shop.run(40)
    assert is_blamed(shop, sub)


@pytest.mark.parametrize(("count", "request_"), [(1, "attempt"), (3, "probe")])
def test_incident_says_when_its_next_request_is_due(shop, count, request_):
    shop.add(tenant="acme")
    shop.answer(UNAVAILABLE)
    shop.publish(count, "a.b", "acme")
    shop.run(300, every=30)
    page = shop.read("acme", f"/incidents/{shop.column('SELECT id FROM webhook_incidents')[0]}")
    promised = re.search(f"The next {request_} is due at (.*?)Z", page)[1]
    shop.requests.clear()
    shop.run(500, every=10)
    sent_at = shop.requests[0].at.astimezone(UTC)
    assert promised in {f"{sent_at - timedelta(seconds=lag):%F %R}" for lag in (0, 15)}
