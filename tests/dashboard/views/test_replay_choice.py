"""The one dialog that replays dead letters, waiting retries and events that were never sent."""

import re
from html import unescape
from urllib.parse import parse_qs, urlsplit

import pytest

from fencepost import operations as ops
from fencepost.dashboard.db.database import StatementTimeoutError
from fencepost.deliveries.states import State
from fencepost.store.sending import backfills
from support import factories
from support.dashboard import Api, assert_nothing_internal, portal_client
from support.transitions import make_failing
from support.world import forms_of

COUNTS = {"dead": 3, "retrying": 2, "unsent": 1}


@pytest.fixture
def sub(app, records):
    """A subscription with ``COUNTS``."""
    sub = records.subscription(tenant="acme").id
    records.dead(sub, 3)
    for id_ in records.deliveries(sub, 2):
        records.send(id_, 503)
    api = Api(app.test_client(), {"admin": records.token("admin")})
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    records.value("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    factories.fan_out(records.conn)
    api.post(f"/subscriptions/{sub}/resume")
    return sub


def counts(page):
    return dict(re.findall(r'"count-(\w+)">([^<]+)', page))


def start(post, client, url, *kinds, **form):
    parts = urlsplit(url)
    form = {"with": parse_qs(parts.query)["with"], "choose": list(kinds), **form}
    return post(client, f"{parts.path}/start", **form)


def started(records):
    query = "SELECT eligible FROM webhook_replays WHERE state <> 'DRAFT' ORDER BY 1"
    return [count for (count,) in records.conn.execute(query)]


@pytest.mark.parametrize("path", ["/replays/new", "/replays"])
def test_all_three_are_counted_and_only_dead_letters_are_chosen(operator, post, records, sub, path):
    url = post(operator, path, sub=sub, choose="dead", all="1", state="dlq").location
    page = operator.get(url).text
    assert counts(page) == {kind: str(count) for kind, count in COUNTS.items()}
    assert re.findall(r'name="choose" value="(\w+)" checked', page) == ["dead"]
    assert "Replay 3<" in page
    assert start(post, operator, url, "dead", confirm=3).location == urlsplit(url).path
    assert started(records) == [3]
    assert records.value("SELECT reason FROM webhook_replays WHERE state <> 'DRAFT'")


@pytest.mark.parametrize("kinds", [["retrying"], ["unsent"], ["dead", "retrying", "unsent"]])
def test_the_button_sends_what_it_showed_and_shares_the_rate(operator, post, records, sub, kinds):
    url = post(operator, "/replays/new", sub=sub, choose="dead").location
    records.dead(sub, 1)
    total = sum(COUNTS[kind] for kind in kinds)
    for _ in range(2):  # a double click
        answer = start(post, operator, url, *kinds, confirm=total, rate="60", order="newest_first")
        assert answer.status_code == 303
    rates = "SELECT sum(rate_per_second) FROM webhook_replays WHERE state <> 'DRAFT'"
    assert records.value(rates) == pytest.approx(60)
    records.requeue()
    queued = "SELECT count(*) FROM webhook_deliveries WHERE replay_id IS NOT NULL"
    assert records.value(queued) == total


@pytest.mark.parametrize(("kinds", "button"), [(["dead", "unsent"], 4), ([], 0)])
def test_another_choice_than_was_shown_is_shown_first(operator, post, records, sub, kinds, button):
    url = post(operator, "/replays/new", sub=sub, choose="dead").location
    answer = start(post, operator, url, *kinds, confirm=3)
    assert answer.status_code == 422
    assert f"Replay {button}<" in answer.text
    assert started(records) == []


def test_a_customer_with_room_for_one_replay_starts_none_of_two(make_app, records, sub):
    guest = portal_client(make_app(tenant_replays_per_hour=2), records)
    guest.post(f"/portal/deliveries/{records.dead(sub, 1)[0]}/replay")
    url = guest.post("/portal/replays/new", data={"sub": sub, "choose": "dead"}).location
    page = guest.get(url).text
    assert_nothing_internal(page)
    assert len(counts(page)) == 3

    def post(client, path, **form):
        return client.post(path, data=form)

    assert start(post, guest, url, "dead", "unsent", confirm=4).status_code == 429
    assert started(records) == []
    assert start(post, guest, url, "dead", confirm=3).status_code == 303


def test_a_count_that_takes_too_long_does_not_hold_up_the_others(operator, post, sub, monkeypatch):
    def time_out(*_, **__):
        raise StatementTimeoutError("too slow")

    monkeypatch.setattr(backfills, "draft_backfill", time_out)
    page = operator.get(post(operator, "/replays/new", sub=sub, choose="dead").location).text
    assert counts(page) == {"dead": "3", "retrying": "2"}
    assert f"/replays/new?sub={sub}&amp;choose=unsent" in page


@pytest.mark.usefixtures("sub")
def test_the_link_that_counts_the_retries_keeps_the_tenant(operator, post, monkeypatch):
    draft_replay = ops.bulk.draft_replay

    def time_out_on_retries(ctx, scope, **options):
        if State.RETRIED in options["failed_states"]:
            raise StatementTimeoutError("too slow")
        return draft_replay(ctx, scope, **options)

    monkeypatch.setattr(ops.bulk, "draft_replay", time_out_on_retries)
    page = operator.get(post(operator, "/replays/new?tenant=acme", choose="dead").location).text
    assert '"/replays/new?tenant=acme&amp;choose=retrying">Count the retries' in page


def test_it_warns_of_a_failing_endpoint_once_its_deliveries_are_chosen(operator, post, records):
    records.dead(records.subscription("repaired").id, 1)
    make_failing(records, records.subscription("down").id)
    url = post(operator, "/replays/new", choose="dead").location
    assert "down was failing" not in operator.get(url).text
    assert "down was failing" in operator.get(f"{url}&choose=retrying").text
    post(operator, "/holds", reason="wrong totals")
    page = operator.get(f"{url}&choose=retrying").text
    assert "down was failing" in page
    assert 'data-testid="replay-held"' in page


def test_counting_again_takes_no_events_from_before_the_subscription(operator, post, records):
    factories.publish(records.conn, "a.b", 2)
    factories.fan_out(records.conn)
    sub = records.subscription().id
    records.dead(sub, 1)
    url = post(operator, "/replays/new", sub=sub, choose="dead").location
    records.conn.execute("UPDATE webhook_replays SET expires_at = fencepost_now()")
    (again,) = (each for each in forms_of(operator.get(url).text) if each.label == "Count again")
    page = operator.get(post(operator, again.action, **again.fields).location).text
    assert counts(page) == {"dead": "1", "retrying": "0", "unsent": "0"}


def test_no_backfill_is_offered_that_would_ignore_the_tenant(operator, post, records):
    archive = records.subscription(tenant="*").id
    post(operator, "/replays/new", sub=archive, tenant="acme", choose="unsent")
    assert not records.value("SELECT count(*) FROM webhook_replays WHERE filter ? 'missed_since'")


@pytest.mark.parametrize("prefix", ["", "/portal"])
def test_delivered_events_of_a_period_are_offered_but_never_ticked(
    app, operator, post, records, sub, prefix
):
    other = records.subscription("other", tenant="acme").id
    records.send(records.deliveries(sub)[0], 200)
    (begun_before,) = records.deliveries(sub)
    factories.pass_time(records.conn, 600)
    wanted = [begun_before, *records.deliveries(sub)]
    test = records.deliveries(sub, event_type="fencepost.test")
    for id_ in (*wanted, *test, *records.deliveries(other)):
        records.send(id_, 200)

    client = portal_client(app, records) if prefix else operator
    send = (lambda client, path, **form: client.post(path, data=form)) if prefix else post

    def count(**form):
        return send(client, f"{prefix}/replays/new", **form)

    for form in ({"sub": sub}, {"since": "-5m"}):
        assert "delivered" not in counts(client.get(count(choose="dead", **form).location).text)
        assert (
            counts(client.get(count(choose="delivered", **form).location).text)["delivered"] == "3"
        )
    url = count(choose="delivered", sub=sub, since="-5m").location
    page = client.get(url).text
    assert counts(page)["delivered"] == "2"
    assert 'value="delivered" checked' not in page
    assert "keeps its webhook-id" in page
    replay = start(send, client, url, "delivered", confirm=2).location
    assert "Delivered since" in client.get(replay).text
    records.requeue()
    queued = "SELECT array_agg(id ORDER BY id) FROM webhook_deliveries WHERE replay_id IS NOT NULL"
    assert records.value(queued) == sorted(wanted)


def test_the_event_logs_replay_keeps_its_type(app, records, sub):
    for id_ in (*records.deliveries(sub, 2), *records.deliveries(sub, event_type="x.y")):
        records.send(id_, 200)
    client = portal_client(app, records)
    log = client.get(f"/portal/events?sub={sub}&type=x.*&from=-1h").text
    action = unescape(re.search(r'action="([^"]*/replays/new[^"]*)"', log)[1])
    url = client.post(action, data={"choose": "dead", "since": "-1h"}).location
    page = client.get(url).text
    assert counts(page) == {"dead": "0", "retrying": "0", "delivered": "1"}
    assert re.search(r'"scope">Since [^<]*, of type x\.\*, for', page)
    assert re.search(r'action="[^"]*/replays/new\?type=x', page)  # counting again keeps it
    any_time = client.get(client.post(action, data={"choose": "dead"}).location).text
    assert re.search(r'href="[^"]*type=x[^"]*">Choose a period for them', any_time)


def test_an_operators_replay_of_delivered_events_keeps_its_tenant(operator, post, records, sub):
    before_its_tenant, _ = ids = records.deliveries(sub, 2)
    for id_ in ids:
        records.send(id_, 200)
    query = "UPDATE webhook_deliveries SET tenant = NULL WHERE id = %s"
    records.conn.execute(query, [before_its_tenant])
    url = post(operator, "/replays/new?tenant=acme", choose="dead", sub=sub, since="-1h").location
    assert counts(operator.get(url).text)["delivered"] == "1"


def test_a_customers_token_replays_only_their_own_delivered_events(app, records, sub):
    foreign = records.subscription(tenant="globex").id
    for each in (sub, foreign):
        records.send(records.deliveries(each)[0], 200)
    customer = Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})
    allowed = {"state": ["delivered"], "sub": [str(sub)], "from": "-1d"}
    assert customer.post("/replays", json={"filter": allowed}, status=201)["eligible"] == 1
    of_foreign = {"filter": allowed | {"sub": [str(foreign)]}}
    assert customer.post("/replays", json=of_foreign, status=201)["eligible"] == 0
    assert (
        customer.post("/replays", json={"filter": {"state": "delivered"}}, status=201)["eligible"]
        == 1
    )
    customer.post(
        "/replays", json={"filter": allowed | {"state": ["delivered", "dlq"]}}, status=403
    )
