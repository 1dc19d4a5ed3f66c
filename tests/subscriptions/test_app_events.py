"""Events for the application, judged by what its receiver got."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import patch
from uuid import UUID

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.rewrapping import REWRAPPABLE_DATA_KINDS, rewrap_in_batches
from fencepost.store.connections import connect
from fencepost.store.sending import leases
from support.dashboard import form_token
from support.factories import make_subscription
from support.waiting import eventually
from support.world import BaseWorld, Form

pytestmark = pytest.mark.slow

DEAD = "fencepost.app.delivery.dead_lettered"


class Installation(BaseWorld):
    """Each receiver is named by the end of its URL, and answers 200 unless ``statuses`` says so."""

    def __init__(self, *args):
        super().__init__(*args, workers=1)
        self.db = self.simulation.root
        self.statuses = {}
        self.got = {}

    def see_mail(self, tenant, title, text):
        pass

    def _reply(self, request):
        name = request.url.rpartition("/")[2]
        self.got.setdefault(name, []).append(json.loads(request.body))
        return AttemptResult(status=self.statuses.get(name, 200), latency_ms=1)

    def send(self):
        self.simulation.beat()
        self.simulation.send_all_that_is_due(self._reply)

    def heard(self, name="app"):
        """Send what is due, and return what a receiver got since it was last asked."""
        self.send()
        return self.got.pop(name, [])

    def listen(self, name="app", event_types=("fencepost.app.*",), **fields):
        id_ = self.subscribe(name=name, event_types=list(event_types), **fields)
        self.heard(name)
        return id_

    def run_upkeep(self, seconds):
        self.simulation.wait(seconds)
        self.send()
        self.simulation.run_jobs("background")
        self.simulation.run_jobs("upkeep")

    def publish(self, tenant="acme"):
        return self.calls.publish(f"order.paid?tenant={tenant}", b"{}")["id"]

    def count_events(self):
        query = "SELECT count(*) FROM webhook_events WHERE event_type LIKE 'fencepost.app.%'"
        return self.db.execute(query).fetchone()[0]


@pytest.fixture
def site(db_url, settings, endpoint_keyring):
    with closing(Installation(db_url, settings, endpoint_keyring)) as installation:
        yield installation


def brief(events):
    """Return each event's last word, version and state, in the order of versions."""
    return sorted(
        ((e["type"].rpartition(".")[2], e["endpoint"]["version"], e["endpoint"]["state"])
         for e in events),
        key=lambda each: each[1],
    )  # fmt: skip


def test_an_endpoints_life_is_told_with_rising_versions_and_no_secret(site):
    site.listen()
    site.db.execute("UPDATE webhook_publish_settings SET require_sealed = true")
    url = "http://127.0.0.1/orders?token=hush-hush-hush-hush"
    id_ = site.subscribe(
        name="orders", tenant="acme", url=url, headers={"X-Key": "hush"}, filter="payload.hush"
    )
    path = f"/subscriptions/{id_}"
    (added,) = site.heard()
    assert added == {
        "type": "fencepost.app.endpoint.added",
        "tenant": "acme",
        "actor": "token robot",
        "timestamp": added["timestamp"],
        "endpoint": {
            "id": id_,
            "version": 1,
            "name": "orders",
            "url": "http://127.0.0.1/***?***",
            "state": "active",
            "event_types": ["*"],
            "managed": False,
            "metadata": {},
        },
    }

    # It also rotates the secret, in a second statement.
    assert site.calls.patch(path, json={"signature_scheme": "ed25519"})["version"] == 2
    assert site.calls.patch(path, json={"headers": {"X-Key": "hush 2"}})["version"] == 3
    assert site.calls.post(f"{path}/rotate-secret", json={})["version"] == 4
    assert site.calls.post(f"{path}/pause", json={"reason": "hush"})["version"] == 5
    site.calls.call("DELETE", path)
    events = site.heard()
    assert brief(events) == [
        ("changed", 2, "active"),
        ("changed", 3, "active"),
        ("changed", 4, "active"),
        ("changed", 5, "paused"),
        ("removed", 6, "removed"),
    ]
    assert "hush" not in json.dumps([added, *events])


def test_a_rollback_bookkeeping_and_a_save_that_changes_nothing_tell_nothing(site):
    site.listen()
    fields = {"url": "http://127.0.0.1/orders?token=hush-hush-hush", "headers": {"X-Key": "hush"}}
    id_ = site.subscribe(name="orders", tenant="acme", **fields)
    site.heard()

    site.calls.patch(f"/subscriptions/{id_}", json={"name": "orders", **fields})
    site.calls.post(f"/subscriptions/{id_}/resume", json={})
    with site.db.transaction(force_rollback=True):
        subscriptions.pause_subscription(site.db, UUID(id_), actor="x")
    site.db.execute("UPDATE webhook_subscriptions SET import_ids = '{a}', updated_at = now()")

    assert site.heard() == []
    assert site.api(f"/subscriptions/{id_}")["version"] == 1


