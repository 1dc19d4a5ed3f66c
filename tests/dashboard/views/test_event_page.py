"""An event's payload and failures, and the delivery list as CSV."""

import csv
import html
import re

from fencepost.dashboard.views import events
from support import factories


def test_only_an_operator_reveals_the_payload_and_it_is_audited(viewer, operator, post, records):
    event = records.value("""SELECT webhook_publish('a.b', '{"card": "<b>4242"}')""")
    url = f"/events/{event}/payload/reveal"
    assert "&lt;b&gt;4242" not in operator.get(f"/events/{event}").text
    assert url not in viewer.get(f"/events/{event}").text
    assert post(viewer, url).status_code == 403
    assert "&lt;b&gt;4242" in post(operator, url).text
    assert post(operator, url, **{"as": "file"}).data == b'{"card": "<b>4242"}'
    query = """SELECT array_agg(outcome ORDER BY id) FROM webhook_operator_actions
                WHERE action = 'payload.reveal' AND target = %s"""
    assert records.value(query, str(event)) == ["denied", "done", "done"]


def test_failures_come_first_even_beyond_the_rows_shown(viewer, records, monkeypatch):
    monkeypatch.setattr(events, "MAX_DELIVERIES_SHOWN", 3)
    for number in range(5):
        records.subscription(f"sub-{number}")
    event = records.value("SELECT webhook_publish('a.b', '{}')")
    factories.fan_out(records.conn)
    ids = records.value("SELECT array_agg(id ORDER BY id) FROM webhook_deliveries")
    for id_, status in zip(ids[:2] + ids[3:], (200, 200, 503, 404), strict=True):
        records.send(id_, status)
    shown = re.findall(r'<tbody id="delivery-(.+?)"', viewer.get(f"/events/{event}").text)
    assert shown == [str(ids[4]), str(ids[3]), str(ids[2])]


def test_the_delivery_list_exports_what_it_shows(viewer, records):
    sub = records.subscription("=1+1").id
    wanted = records.deliveries(sub, 2) + records.dead(sub, 1)
    records.deliveries(records.subscription("other").id)
    link = re.search(r'id="export" href="(.+?)"', viewer.get(f"/deliveries?sub={sub}").text)[1]
    text = viewer.get(html.unescape(link)).data.decode("utf-8-sig")
    rows = list(csv.DictReader(text.splitlines()))
    assert {row["delivery_id"] for row in rows} == set(map(str, wanted))
    assert {row["subscription"] for row in rows} == {"'=1+1"}


def test_event_page_says_whether_each_subscription_got_the_event(viewer, records):
    (delivery,) = records.deliveries(records.subscription("shop").id)
    path = f"/events/{records.value('SELECT event_id FROM webhook_deliveries')}"
    assert "Not delivered to shop." in viewer.get(path).text
    records.send(delivery, 200)
    assert "Delivered to shop." in viewer.get(path).text
