"""Pages, lists and statistics while an endpoint is down, during a hold, or after local errors."""

from contextlib import closing

import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import Phase
from fencepost.models import AttemptResult, ErrorClass
from fencepost.shapes.convert import delivery_json
from fencepost.stats.figures import BUCKETS_PER_DURATION_KIND, DurationKind
from fencepost.store.health.alerts import read_threshold_breaches
from fencepost.store.health.diagnoses import survey_subscription_health
from fencepost.store.health.notices import _describe_last_failures
from fencepost.store.history.deliveries import discard_delivery, list_deliveries, replay_delivery
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.statistics.rollups import roll_up_new_trail_rows
from support.dashboard import assert_nothing_internal, portal_client
from support.outages import OK, UNAVAILABLE, Receivers
from support.records import Records
from support.simulation import Simulation

pytestmark = pytest.mark.slow


class Shop(Receivers):
    """One endpoint of the tenant acme."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.conn = simulation.root
        self.sub = self.add(tenant="acme")

    def publish(self, count=1, type_="a.b", tenant="acme"):
        return super().publish(count, type_, tenant)

    def hold(self):
        self.conn.execute(
            "INSERT INTO webhook_sending_holds (event_types, reason, started_by)"
            " VALUES ('{a.*}', 'INSIDE', 'INSIDE')"
        )

    @property
    def incident_path(self):
        return f"/incidents/{self.column('SELECT id FROM webhook_incidents')[0]}"

    def details(self, event):
        (id_,) = self.column("SELECT id FROM webhook_deliveries WHERE event_id = %s", event)
        return read_detailed_delivery(self.conn, id_)

    def waits(self, event):
        segments = self.details(event).timeline.segments
        return [(each.kind, each.waited_for) for each in segments if each.duration_ms > 1000]

    def listed(self, **scope):
        return {row.event_id for row in list_deliveries(self.conn, DeliveryFilter(**scope)).rows}

    def figures(self, expression):
        with self.conn.transaction():
            roll_up_new_trail_rows(self.conn, rows=10**9)
        query = f"SELECT {expression} FROM webhook_rollups WHERE subscription_id = %s"
        return self.column(query, self.sub)

    def measured(self):
        return {cell // BUCKETS_PER_DURATION_KIND for cell in self.figures("unnest(cells)")}


@pytest.fixture
def shop(settings, endpoint_keyring, fresh_database, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    with fresh_database() as url, closing(Simulation(url, settings, endpoint_keyring, ())) as world:
        yield Shop(world)


@pytest.fixture(params=["", "/portal"])
def read(request, shop, make_app, endpoint_keyring):
    """Reads a page as an operator, or as the customer."""
    app = make_app(shop.simulation.url)
    with closing(Records(shop.simulation.url, endpoint_keyring)) as records:
        if request.param:
            client = portal_client(app, records)
        else:
            client = app.test_client()
            client.set_cookie("fencepost_session", records.user("ann", "operator"))

    def get(path):
        if request.param and path == "/deliveries":
            path = "/events"  # the portal's list
        response = client.get(request.param + path, follow_redirects=True)
        assert response.status_code == 200
        if request.param:
            assert_nothing_internal(response.text, "INSIDE")
        return " ".join(response.text.split())

    return get


def test_waiting_for_the_endpoint_is_not_counted_as_queueing_backoff_or_a_replay(shop):
    sleeper, *_ = shop.go_down()
    _, event, _ = shop.publish(3)
    shop.run(20)
    details = shop.details(event)
    assert delivery_json(details.delivery)["deferred_for"] == "endpoint"
    assert details.delivery.next_attempt_at <= shop.simulation.now
    assert "waits for the endpoint" in details.explanation.next
    assert shop.waits(event) == [("held", "endpoint")]
    assert shop.listed(phase=Phase.SLEEPING) == set()
    assert len(shop.listed(phase=Phase.DOWN)) == 8

    shop.conn.execute(
        "UPDATE webhook_deliveries SET deferred_from = deferred_from + '1 h' WHERE event_id = %s",
        (sleeper,),
    )
    shop.answer(OK)
    shop.run(120)
    assert shop.waits(event)[0] == ("held", "endpoint")
    assert event in shop.listed(counted="held") - shop.listed(counted="waiting", min_ms=30_000)
    assert DurationKind.WAITING_ENDPOINT in shop.measured()
    assert any(row.is_brought_forward for row in shop.details(sleeper).timeline.rows)
    assert (shop.figures("sum(replayed)"), shop.listed(counted="replayed")) == ([0], set())
    assert len(shop.listed(counted="total")) == 8


@pytest.mark.parametrize("end", [discard_delivery, replay_delivery])
def test_hold_segment_stays_in_the_timeline_after_a_replay_or_discard(shop, end):
    shop.answer(UNAVAILABLE)
    (event,) = shop.publish()
    shop.run()
    shop.hold()
    shop.run(40)
    assert shop.listed(phase=Phase.ON_HOLD) == {event}
    assert shop.waits(event) == [("sleeping", None), ("held", "hold")]
    with shop.conn.transaction():
        end(shop.conn, shop.details(event).delivery.id, actor="user a", reason="why")
    assert shop.waits(event) == [("sleeping", None), ("held", "hold")]
    assert DurationKind.WAITING_HOLD in shop.measured()


def test_local_errors_do_not_count_as_failures_or_retries(shop):
    shop.answer(AttemptResult(None, ErrorClass.LOCAL_ERROR))
    shop.publish()
    shop.run(20)
    shop.answer(OK)
    shop.run(60, every=60)
    assert len(shop.requests) > 1
    counts = "ARRAY[sum(failed), sum(retries), sum(ended), sum(first_delivered)]"
    assert shop.figures(counts) == [[0, 0, 1, 1]]
    assert shop.listed(counted="failed") == set()


def test_send_buttons_show_while_an_endpoint_is_down_but_not_during_a_hold(shop, read):
    event, *_ = shop.go_down()
    shop.publish(3)
    shop.simulation.workers[0].fan_out_without_room()
    delivery_path = f"/deliveries/{shop.details(event).delivery.id}"
    assert 'data-testid="down"' in read(f"/subscriptions/{shop.sub}")
    assert "waiting for the endpoint" in read("/deliveries").lower()
    assert "#g-replay" in read(delivery_path)
    page = read(shop.incident_path)
    assert "follow by themselves" in page
    assert "Replay 5 events" in page
    assert 'data-testid="send-missing"' in page

    shop.hold()
    page = read(shop.incident_path)
    assert "8 events are on hold" in page
    assert 'data-testid="send-missing"' not in page
    assert "#g-replay" not in read(delivery_path)
    shop.run(240, every=120)
    assert "waiting for the endpoint" not in read("/deliveries").lower()
    with shop.conn.transaction():
        discard_delivery(shop.conn, shop.details(event).delivery.id, actor="INSIDE", reason=None)
    assert "On hold" in read(delivery_path)


def test_recovered_incident_counts_new_held_events_before_a_worker_defers_them(shop, read):
    shop.go_down()
    shop.answer(OK)
    shop.run(300, every=60)
    shop.publish(3)
    shop.simulation.workers[0].fan_out_without_room()
    assert "Nothing is missing" in read(shop.incident_path)
    shop.hold()
    assert "works again, but 3 events are on hold" in read(shop.incident_path)


def test_failing_mail_says_that_deferred_events_are_sent_automatically(shop):
    shop.go_down()
    ids = shop.column("SELECT id FROM webhook_incidents")
    assert "follow by themselves" in _describe_last_failures(shop.conn, ids)[ids[0]]


def test_ordered_events_behind_a_held_one_are_on_hold_and_not_late(shop):
    ordered = shop.add("ordered.example", tenant="acme", ordered=True)
    shop.hold()
    shop.publish()
    shop.publish(1, "c.d")
    shop.run(120, every=60)
    found = survey_subscription_health(shop.conn).found
    assert read_threshold_breaches(shop.conn) == []
    for sub in (shop.sub, ordered):
        assert found[sub].health == "degraded"
        assert [each.reason.code for each in found[sub].problems] == ["on_hold"]


def test_incident_does_not_say_nothing_is_missing_while_fan_out_is_late(shop, read):
    shop.go_down()
    shop.answer(OK)
    shop.run(300, every=60)
    shop.publish(tenant=None)
    shop.simulation.wait(61)
    assert "Nothing is missing" in read(shop.incident_path)
    shop.publish()
    shop.simulation.wait(61)
    assert "Nothing is missing" not in read(shop.incident_path)
