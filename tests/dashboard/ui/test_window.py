"""The reader's time zone, From and To, and the navigation on error pages."""

import html
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import parse_qsl, urlsplit
from uuid import UUID

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.dashboard.ui import window
from fencepost.operations import audit
from fencepost.store.history import outages
from support.dashboard import portal_client
from support.records import Records, add_minute

pytestmark = pytest.mark.slow

NAVIGATION = 'aria-label="Main"'
MINUTE = timedelta(minutes=1)


def fields(page: str) -> dict[str, str]:
    """Return what a browser would send for the time controls."""
    found = re.search(r'<div class="window".*?name="shown"[^>]*>', page, re.DOTALL)
    assert found is not None
    values = dict(re.findall(r'<input [^>]*name="(\w+)" value="([^"]*)"', found[0]))
    values["from"] = re.findall(r' value="([^"]*)" (?:selected|checked)', found[0])[0]
    return {name: html.unescape(value) for name, value in values.items()}


def submit(client: FlaskClient, url: str, **typed: str) -> Any:
    parts = urlsplit(url)
    others = {name: value for name, value in parse_qsl(parts.query) if name != "to"}
    return client.get(parts.path, query_string=others | fields(client.get(url).text) | typed)


def bounds(answer: Any) -> tuple[str | None, str | None]:
    assert answer.status_code == 303, answer.text
    query = dict(parse_qsl(urlsplit(answer.location).query))
    return query.get("from"), query.get("to")


@pytest.fixture
def berlin(viewer: FlaskClient) -> FlaskClient:
    viewer.set_cookie("fencepost_browser_zone", "Europe/Berlin")
    return viewer


def test_the_zone_is_the_browsers_unless_another_is_chosen(
    viewer: FlaskClient, records: Records, post: Callable[..., Any]
) -> None:
    records.token()
    records.conn.execute(
        "INSERT INTO webhook_operator_actions (actor, action, target, outcome, created_at)"
        " VALUES ('user old', 'x', 'y', 'done', '2020-07-01 22:30:05Z')"
    )

    def shown(**headers: str) -> tuple[str, str]:
        page = viewer.get("/audit?actor=user+old", headers=headers).text
        when = re.findall(r'data-label="When"><time[^>]*>([^<]*)', page)[0]
        return re.findall(r'id="zone">([^<]*)', page)[0], when

    assert shown() == ("UTC", "2020-07-01 22:30Z")
    for unknown in ("Mars/Olympus", "../../etc/passwd", "Europe", "localtime"):
        viewer.set_cookie("fencepost_browser_zone", unknown)
        assert shown()[0] == "UTC"
    viewer.set_cookie("fencepost_browser_zone", "Asia/Calcutta")
    assert shown() == ("Asia/Calcutta", "2020-07-02 04:00")
    assert post(viewer, "/settings", zone="America/New_York", times="local").status_code == 303
    assert shown() == ("America/New_York", "2020-07-01 18:30:05-04:00")
    assert shown(**{"X-Time-Zone": "Europe/Berlin"})[0] == "Europe/Berlin"
    viewer.set_cookie("fencepost_times", "UTC")
    assert shown() == ("UTC", "2020-07-01 22:30:05Z")
    assert "such as Europe/Berlin" in post(viewer, "/settings", zone="Mars/Olympus").text


@pytest.mark.parametrize("path", ["/deliveries", "/dlq", "/audit", "/overview", "/subscriptions"])
def test_typed_local_times_become_utc_in_the_url(
    berlin: FlaskClient, records: Records, path: str
) -> None:
    records.dead(records.subscription().id, 1)
    answer = submit(berlin, path, from_at="2026-07-01T02:00", to_at="2026-07-01T04:00")
    assert bounds(answer) == ("2026-07-01T00:00:00Z", "2026-07-01T02:00:00Z")
    berlin.set_cookie("fencepost_zone", "Asia/Tokyo")
    there = fields(berlin.get(answer.location).text)
    assert (there["from_at"], there["to_at"]) == ("2026-07-01T09:00", "2026-07-01T11:00")


