"""Time every page, live region and API list through gunicorn, on a year of history.

``python benchmarks/pages.py`` generates its own history. With ``--here`` it uses the one that
``history.py`` wrote to the configured database, and sets that database's clock back to match. With
``--tenants`` each customer of the history is a tenant, so the portal is timed too.
"""

import argparse
import html
import http.client
import json
import math
import os
import random
import re
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, ClassVar, Final, LiteralString
from urllib.parse import urlencode, urlsplit
from uuid import UUID

import psycopg
from flask import Flask
from history_model import Plan as HistoryPlan
from portal import PAGES, URLS, Portal
from psycopg import Connection, sql
from psycopg.abc import Params
from sqlalchemy import event
from werkzeug.exceptions import HTTPException
from werkzeug.routing import Rule

from fencepost.bench.database import BenchmarkDatabase, benchmark_environ, temporary_database
from fencepost.bench.plan import BenchmarkPlan
from fencepost.dashboard import create_app
from fencepost.dashboard.auth import is_portal_only_view
from fencepost.dashboard.db.models import db
from fencepost.dashboard.ui.periods import COMPARISON_PERIOD_LABELS
from fencepost.dashboard.ui.window import SINCE_LAST_SUCCESS_CHOICE
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import CursorCodec, KeysetPosition
from fencepost.local.postgres import EmbeddedServer
from fencepost.settings import Settings
from fencepost.store.access import identities, logins
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.configuration.subscriptions import add_subscription
from fencepost.store.installation.migration import migrate
from fencepost.subscriptions.spec import parse_subscription_spec
from history import (
    BenchmarkError,
    connect_without_timeout,
    continue_clock,
    fetch_row,
    log,
    make_history,
)

_KEYS: Final = ("FENCEPOST_KEYS", "FENCEPOST_ENDPOINT_KEYS", "FENCEPOST_SECRET_KEY")
_SAMPLE_LIMIT: Final = {"each": 8}

_DELIVERIES: Final[Mapping[str, LiteralString]] = {
    "delivered": """
        SELECT id FROM webhook_deliveries WHERE current_state = 'DELIVERED'
         ORDER BY id DESC LIMIT %(each)s""",
    "old": "SELECT id FROM webhook_deliveries ORDER BY id LIMIT %(each)s",
    "dead": """
        SELECT id FROM webhook_deliveries WHERE dead_at IS NOT NULL
         ORDER BY dead_at DESC LIMIT %(each)s""",
    "waiting": """
        SELECT id FROM webhook_deliveries
         WHERE worker_id IS NULL AND next_attempt_at IS NOT NULL LIMIT %(each)s""",
    "held": "SELECT id FROM webhook_deliveries WHERE worker_id IS NOT NULL LIMIT %(each)s",
    "very long": """
        SELECT d.id FROM webhook_deliveries d
          JOIN (SELECT id FROM webhook_subscriptions ORDER BY max_attempts DESC LIMIT 1) s
            ON s.id = d.subscription_id
         WHERE d.dead_at IS NOT NULL ORDER BY d.seq DESC LIMIT %(each)s""",
}
_SUBSCRIPTIONS: Final[Mapping[str, LiteralString]] = {
    "largest": "SELECT id FROM webhook_subscriptions WHERE name = 'acme-0'",
    "failing": "SELECT id FROM webhook_subscriptions WHERE name = 'umbrella-3'",
    "paused": "SELECT id FROM webhook_subscriptions WHERE state = 'paused' LIMIT 1",
    "down": "SELECT subscription_id FROM webhook_open_incidents LIMIT 1",
    "small": "SELECT id FROM webhook_subscriptions ORDER BY id DESC OFFSET 10 LIMIT %(each)s",
}
_TENANTS: Final[Mapping[str, LiteralString]] = {
    "largest": "SELECT id FROM webhook_tenants WHERE id = 'acme-0'",
    "failing": "SELECT id FROM webhook_tenants WHERE id = 'umbrella-3'",
    "small": "SELECT id FROM webhook_tenants WHERE id = 'tyrell-87'",
}
_DEAD_OF_TENANT: Final = """
SELECT id, event_id, subscription_id FROM webhook_deliveries
 WHERE tenant = %s AND dead_at IS NOT NULL AND discarded_at IS NULL ORDER BY dead_at DESC LIMIT 1"""
