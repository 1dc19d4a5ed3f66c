"""Rows of the delivery list, the side panel that they open, and the filter pickers."""

import math
import re
from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest

from fencepost.dashboard.charts.rows import TICK_LABELS_BY_AXIS_SECONDS, RowTimeScale
from fencepost.dashboard.ui.presentation import ERROR_CLASS_LABELS, format_rfc3339
from fencepost.models import ErrorClass
from fencepost.store.history.events import index_refs_for_search
from fencepost.text import format_timestamp
from support.dashboard import portal_client


def row_of(page, delivery):
    return page.split(f'id="row-{delivery}"', 1)[1].split("</tr>", 1)[0]


def words(row):
    cell = row.split('class="outcome two">', 1)[1].split("</td>", 1)[0]
    text = " ".join(re.sub(r"<[^>]*>", " ", cell).split())
    return re.sub(r"· [\d.]+\sm?s", "· TIME", text)


def shapes(row):
    return re.findall(r'href="#m-(?!grid)(\w+)"', row)


@pytest.mark.parametrize(
    ("statuses", "said", "drawn"),
    [
        ((), "Queued Due", []),
        ((200,), "Delivered · TIME 200 in", ["done"]),
        ((503,), "Waiting to retry 503, next in", ["fail", "next"]),
        ((503, 200), "Delivered · TIME 200 on attempt 2", ["fail", "done"]),
        ((404, 404, 404), "Dead letter · TIME 404 on all 3 attempts", ["fail", "dead"] * 3),
        ((503, 404), "Dead letter · TIME 404 after 2 attempts", ["fail", "fail", "dead"]),
    ],
)
def test_a_row_draws_and_names_its_attempts(viewer, records, statuses, said, drawn):
    (delivery,) = records.deliveries(records.subscription().id)
    for status in statuses:
        if records.value("SELECT dead_at FROM webhook_deliveries"):
            records.send_again(delivery)
        records.send(delivery, status)
    row = row_of(viewer.get("/deliveries").text, delivery)
    assert words(row).startswith(said)
    assert (shapes(row), row.count('class="span')) == (drawn, len(statuses))
    assert ("data-received" in row) == said.startswith(("Queued", "Waiting")), "unfinished only"


def test_refreshed_row_shows_a_fenced_write(viewer, records):
    (delivery,) = records.deliveries(records.subscription().id)
    records.attempt(lease := records.claim(delivery))
    page = viewer.get("/deliveries").text
    assert words(row_of(page, delivery)).startswith("In flight Attempt 1,")
    records.expire(delivery)
    records.send(delivery, 200, "worker-b")
    region = re.search(r'id="rows" hx-get="([^"]*)"', page)[1].replace("&amp;", "&")
    before = viewer.get(region)
    again = {"If-None-Match": before.headers["ETag"]}
    assert viewer.get(region, headers=again).status_code == 304

    records.settle(lease, 200)
    row = row_of(viewer.get(region, headers=again).text, delivery)
    assert (words(row), shapes(row)) == ("Delivered · TIME 1 late write fenced", ["done", "fenced"])
    assert 'class="span tone-fenced"' in row


@pytest.mark.parametrize("failures", [0, 25], ids=["short trail", "longer than is drawn"])
def test_received_is_the_same_time_in_lists_and_on_the_page(viewer, records, failures):
    sub = records.subscription().id
    (delivery,) = records.deliveries(sub, max_attempts=30)
    for _ in range(failures):
        records.send(delivery, 503)
    records.conn.execute("ALTER TABLE webhook_delivery_attempts DISABLE TRIGGER USER")
    received = records.value(
        "UPDATE webhook_delivery_attempts SET created_at = created_at - interval '5 days'"
        " WHERE seq = 1 RETURNING created_at"
    )
    stamp = f'="{format_rfc3339(received)}"'
    assert f"datetime{stamp}" in viewer.get(f"/deliveries/{delivery}").text.split("<dt>Received")[1]
    listed = viewer.get("/deliveries").text
    region = re.search(r'id="rows" hx-get="([^"]*)"', listed)[1].replace("&amp;", "&")
    newest = viewer.get(f"/subscriptions/{sub}?tab=deliveries").text
    for page in (listed, viewer.get(region).text, newest):
        assert f"datetime{stamp}" in row_of(page, delivery).split('class="when"')[1]
        assert f"data-received{stamp}" in row_of(page, delivery)
    assert f'data-end="{30 * 86400}"' in listed, "the scale has room for the wait for fan-out"
    assert format_timestamp(received) in viewer.get("/deliveries/export.csv").text


def test_list_page_and_panel_show_the_events_reference(viewer, records, keyring):
    (delivery,) = records.deliveries(records.subscription().id)
    event = records.value("SELECT event_id FROM webhook_deliveries")
    records.conn.execute(
        """INSERT INTO webhook_references (event_id, clear) VALUES (%s, '{"order": "<INV-7>"}')""",
        (event,),
    )
    with records.conn.transaction():
        index_refs_for_search(records.conn, keyring, [event])
    for path in ("/deliveries", f"/deliveries/{delivery}", f"/_f/deliveries/{delivery}/panel"):
        assert "&lt;INV-7&gt;" in viewer.get(path).text


