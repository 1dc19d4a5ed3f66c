"""What a tenant can request: the portal's ``PAGES``, and API ``URLS`` with a bound token."""

import re

import requests

URLS = (
    "deliveries", "deliveries?state=dlq", "deliveries?code=5xx", "deliveries?type=none",
    "deliveries?q=order:4711", "search?q=4711", "search?q=hooks", "subscriptions",
    "tenants/{tenant}", "events", "events?q=4711", "events?from=-7d&to=-6d",
)  # fmt: skip
PAGES = (
    "subscriptions", "subscriptions/new", "subscriptions/{sub}", "subscriptions/{sub}/edit",
    "subscriptions/{sub}/confirm/pause", "replays/new?sub={sub}&choose=unsent", "{test}",
    "events?from=-30d&show=failed", "events?from=-30d&show=pending",
    "events?from=-30d&type=none", "events?sub={sub}",
    "deliveries/{delivery}", "deliveries/{delivery}/payload", "deliveries/{delivery}/attempts/1",
    "deliveries/{delivery}/confirm/replay", "replays", "replays/new", "replays/{replay}", "docs",
    "events", "events?show=failed", "events?show=retrying", "events?q=4711", "events/{event}",
    "_f/deliveries/{delivery}/answer", "tokens",
)  # fmt: skip
CSRF, ID = r'name="csrf_token" value="(.+?)"', "([-0-9a-f]{36})"


class Portal(requests.Session):
    """A browser that has followed a portal link."""

    def __init__(self, link: str) -> None:
        super().__init__()
        self.base, _, secret = link.partition("/login/")
        self.home = link
        self.home = self.submit(f"login/{secret}").url

    @property
    def cookie(self) -> str:
        """The session's ``Cookie`` header."""
        return "; ".join(f"{each.name}={each.value}" for each in self.cookies)

    def submit(self, path: str, **form: str) -> requests.Response:
        """Post a form and follow its redirect."""
        form["csrf_token"] = re.findall(CSRF, self.get(self.home).text)[0]
        response = self.post(f"{self.base}/{path}", form)
        response.raise_for_status()
        return response

    def draft_replay(self, since: str) -> str:
        """Draft a replay and return its id."""
        return str(re.findall(ID, self.submit("replays/new", since=since).url)[0])
