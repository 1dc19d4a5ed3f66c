"""The search page: ids, idempotency keys, names and event types."""

import html
import re
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from fencepost.store.history import deliveries
from support.factories import fan_out
from support.records import Records


@pytest.fixture
def event(records: Records) -> UUID:
    sub = records.subscription("orders -> acme")
    records.deliveries(sub.id)
    found: UUID = records.value("SELECT event_id FROM webhook_deliveries")
    return found


def found(client: FlaskClient, text: str) -> str | None:
    answer = client.get("/search", query_string={"q": text})
    assert answer.status_code in {200, 303}, answer.text
    return answer.headers.get("Location")


def test_search_for_an_id_redirects_to_its_page(
    viewer: FlaskClient, records: Records, event: UUID
) -> None:
    delivery = records.value("SELECT id FROM webhook_deliveries")
    sub = records.value("SELECT id FROM webhook_subscriptions")
    assert found(viewer, f" {delivery}\n") == f"/deliveries/{delivery}"
    assert found(viewer, str(event).upper()) == f"/events/{event}"
    assert found(viewer, str(sub)) == f"/subscriptions/{sub}"
    assert found(viewer, str(event)[:20]) == f"/events/{event}"
    assert (
        found(viewer, f"https://hooks.test/deliveries/{delivery}?x=1") == f"/deliveries/{delivery}"
    )


def log(client: FlaskClient, text: str) -> str:
    answer = client.get("/search", query_string={"q": text}, follow_redirects=True)
    assert (answer.status_code, answer.request.path) == (200, "/deliveries")
    return answer.text


def keys(page: str) -> list[str]:
    """Return the keys of the listed events, which went nowhere."""
    return sorted(re.findall(r'class="whole".*?<small>([^<]+)', page))


def test_an_exact_key_wins_over_those_that_begin_with_it(viewer, records):
    for text in ("inv_1", "inv_10", "inv_11~"):
        publish(records, text)
    assert keys(log(viewer, "inv_1")) == ["inv_1"]
    assert keys(log(viewer, "inv")) == ["inv_1", "inv_10", "inv_11~"]
    for text in ("inv%", "in", "invX1"):
        assert keys(log(viewer, text)) == []


def test_subscriptions_and_workers_are_found_by_name(viewer: FlaskClient, records: Records) -> None:
    sub = records.subscription("orders -> acme")
    records.beat("node-a-1f")
    assert found(viewer, "ORDERS") == f"/subscriptions/{sub.id}"
    assert found(viewer, "node-a") == "/deliveries?worker=node-a-1f"


def test_event_type_prefix_links_to_its_deliveries(viewer: FlaskClient) -> None:
    page = log(viewer, "order.")
    assert '<a href="/deliveries?type=order.*">Deliveries of order.*</a>' in page
    for text in ("", "an order", "<b>"):
        assert "Is it an event type?" not in log(viewer, text)


@pytest.mark.parametrize("text", ["ord_88213x", "a\0b", "#", "%", "<img src=x>", "ключ", "'"])
def test_empty_result_explains_which_fields_were_searched(viewer: FlaskClient, text: str) -> None:
    page = log(viewer, text)
    assert "Payloads are not searched" in page
    assert "<img src=x>" not in page


def publish(records: Records, key: str, event_type: str = "a.b") -> UUID:
    query = "SELECT webhook_publish(%s, '{}', idempotency_key => %s)"
    event: UUID = records.value(query, event_type, key)
    return event


def test_substrings_of_names_keys_and_types_match(viewer: FlaskClient, records: Records) -> None:
    sub = records.subscription("eu 100%_billing", tenant="big-globex-inc")
    publish(records, "shop_ORD_88213_paid", "invoice.overdue.final")
    assert found(viewer, "0%_BILL") == f"/subscriptions/{sub.id}"
    assert "the tenant big-globex-inc" in log(viewer, "globex")
    assert keys(log(viewer, "ord_882")) == ["shop_ORD_88213_paid"]
    assert "/deliveries?type=invoice.overdue.final" in log(viewer, "overdue")
    for wildcards in ("ord%213", "88_13", "e_ 1_0", "%%%"):
        assert "Try a whole reference" in log(viewer, wildcards)


def test_search_at_its_scan_limit_links_to_older_events(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deliveries, "MAX_EVENTS_SEARCHED", 2)
    monkeypatch.setattr(deliveries, "NAME_SEARCH_SCAN_LIMIT", 1)
    records.subscription("one")
    records.subscription("two")
    oldest, _, newest = sorted(publish(records, f"shop-4711-{number}") for number in range(3))
    page = log(viewer, "4711")
    assert f"/events/{newest}" in page
    assert f"/events/{oldest}" not in page
    assert "search-names" in page
    (older,) = re.findall(r'href="([^"]+)">Search older events', page)
    page = viewer.get(html.unescape(older)).text
    assert f"/events/{oldest}" in page
    assert "Search older events" not in page


@pytest.mark.parametrize(
    "text",
    [
        "invoice.overdue",
        "Invoice.Overdue",
        "503",
        "HTTP 503",
        "status 503",
        "Customer 4711",
        "4711/wanted",
        "5xx",
        "4711",
        "127.0.0.1",
        "http://127.0.0.1:9009/hooks",
    ],
)
def test_a_type_a_status_a_customer_or_a_url_becomes_a_filter(viewer, records, text):
    wanted = records.subscription("wanted", tenant="4711", url="http://127.0.0.1:9009/hooks").id
    records.subscription("same host", tenant="4712", url="http://127.0.0.1:9009/a")
    other = records.subscription("other", tenant="47110", url="https://example.test/hooks").id
    (delivery,) = records.deliveries(wanted, event_type="invoice.overdue")
    records.conn.execute("INSERT INTO webhook_published_types VALUES ('invoice.overdue', now())")
    for status in (503, 200):
        records.send(delivery, status)
    records.send(records.deliveries(other)[0], 200)
    page = log(viewer, text)
    assert re.findall(r'<tr id="row-([^"]+)', page) == [str(delivery)]
    assert 'data-testid="meant"' in page


def test_a_number_with_two_meanings_shows_one_and_links_to_the_other(viewer, records):
    records.deliveries(records.subscription(tenant="503").id)
    page = log(viewer, "503")
    assert "the tenant 503" in page.partition('data-testid="meant"')[2].partition("</p>")[0]
    assert 'href="/deliveries?failed_with=503"' in page.partition('data-testid="also-meant"')[2]


def test_a_customer_without_an_endpoint_is_found(viewer, records):
    records.value("SELECT webhook_publish('a.b', '{}', tenant => '4711')")
    fan_out(records.conn)
    page = log(viewer, "4711")
    assert "the tenant 4711" in page
    assert page.count("Not sent") > log(viewer, "4712").count("Not sent")


def test_the_url_of_a_removed_subscription_finds_its_deliveries(viewer, records):
    (delivery,) = records.deliveries(records.subscription(url="https://gone.test/in").id)
    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = fencepost_now()")
    assert f"row-{delivery}" in log(viewer, "https://gone.test/in")
