"""A customer cannot read a payload that is on hold, or that was discarded before it was sent."""

import json
from itertools import count

import pytest

from fencepost.publish import publish
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history import events
from fencepost.store.sending import discards
from support.caller import Caller, populate
from support.dashboard import Api, assert_nothing_internal, portal_client
from support.factories import fan_out
from support.leaks import STEM, find, mark

SECRET = mark("payload")


class Shop:
    """Acme has an endpoint for invoices, and is about to get one of another customer."""

    def __init__(self, app, records):
        self.app, self.records = app, records
        self.numbers = count()
        self.sub = records.subscription(tenant="acme", event_types=["invoice.*"]).id
        self.operator = Api(app.test_client(), {"admin": records.token("admin")})
        self.customer = Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})

    def publish(self, word=SECRET):
        conn, state = self.records.conn, self.app.extensions["fencepost"]
        with conn.transaction():
            event = publish(
                conn, "invoice.paid", {"a": word}, refs={"order": word},
                idempotency_key=f"{word}-{next(self.numbers)}",
                tenant="acme", producer=state.producer(),
            )  # fmt: skip
            fan_out(conn)
            events.index_refs_for_search(conn, state.keyring, [event])
        return event, self.delivery(event, self.sub)

    def delivery(self, event, sub):
        query = "SELECT id FROM webhook_deliveries WHERE event_id = %s AND subscription_id = %s"
        return self.records.value(query, event, sub)

    def hold(self):
        body = {"event_types": ["invoice.*"], "reason": "mixed up"}
        return self.operator.post("/holds", json=body)["id"]

    def release(self, hold):
        self.operator.post(f"/holds/{hold}/release", json={})

    def discard(self, api, **terms):
        draft = api.post("/discards", json={"reason": "mixed up", **terms}, status=201)
        api.post(f"/discards/{draft['id']}/start", json={"reason": "mixed up"})
        with self.records.conn.transaction():
            while running := discards.lock_running_discard(self.records.conn):
                discards.run_discard_batch(self.records.conn, running)
        assert api.get(f"/discards/{draft['id']}")["state"] == "DONE"

    def discard_unsent(self):
        self.discard(self.operator, unsent=True, filter={"type": "invoice.*", "from": "-1h"})

    def can_read(self, delivery, api=None):
        answer = (api or self.customer).call("POST", f"/deliveries/{delivery}/payload/reveal")
        assert answer.status_code in {200, 403}
        return bool(find(answer.data, STEM))


@pytest.fixture
def shop(app, records):
    return Shop(app, records)


def hold(shop, _):
    shop.hold()


def hold_discard_and_release(shop, _):
    standing = shop.hold()
    shop.discard_unsent()
    shop.release(standing)


def discard_alone(shop, delivery):
    shop.operator.call("POST", f"/deliveries/{delivery}/discard", json={}, status=200)


STOPS = pytest.mark.parametrize("stop", [hold, hold_discard_and_release, discard_alone])


@pytest.mark.slow
@STOPS
@pytest.mark.parametrize(("by", "role"), [("session", ""), ("token", "customer")])
def test_no_route_shows_a_customer_the_payload_or_its_references(
    app, records, shop, token, stop, by, role
):
    ids = populate(app, records, "ours", "acme")
    cursor = shop.customer.post("/listen/poll", json={})["cursor"]
    event, delivery = shop.publish()
    records.conn.execute(
        "INSERT INTO webhook_bodies VALUES (%s, %s, 'text/plain', %s)",
        (delivery, event, seal_body(app, delivery)),
    )
    ids |= {"event_id": str(event), "delivery_id": str(delivery), "prefix": str(delivery)[:8]}
    ids["subscription_id"] = str(shop.sub)
    caller = Caller(app, records, by, token, role=role)

    def leaks():
        routes = [each for each in caller.routes if each.method == "GET" or "reveal" in each.path]
        answers = {each: caller.ask(each, ids).encode() for each in routes}
        answers |= {
            path: shop.customer.call("POST", path, json=body).data
            for path, body in (
                ("/listen/poll", {"cursor": cursor}),
                ("/subscriptions/try", {"transform": "payload"}),
            )
        }
        answers["body"] = caller.client.get(f"/portal/deliveries/{delivery}/payload?as=body").data
        return {where for where, data in answers.items() if find(data, STEM)}

    assert leaks() > {"/listen/poll", "/subscriptions/try"}
    stop(shop, delivery)
    assert not leaks()
    assert shop.can_read(delivery, shop.operator)


def seal_body(app, delivery):
    keyring = app.extensions["fencepost"].keyring
    return keyring.seal_with_context(SECRET.encode(), context=("body", str(delivery)))