def test_one_transaction_tells_once_with_the_final_state(site):
    site.listen()
    with site.db.transaction():
        id_ = make_subscription(site.db, tenant="acme")
        subscriptions.pause_subscription(site.db, id_, actor="cli dana")
    with site.db.transaction():
        subscriptions.resume_subscription(site.db, id_, actor="cli dana")
        with site.db.transaction():
            subscriptions.turn_off_subscription(site.db, id_, actor="cli dana")
    site.db.execute(
        "UPDATE webhook_subscriptions SET metadata = '{\"a\": \"b\"}' WHERE tenant > ''"
    )

    events = sorted(site.heard(), key=lambda each: each["endpoint"]["version"])
    assert brief(events) == [("added", 1, "paused"), ("changed", 2, "off"), ("changed", 3, "off")]
    assert [each["actor"].split()[0] for each in events] == ["cli", "cli", "sql"]


def test_a_customers_change_carries_metadata_that_they_never_see(site):
    id_ = site.subscribe(name="orders", tenant="acme")
    site.db.execute('UPDATE webhook_subscriptions SET metadata = \'{"crm": "c-77"}\'')
    site.listen()
    customer = site.person("acme")
    fields = {"csrf_token": form_token(customer.read(f"/subscriptions/{id_}"))}
    customer.submit(Form(f"{customer.base}/subscriptions/{id_}/pause", fields, ""), confirm="yes")

    (event,) = site.heard()
    assert event["actor"].startswith("guest")
    assert event["endpoint"]["metadata"] == {"crm": "c-77"}
    assert event["endpoint"]["version"] == 3
    assert "fencepost.app" not in customer.read("/events")


def test_only_operators_patterns_with_the_prefix_get_them(site):
    for name, pattern in {"all": "*", "pager": "fencepost.*", "near": "fencepost.app*"}.items():
        site.listen(name, [pattern], tenant="*")
    changed = site.listen("changed", ["fencepost.*"])
    site.subscribe(name="orders", tenant="acme")
    assert site.count_events() == 0

    site.listen("every", ["fencepost.app.endpoint.added"], tenant="*")
    site.listen()
    site.got.clear()
    site.subscribe(name="more", tenant="acme")
    # Its former patterns decide about an event that was published before this change.
    site.calls.patch(f"/subscriptions/{changed}", json={"event_types": ["fencepost.app.*.removed"]})
    site.send()
    assert site.got.keys() == {"app", "every"}

    fields = {"name": "x", "url": "http://127.0.0.1/x", "event_types": ["fencepost.app.*"]}
    site.calls.post("/subscriptions", json={**fields, "tenant": "acme"}, status=422)
    site.calls.patch(f"/subscriptions/{changed}", json={"tenant": "acme"}, status=422)


def test_nobody_can_publish_one(site, settings):
    id_ = site.listen()
    site.calls.publish(DEAD, b"{}", status=422)
    site.calls.post(f"/subscriptions/{id_}/test", json={"event_type": DEAD}, status=422)
    with pytest.raises(InvalidInputError), site.db.transaction():
        publish(site.db, DEAD, {}, producer=Producer.of(settings()))
    with pytest.raises(psycopg.errors.InvalidParameterValue):
        site.db.execute("SELECT webhook_publish_json(%s::text, '{}'::jsonb)", (DEAD,))
    assert site.heard() == []


def test_a_removal_arrives_after_its_tenant_is_erased_and_names_nobody(site):
    app = site.listen()
    id_ = site.subscribe(name="Dana's laptop", tenant="acme", url="http://127.0.0.1/dana")
    site.calls.patch(f"/subscriptions/{id_}", json={"metadata": {"crm": "c-77"}})
    gone = site.subscribe(name="gone", tenant="acme")
    site.calls.call("DELETE", f"/subscriptions/{gone}")
    site.calls.post(f"/subscriptions/{id_}/pause", json={})
    site.publish()
    site.heard()
    site.calls.post(f"/subscriptions/{app}/pause", json={})

    site.calls.call("DELETE", "/tenants/acme")
    site.run_upkeep(30)
    site.run_upkeep(30)
    assert site.api("/tenants/acme")["state"] == "removed"
    site.calls.post(f"/subscriptions/{app}/resume", json={})

    (event,) = [each for each in site.heard() if each["tenant"] == "acme"]
    assert (event["endpoint"]["id"], event["actor"]) == (id_, "token robot")
    assert brief([event]) == [("removed", 4, "removed")]
    assert event["endpoint"]["metadata"] == {"crm": "c-77"}
    assert "dana" not in json.dumps(event).lower()