_KEY: Final = "SELECT key FROM webhook_idempotency_keys LIMIT 1"
_SIGNERS: Final = "SELECT id FROM webhook_subscriptions WHERE signature_scheme = 'ed25519' LIMIT 1"
_REPLAYS: Final = "SELECT id FROM webhook_replays ORDER BY requeued DESC LIMIT %(each)s"
_DISCARDS: Final = "SELECT id FROM webhook_discards LIMIT %(each)s"
_INCIDENTS: Final = "SELECT id FROM webhook_open_incidents ORDER BY id LIMIT %(each)s"
_USERS: Final = "SELECT id FROM webhook_users LIMIT %(each)s"
_EVENTS: Final = "SELECT event_id FROM webhook_deliveries ORDER BY id DESC LIMIT %(each)s"
_DEEP: Final = """
SELECT id FROM webhook_deliveries
 WHERE id >= (SELECT fencepost_uuid7_floor(created_at + (fencepost_now() - created_at) * 0.2)
                FROM webhook_deliveries ORDER BY id LIMIT 1)
 ORDER BY id LIMIT 1"""
_DEEP_DEAD: Final = """
SELECT id, dead_at FROM webhook_deliveries
 WHERE dead_at >= (SELECT dead_at + (fencepost_now() - dead_at) * 0.2 FROM webhook_deliveries
                    WHERE dead_at IS NOT NULL ORDER BY dead_at LIMIT 1)
 ORDER BY dead_at LIMIT 1"""

Query = Mapping[str, str]

_NOT_MEASURED: Final = {
    "assets.static_file": "a file", "assets.favicon": "a file", "assets.robots": "a file",
    "live.stream": "never ends", "session.login_link_page": "reads nothing",
    "session.start_sso": "waits for the provider", "session.finish_sso": "waits for the provider",
    "deliveries.download_payload": "see tenants.py", "subscriptions.test_result": "see tenants.py",
}  # fmt: skip
_LISTS: Final = frozenset({"deliveries.index", "dlq.index", "api.list_deliveries"})
_WINDOWED: Final = frozenset({
    "overview.index", "subscriptions.index", "subscriptions.show", "api.read_stats",
    "api.read_steps",
})  # fmt: skip
_WINDOWS: Final = ("-15m", "-24h", "-7d", "-30d", "-365d")
_COMPARED: Final = frozenset({"overview.index", "subscriptions.show"})
_AUDIT_QUERIES: Final = {
    "actor": {"actor": "user dana"},
    "action": {"action": "delivery.replay"},
    "nobody": {"actor": "user nobody"},
    "an hour in the past": {"from": "-4000h", "to": "-3999h"},
}
_QUERIES: Final[Mapping[str, Mapping[str, Query]]] = {
    "dlq.index": {"by cause": {"group": "signature"}, "one by one": {"group": "none"}},
    "deliveries.show": {f"tab {tab}": {"tab": tab} for tab in ("payload", "audit")},
    "deliveries.index": {"not sent": {"unsent": "1", "from": ""}},
    "audit.index": _AUDIT_QUERIES,
    "api.list_audit": _AUDIT_QUERIES,
    "subscriptions.index": {
        f"sort {by}": {"sort": by}
        for by in ("name", "failing", "waiting", "retry_rate", "dlq", "p95")
    },
    "tenants.index": {"sort waiting": {"sort": "waiting"}},
    "events.index": {"type": {"type": "invoice.*"}, "no such type": {"type": "nothing.like.this"}},
    "overview.longest_waiting": {"live": {"live": "1"}},
}
_ACTIONS: Final = {"deliveries": "replay", "tenants": "pause"}  # to confirm, by section
_REGION: Final = re.compile(r'hx-get="(/_f/[^"]+)"')
_PERCENTILE: Final = re.compile(
    r'data-label="(p99|max)"><a href="([^"]+counted=(total|in_flight))"'
)
_RETRIES: Final = re.compile(r'<a href="([^"]+counted=retried[^"]*)">\s*(All|<b>)')
_NEXT: Final = re.compile(r'rel="next" href="([^"]+)"')

Headers = Mapping[str, Mapping[str, str]]  # by path prefix

_MAX_REQUESTS: Final = 20
_MIN_REQUESTS: Final = 4
_SECONDS_PER_ADDRESS: Final = 3.0  # exceeded only to reach _MIN_REQUESTS
_TIMEOUT: Final = 30.0