def test_fifty_rows_cost_no_more_statements_than_one(viewer, records, monkeypatch):
    sub, seen, execute = records.subscription().id, [], psycopg.Cursor.execute
    monkeypatch.setattr(
        psycopg.Cursor,
        "execute",
        lambda cur, query, *more, **named: (
            seen.append(str(query)) or execute(cur, query, *more, **named)
        ),
    )
    counts = []
    for count in (1, 49):
        records.dead(sub, count)
        seen.clear()
        assert viewer.get("/deliveries").status_code == 200
        counts.append(
            [
                sum(table in query for query in seen)
                for table in ("delivery_attempts", "webhook_events")
            ]
        )
    assert counts == [[1, 3], [1, 3]]


def test_the_scale_fits_a_schedule_of_three_days(viewer, records):
    (delivery,) = records.deliveries(records.subscription().id)
    assert 'data-end="600"' in viewer.get("/deliveries").text
    records.attempt(lease := records.claim(delivery))
    records.settle(lease, 503, delay=timedelta(days=3).total_seconds())
    page = viewer.get("/deliveries").text
    assert 'data-end="345600"' in page
    (x,) = re.findall(r'href="#m-next" x="([\d.]+)%"', page)
    assert float(x) == pytest.approx(100 * math.log(4 * 259200) / math.log(4 * 345600), abs=0.02)
    assert viewer.get("/_f/deliveries/rows?end=7").status_code == 422


@pytest.mark.parametrize("end", TICK_LABELS_BY_AXIS_SECONDS)
def test_nothing_is_drawn_outside_the_scale(end):
    scale = RowTimeScale(end)
    assert [scale.x_percent(seconds) for seconds in (-5, 0, end, 9 * end)] == [0, 0, 100, 100]


def test_every_error_class_has_a_label():
    assert ERROR_CLASS_LABELS.keys() == set(ErrorClass)


def test_the_panel_has_the_explanation_and_an_attempt_that_opens(as_role, records):
    (delivery,) = records.deliveries(records.subscription().id)
    client, panel = as_role("operator"), f"/_f/deliveries/{delivery}/panel"
    assert "No request has been sent" in client.get(panel).text
    records.send(delivery, 503)
    records.answer(delivery, 1, b"back at noon", status=503)
    text = client.get(panel).text
    assert "ended with 503" in text
    (attempt,) = re.findall(r'hx-get="([^"]+)" hx-trigger="intersect', text)
    assert "HTTP 503" in client.get(attempt).text
    assert client.get(f"/_f/deliveries/{uuid4()}/panel").status_code == 404


def test_panel_url_redirects_to_the_delivery_page_without_javascript(viewer, records):
    (delivery,) = records.deliveries(records.subscription().id)
    assert (
        f'0; url=/deliveries/{delivery}"></noscript>'
        in viewer.get(f"/deliveries?open={delivery}").text
    )
    assert "</noscript>" not in viewer.get("/deliveries?open=nonsense").text


# Pickers


def offered(page, name):
    return re.findall(rf'name="{name}" value="[^"]*"[^>]*> ?([^<]+?) ?<svg', page)


def test_picker_searches_its_options_and_keeps_the_selected_ones(viewer, records):
    records.conn.execute(
        "INSERT INTO webhook_tenants (id) SELECT 'a-shop-' || n FROM generate_series(1, 40) n"
    )
    sub = records.subscription("100% orders", tenant="shop").id
    found = viewer.get("/_f/choices/tenant?find_tenant=shop&tenant=a-shop-9").text
    assert offered(found, "tenant")[:4] == ["All", "a-shop-9", "shop", "a-shop-1"]
    assert "There are more" in found
    for typed, names in (("SHOP/100", ["shop/100% orders"]), ("%25%25", []), ("_", [])):
        assert offered(viewer.get(f"/_f/choices/sub?find_sub={typed}").text, "sub")[1:] == names
    assert offered(viewer.get("/_f/choices/sub?tenant=a-shop-1").text, "sub") == ["All"]

    assert offered(viewer.get(f"/dlq?sub={sub}").text, "sub") == ["All", "shop/100% orders"]
    without_scripts = viewer.get("/dlq?find_tenant=p-40").text
    assert offered(without_scripts, "tenant") == ["All", "a-shop-40"]
    assert 'data-shows="tenant" open' in without_scripts


def test_picker_hides_other_tenants_names_from_a_customer(app, records):
    records.subscription("ours", tenant="acme")
    other = records.subscription("theirs", tenant="globex").id
    customer = portal_client(app, records)
    found = customer.get(f"/portal/_f/choices/sub?tenant=globex&sub={other}").text
    assert offered(found, "sub") == ["All", str(other), "ours"]
    assert "globex" not in customer.get("/portal/_f/choices/tenant").text