@STOPS
@pytest.mark.parametrize("text", [f"order:{SECRET}", f"{SECRET}-0"], ids=["reference", "key"])
def test_the_portal_says_why_and_no_search_finds_the_event(app, records, shop, stop, text):
    event, delivery = shop.publish()
    search = f"/deliveries?q={text}"
    assert shop.customer.get(search)["data"]
    stop(shop, delivery)
    assert not shop.customer.get(search)["data"]
    assert shop.operator.get(search)["data"]
    portal = portal_client(app, records)
    for path in (f"/portal/events/{event}", f"/portal/deliveries/{delivery}"):
        page = portal.get(path).text
        assert 'data-testid="withheld"' in page
        assert_nothing_internal(page, SECRET)


def test_a_withheld_key_is_null_and_still_makes_a_repeat_harmless(app, records, shop):
    bound = Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})
    standing = shop.hold()
    first, repeat = (
        bound.call("POST", "/events/invoice.paid", json={}, headers={"Idempotency-Key": "k"}).json
        for _ in range(2)
    )
    path = f"/events/{first['id']}"
    assert (repeat["id"], shop.customer.get(path)["idempotency_key"]) == (first["id"], None)
    assert shop.operator.get(path)["idempotency_key"] == "k"
    shop.release(standing)
    assert shop.customer.get(path)["idempotency_key"] == "k"


def test_a_release_shows_the_payload_again(shop):
    standing = shop.hold()
    _, delivery = shop.publish()
    assert not shop.can_read(delivery)
    shop.release(standing)
    assert shop.can_read(delivery)


@pytest.mark.parametrize("stop", [hold, hold_discard_and_release])
def test_only_a_delivery_to_the_customer_keeps_the_payload_readable(records, shop, stop):
    archive = records.subscription("archive", tenant="*").id
    (_, delivered), (event, failed) = shop.publish(), shop.publish()
    records.send(delivered, 200)
    records.send(failed, 503)
    records.send(shop.delivery(event, archive), 200)
    stop(shop, None)
    assert (shop.can_read(delivered), shop.can_read(failed)) == (True, False)


def test_a_discarded_payload_is_readable_once_an_operator_has_delivered_it(records, shop):
    _, delivery = shop.publish()
    shop.discard_unsent()
    records.send_again(delivery)
    assert not shop.can_read(delivery)
    records.send(delivery, 200)
    assert shop.can_read(delivery)


def test_a_discard_hides_nothing_that_was_sent_or_is_still_to_be_sent(records, shop):
    _, answered = shop.publish()
    records.send(answered, 404)
    records.subscription("second", tenant="acme")
    _, one_of_two = shop.publish()
    for delivery in (answered, one_of_two):
        records.discard(delivery)
        assert shop.can_read(delivery)


def test_a_tenants_own_discard_hides_nothing(app, records, shop):
    _, delivery = shop.publish()
    own = Api(app.test_client(), {"admin": records.token("operator", tenant="acme")})
    shop.discard(own, filter={"state": "encrypted"})
    assert shop.customer.get(f"/deliveries/{delivery}")["discarded_at"]
    assert shop.can_read(delivery)


@pytest.mark.parametrize("stop", [hold_discard_and_release, discard_alone])
def test_a_customer_cannot_have_a_discarded_event_sent(records, shop, stop):
    discarded, delivery = shop.publish()
    stop(shop, delivery)
    kept, _ = shop.publish("harmless")
    shop.customer.post(f"/deliveries/{delivery}/replay", json={}, status=409)
    new = records.subscription("new", tenant="acme").id
    draft = shop.customer.post(f"/subscriptions/{new}/backfill", json={"since": "-1h"}, status=201)
    shop.customer.post(f"/replays/{draft['id']}/start", json={"reason": "missed"})
    records.requeue()
    assert draft["eligible"] == 1
    assert shop.delivery(kept, new)
    assert not shop.delivery(discarded, new)


def test_a_preview_takes_the_newest_events_that_may_be_read(records, shop):
    _, delivered = shop.publish("harmless")
    records.send(delivered, 200)
    shop.publish()
    shop.hold()
    trial = shop.customer.post("/subscriptions/try", json={"transform": "payload", "limit": 1})
    assert find(json.dumps(trial).encode(), "harmless")


def test_a_payload_that_waits_in_clear_for_the_fan_out_is_withheld_too(app, records, shop):
    event = records.value(
        "SELECT webhook_publish('invoice.paid', %s, tenant => 'acme')", json.dumps({"a": SECRET})
    )
    portal = portal_client(app, records)
    assert SECRET in portal.get(f"/portal/events/{event}").text
    shop.hold()
    assert SECRET not in portal.get(f"/portal/events/{event}").text
    with records.conn.transaction():
        confine_to_tenant(records.conn, "acme")
        assert records.conn.execute("SELECT payload FROM webhook_tenant_outbox").fetchall() == [
            (None,)
        ]


def test_a_bound_token_still_erases_a_withheld_payload(app, records, shop):
    event, _ = shop.publish()
    shop.hold()
    bound = Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})
    bound.post(f"/events/{event}/erase", json={})
    for table in ("payloads", "references"):
        assert records.value(f"SELECT count(*) FROM webhook_{table}") == 0