_TARGET_MS: Final = 150
_KINDS: Final = {"/api": "API", "/portal": "Portal", "": "Pages and regions"}
_PLANS_SHOWN: Final = 3
_DOWNLOADS: Final = (".csv", ".json")  # downloads have no target: their time depends on their size


@dataclass(frozen=True, slots=True, kw_only=True)
class Samples:
    """Ids and filter values from the history to build URLs with."""

    deliveries: Mapping[str, Sequence[UUID]]
    subscriptions: Mapping[str, Sequence[UUID]]
    signers: Mapping[str, Sequence[UUID]]  # subscriptions with a public key
    tenants: Mapping[str, Sequence[str]]  # only with --tenants
    replays: Sequence[UUID]
    discards: Sequence[UUID]
    incidents: Sequence[UUID]
    users: Sequence[UUID]
    events: Sequence[UUID]
    deep: UUID  # 80 to 90% of the way down the list
    deep_dead: tuple[UUID, datetime]  # the same for the DLQ
    key: str  # an idempotency key
    worker: str
    old_worker: str


def read_samples(conn: Connection[Any]) -> Samples:
    """Pick samples of every kind that could make a page slow."""
    deep_dead = fetch_row(conn, _DEEP_DEAD)
    running = "SELECT worker_id FROM webhook_workers WHERE state = 'running' LIMIT 1"
    claimer = "SELECT worker_id FROM webhook_delivery_attempts WHERE delivery_id = %s AND seq = 3"
    oldest = _ids(conn, _DELIVERIES["old"])[0]
    return Samples(
        deliveries=_ids_by_kind(conn, _DELIVERIES),
        subscriptions=_ids_by_kind(conn, _SUBSCRIPTIONS),
        signers=_ids_by_kind(conn, {"": _SIGNERS}),
        tenants=_ids_by_kind(conn, _TENANTS),
        replays=_ids(conn, _REPLAYS),
        discards=_ids(conn, _DISCARDS),
        incidents=_ids(conn, _INCIDENTS),
        users=_ids(conn, _USERS),
        events=_ids(conn, _EVENTS),
        deep=fetch_row(conn, _DEEP)[0],
        deep_dead=(deep_dead[0], deep_dead[1]),
        key=fetch_row(conn, _KEY)[0],
        worker=fetch_row(conn, running)[0],
        old_worker=fetch_row(conn, claimer, oldest)[0],
    )


def _ids_by_kind(
    conn: Connection[Any], queries: Mapping[str, LiteralString]
) -> Mapping[str, Sequence[Any]]:
    return {name: ids for name, query in queries.items() if (ids := _ids(conn, query))}


def _ids(conn: Connection[Any], query: LiteralString) -> list[Any]:
    """Return a query's first column, without repeats."""
    return list(dict.fromkeys(row[0] for row in conn.execute(query, _SAMPLE_LIMIT)))


@dataclass(frozen=True, slots=True)
class Address:
    """A route, a label for the case being timed, and equivalent URLs to fetch in turn."""

    rule: str
    what: str
    urls: Sequence[str]
    body: Mapping[str, object] | None = None  # JSON to POST
    headers: Headers | None = None  # a tenant's, instead of the operator's


def addresses(app: Flask, samples: Samples, secret: bytes) -> Iterator[Address]:
    """Yield the cases for every GET route of the app, so new routes are timed automatically."""
    for rule in sorted(app.url_map.iter_rules(), key=str):
        if "GET" not in (rule.methods or ()) or rule.endpoint in _NOT_MEASURED:
            continue
        if is_portal_only_view(app.view_functions[rule.endpoint]):  # see portal.py
            continue
        for name, paths in _paths(rule, samples).items():
            for label, query in _queries(rule.endpoint, samples, secret):
                tail = f"?{urlencode(query)}" if query else ""
                what = ", ".join(part for part in (name, label) if part)
                yield Address(rule.rule, what, [path + tail for path in paths])


def reads_by_post(samples: Samples) -> Iterator[Address]:
    """Yield the API calls that read history through a POST."""
    sub, delivery = samples.subscriptions["largest"][0], samples.deliveries["delivered"][0]
    for rule, body in (
        ("/api/v1/listen/poll", {"subscription": str(sub)}),
        ("/api/v1/subscriptions/try", {"transform": '{"kind": event.type}'}),
        ("/api/v1/deliveries/<delivery_id>/payload/reveal", {}),
        ("/api/v1/deliveries/<delivery_id>/body/reveal", {}),
    ):
        yield Address(rule, "POST", [rule.replace("<delivery_id>", str(delivery))], body)


