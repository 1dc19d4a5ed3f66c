"""The people who walk an installation's pages: an admin and customers, in three time zones."""

import os
import re
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

from support.dashboard import portal_link
from support.page_tab import PROBE, Tab

ZONES = ("UTC", "America/Los_Angeles", "Asia/Kolkata")
_PREFERENCES = re.compile(r"_(theme|times|shortcuts|zone|rows)$(?<!browser_zone)")
_IN_PORTAL = (False, False, True, False)
_DASHBOARD = (
    *("/overview", "/overview?from=-7d", "/overview?tenant={tenant}", "/overview/waiting"),
    *(
        "/deliveries",
        "/deliveries",
        "/deliveries?sub={sub}",
        "/deliveries?tenant={tenant}&from=-7d",
    ),
    *("/dlq", "/dlq?group=none", "/dlq?sub={sub}", "/incidents", "/replays", "/audit"),
    *("/subscriptions", "/subscriptions/{sub}", "/subscriptions/{sub}/edit", "/subscriptions/new"),
    *("/tenants", "/tenants/{tenant}", "/event-types", "/events/new", "/settings", "/holds"),
)
_PORTAL = (
    *("/subscriptions", "/subscriptions/{sub}", "/subscriptions/{sub}/edit", "/subscriptions/new"),
    *("/events", "/events", "/incidents", "/replays"),
)


@dataclass
class Visitor:
    """Somebody who is logged in. ``fresh`` is a second tab, for loading an address anew."""

    name: str
    tab: Tab
    fresh: Tab
    starts: list[str]
    now: datetime
    words: list[str]
    """Things to type, most of which the installation knows."""


class Visitors:
    """Each keeps a browser's context from walk to walk, since a new one has empty caches."""

    def __init__(self, browser, installation):
        self._browser, self._installation = browser, installation
        self._logged_in = {}

    def for_seed(self, seed):
        key = (seed % len(ZONES), _IN_PORTAL[seed % len(_IN_PORTAL)])
        if key not in self._logged_in:
            self._logged_in[key] = self._log_in(*key)
        visitor = self._logged_in[key]
        visitor.tab.page.context.clear_cookies(name=_PREFERENCES)
        return visitor

    def close(self):
        for visitor in self._logged_in.values():
            visitor.tab.page.context.close()

    def _log_in(self, number, in_portal):
        installation, zone = self._installation, ZONES[number]
        site, records = installation.site, installation.site.records
        tenant = installation.troubled[number % len(installation.troubled)]
        sub, name = installation.subscriptions_of(tenant)[0]
        context = self._browser.new_context(
            base_url=site.url,
            viewport={"width": 1280, "height": 800},
            reduced_motion="reduce",
            timezone_id=zone,
        )
        context.set_default_timeout(60_000)
        context.add_init_script(PROBE)
        tab = Tab(context)
        if in_portal:
            tab.page.goto(
                portal_link(
                    records,
                    tenant,
                    user=f"walker{number}",
                    user_email=f"walker{number}@example.com",
                )
            )
            tab.page.get_by_role("button", name="Continue").click()
            tab.page.wait_for_url("**/subscriptions")
            base = tab.page.url.removesuffix("/subscriptions").removeprefix(site.url)
            paths = [base + each for each in _PORTAL]
        else:
            cookie = records.user(f"walker {os.urandom(3).hex()}", "admin")
            context.add_cookies([{"name": "fencepost_session", "value": cookie, "url": site.url}])
            tab.page.goto("/settings")  # the first page tells the server the browser's zone
            paths = _DASHBOARD
        fresh = Tab(context)
        fresh.page.goto(paths[0])
        fresh.page.evaluate("name = 'fresh'")
        other = installation.troubled[(number + 1) % len(installation.troubled)]
        return Visitor(
            name=f"{'a customer' if in_portal else 'an admin'} in {zone}",
            tab=tab,
            fresh=fresh,
            starts=[each.format(sub=sub, tenant=tenant) for each in paths],
            now=records.value("SELECT fencepost_now()").astimezone(ZoneInfo(zone)),
            words=[tenant, other, name, "invoice.paid", "invoice", "503", "4711", "nothing such"],
        )
