"""Runs the dashboard as a real server, and has clients for its API, portal and pages."""

import html
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from flask import Flask
from flask.testing import FlaskClient
from werkzeug.test import TestResponse

from fencepost.store.access.identities import make_portal_link
from support import leftovers
from support.records import Records
from support.waiting import eventually


@dataclass
class Site:
    """A dashboard that is running, and the database behind it."""

    url: str
    records: Records
    environ: dict[str, str]
    process: subprocess.Popen[bytes]
    log: Path
    owner: object = field(default_factory=leftovers.current_owner)

    def start_again(self) -> None:
        """Replace the stopped process. The fixture that made the site will stop the new one."""
        with leftovers.owned_by(self.owner):
            self.process = start(self.environ, self.log, self.url)


def start(
    environ: dict[str, str],
    log: Path,
    url: str,
    program: tuple[str, ...] = ("-m", "fencepost.dashboard"),
) -> subprocess.Popen[bytes]:
    with log.open("ab") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", *program], env=environ, stdout=output, stderr=output
        )
    try:
        eventually(lambda: process.poll() is not None or answers(url))
        assert process.poll() is None, log.read_text()
    except BaseException:
        process.kill()
        process.wait(30)
        raise
    return process


def stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGTERM)
    process.wait(30)


def answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/readyz", timeout=2) as response:  # noqa: S310  # ours
            return bool(response.status == 200)
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


# An API client

Role = Literal["viewer", "operator", "admin"]
BASE = "/api/v1"


@dataclass(frozen=True, slots=True)
class Api:
    """An API client with a token for each role. Any 5xx other than 503 fails the test."""

    client: FlaskClient
    tokens: Mapping[Role, str]

    def call(
        self,
        method: str,
        path: str,
        *,
        role: Role | None = "admin",
        status: int | None = None,
        headers: Mapping[str, str] | None = None,
        **options: Any,
    ) -> TestResponse:
        """Send a request, and assert the response's ``status`` if one is given."""
        given = dict(headers or {})
        if role is not None:
            given.setdefault("Authorization", f"Bearer {self.tokens[role]}")
        response = self.client.open(BASE + path, method=method, headers=given, **options)
        assert response.status_code < 500 or response.status_code == 503, response.text
        if status is not None:
            assert response.status_code == status, response.text
        if response.status_code >= 400:
            assert response.content_type == "application/problem+json"
        return response

    def get(self, path: str, **options: Any) -> Any:
        """Send a GET and return the JSON response."""
        return self.call("GET", path, **{"status": 200, **options}).json

    def post(self, path: str, **options: Any) -> Any:
        """Send a POST and return the JSON response."""
        return self.call("POST", path, **{"status": 200, **options}).json

    def patch(self, path: str, **options: Any) -> Any:
        """Send a PATCH and return the JSON response."""
        return self.call("PATCH", path, **{"status": 200, **options}).json

    def publish(self, event_type: str, body: bytes, **options: Any) -> Any:
        """Publish one event and return the JSON response."""
        options = {"status": 202, "content_type": "application/json", **options}
        return self.post(f"/events/{event_type}", data=body, **options)

    def subscribe(self, **fields: Any) -> Any:
        """Add a subscription whose URL has no receiver, and return the JSON response."""
        fields = {"name": "orders", "url": "http://127.0.0.1:9009/hook", **fields}
        return self.post("/subscriptions", json=fields, status=201)


# The portal.

_INTERNAL = re.compile(
    r"\b(workers?|lease[ds]?|fenc(ing|ed)|DLQ|dead.letter\w*|subscriptions?|tenants?|audit"
    r"|operators?|fan.out|guest|(?-i:FENCEPOST_\w+|Fencepost(?!-)))\b",
    re.IGNORECASE,
)


def form_token(page: str) -> str:
    return str(re.findall(r'name="csrf_token" value="([^"]+)"', page)[0])


def portal_link(records: Records, tenant: str = "acme", **terms: Any) -> str:
    with records.conn.transaction():
        return make_portal_link(records.conn, tenant, base_url="", actor="test", **terms).url


def portal_client(app: Flask, records: Records, tenant: str = "acme", **terms: Any) -> FlaskClient:
    """A customer who is logged in below ``/portal``. Its requests carry the CSRF token."""
    client, link = app.test_client(), portal_link(records, tenant, **terms)
    form = {"csrf_token": form_token(client.get(link).text)}
    assert client.post(link, data=form).status_code == 303
    (token,) = re.findall(r'"X-CSRF-Token":"([^"]+)"', client.get("/portal/login/gone").text)
    client.environ_base["HTTP_X_CSRF_TOKEN"] = token
    return client


def assert_nothing_internal(page: str, *hidden: str) -> None:
    """Assert that no operators' term appears outside code blocks, and no ``hidden`` text."""
    prose = re.sub(r"<pre\b.*?</pre>", " ", page, flags=re.DOTALL)
    labels = re.findall(r'\b(?:title|aria-label|placeholder|alt|data-label)="([^"]*)"', prose)
    text = " ".join([*re.sub(r"<[^>]*>", " ", prose).split(), *labels])
    found = [text[max(0, each.start() - 40) : each.end() + 40] for each in _INTERNAL.finditer(text)]
    found += [each for each in hidden if each in page]
    assert not found, found


# Reading figures from pages

_TILE = re.compile(
    r'data-testid="tile-([a-z-]+)">(?:(?!"tile-).)*?<a (?:class="value" )?href="([^"]*)">(.*?)</a>',
    re.DOTALL,
)


def tiles(page: str) -> dict[str, tuple[str, str]]:
    """Return each tile's value and link, by name."""
    return {
        name: (re.sub(r"<[^>]*>", "", value).split()[0], html.unescape(url))
        for name, url, value in _TILE.findall(page)
    }


def rows_of(page: str, id_: str) -> list[list[str]]:
    """The cells of a chart's table."""
    table = page.split(f'id="{id_}"', 1)[1].split("</table>", 1)[0]
    rows = re.findall(r"<tr>(.*?)</tr>", re.sub(r"</?a\b[^>]*>", "", table), re.DOTALL)[1:]
    return [re.findall(r"<t[dh][^>]*>([^<]*)</t[dh]>", row) for row in rows]


def matches(client: FlaskClient, url: str) -> str:
    """Return the number of matches that a list page shows, or of lines in the portal's log."""
    if url.startswith("/portal/"):
        page = client.get(url, follow_redirects=True)
        assert page.status_code == 200, url
        return str(page.text.count('data-testid="line"'))
    found = re.search(r"([\d,]+)(?: match| deliver(?:y|ies)\.\s*</span>)", client.get(url).text)
    assert found is not None, url
    return found[1]