def regions_of(app: Flask, page: str, body: str, what: str) -> Iterator[Address]:
    """Yield the live regions, the next page and the tails that a page's HTML refers to."""
    rules = app.url_map.bind("localhost")
    for url in {html.unescape(each) for each in _REGION.findall(body)}:
        parts = urlsplit(url)
        try:
            rule, _ = rules.match(parts.path, "GET", return_rule=True)
        except HTTPException as error:
            raise BenchmarkError(f"{page} refers to {url}, which has no route") from error
        yield Address(rule.rule, f"of {page}{', ' + what if what else ''}", [url])
    if page == "/overview" and "against" not in what:
        for name, url, segment in _PERCENTILE.findall(body):
            yield Address("/deliveries", f"{name} of {segment}, {what}", [html.unescape(url)])
        for url, _ in _RETRIES.findall(body):
            kind = "a cause" if "failed_with" in url else "one" if "sub=" in url else "all"
            yield Address("/deliveries", f"retries of {kind}, {what}", [html.unescape(url)])
    for url in _NEXT.findall(body)[:1]:
        yield Address(page, ", ".join(filter(None, (what, "next page"))), [html.unescape(url)])


def _paths(rule: Rule, samples: Samples) -> Mapping[str, Sequence[str]]:
    """Fill in a rule's path arguments, once for each kind of sample."""
    if "/sources/<" in rule.rule:
        return {}  # this history has no source
    kinds: Mapping[str, Mapping[str, Sequence[object]]] = {
        "delivery_id": samples.deliveries,
        "subscription_id": samples.signers if "public-keys" in rule.rule else samples.subscriptions,
        "event_id": {"": samples.events},
        "replay_id": {"": samples.replays},
        "discard_id": {"": samples.discards},
        "incident_id": {"": samples.incidents},
        "user_id": {"": samples.users},
        "tenant": samples.tenants,
        "event_type": {},  # this history has no catalogue
        "mail_id": {},  # no mail
        "hold_id": {},  # and no hold
        "number": {"": ["1"]},
        "name": {"tenants": ["tenant"], "subscriptions": ["sub"]}
        if rule.endpoint == "choices.list_choices"
        else {"": [_ACTIONS.get(rule.rule.split("/")[1], "test")]},
    }
    unknown = rule.arguments - set(kinds)
    if unknown:
        raise BenchmarkError(f"{rule.rule}: no sample for {', '.join(unknown)}")
    paths: dict[str, list[str]] = {"": [rule.rule]}
    for argument in sorted(rule.arguments):
        place = re.compile(rf"<(?:[^<>]*:)?{argument}>")
        paths = {
            " ".join(filter(None, (name, kind))): [
                place.sub(str(value), template) for template in templates for value in values
            ]
            for name, templates in paths.items()
            for kind, values in kinds[argument].items()
        }
    return paths


def _queries(endpoint: str, samples: Samples, secret: bytes) -> Iterator[tuple[str, Query]]:
    """Yield the labelled query strings to try on a route."""
    yield "", {}
    largest = str(samples.subscriptions["largest"][0])
    if endpoint in _LISTS:
        yield from _filters(samples)
        yield "deep", _deep_page_query(endpoint, {}, samples, secret)
        yield "deep, of the largest", _deep_page_query(endpoint, {"sub": largest}, samples, secret)
    if endpoint in _WINDOWED:
        yield from ((f"from {since}", {"from": since}) for since in _WINDOWS)
    if endpoint in _COMPARED:
        for vs in filter(None, COMPARISON_PERIOD_LABELS):
            yield f"against {vs}", {"vs": vs}
            yield f"30 days against {vs}", {"from": "-30d", "vs": vs}
        yield "two hours in the past", {"from": "-4000h", "to": "-3998h"}
    if endpoint in {"deliveries.index", "dlq.index", "replays.new"}:
        for name, ids in samples.subscriptions.items():
            yield (
                f"since the last success of {name}",
                {"sub": str(ids[0]), "from": SINCE_LAST_SUCCESS_CHOICE},
            )
    if endpoint == "overview.longest_waiting":
        yield "of the largest", {"sub": largest}
    if endpoint == "api.read_stats":
        yield "of the largest", {"sub": largest}
        yield "of the largest, a year", {"sub": largest, "from": "-365d"}
    if endpoint == "search.index":
        yield from ((name, {"q": text}) for name, text in _search_terms(samples))
    yield from _QUERIES.get(endpoint, {}).items()