def test_a_managed_hooks_410_is_a_removal_and_no_dead_letter(site):
    site.subscribe(name="zap", tenant="acme", managed=True)
    site.listen()
    site.statuses["zap"] = 410
    site.publish()
    site.publish()
    site.send()
    site.run_upkeep(3600)

    (event,) = site.heard()
    assert brief([event]) == [("removed", 2, "removed")]
    assert event["actor"].startswith("worker ")


def test_a_change_that_commits_beside_a_new_subscriber_is_listed_or_told(site, db_url):
    id_ = site.subscribe(name="orders", tenant="acme")
    is_waiting = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    with connect(db_url, role="dashboard") as other, ThreadPoolExecutor() as pool:
        with other.transaction():
            subscriptions.pause_subscription(other, UUID(id_), actor="x")
            other.execute("SET CONSTRAINTS ALL IMMEDIATE")  # it has found no subscriber
            added = pool.submit(
                site.calls.subscribe, name="app", event_types=["fencepost.app.endpoint.*"]
            )
            eventually(lambda: site.db.execute(is_waiting).rowcount)
        added.result()


def test_each_death_is_told_but_no_test_and_no_discard(site):
    id_ = site.subscribe(name="orders", tenant="acme", max_attempts=2)
    site.statuses["orders"] = 404
    site.calls.patch(f"/subscriptions/{id_}", json={"no_retry_statuses": [404]})
    site.publish()
    site.send()
    assert site.count_events() == 0

    site.listen()
    site.statuses["orders"] = 503
    event_id = site.publish()
    assert site.heard() == []
    site.simulation.wait(3600)
    (event,) = site.heard()
    delivery_id = event["delivery"]["id"]
    assert (event["type"], event["tenant"], event["endpoint"]["id"]) == (DEAD, "acme", id_)
    assert event["actor"].startswith("worker ")
    assert event["delivery"] == {
        "id": delivery_id,
        "event_id": event_id,
        "event_type": "order.paid",
        "reason": "budget_spent",
        "status": 503,
    }
    assert event.keys() == {"type", "tenant", "actor", "timestamp", "endpoint", "delivery"}

    site.calls.post(f"/subscriptions/{id_}/test", json={}, status=202)
    assert site.heard() == []

    site.statuses["orders"] = 410
    site.calls.call("POST", f"/deliveries/{delivery_id}/replay", json={})
    events = site.heard()
    assert sorted(brief(events)) == [("changed", 3, "paused"), ("dead_lettered", 3, "paused")]
    assert all(each["actor"].startswith("worker ") for each in events)

    site.calls.call("POST", f"/deliveries/{delivery_id}/discard", json={"reason": "old"})
    assert site.api(f"/deliveries/{delivery_id}")["discarded_at"]
    assert site.heard() == []


def test_a_failing_subscriber_alerts_and_is_replayed_and_causes_no_loop(site):
    site.listen("pager", ["fencepost.*"], max_attempts=1)
    app = site.listen(max_attempts=1)
    site.statuses |= {"app": 503, "pager": 503}
    for number in range(6):
        site.subscribe(name=f"orders-{number}", tenant="acme")
        site.run_upkeep(200)
    site.run_upkeep(30)

    assert app in [alert.get("subscription_id") for alert in site.heard("pager")]
    events = site.heard()
    dead = [each["delivery"]["event_type"] for each in events if each["type"] == DEAD]
    assert dead == ["fencepost.subscription.failing"]
    assert site.api(f"/stats?sub={app}")["dead_lettered"] == len(events) - len(dead) == 6

    site.statuses.clear()
    for delivery in site.api_list(f"/deliveries?sub={app}&state=DLQ"):
        site.calls.call("POST", f"/deliveries/{delivery['id']}/replay", json={})
    assert len(site.heard()) == 7


def test_telling_of_dead_letters_raises_no_figure(site):
    site.subscribe(name="orders", tenant="acme")
    site.listen(event_types=[DEAD])
    site.statuses["orders"] = 400
    for _ in range(3):
        site.publish()
    assert len(site.heard()) == 3
    site.run_upkeep(30)

    stats = site.api("/stats")
    assert stats["delivered"] == stats["outcomes"]["success_rate"] == 0
    assert site.api_list("/deliveries?outcome=arrived") == []