def test_editing_one_time_bound_keeps_the_other_exact(berlin: FlaskClient) -> None:
    since, until = "2026-07-01T00:00:07.250000Z", "2026-07-01T02:00:09Z"
    url = f"/deliveries?from={since}&to={until}"
    assert bounds(submit(berlin, url)) == (since, until)
    assert bounds(submit(berlin, url, to_at="")) == (since, None)
    assert bounds(submit(berlin, url, from_at="")) == (None, until)
    assert bounds(submit(berlin, url, from_at="2026-07-01T01:00")) == (
        "2026-06-30T23:00:00Z",
        until,
    )
    assert bounds(submit(berlin, url, **{"from": "-1h"})) == ("-1h", None)
    assert bounds(submit(berlin, "/deliveries?from=-3d&to=-1h")) == ("-3d", "-1h")


def test_ambiguous_dst_times_cover_both_occurrences(berlin: FlaskClient) -> None:
    answer = submit(berlin, "/audit", from_at="2026-10-25T02:10", to_at="2026-10-25T02:20")
    assert bounds(answer) == ("2026-10-25T00:10:00Z", "2026-10-25T01:20:00Z")


@pytest.mark.parametrize(
    ("from_at", "to_at", "message"),
    [
        ("2026-03-29T02:30", "", "2026-03-29 02:30 does not exist in Europe/Berlin"),
        ("2026-07-02T00:00", "2026-07-01T00:00", "From (2026-07-02 00:00) must be earlier than To"),
        ("", "yesterday", "To must be a date and time"),
        ("0001-01-01T00:00", "", "From must be a date and time"),
    ],
)
def test_invalid_time_window_gets_422_and_keeps_the_input(
    berlin: FlaskClient, from_at: str, to_at: str, message: str
) -> None:
    answer = submit(berlin, "/deliveries?code=503", from_at=from_at, to_at=to_at)
    assert answer.status_code == 422
    assert message in answer.text
    kept = fields(answer.text)
    assert (kept["from_at"], kept["to_at"]) == (from_at, to_at)
    assert 'name="code" value="503"' in answer.text


# Since the last success


def failed(records: Records, sub: UUID, received: datetime, at: datetime, count: int = 1) -> None:
    """Add dead letters that were received a second apart, up to ``received``."""
    ids = records.deliveries(sub, count)
    records.conn.execute("ALTER TABLE webhook_deliveries DISABLE TRIGGER USER")
    records.conn.execute(
        """
        UPDATE webhook_deliveries d
           SET id = fencepost_uuid7_floor(o.at), created_at = o.at, current_state = 'DLQ',
               next_attempt_at = NULL, dead_at = %(at)s, updated_at = %(at)s,
               dead_reason = 'not_retryable', last_error = 'http_4xx', last_status = 404
          FROM (SELECT id, %(received)s - (n - 1) * interval '1 s' AS at
                  FROM unnest(%(ids)s) WITH ORDINALITY AS u(id, n)) o
         WHERE d.id = o.id
        """,
        {"ids": ids, "received": received, "at": at},
    )
    records.conn.execute("ALTER TABLE webhook_deliveries ENABLE TRIGGER USER")


def start_of(client: FlaskClient, url: str) -> datetime:
    since, _ = bounds(client.get(f"{url}&from=last-success"))
    assert since is not None
    return datetime.fromisoformat(since)


@pytest.fixture
def success() -> datetime:
    return datetime.now(UTC).replace(second=0, microsecond=0) - 180 * MINUTE