def _filters(samples: Samples) -> Iterator[tuple[str, Query]]:
    subs = {name: str(ids[0]) for name, ids in samples.subscriptions.items()}
    yield from ((f"sub {name}", {"sub": id_}) for name, id_ in subs.items())
    yield from (
        (f"state {state}", {"state": state})
        for state in ("encrypted", "leased", "attempted", "retried", "delivered", "dlq")
    )
    yield from ((f"code {code}", {"code": code}) for code in ("404", "503", "5xx", "299", "none"))
    yield from ((f"err {err}", {"err": err}) for err in ("timeout", "http_4xx", "invalid_url"))
    yield from ((f"failed with {each}", {"failed_with": each}) for each in ("503", "418", "dns"))
    yield "paused", {"phase": "waiting", "paused": "1"}
    yield "type", {"type": "invoice.*"}
    yield "type of a small one", {"type": "*.c7777"}
    yield "no such type", {"type": "nothing.like.this"}
    yield "q: a key", {"q": samples.key}
    yield "q: an id", {"q": str(samples.deep)}
    yield "q: nothing", {"q": "no-such-key"}
    yield "worker", {"worker": samples.worker}
    yield "worker of long ago", {"worker": samples.old_worker}
    yield from ((f"from {since}", {"from": since}) for since in ("-15m", "-24h", "-30d"))
    yield "an hour in the past", {"from": "-4000h", "to": "-3999h"}
    yield "min_attempts", {"min_attempts": "4"}
    yield "min_attempts, many", {"min_attempts": "900"}
    yield "max_attempts", {"max_attempts": "0"}
    yield "min_ms", {"min_ms": "60000"}
    yield "discarded", {"discarded": "1"}
    yield "replay", {"replay": str(samples.replays[0])}
    yield "sub and state", {"sub": subs["largest"], "state": "delivered"}
    yield "sub and code", {"sub": subs["largest"], "code": "404"}
    yield "sub and err", {"sub": subs["failing"], "err": "timeout"}
    yield "day and code", {"from": "-24h", "code": "404"}
    yield "state and err", {"state": "retried", "err": "http_5xx"}
    for order in ("newest", "oldest", "slowest", "most_attempts"):
        yield f"sort {order}", {"sort": order}


def _deep_page_query(endpoint: str, query: Query, samples: Samples, secret: bytes) -> Query:
    """Return a query whose cursor points far down the list."""
    params = {name: [value] for name, value in query.items()}
    if endpoint == "dlq.index":
        scope = DeliveryFilter.from_params({**params, "state": ["dlq"], "discarded": ["0"]})
        place = KeysetPosition(*samples.deep_dead)
    else:
        scope, place = DeliveryFilter.from_params(params), KeysetPosition(samples.deep)
    after = CursorCodec(secret).encode(place, scope=scope.fingerprint()) or ""
    return {**query, "after": after}


def _search_terms(samples: Samples) -> Iterator[tuple[str, str]]:
    yield "a key", samples.key
    yield "the beginning of a key", samples.key[:-1]
    yield "the middle of a key", samples.key[1:-1]
    yield "the middle of a name", "brell"
    yield "the middle of an event type", "voice"
    yield "a delivery", str(samples.deep)
    yield "the beginning of an id", str(samples.deep)[:8]
    yield "a subscription", "acme"
    yield "a worker", samples.worker
    yield "nothing", "there-is-no-such-thing"


@dataclass(frozen=True, slots=True)
class Timing:
    """An address's response times in milliseconds, and its worst status."""

    address: Address
    times: Sequence[float]
    size: int
    status: int

    @property
    def p95(self) -> float:
        """The 95th percentile, by nearest rank."""
        return sorted(self.times)[math.ceil(0.95 * len(self.times)) - 1]

    def __str__(self) -> str:
        figures = statistics.median(self.times), self.p95, max(self.times), self.size / 1024
        columns = "".join(f"{figure:8.1f}" for figure in figures)
        return f"{columns}  {self.status}  {self.address.rule}  {self.address.what}"