def test_what_a_removal_leaves_unsent_has_not_failed(site):
    site.listen(event_types=[DEAD])
    id_ = site.subscribe(name="orders", tenant="acme")
    site.publish()
    site.send()
    site.statuses["orders"] = 503
    site.publish()
    site.send()
    site.calls.call("POST", f"/subscriptions/{id_}/pause", json={})
    site.publish()
    site.send()
    site.calls.call("DELETE", f"/subscriptions/{id_}", status=204)
    site.run_upkeep(3600)

    assert len(site.got["orders"]) == 2
    assert site.heard() == []
    outcomes = site.api("/stats?from=-1d")["outcomes"]
    assert (outcomes["arrived"], outcomes["failed"], outcomes["open"]) == (1, 1, 0)
    assert len(site.api_list("/deliveries?outcome=failed")) == 1


def test_rotating_the_keys_is_no_change(site, environ):
    site.listen()
    site.subscribe(name="orders", tenant="acme", headers={"X-Key": "hush"})
    site.heard()
    keys = environ()["FENCEPOST_ENDPOINT_KEYS"]
    ring = Keyring.parse(f"{Keyring.generate_key_setting()},{keys}")
    kinds = [each for each in REWRAPPABLE_DATA_KINDS if each.name in {"endpoint URLs", "headers"}]
    assert (
        sum(batch.done for kind in kinds for batch in rewrap_in_batches(site.db, ring, kind)) == 3
    )
    assert site.count_events() == 2


def test_an_abandoned_delivery_is_told(site):
    site.subscribe(name="orders", tenant="acme", max_attempts=1)
    site.listen()
    site.publish()
    site.simulation.crash(site.simulation.start_requests())
    site.simulation.wait(3600)
    with patch("fencepost.deliveries.crashes.backoff_after_lease_expiry", return_value=None):
        assert leases.reclaim_expired_leases(site.db, worker_id="reaper")

    (event,) = site.heard()
    assert (event["delivery"]["reason"], event["delivery"]["status"]) == ("crash_loop", None)


def test_a_stopped_replay_tells_only_of_new_dead_letters(site):
    site.publish()
    site.send()
    site.simulation.wait(1)
    id_ = site.subscribe(name="orders", tenant="acme", max_attempts=1)
    site.statuses["orders"] = 503
    site.publish()
    site.send()
    site.listen()

    def hand_over_and_cancel(path, **body):
        """Return the number of dead letters before and after the cancel."""
        replay = f"/replays/{site.calls.post(path, json=body, status=201)['id']}"
        counts = []
        for step, fields in {"start": {"reason": "fixed"}, "cancel": {}}.items():
            site.calls.post(f"{replay}/{step}", json=fields)
            site.simulation.wait(1)
            site.simulation.feed_replays()
            counts.append(len(site.api_list(f"/deliveries?sub={id_}&state=DLQ")))
        return counts

    assert hand_over_and_cancel("/replays", filter={"sub": [id_]}) == [0, 1]
    assert site.heard() == []

    assert hand_over_and_cancel(f"/subscriptions/{id_}/backfill", since="-1h") == [1, 2]
    (event,) = site.heard()
    assert event["delivery"]["reason"] == "replay_stopped"


def test_no_hold_stops_them_and_only_a_subscriber_is_backfilled(site):
    everything = site.subscribe(name="all", tenant="*", event_types=["*", "fencepost.*"])
    app = site.listen()
    site.calls.post("/holds", json={"reason": "a bad release"})
    site.subscribe(name="orders", tenant="acme")
    assert len(site.heard()) == 1

    site.calls.post(f"/subscriptions/{app}/pause", json={"off": True})
    site.subscribe(name="more", tenant="acme")
    site.send()
    site.simulation.wait(60)
    site.calls.post(f"/subscriptions/{app}/resume", json={})
    site.heard()

    def draft(id_):
        return site.calls.post(f"/subscriptions/{id_}/backfill", json={"since": "-1h"}, status=201)

    assert draft(everything)["eligible"] == 0
    site.calls.post(f"/replays/{draft(app)['id']}/start", json={"reason": "it was off"})
    assert "more" in [each["endpoint"]["name"] for each in site.heard()]


def test_the_form_offers_them_to_operators_only(site):
    assert 'data-testid="app-events"' not in site.person("acme").read("/subscriptions/new")
    operator = site.person(None)
    page = operator.read("/subscriptions/new")
    assert f'value="{DEAD}"' in page
    fields = {"name": "app", "url": "http://127.0.0.1/app", "picked": [DEAD]}
    operator.submit(Form("/subscriptions", fields, ""), csrf_token=form_token(page))

    (added,) = site.api("/subscriptions")["data"]
    assert (added["event_types"], added["retry_preset"]) == ([DEAD], "three-days")
    assert f'value="{DEAD}" checked' in operator.read(f"/subscriptions/{added['id']}/edit")
