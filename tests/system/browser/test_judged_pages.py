"""The judge walks the dashboard and the portal, of an ordinary installation and of a busy one."""

import os
from contextlib import closing

import pytest

from support import page_judge as judge
from support.browser import choose
from support.dashboard import portal_link
from support.factories import stop_time
from support.ordinary import OLD_ORDER
from support.page_visitors import Visitors
from support.page_walks import walk
from support.transitions import make_failing, roll
from support.waiting import LIMIT

pytestmark = pytest.mark.slow

SCOPED = ("/overview", "/deliveries", "/dlq", "/incidents", "/overview/waiting")
# In groups, because a small machine cannot refresh all of them at once within htmx's timeout.
LIVE_PAGES = {
    "lists": ("/overview?from=-7d", *SCOPED[1:], "/subscriptions"),
    "scoped": (
        *(f"{path}?sub={{sub}}&from=-1d" for path in SCOPED[:4]),
        "/subscriptions/{sub}?from=-1d",
        "/tenants/{tenant}?from=-1d",
        "/overview?tenant={tenant}&from=-1d&vs=day",
    ),
    "others": ("/replays", "/tenants", "/holds", "/audit", "/event-types", "/workers"),
    "portal": ("/subscriptions", "/events", "/incidents", "/replays", "/subscriptions/{sub}"),
}
FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))
WALKS = int(os.environ.get("TEST_WALKS", "4"))
DEAD = "dead_at IS NOT NULL AND discarded_at IS NULL"


