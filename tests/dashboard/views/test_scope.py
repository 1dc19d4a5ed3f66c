"""The navigation keeps tenant, subscription and period, and lists only what is in use."""

import html
import re
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest

from support.dashboard import tiles
from support.factories import pass_time
from support.transitions import make_failing

PAGES = ("/overview", "/incidents", "/deliveries", "/dlq", "/subscriptions")
OTHER_PAGES = ("/tenants", "/event-types", "/workers", "/audit")


def navigation(page):
    """Return the query of each link, by its path."""
    nav = page.split('aria-label="Main"')[1].split("</nav>")[0]
    urls = (urlsplit(html.unescape(url)) for url in re.findall(r'<a href="([^"]+)"', nav))
    return {url.path: parse_qs(url.query) for url in urls}


@pytest.mark.parametrize("path", PAGES)
def test_scope_stays_on_the_way_to_the_other_pages_until_it_is_cleared(viewer, records, path):
    sub = records.subscription(tenant="acme").id
    scope = f"tenant=acme&sub={sub}&from=-7d&to=-1h"
    page = viewer.get(f"{path}?{scope}&type=invoice.paid").text
    links = navigation(page)
    assert links == dict.fromkeys(PAGES + OTHER_PAGES, parse_qs(scope))
    bar = page.split('class="filters"')[1].split("</form>")[0]
    assert re.findall(r"<span data-value>(acme|Last 7 days)", bar)[-1] == "Last 7 days"
    assert re.search(r'id="clear-scope"\s+href="([^"]+)"', bar)[1] == f"{path}?type=invoice.paid"
    assert not any(navigation(viewer.get(path).text).values())


@pytest.mark.parametrize("path", [*OTHER_PAGES, "/sources"])
def test_a_page_that_the_scope_does_not_filter_says_so_and_passes_it_on(viewer, records, path):
    sub = records.subscription(tenant="acme").id
    scope = f"tenant=acme&sub={sub}&from=-7d"
    page = viewer.get(f"{path}?{scope}").text
    assert navigation(page)["/deliveries"] == parse_qs(scope)
    assert 'data-testid="ignored-scope"' in page
    assert 'data-testid="ignored-scope"' not in viewer.get(path).text


def test_the_tenants_own_controls_keep_the_scope_which_hides_no_tenant(viewer, records):
    for tenant in ("acme", "globex"):
        records.subscription(tenant=tenant)
    page = viewer.get("/tenants?tenant=acme&from=-7d").text
    assert page.count('data-testid="tenant"') == 2
    assert 'href="/tenants?sort=waiting&amp;from=-7d&amp;tenant=acme"' in page
    assert '<input type="hidden" name="tenant" value="acme">' in page


def test_the_audit_log_shows_the_period_as_its_own_filter(viewer):
    page = viewer.get("/audit?tenant=acme&from=-7d").text
    assert "<span data-value>Last 7 days" in page
    assert '<a href="/audit?tenant=acme">Clear all</a>' in page
    assert 'data-testid="ignored-scope"' not in viewer.get("/audit?from=-7d").text


def test_several_subscriptions_are_no_scope(viewer, records):
    first, second = (records.subscription(name).id for name in "ab")
    page = viewer.get(f"/deliveries?sub={first}&sub={second}&from=-1h").text
    assert navigation(page)["/incidents"] == {"from": ["-1h"]}


def test_period_shows_an_open_incident_that_began_before_it(viewer, records):
    pass_time(records.conn, -7200)
    incident = str(make_failing(records, records.subscription().id))
    pass_time(records.conn, 0)
    assert incident in viewer.get("/incidents?from=-15m").text
    assert incident not in viewer.get("/incidents?from=-7d&to=-1d").text
    records.conn.execute(
        "UPDATE webhook_incidents SET recovered_at = last_failure_at, settled_at = last_failure_at"
    )
    assert incident not in viewer.get("/incidents?from=-15m").text
    assert incident in viewer.get("/incidents?from=-6h").text


def test_holds_and_replays_are_reached_without_an_entry_of_their_own(as_role):
    operator = as_role("operator")
    page = operator.get("/overview").text
    assert {"/holds", "/replays", "/sources"}.isdisjoint(navigation(page))
    assert 'href="/holds/new"' in page
    assert 'href="/holds/new"' not in as_role("viewer").get("/overview").text
    assert 'href="/holds"' in operator.get("/holds/new").text
    assert 'href="/replays"' in operator.get("/dlq").text


def test_scope_survives_the_tab_of_replays(viewer):
    for path, other in (("/dlq", "/replays"), ("/replays", "/dlq")):
        page = viewer.get(f"{path}?tenant=acme&from=-6h").text
        assert f'<a href="{other}?tenant=acme&amp;from=-6h">' in page


