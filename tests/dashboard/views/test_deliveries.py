"""The delivery list: rows, live refresh, counts, scan limits and selection."""

import re
from collections.abc import Callable
from html import unescape
from typing import Any
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui import counts
from fencepost.store.history import deliveries
from support.factories import pass_time
from support.records import Records
from support.stats import slow_down_whole_counts
from support.transitions import roll

pytestmark = pytest.mark.slow

HX = {"HX-Request": "true"}


def shown(page: str) -> list[UUID]:
    return [UUID(each) for each in re.findall(r'data-testid="row-([^"]+)"', page)]


def link(page: str, label: str) -> str:
    found = re.search(rf'href="([^"]*)"[^>]*>{label}</a>', page)
    assert found is not None
    return unescape(found[1])


def region(page: str, name: str) -> str:
    found = re.search(rf'id="{name}" hx-get="([^"]*)"', page)
    assert found is not None
    return unescape(found[1])


def test_refresh_keeps_and_marks_a_row_that_no_longer_matches(
    viewer: FlaskClient, records: Records
) -> None:
    one, other = sorted(records.deliveries(records.subscription().id, 2))
    page = viewer.get("/deliveries?phase=waiting").text
    records.send(one, 503)
    rows = viewer.get(region(page, "rows"), headers=HX).text
    assert shown(rows) == [other, one]
    assert re.findall(r'row-([^"]+)" class="[^"]* gone"', rows) == [str(one)]
    assert "Waiting to retry" in rows
    assert "503, next <time" in rows


def test_row_shows_the_idempotency_key_and_status(viewer: FlaskClient, records: Records) -> None:
    (sent,) = records.deliveries(records.subscription().id)
    records.conn.execute("UPDATE webhook_events SET idempotency_key = 'paid-7 <b>'")
    records.attempt(records.claim(sent))
    page = viewer.get("/deliveries?phase=inflight").text
    assert "paid-7 &lt;b&gt;" in page
    assert "<span>In flight</span>" in page
    assert shown(viewer.get("/deliveries?fenced=1").text) == []
    assert viewer.get("/deliveries?fenced=x").status_code == 422


