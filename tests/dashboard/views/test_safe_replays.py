"""Dead letters hides nothing, replays what is ready, and replays a discard only by choice."""

import html
import re

import pytest

from fencepost.store.statistics.dead_groups import MAX_DLQ_GROUPS
from support.dashboard import Api, matches, portal_client
from support.factories import pass_time
from support.transitions import make_failing

REQUEUED = "SELECT array_agg(id) FROM webhook_deliveries WHERE dead_at IS NULL AND id = ANY(%s)"


def filter_of(page, button):
    form = page[: page.index(f'data-testid="{button}"')].rpartition("<form")[2]
    return html.unescape(re.search(r'name="filter" value="([^"]*)"', form)[1])


def replay(post, client, records, **scope):
    """Draft a replay, and start it with the boxes that its dialog has ticked."""
    url = post(client, "/replays", choose="dead", **scope).location
    page = client.get(url).text
    hidden = re.findall(r'type="hidden" name="(with|confirm)" value="([^"]*)"', page)
    form = {name: [value for each, value in hidden if each == name] for name, _ in hidden}
    ticked = re.findall(r'name="choose" value="(\w+)" checked', page)
    answer = post(client, f"{url.partition('?')[0]}/start", choose=ticked, **form)
    assert answer.status_code == 303, answer.text
    records.requeue()


@pytest.mark.parametrize("view", ["", "&group=type", "&group=none"])
def test_a_period_says_how_many_dead_letters_it_leaves_out(viewer, records, view):
    sub = records.subscription().id
    pass_time(records.conn, -7200)
    records.dead(sub, 12)
    records.dead(records.subscription("other").id, 1)
    pass_time(records.conn, 0)
    records.dead(sub, 2)
    note = viewer.get(f"/dlq?sub={sub}&from=-1h{view}").text.split('data-testid="left-out"')[1]
    assert "leaves out 12 dead letters" in note
    everything = html.unescape(re.search(r'href="([^"]+)"', note)[1])
    assert matches(viewer, everything) == "14"
    assert "left-out" not in viewer.get(everything).text


@pytest.mark.parametrize("group", ["signature", "type", "none"])
def test_the_main_button_replays_only_what_is_ready(operator, post, records, group):
    well, broken = records.subscription("well").id, records.subscription("broken").id
    discarded, *ready = records.dead(well, 4)
    records.discard(discarded)
    records.send(records.deliveries(well)[0], 200)
    pass_time(records.conn, 60)
    others = records.dead(broken, 2)
    make_failing(records, broken)
    page = operator.get(f"/dlq?group={group}").text
    assert "Replay the 3 that are ready…" in page
    assert "Replay all 5…" in page
    replay(post, operator, records, all="1", filter=filter_of(page, "replay-ready"))
    assert set(records.value(REQUEUED, [discarded, *ready, *others])) == set(ready)


def test_an_operator_replays_the_discarded_deliveries_that_they_select(operator, post, records):
    picked, other, dead = records.dead(records.subscription().id, 3)
    for each in (picked, other):
        records.discard(each)
    assert f'name="pick" value="{picked}"' in operator.get("/deliveries?state=dlq&discarded=1").text
    replay(post, operator, records, pick=[str(picked)])
    assert records.value(REQUEUED, [picked, other, dead]) == [picked]
    replay(post, operator, records, all="1", state="dlq")
    assert set(records.value(REQUEUED, [picked, other, dead])) == {picked, dead}


def test_only_an_operator_replays_a_discarded_delivery_from_its_page(app, operator, post, records):
    (discarded,) = records.dead(records.subscription(tenant="acme").id, 1)
    records.discard(discarded)
    customer = portal_client(app, records)
    assert "confirm/replay" not in customer.get(f"/portal/deliveries/{discarded}").text
    assert customer.post(f"/portal/deliveries/{discarded}/replay").status_code == 409
    assert records.value(REQUEUED, [discarded]) is None
    assert post(operator, f"/deliveries/{discarded}/replay", reason="a mistake").status_code == 303
    assert records.value(REQUEUED, [discarded]) == [discarded]


def test_the_dialog_says_that_its_deliveries_are_discarded(operator, post, records):
    (discarded,) = records.dead(records.subscription().id, 1)
    records.discard(discarded)
    for scope in ({"pick": str(discarded)}, {"all": "1", "filter": "state=dlq&discarded=1"}):
        page = operator.get(post(operator, "/replays", choose="dead", **scope).location).text
        assert re.search(r'data-testid="scope">(All d|D)iscarded deliver', page)
        assert 'data-testid="of-discarded"' in page


def test_a_customer_cannot_take_over_an_operators_replay_of_discards(app, records):
    (discarded,) = records.dead(records.subscription(tenant="acme").id, 1)
    records.discard(discarded)
    tokens = {role: records.token(role, tenant="acme") for role in ("operator", "customer")}
    operator, customer = (Api(app.test_client(), {"admin": each}) for each in tokens.values())
    body = {"filter": {"state": "dlq", "discarded": "1"}, "reason": "by mistake"}
    path = f"/replays/{operator.post('/replays', json=body, status=201)['id']}"
    customer.post(f"{path}/start", json={"confirm": 1}, status=403)
    customer.post(f"{path}/redraft", json={}, status=403)


def test_the_dialog_names_erased_events_and_what_its_period_does_not_count(operator, post, records):
    sub = records.subscription().id
    erased, _ = records.dead(sub, 2)
    records.conn.execute(
        "UPDATE webhook_events SET erased_at = fencepost_now()"
        " WHERE id = (SELECT event_id FROM webhook_deliveries WHERE id = %s)",
        (erased,),
    )
    records.discard(erased)
    for since in ("", "-1h"):
        url = post(operator, "/replays/new", sub=sub, choose="dead", since=since).location
        page = operator.get(url).text
        assert 'data-testid="lacks-erased">1<' in page
        assert ("unsent-not-counted" in page) == bool(since)


@pytest.mark.slow
def test_ready_says_so_if_it_covers_only_the_groups_shown(operator, records):
    for number in range(MAX_DLQ_GROUPS + 1):
        sub = records.subscription(f"s{number}").id
        records.dead(sub, 1)
        records.send(records.deliveries(sub)[0], 200)
    page = operator.get("/dlq").text
    assert f"Of the groups below, {MAX_DLQ_GROUPS} are ready" in page
    assert "Replay those below that are ready…" in page