@pytest.mark.parametrize("period", [{}, {"from": ["-1d"]}, {"from": ["-7d"], "to": ["-1s"]}])
def test_a_figures_list_passes_on_the_period_that_was_picked_and_not_its_own(
    viewer, records, period
):
    records.send(records.deliveries(records.subscription().id)[0], 200)
    figure = tiles(viewer.get("/overview", query_string=period).text)["delivered"][1]
    page = viewer.get(figure).text
    assert navigation(page)["/dlq"] == period
    chips = page.partition('aria-label="Active filters"')[2]
    without_figure = html.unescape(re.search(r'href="([^"]+)"', chips)[1])
    assert parse_qs(urlsplit(without_figure).query) == period


def test_the_period_of_an_outages_link_stays_on_its_list(viewer, records):
    make_failing(records, records.subscription(tenant="acme").id)
    link = re.search(r'href="([^"]+)">deliveries since', viewer.get("/tenants/acme").text)[1]
    page = viewer.get(html.unescape(link), follow_redirects=True).text
    tab = re.search(r'href="([^"]+)"[^>]*>Backlog<', page)[1]
    for each in (page, viewer.get(html.unescape(tab)).text):
        assert navigation(each)["/dlq"] == {"tenant": ["acme"]}


def submit_filters(client, page, **changes):
    """Send a page's filter bar as a browser would, and return the page that it leads to."""
    bar = page.split('id="filters"')[1].split("</form>")[0]
    fields = re.findall(r'<input[^>]*name="(\w+)"[^>]*value="([^"]*)"([^>]*)>', bar)
    query = [
        (name, html.unescape(value))
        for name, value, rest in fields
        if name not in changes and (name not in {"from", "sub", "state"} or "checked" in rest)
    ]
    url = f"/deliveries?{urlencode([*query, *changes.items()])}"
    return client.get(url, follow_redirects=True).text


def test_a_figures_list_keeps_the_picked_period_until_another_is_picked(viewer, records):
    sub = records.subscription().id
    records.send(records.deliveries(sub)[0], 200)
    figure = tiles(viewer.get("/overview?from=-7d&to=-1s").text)["delivered"][1]
    page = submit_filters(viewer, viewer.get(figure).text, sub=sub)
    assert navigation(page)["/overview"] == {"sub": [str(sub)], "from": ["-7d"], "to": ["-1s"]}
    page = submit_filters(viewer, page, **{"from": "-6h"})
    assert navigation(page)["/overview"] == {"sub": [str(sub)], "from": ["-6h"]}


def test_an_events_way_back_and_refreshed_links_keep_the_scope(viewer, records):
    (delivery,) = records.deliveries(records.subscription().id)
    event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", delivery)
    address = f"/events/{event}?from=-6h"
    assert 'class="crumb" href="/deliveries?from=-6h"' in viewer.get(address).text
    headers = {"HX-Request": "true", "HX-Current-URL": f"http://localhost{address}"}
    refreshed = viewer.get(f"/_f/events/{event}/deliveries", headers=headers).text
    assert f"/deliveries/{delivery}?from=-6h" in refreshed


def test_sidebar_says_when_it_counts_only_some_dead_letters(viewer, records):
    def count(query):
        badge = viewer.get(f"/overview?{query}").text.split('id="nav-dlq"')[1]
        return re.search(r"</span>([^<]*)", badge)[1]

    records.dead(records.subscription(tenant="acme").id, 2)
    records.dead(records.subscription(tenant="globex").id, 1)
    queries = ("", "from=-1h", "tenant=acme", "from=-7d&to=-1d")
    assert [count(query) for query in queries] == ["3", "3", "2 of 3", "0 of 3"]


def test_text_narrows_the_chosen_filter_and_stays_as_typed(viewer, records):
    dead = {
        tenant: str(records.dead(records.subscription("main", tenant=tenant).id, 1)[0])
        for tenant in ("acme", "globex")
    }
    for query, tenants in {
        "q=acme": ["acme"],
        "q=acme&tenant=acme": ["acme"],
        "q=acme&tenant=globex": [],
        "q=acme/main&tenant=globex": [],
        "q=invoice.paid&type=order.*": [],
        "q=invoice.paid&type=invoice.*&tenant=globex": ["globex"],
    }.items():
        for path in ("/deliveries?", "/dlq?group=none&"):
            page = viewer.get(path + query).text
            assert [name for name, id_ in dead.items() if f"row-{id_}" in page] == tenants, query
            typed = re.search(r'id="q"[^>]*value="([^"]*)"', page)[1]
            assert typed == parse_qs(query)["q"][0]