class Site:
    """An HTTP client for the dashboard on a loopback port."""

    def __init__(self, port: int) -> None:
        self.port: Final = port

    def time(
        self, address: Address, headers: Headers, *, is_brief: bool = False
    ) -> tuple[Timing, str]:
        """Fetch an address repeatedly, and return the times and the first response body."""
        times, statuses, first = [], [], ""
        if is_brief:  # with so few requests, the one that fills the caches would be the p95
            self.get(address.urls[0], headers, address.body)
        for turn in range(_MIN_REQUESTS if is_brief else _MAX_REQUESTS):
            url = address.urls[turn % len(address.urls)]
            began = time.perf_counter()
            status, body = self.get(url, headers, address.body)
            times.append((time.perf_counter() - began) * 1000)
            statuses.append(status)
            first = first or body
            if status == http.client.UNPROCESSABLE_ENTITY:
                break
            if len(times) >= _MIN_REQUESTS and sum(times) > _SECONDS_PER_ADDRESS * 1000:
                break
        if max(statuses) == http.client.INTERNAL_SERVER_ERROR:
            raise BenchmarkError(f"{address.urls[0]} answers 500: {first[:500]}")
        return Timing(address, times, len(first), max(statuses)), first

    def get(self, url: str, headers: Headers, body: object = None) -> tuple[int, str]:
        """Fetch a URL, by POST if there is a JSON body. A redirect to the log is followed."""
        conn = http.client.HTTPConnection("127.0.0.1", self.port, timeout=_TIMEOUT)
        try:
            sent = headers_for(headers, url)
            if body is None:
                conn.request("GET", url, headers=sent)
            else:
                conn.request(
                    "POST", url, json.dumps(body), sent | {"Content-Type": "application/json"}
                )
            response = conn.getresponse()
            if (location := response.getheader("Location", "")).startswith("/deliveries?"):
                return self.get(location, headers)
            return response.status, response.read().decode()
        finally:
            conn.close()