def test_since_last_success_finds_the_outage_after_the_receiver_recovers(
    app: Flask, viewer: FlaskClient, records: Records, success: datetime
) -> None:
    sub = records.subscription(tenant="acme").id
    add_minute(
        records,
        records.subscription("healthy", tenant="acme").id,
        success + 170 * MINUTE,
        delivered=1,
    )
    records.conn.execute("UPDATE webhook_subscriptions SET tenant_since = '2020-01-01'")
    add_minute(records, sub, success, delivered=1)
    failed(records, sub, success - 60 * MINUTE, success - 59 * MINUTE)  # an earlier failure
    failed(records, sub, success + MINUTE, success + 120 * MINUTE)
    assert start_of(viewer, f"/dlq?sub={sub}") == success

    waiting = success - 2 * MINUTE
    failed(records, sub, waiting, success + 30 * MINUTE)
    for minutes in (119, 120, 121):  # the last request timed out after the first success
        add_minute(records, sub, success + minutes * MINUTE, delivered=1)
    assert start_of(viewer, f"/deliveries?sub={sub}") == waiting
    assert start_of(viewer, "/deliveries?tenant=acme") == waiting
    assert start_of(viewer, f"/subscriptions/{sub}?") == waiting
    assert start_of(portal_client(app, records), "/portal/events?") == waiting


def test_since_last_success_includes_the_backlog_of_that_time(
    viewer: FlaskClient, records: Records, success: datetime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "FAILED_DELIVERY_SAMPLE_SIZE", 3)
    sub = records.subscription().id
    add_minute(records, sub, success, delivered=1)
    failed(records, sub, success, success + 60 * MINUTE, count=61)
    assert success - 2 * MINUTE <= start_of(viewer, f"/deliveries?sub={sub}") <= success - MINUTE


def test_since_last_success_includes_all_deliveries_if_none_succeeded(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription()
    (dead,) = records.dead(sub.id, 1)
    page = viewer.get(f"/deliveries?sub={sub.id}&from=last-success", follow_redirects=True)
    assert f"row-{dead}" in page.text


def test_since_last_success_needs_one_accessible_subscription_or_tenant(
    app: Flask, viewer: FlaskClient, records: Records
) -> None:
    assert "Choose one subscription or tenant" in viewer.get("/dlq?from=last-success").text
    theirs = records.subscription(tenant="other").id
    records.dead(theirs, 1)
    records.subscription(tenant="acme")
    customer = portal_client(app, records)
    assert customer.get(f"/portal/events?sub={theirs}&from=last-success").status_code == 404
    assert "No delivery has failed" in customer.get("/portal/events?from=last-success").text


# Error pages


def test_error_pages_keep_the_navigation_for_a_user(
    app: Flask, viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    records.subscription(tenant="acme")
    monkeypatch.setattr(audit, "list_audit_entries", None)
    errors = {"/nowhere": 404, "/settings/tokens": 403, "/dlq?limit=7": 422, "/audit": 500}
    for path, status in errors.items():
        answer = viewer.get(path)
        assert answer.status_code == status
        assert NAVIGATION in answer.text
        assert ">Tenants</a>" in answer.text
    assert NAVIGATION not in app.test_client().get("/nowhere").text
    page = portal_client(app, records).get("/portal/workers").text
    assert ">Endpoints</a>" in page
    assert ">Workers</a>" not in page


def test_the_navigation_needs_no_database(make_app: Callable[..., Flask]) -> None:
    client = make_app("postgresql://fencepost@127.0.0.1:1/fencepost").test_client()
    client.set_cookie("fencepost_session", "whoever")
    assert NAVIGATION in client.get("/overview").text
    assert client.get("/nowhere").status_code == 404


def test_yesterday_is_the_readers_day_even_if_the_clocks_changed(berlin, monkeypatch):
    assert all(bounds(berlin.get("/dlq?from=yesterday")))
    now = datetime(2026, 10, 25, 23, 30, tzinfo=UTC)  # already the 26th in Berlin
    monkeypatch.setattr(
        window, "_time_bound_to_datetime", lambda at: now - at if isinstance(at, timedelta) else at
    )
    chosen = submit(berlin, "/deliveries", **{"from": "yesterday"})
    assert bounds(chosen) == ("2026-10-24T22:00:00Z", "2026-10-25T23:00:00Z")
