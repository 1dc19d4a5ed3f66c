"""Dead letters hides nothing, replays what is ready, and replays a discard only by choice."""

import html
import re

import pytest

from support.dashboard import matches, portal_client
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


def test_the_main_button_replays_only_what_is_ready(operator, post, records):
    well, broken = records.subscription("well").id, records.subscription("broken").id
    discarded, *ready = records.dead(well, 4)
    records.discard(discarded)
    records.send(records.deliveries(well)[0], 200)
    pass_time(records.conn, 60)
    others = records.dead(broken, 2)
    make_failing(records, broken)
    page = operator.get("/dlq").text
    assert "Replay the 3 that are ready…" in page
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