@contextmanager
def dashboard(environ: Mapping[str, str]) -> Iterator[Site]:
    """Run the dashboard under gunicorn for the duration of the block."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "fencepost.dashboard"],
        env={**environ, "FENCEPOST_BIND": f"127.0.0.1:{port}"},
    )
    site, pause = Site(port), threading.Event()
    try:
        until = time.monotonic() + _TIMEOUT
        while not _is_ready(site):
            if process.poll() is not None or time.monotonic() > until:
                raise BenchmarkError("the dashboard did not start")
            pause.wait(0.1)
        yield site
    finally:
        process.terminate()
        process.wait(_TIMEOUT)


def _is_ready(site: Site) -> bool:
    try:
        return site.get("/readyz", {})[0] == http.client.OK
    except OSError:
        return False


def log_in(owner: Connection[Any]) -> Headers:
    """Create an admin session and an API token, and return their headers."""
    name = f"bench-{time.time_ns()}"
    with owner.transaction():
        user = identities.add_user(owner, name, password_hash="", role="admin", actor="bench")
        session = logins.open_session(owner, user.id)
        token = identities.create_token(owner, name, role="admin", actor="bench")[1]
    return {
        "": {"Cookie": f"fencepost_session={session}"},
        "/api": {"Authorization": f"Bearer {token}"},
    }


def _add_signer(owner: Connection[Any], settings: Settings) -> None:
    """Add a subscription with a public key, which the history lacks."""
    if _ids(owner, _SIGNERS):
        return
    fields = {"name": "signer", "url": "https://hooks.example.com/", "event_types": ["no.event"]}
    spec = parse_subscription_spec(
        fields | {"signature_scheme": "ed25519"}, settings.endpoint_url_rules
    )
    keyring = settings.endpoint_keyring(DatabaseKeyStore(settings, "dashboard"))
    with owner.transaction():
        add_subscription(owner, keyring, spec, actor="bench")


def headers_for(headers: Headers, url: str) -> dict[str, str]:
    """Return the authentication headers for a URL."""
    return dict(headers.get("/api" if url.startswith("/api") else "", {}))


class _Recorder(psycopg.Cursor[Any]):
    """A cursor that records each statement as (milliseconds, query, parameters)."""

    statements: ClassVar[list[tuple[float, Any, Params | None]]] = []

    def execute(self, query: Any, params: Params | None = None, **options: Any) -> _Recorder:  # noqa: ANN401
        began = time.perf_counter()
        try:
            return super().execute(query, params, **options)
        finally:
            self.statements.append(((time.perf_counter() - began) * 1000, query, params))


def _explain(app: Flask, conn: Connection[Any], url: str, headers: Headers) -> None:
    """Request a URL in this process and print the plan of its slowest statement."""
    _Recorder.statements.clear()
    app.test_client(use_cookies=False).get(url, headers=headers_for(headers, url))
    # Connection pings and SET cannot be explained.
    reads = [each for each in _Recorder.statements if "SELECT" in str(each[1])]
    ms, query, params = max(reads, key=lambda statement: statement[0])
    print(f"\n{url} runs {len(_Recorder.statements)} statements; the slowest takes {ms:.0f} ms:")
    text = query.as_string(conn) if isinstance(query, sql.Composable) else query
    if isinstance(text, bytes):
        text = text.decode()
    with conn.transaction(force_rollback=True):
        conn.execute("SET LOCAL statement_timeout = 0")
        for (line,) in conn.execute(f"EXPLAIN (ANALYZE, BUFFERS) {text}".encode(), params):
            print(line)


def measure(settings: Settings, environ: Mapping[str, str], *, only: str, seconds: float) -> None:
    """Time the routes that contain ``only``, and print the results and the slowest plans."""
    app = create_app(settings)
    with app.app_context():
        event.listen(
            db.engine, "connect", lambda dbapi, _: setattr(dbapi, "cursor_factory", _Recorder)
        )
    with (
        connect_without_timeout(settings, "owner") as conn,
        connect_without_timeout(settings, "dashboard") as reader,
        dashboard(environ) as site,
    ):
        continue_clock(conn)
        headers = log_in(conn)
        _add_signer(conn, settings)
        print(f"{_counts(conn)}\n  p50 ms  p95 ms  max ms      kB")
        samples = read_samples(conn)
        cases = [*addresses(app, samples, settings.cookie_signing_key()), *reads_by_post(samples)]
        for kind, (tenant,) in samples.tenants.items():
            cases += _as_tenant(site, conn, tenant, kind)
        results = _time_all(app, site, headers, [c for c in cases if only in c.rule], seconds)
        results.sort(key=lambda timed: timed.p95, reverse=True)
        for timed in [each for each in results if each.address.body is None][:_PLANS_SHOWN]:
            _explain(app, reader, timed.address.urls[0], headers)
    _print_summary(results)


def _print_summary(results: Sequence[Timing]) -> None:
    """Print the slowest address of each kind. ``results`` begins with the slowest."""
    kinds = defaultdict(list)
    for timed in results:
        if not (rule := timed.address.rule).endswith(_DOWNLOADS):
            kinds[next(kind for start, kind in _KINDS.items() if rule.startswith(start))].append(
                timed
            )
    for kind, (slowest, *_) in kinds.items():
        p95s = [timed.p95 for timed in kinds[kind]]
        print(
            f"{kind}: {sum(p95 <= _TARGET_MS for p95 in p95s)} of {len(p95s)} within {_TARGET_MS}"
            f" ms at p95, median {statistics.median(p95s):.0f} ms. Slowest:\n{slowest}"
        )
    for timed in results:
        if timed.status >= http.client.INTERNAL_SERVER_ERROR:
            print(f"Failed:\n{timed}")


def _time_all(
    app: Flask, site: Site, headers: Headers, waiting: list[Address], seconds: float
) -> list[Timing]:
    """Time every address. With limited ``seconds``, routes take turns, and each gets one."""
    results: list[Timing] = []
    seen: set[tuple[str, str]] = set()
    turns: Counter[str] = Counter()
    until, is_limited, rng = time.monotonic() + seconds, seconds < math.inf, random.Random(1)  # noqa: S311 - no secret
    if is_limited:
        rng.shuffle(waiting)
    while waiting:
        address = min(waiting, key=lambda each: turns[each.rule]) if is_limited else waiting[0]
        if turns[address.rule] and time.monotonic() > until:
            print(f"Timed {len(results)} addresses of {len(turns)} routes, and left {len(waiting)}")
            break
        waiting.remove(address)
        if (address.rule, address.what) in seen:
            continue
        seen.add((address.rule, address.what))
        timed, body = site.time(address, address.headers or headers, is_brief=is_limited)
        if timed.status == http.client.UNPROCESSABLE_ENTITY and address.body is None:
            continue  # the route does not support this query
        print(timed, flush=True)
        results.append(timed)
        turns[address.rule] += 1
        if not address.rule.startswith(("/api", "/_f")) and not address.headers:
            waiting += [
                each
                for each in regions_of(app, address.rule, body, address.what)
                if "next page" not in address.what or not each.what.endswith("next page")
            ]
    return results


def _as_tenant(site: Site, owner: Connection[Any], tenant: str, kind: str) -> Iterator[Address]:
    """Yield the portal's pages and a bound token's requests."""
    base_url = f"http://127.0.0.1:{site.port}"
    with owner.transaction():
        name = f"bench-{time.time_ns()}"
        _, token = identities.create_token(owner, name, role="viewer", tenant=tenant, actor="bench")
        link = identities.make_portal_link(owner, tenant, base_url=base_url, actor="bench")
    dead = fetch_row(owner, _DEAD_OF_TENANT, tenant)
    ids = dict(zip(("delivery", "event", "sub"), dead, strict=True))
    with Portal(link.url) as portal:
        ids["replay"] = portal.draft_replay("-1d")
        headers = {"": {"Cookie": portal.cookie}, "/api": {"Authorization": f"Bearer {token}"}}
    pages = [f"/portal/{page}" for page in PAGES if page != "{test}"]  # that needs a worker
    for rule in pages + [f"/api/v1/{url}" for url in URLS]:
        yield Address(
            rule, f"as tenant: {kind}", [rule.format(tenant=tenant, **ids)], None, headers
        )


def _counts(conn: Connection[Any]) -> str:
    """Return the planner's estimates, since counting would push the pages' data out of memory."""
    tables = {
        "deliveries": "webhook_deliveries",
        "trail rows": "webhook_delivery_attempts",
        "dead letters": "webhook_deliveries_dead",
        "subscriptions": "webhook_subscriptions",
    }
    rows = "SELECT reltuples FROM pg_class WHERE oid = %s::regclass"
    return ", ".join(f"{fetch_row(conn, rows, of)[0]:,.0f} {label}" for label, of in tables.items())


@contextmanager
def _kept_database(folder: Path) -> Iterator[BenchmarkDatabase]:
    """Run an embedded server whose data and keys stay in ``folder``."""
    folder.mkdir(exist_ok=True)
    folder.chmod(0o711)  # PostgreSQL may run as another user
    with EmbeddedServer(folder / "home") as server:
        migrate(server.url(), "public")
        environ = benchmark_environ(BenchmarkPlan(), folder, server.url())
        keys = folder / "keys.json"
        if not keys.exists():
            keys.touch(0o600)
            keys.write_text(json.dumps({name: environ[name] for name in _KEYS}))
        environ |= json.loads(keys.read_text())
        yield BenchmarkDatabase(Settings.load(environ), environ, folder)


def main() -> None:
    """Parse the arguments and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--full", action="store_true", help="10,000,000 deliveries, not 100,000")
    parser.add_argument("--only", default="", help="time only routes that contain this text")
    parser.add_argument("--here", action="store_true", help="use the configured database")
    parser.add_argument("--tenants", action="store_true", help="make each customer a tenant")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the server, to reuse")
    parser.add_argument(
        "--seconds", type=float, default=math.inf, help="time every route, then what else fits"
    )
    args = parser.parse_args()
    if args.here:
        settings = Settings.load(require=("database_url", "keys", "endpoint_keys", "secret_key"))
        measure(settings, os.environ, only=args.only, seconds=args.seconds)
        return
    server = (
        _kept_database(args.keep) if args.keep else temporary_database(BenchmarkPlan(), say=log)
    )
    with server as database:
        count, settings = 10_000_000 if args.full else 100_000, database.settings
        plan = HistoryPlan(deliveries=count, has_tenants=args.tenants, until=time.time_ns() // 1000)
        with connect_without_timeout(settings, "owner") as conn:
            if not _ids(conn, "SELECT worker_id FROM webhook_workers LIMIT %(each)s"):
                make_history(conn, plan, settings, show=lambda n: log(f"{n:,} deliveries"))
        measure(settings, database.environ, only=args.only, seconds=args.seconds)


if __name__ == "__main__":
    main()
