"""The pages and metrics of sources."""

import re

import pytest

from support.relay import Application, Relaying


@pytest.fixture
def shop(fresh_database):
    with fresh_database("template0") as url, Application(url) as application:
        yield application


@pytest.fixture
def ours(db_url, keyring, endpoint_keyring, shop):
    with Relaying(db_url, keyring, endpoint_keyring) as relaying:
        relaying.add(shop.url)
        yield relaying


def relay_all(ours):
    relay = ours.relay()
    ours.drain(relay)
    ours.report(relay)
    return relay


def test_sources_page_has_an_empty_state_and_an_unknown_source_gets_404(viewer):
    assert 'data-testid="empty"' in viewer.get("/sources").text
    assert viewer.get("/sources/billing").status_code == 404


@pytest.mark.usefixtures("ours")
def test_navigation_has_sources_once_there_is_one(viewer):
    assert 'href="/sources"' in viewer.get("/audit").text


def test_a_failing_source_is_explained_on_its_pages_and_in_the_metrics(viewer, shop, ours):
    shop.conn.execute("DROP TABLE fencepost_outbox")
    relay_all(ours)
    for url in ("/sources", "/_f/sources", "/sources/billing", "/_f/sources/billing"):
        assert "it has no table public.fencepost_outbox" in viewer.get(url).text
    assert 'fencepost_source_up{source="billing"} 0.0' in viewer.get("/metrics").text


def test_refused_rows_are_shown_as_text_without_their_content(viewer, shop, ours):
    shop.insert('{"card": 4111', tenant="<script>")
    relay_all(ours)
    page = viewer.get("/sources/billing").text
    assert "this is not JSON" in page
    assert "&lt;script&gt;" in page
    assert '"card"' not in page
    assert "Retry" not in page
    assert 'fencepost_source_refused_rows{source="billing"} 1.0' in viewer.get("/metrics").text


def test_an_operator_retries_one_row_and_discards_only_those_seen(operator, post, shop, ours):
    id_ = shop.insert("{")
    relay = relay_all(ours)
    post(operator, "/sources/billing/retry", row=str(id_))
    assert ours.refused()[0].is_retrying
    assert post(operator, "/sources/billing/discard").status_code == 422
    form = operator.get("/sources/billing/discard").text
    unseen = shop.insert("{")
    relay()
    post(operator, "/sources/billing/discard", until=re.search('"until" value="([^"]+)"', form)[1])
    assert [row.id for row in ours.refused()] == [unseen]


def test_only_an_administrator_pauses_a_source(operator, admin, post, ours):
    assert post(operator, "/sources/billing/pause").status_code == 403
    post(admin, "/sources/billing/pause")
    assert ours.source().state == "paused"


def test_an_events_page_names_its_source(viewer, shop, ours):
    id_ = shop.insert()
    relay_all(ours)
    assert 'data-testid="event-source"' in viewer.get(f"/events/{id_}").text


def test_search_for_a_refused_rows_id_shows_the_refusal_to_operators_only(
    app, records, viewer, shop, ours
):
    id_ = shop.insert("{", tenant="acme")
    relay_all(ours)
    for url in (f"/search?q={id_}", f"/events/{id_}"):
        assert (
            "Its row in source billing was refused" in viewer.get(url, follow_redirects=True).text
        )
    bound = {"Authorization": f"Bearer {records.token('viewer', tenant='acme')}"}
    answer = app.test_client().get(f"/api/v1/events/{id_}", headers=bound)
    assert (answer.status_code, "billing" in answer.text) == (404, False)