@pytest.fixture(params=["ordinary", "busy"])
def installation(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def page(new_page, installation):
    return new_page(at=installation.site)


@pytest.fixture
def as_customer(new_page):
    """Return a page of a tenant's portal, and the path at which that portal begins."""

    def log_in(site, tenant):
        page = new_page(None, at=site)
        page.goto(portal_link(site.records, tenant))
        page.get_by_role("button", name="Continue").click()
        page.wait_for_url("**/subscriptions")
        base = page.url.removesuffix("/subscriptions")
        # Streams of pages just left may still fill the tenant's share.
        for refusal in (f"status 429: {base}/live", "a status of 429"):
            page.allow(refusal)
        return page, base

    return log_in


def count(installation, condition="true"):
    return installation.site.records.value(
        f"SELECT count(*) FROM webhook_deliveries WHERE {condition}"
    )


def test_a_count_equals_its_rows_and_one_word_means_one_thing(installation, page, as_customer):
    paths = [*SCOPED, "/overview?from=-7d", "/dlq?group=type", "/dlq?from=-1h", "/subscriptions"]
    paths.append("/overview?from=-1d&vs=previous")
    paths.append("/tenants?from=-7d&sort=success_rate")
    found = []
    for tenant in installation.troubled:
        paths += [f"/tenants/{tenant}", f"/overview?tenant={tenant}&from=-7d"]
        customer, portal = as_customer(installation.site, tenant)
        found += judge.judge_counts(customer, f"{portal}/subscriptions")
        for sub, _ in installation.subscriptions_of(tenant):
            paths += [f"/subscriptions/{sub}", *(f"{path}?sub={sub}" for path in SCOPED[:3])]
            found += judge.judge_counts(customer, f"{portal}/subscriptions/{sub}")
    for path in paths:
        found += judge.judge_counts(page, path)
    assert not found, "\n".join(found)


def test_the_replay_dialog_accounts_for_all_that_a_receiver_lacks(ordinary, new_page, as_customer):
    week, operator, found = ordinary.week, new_page(at=ordinary.site), []
    for endpoint in (week.rejecting, week.down, week.paused):
        customer, portal = as_customer(ordinary.site, endpoint.tenant)
        for page, base in ((operator, ""), (customer, portal)):
            path = f"{base}/subscriptions/{endpoint.id}"
            found += judge.judge_replay_dialog(page, path, week.lacks(endpoint))
    assert not found, "\n".join(found)


def test_nothing_is_hidden_by_a_choice_that_the_person_did_not_make(installation, page):
    tenant = installation.troubled[0]
    in_all = count(installation, DEAD)
    of_tenant = count(installation, f"{DEAD} AND tenant = '{tenant}'")
    found = []
    for start in ("/overview", "/deliveries"):
        page.goto(start)
        choose(page, "Tenant", tenant)
        page.wait_for_url(f"**tenant={tenant}*")
        found += judge.judge_dead_letters(page, of_tenant, f"choosing a tenant on {start}")
    page.goto("/overview?from=-7d")
    page.locator("#durations .hits a").last.click()
    page.wait_for_url("**/deliveries?*")
    found += judge.judge_dead_letters(page, in_all, "clicking a chart's point")
    for detail in ("subscriptions", "deliveries"):
        page.goto(f"/deliveries?tenant={tenant}")
        page.goto(page.locator(f"#rows a[href^='/{detail}/']").first.get_attribute("href"))
        found += judge.judge_dead_letters(page, of_tenant, f"visiting one of the {detail}")
    for view in ("", "&group=type", "&group=none"):
        found += judge.judge_left_out(page, f"/dlq?from=-1h{view}", in_all)
    if (listed := judge.open_list(page, "/deliveries").count) != count(installation):
        found.append(f"Deliveries lists {listed} of {count(installation)}")
    assert not found, "\n".join(found)


def test_a_quiet_installation_hides_no_old_order_and_no_slow_delivery(ordinary, new_page):
    page = new_page(at=ordinary.site)
    found = list(judge.judge_slowest(page, "/overview?from=-7d"))
    page.goto("/deliveries")
    with page.expect_response(lambda answer: f"q={OLD_ORDER}" in answer.url):
        page.locator("#q").fill(OLD_ORDER)
    page.wait_for_url(f"**q={OLD_ORDER}*")
    if not page.locator("#rows tr").count():
        found.append("An order of 27 hours ago is not found")
    assert not found, "\n".join(found)


@pytest.mark.check(8)
def test_after_each_step_of_a_walk_a_page_says_what_its_address_says(installation, browser):
    """``make walks`` takes many more."""
    seeds = range(FIRST_SEED, FIRST_SEED + WALKS)
    with closing(Visitors(browser, installation)) as visitors:
        found = [fault for seed in seeds if (fault := walk(visitors.for_seed(seed), seed))]
    if found:
        pytest.fail("\n\n".join([f"{len(found)} of {WALKS} walks failed.", *found]), pytrace=False)


@pytest.mark.parametrize("group", LIVE_PAGES)
def test_a_page_that_says_live_follows_its_facts(installation, new_page, as_customer, group):
    """It is the last test, since it changes the installation."""
    site, records, is_portal = installation.site, installation.site.records, group == "portal"
    # Events made by hand have random ids, so those of other groups would disorder a portal's log.
    tenant = installation.troubled[-1 if is_portal else 0]
    sub = records.subscription(f"watched {group}", tenant=tenant).id
    records.send(records.deliveries(sub)[0], 200)
    roll(records.conn)
    pages = []
    for path in LIVE_PAGES[group]:
        page, base = as_customer(site, tenant) if is_portal else (new_page(at=site), "")
        page.goto(base + path.format(sub=sub, tenant=tenant))
        pages.append(page)
    operator = new_page(at=site)

    stop_time(records.conn, records.value("SELECT fencepost_now() + interval '1 s'"))
    records.dead(sub, 2)
    make_failing(records, sub)
    records.value("SELECT webhook_publish(%s, '{}', tenant => %s)", f"new.{group}", f"new-{group}")
    roll(records.conn)

    found = []
    for page in filter(judge.says_live, pages):
        fresh = page.context.new_page() if is_portal else operator
        found += judge.judge_liveness(page, fresh, 3 if found else LIMIT)
    assert not found, "\n".join(found)