def test_new_delivery_count_appears_only_on_the_first_page(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription()
    empty = viewer.get(f"/deliveries?sub={sub.id}").text
    records.deliveries(sub.id, 30)
    assert "30 new, show" in viewer.get(region(empty, "new-rows"), headers=HX).text
    first = viewer.get(f"/deliveries?sub={sub.id}&limit=25").text
    second = viewer.get(link(first, "Older")).text
    assert 'id="new-rows"' not in second
    again = viewer.get(link(second, "Newer")).text
    records.deliveries(sub.id, 2)
    for page in (first, again):
        assert "2 new, show" in viewer.get(region(page, "new-rows"), headers=HX).text
    records.deliveries(sub.id, 99)
    assert "100+ new, show" in viewer.get(region(first, "new-rows"), headers=HX).text


def test_an_empty_list_says_why_and_what_to_do(viewer: FlaskClient) -> None:
    assert "Nothing has been published" in viewer.get("/deliveries").text
    page = viewer.get("/deliveries?from=-1h&type=nothing.at_all").text
    assert "Filtered by event type nothing.at_all, since last hour." in page
    assert "Nothing has been published" not in page
    assert link(page, "Clear the filters") == "/deliveries"
    assert link(page, "look at any time") == "/deliveries?type=nothing.at_all"
    assert "look at any time" not in viewer.get("/deliveries?type=nothing.at_all").text


def test_the_list_has_a_period_only_if_one_was_picked(viewer, records):
    sub = records.subscription()
    pass_time(records.conn, -25 * 3600)
    (old,) = records.deliveries(sub.id)
    pass_time(records.conn, 0)
    (new,) = records.deliveries(sub.id)
    for query in ("", "from=", f"sub={sub.id}", "phase=waiting"):
        assert shown(viewer.get(f"/deliveries?{query}").text) == [new, old]
    assert shown(viewer.get("/deliveries?from=-1d").text) == [new]


def test_large_match_count_is_estimated_from_rollups(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = records.subscription("one").id, records.subscription("other").id
    records.deliveries(one, 8)
    records.deliveries(other, 4)
    assert "12 match." in viewer.get("/deliveries").text
    roll(records.conn)
    monkeypatch.setattr(counts, "MAX_ROWS_COUNTED", 5)
    assert "About 12 match." in viewer.get("/deliveries?from=-1d").text
    assert "About 8 match." in viewer.get(f"/deliveries?from=-1h&sub={one}").text
    assert "About 12 match." in viewer.get(f"/deliveries?from=-1h&sub={one}&sub={other}").text
    assert "4 match." in viewer.get(f"/deliveries?from=-1h&sub={other}").text
    for query in ("from=", "from=-1h&type=invoice.*", "from=-1h&state=encrypted"):
        assert "More than 5 match." in viewer.get(f"/deliveries?{query}").text


def test_list_at_its_scan_limit_offers_to_search_further_back(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    sub = records.subscription()
    old = records.deliveries(sub.id, 2, event_type="rare.thing")
    pass_time(records.conn, 1)
    records.deliveries(sub.id, 8)
    monkeypatch.setattr(deliveries, "DEFAULT_PAGE_SCAN_LIMIT", 6)
    counted = viewer.get("/deliveries?type=rare.*").text
    assert shown(counted) == sorted(old, reverse=True)
    assert "2 match." in counted
    assert "No deliveries match." in viewer.get("/deliveries?type=nothing").text
    slow_down_whole_counts(monkeypatch)
    first = viewer.get("/deliveries?type=rare.*").text
    assert first.count("None found yet.") == 2
    assert "Searched back to" in first
    assert shown(first) == []
    second = viewer.get(link(first, "Search further back")).text
    assert shown(second) == sorted(old, reverse=True)
    assert "Searched back to" not in second
    common = viewer.get("/deliveries?max_attempts=9").text
    assert len(shown(common)) == 6
    assert "At least 6 match." in common
    assert "Select all 6+ that match" not in common  # viewers select nothing


def test_dlq_groups_at_their_scan_limit_link_to_the_ungrouped_list(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    records.dead(records.subscription().id, 9)
    assert "No dead letters match." in viewer.get("/dlq?type=nothing").text
    monkeypatch.setattr(deliveries, "SCATTERED_ROWS_SCAN_LIMIT", 6)
    slow_down_whole_counts(monkeypatch)
    groups = viewer.get("/dlq?type=nothing").text
    assert "None found yet." in groups
    assert "Searched the latest 6." in groups
    first = viewer.get(link(groups, "List them one by one")).text
    assert "None found yet." in first
    assert "No dead letters match." in viewer.get(link(first, "Search further back")).text


def test_shareable_list_link_has_absolute_times(viewer: FlaskClient, records: Records) -> None:
    (sent,) = records.deliveries(records.subscription().id)
    page = viewer.get("/deliveries?from=-1h&type=invoice.*").text
    found = re.search(r'id="pinned">([^<]*)<', page)
    assert found is not None
    assert re.fullmatch(
        r"http://localhost/deliveries\?type=invoice\.\*&from=20..-..-..T[^&]*Z", unescape(found[1])
    )
    assert shown(viewer.get(unescape(found[1])).text) == [sent]


def test_replay_draft_covers_only_the_selected_deliveries(
    operator: FlaskClient, viewer: FlaskClient, records: Records, post: Callable[..., Any]
) -> None:
    sub = records.subscription()
    (done,) = records.deliveries(sub.id)
    records.send(done, 200)
    dead, _ = records.dead(sub.id, 2)
    assert 'name="pick"' not in viewer.get("/deliveries").text
    page = operator.get("/deliveries").text
    assert f'name="pick" value="{dead}"' in page
    assert "discard-selected" not in page
    assert "discard-selected" in operator.get("/deliveries?state=dlq").text
    found = re.search(r'name="filter" value="([^"]*)"', page)
    assert found is not None
    chosen = {"filter": unescape(found[1])}
    answer = post(operator, "/replays", **chosen, pick=[str(dead), str(done)])
    draft = operator.get(answer.location).text
    assert 'replay-eligible">2<' in draft
    assert "Replay 1 although it was delivered" in draft
    assert "2 selected deliveries.<" in draft
    every = operator.get(post(operator, "/replays", **chosen, all="1").location).text
    assert 'replay-eligible">3<' in every
    assert post(operator, "/replays", **chosen).status_code == 422


def test_list_timeout_gets_503_with_advice_to_narrow_the_range(
    viewer: FlaskClient, records: Records
) -> None:
    records.deliveries(records.subscription().id)
    with records.conn.transaction():
        records.conn.execute("LOCK webhook_deliveries IN ACCESS EXCLUSIVE MODE")
        answer = viewer.get("/deliveries", headers={**HX, "HX-Target": "div#results"})
    assert answer.status_code == 503
    assert answer.text == "Took longer than 2 s. Narrow the time range or pick a subscription."
