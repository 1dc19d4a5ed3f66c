"""The search page: ids, idempotency keys, names and event types."""

from __future__ import annotations

import html
import re
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from fencepost.store.history import deliveries
from support.records import Records


@pytest.fixture
def event(records: Records) -> UUID:
    sub = records.subscription("orders -> acme")
    records.deliveries(sub.id)
    found: UUID = records.value("SELECT event_id FROM webhook_deliveries")
    return found


def key(records: Records, text: str, event_id: UUID) -> None:
    records.conn.execute(
        "INSERT INTO webhook_idempotency_keys (key, event_id) VALUES (%s, %s)", (text, event_id)
    )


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


def test_idempotency_key_or_its_prefix_redirects_to_the_event(
    viewer: FlaskClient, records: Records, event: UUID
) -> None:
    key(records, "ord_88213", event)
    assert found(viewer, "ord_88213") == f"/events/{event}"
    assert found(viewer, "ord_88") == f"/events/{event}"
    assert found(viewer, "ord%") is None
    assert found(viewer, "or") is None
    assert found(viewer, "ordX88") is None  # the underscore is no wildcard


def test_an_event_found_by_its_key_has_its_time(viewer, records, event):
    for text in ("ord-1", "ord-2"):
        key(records, text, event)
    page = viewer.get("/search?q=ord-").text
    assert len(re.findall(r'data-label="Created">\s*<time', page)) == 2


def test_exact_key_match_wins_over_prefix_matches(
    viewer: FlaskClient, records: Records, event: UUID
) -> None:
    for text in ("inv-1", "inv-10", "inv-11~"):
        key(records, text, event)
    assert found(viewer, "inv-1") == f"/events/{event}"
    page = viewer.get("/search?q=inv").text
    assert "4 results for" in page  # with the event type invoice.paid
    assert page.index("inv-1<") < page.index("inv-10<") < page.index("inv-11~<")


def test_subscriptions_and_workers_are_found_by_name(viewer: FlaskClient, records: Records) -> None:
    sub = records.subscription("orders -> acme")
    records.beat("node-a-1f")
    assert found(viewer, "ORDERS") == f"/subscriptions/{sub.id}"
    assert found(viewer, "node-a") == "/deliveries?worker=node-a-1f"


def test_event_type_prefix_links_to_its_deliveries(viewer: FlaskClient) -> None:
    page = viewer.get("/search?q=order.").text
    assert '<a href="/deliveries?type=order.*">Deliveries of order.*</a>' in page
    for text in ("", "an order", "<b>"):
        assert "Is it an event type?" not in viewer.get("/search", query_string={"q": text}).text


@pytest.mark.parametrize("text", ["", "ord_88213x", "\0", "%", "<img src=x>", "ключ", "'"])
def test_empty_result_explains_which_fields_were_searched(viewer: FlaskClient, text: str) -> None:
    answer = viewer.get("/search", query_string={"q": text})
    assert answer.status_code == 200
    assert "Payloads are not searched" in answer.text
    assert "<img src=x>" not in answer.text


def publish(records: Records, key: str, event_type: str = "a.b") -> UUID:
    query = "SELECT webhook_publish(%s, '{}', idempotency_key => %s)"
    event: UUID = records.value(query, event_type, key)
    return event


def test_substrings_of_names_keys_and_types_match(viewer: FlaskClient, records: Records) -> None:
    sub = records.subscription("eu 100%_billing", tenant="big-globex-inc")
    event = publish(records, "shop_ORD_88213_paid", "invoice.overdue.final")
    assert found(viewer, "0%_BILL") == f"/subscriptions/{sub.id}"
    assert found(viewer, "globex") == "/tenants/big-globex-inc"
    assert found(viewer, "ord_882") == f"/events/{event}"
    assert "/deliveries?type=invoice.overdue.final" in viewer.get("/search?q=overdue").text
    for wildcards in ("ord%213", "88_13", "e_ 100", "%%%"):
        assert "No results" in viewer.get("/search", query_string={"q": wildcards}).text


def test_search_at_its_scan_limit_links_to_older_events(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deliveries, "MAX_EVENTS_SEARCHED", 2)
    monkeypatch.setattr(deliveries, "NAME_SEARCH_SCAN_LIMIT", 1)
    records.subscription("one")
    records.subscription("two")
    oldest, _, newest = sorted(publish(records, f"shop-4711-{number}") for number in range(3))
    page = viewer.get("/search?q=4711").text
    assert f"/events/{newest}" in page
    assert f"/events/{oldest}" not in page
    assert "search-names" in page
    (older,) = re.findall(r'href="([^"]+)">Search older events', page)
    page = viewer.get(html.unescape(older)).text
    assert f"/events/{oldest}" in page
    assert "Search older events" not in page
