"""With ``require_sealed``, no secret appears in plaintext in storage, logs or error messages.

Marker strings are used as payloads and secrets, through every interface. Everything written is then
searched for them. Control strings that are not secret must be found, which shows the search works.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psycopg
import pytest
import requests
from psycopg import errors
from rich.console import Console
from rich.table import Table

from fencepost.local.postgres import EmbeddedServer
from fencepost.operations.migrations import migrate_and_store_settings
from fencepost.producer import _producer_of_this_process
from fencepost.settings import Settings
from fencepost.store.access.logins import make_login_link_token
from support.installation import Fencepost, HttpApi
from support.leaks import STEM, find, look, mark, read_docs, read_dump
from support.libraries import LIBRARIES
from support.ports import free_port
from support.waiting import eventually

PASSWORD = mark("password")
NDJSON = {"Content-Type": "application/x-ndjson"}


@dataclass
class Traces:
    """The secrets and responses that the test collects as it runs.

    Attributes:
        sealed: the markers and generated secrets that must not be found, by kind.
        answers: the responses to rejected requests.
    """

    sealed: dict[str, list[str]] = field(default_factory=dict)
    answers: list[bytes] = field(default_factory=list)

    def hide(self, kind: str, *secrets: str) -> None:
        self.sealed.setdefault(kind, []).extend(secrets)


@pytest.fixture
def home() -> Iterator[Path]:
    """A folder outside ``tmp_path``, which PostgreSQL's user cannot enter under root."""
    with TemporaryDirectory(prefix="fencepost-test-") as folder:
        yield Path(folder) / "home"


@pytest.fixture
def server(home: Path) -> Iterator[EmbeddedServer]:
    """A dedicated server, so that its folder has only this test's data."""
    with EmbeddedServer(home) as found:
        yield found


@pytest.fixture
def fencepost(
    server: EmbeddedServer, environ: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Fencepost]:
    """An installation that takes sealed payloads alone; this process publishes to it, too."""
    chosen = environ(
        server.url(),
        keep_responses="all",
        require_sealed=True,
        worker_bind=f"127.0.0.1:{free_port()}",
    )
    for name, value in chosen.items():
        monkeypatch.setenv(name, value)
    _producer_of_this_process.cache_clear()
    migrate_and_store_settings(Settings.load())
    with (
        psycopg.connect(server.superuser_url(), autocommit=True) as db,
        ExitStack() as stack,
    ):
        db.execute("ALTER DATABASE fencepost SET search_path = webhooks")
        db.execute("SET search_path = webhooks")
        yield Fencepost(chosen, tmp_path, db, stack)
    _producer_of_this_process.cache_clear()


def test_no_secret_is_stored_or_logged_in_plaintext(
    server: EmbeddedServer, home: Path, fencepost: Fencepost, capsys: pytest.CaptureFixture[str]
) -> None:
    url = fencepost.start_dashboard()
    api = fencepost.open_api(url)
    fencepost.start_worker("worker")
    traces = Traces()
    traces.hide("API tokens", str(api.session.headers["Authorization"])[-43:])
    log_in(fencepost, url, traces)
    subscribe(fencepost, api, traces)
    publish(fencepost, api, traces)
    eventually(fencepost.is_settled)
    replay(fencepost, api)
    eventually(fencepost.is_settled)
    be_refused(fencepost, url, api, traces)

    fencepost.db.execute("CHECKPOINT")
    places = dict(look(server, home, fencepost, api))
    places["answers to bad requests"] = (b"\n".join(traces.answers), b'"detail"')
    secrets = {STEM, *(secret for of_kind in traces.sealed.values() for secret in of_kind)}
    found = {place: find(data, *secrets) for place, (data, _) in places.items()}
    shown = read_dump(places["pg_dump"][0], traces.sealed)
    with capsys.disabled():
        print_found({place: len(data) for place, (data, _) in places.items()}, found, shown)
    for place, (data, control) in places.items():
        assert control in data, f"{place}: what must be there is not found either"
    assert not any(found.values()), found
    assert shown == read_docs()


def log_in(fencepost: Fencepost, url: str, traces: Traces) -> None:
    """Log in by password and by link, once with a password that is wrong."""
    add = ("user", "add", "clearuser", "--role", "admin", "--password-stdin")
    fencepost.run(*add, stdin=PASSWORD)
    traces.hide("passwords", PASSWORD, mark("guess"))
    with fencepost.db.transaction():
        ((user,),) = fencepost.rows("SELECT id FROM webhook_users")
        link = make_login_link_token(fencepost.db, user)
    traces.hide("sessions and login links", link)
    tries: tuple[tuple[str, dict[str, str], int], ...] = (
        ("/login", {"name": "clearuser", "password": mark("guess")}, 422),
        ("/login", {"name": "clearuser", "password": PASSWORD}, 303),
        (f"/login/{link}", {}, 303),
    )
    for path, fields, status in tries:
        with requests.Session() as browser:
            token = re.search(r'name="csrf_token" value="([^"]+)"', browser.get(url + path).text)
            assert token is not None
            form = {"csrf_token": token[1], **fields}
            answer = browser.post(url + path, data=form, allow_redirects=False)
            assert answer.status_code == status
            if status == 303:
                traces.hide("sessions and login links", browser.cookies["fencepost_session"])
            else:
                traces.answers.append(answer.content)


def subscribe(fencepost: Fencepost, api: HttpApi, traces: Traces) -> None:
    """Add endpoints that succeed, fail, redirect and are unreachable, all with secrets."""
    answers = {"well": 200, "broken": 500, "moved": 302}
    ports = {"away": free_port()}
    for name, status in answers.items():
        headers = {"Location": f"http://localhost/{mark('answer')}", "X-Answer": mark("answer")}
        script = [{"status": status, "body": mark("answer"), "headers": headers}]
        receiver = fencepost.start_receiver(name, json.dumps(script))
        ports[name] = int(receiver.url.rpartition(":")[2])
    for name, port in ports.items():
        path = f"callbacks/wqhzkrtbnvxplm/{mark('path')}?token={mark('query')}"
        body = {
            "name": f"clearname {name}",
            "url": f"http://clear.localhost:{port}/{path}",
            "headers": {"X-Clearheader": mark("header")},
            "max_attempts": 1,
        }
        made = api.call("POST", "/subscriptions", status=201, json=body)
        rotated = api.call("POST", f"/subscriptions/{made['id']}/rotate-secret")
        traces.hide("signing secrets", made["secret"], rotated["secret"])
    in_url = ("wqhzkrtbnvxplm", mark("path"), mark("query"))
    traces.hide("tokens in the path or the query of an endpoint's URL", *in_url)
    client = {"token_url": f"http://clear.localhost:{ports['away']}/token", "client_id": "id"}
    client |= {"client_secret": mark("client"), "parameters": {"account": mark("parameter")}}
    body |= {"name": "with OAuth2", "event_types": ["never.published"], "oauth2": client}
    made = api.call("POST", "/subscriptions", status=201, json=body)
    traces.hide("signing secrets", made["secret"])
    traces.hide("values of OAuth2's secret and parameters", mark("client"), mark("parameter"))
    traces.hide("values of custom headers", mark("header"))
    traces.hide("what receivers answered", mark("answer"))


def publish(fencepost: Fencepost, api: HttpApi, traces: Traces) -> None:
    """Publish through every interface. Plain SQL is rejected, because it cannot seal."""
    payload = json.dumps({"card": mark("payload")}).encode()
    traces.hide("payloads", mark("payload"))

    def call(name: str) -> None:
        with LIBRARIES[name](fencepost.environ["FENCEPOST_DATABASE_URL"]) as transaction:
            transaction.publish("cleartype", payload, idempotency_key=f"clearkey-{name[:5]}")

    # Use a thread: async libraries need an event loop, and Playwright may run one in this thread.
    with ThreadPoolExecutor(max_workers=1) as pool:
        for name in LIBRARIES:
            done = pool.submit(call, name)
            if name == "sql":
                assert isinstance(done.exception(), errors.InsufficientPrivilege)
            else:
                done.result()
    api.call("POST", "/events/cleartype", status=202, data=payload)
    traces.hide("references", mark("reference"))
    event = api.call(
        "POST", f"/events/cleartype?ref=a:{mark('reference')}", status=202, data=payload
    )
    eventually(lambda: event["id"] in str(api.call("GET", f"/search?q={mark('reference')}")))
    line = b'{"event_type":"cleartype","payload":' + payload + b"}\n"
    api.call("POST", "/events", status=202, data=line * 2, headers=NDJSON)
    fencepost.run("publish", "cleartype", "--data", "-", stdin=json.dumps([mark("payload")] * 5000))


def replay(fencepost: Fencepost, api: HttpApi) -> None:
    """Reveal a payload, corrupt it, and replay all dead letters."""
    ((dead,),) = fencepost.rows(
        "SELECT id FROM webhook_deliveries WHERE current_state = 'DLQ' ORDER BY id LIMIT 1"
    )
    shown = api.call("POST", f"/deliveries/{dead}/payload/reveal")
    assert find(json.dumps(shown).encode(), STEM)
    assert api.call("GET", f"/deliveries/{dead}/attempts/1")
    fencepost.rows(
        "UPDATE webhook_payloads SET sealed = sealed || '\\x00' WHERE event_id ="
        " (SELECT event_id FROM webhook_deliveries WHERE id = %s) RETURNING 1",
        dead,
    )
    fencepost.run("dlq", "replay", "--reason", "clearreason", "--yes")


def be_refused(fencepost: Fencepost, url: str, api: HttpApi, traces: Traces) -> None:
    """Send invalid requests that contain a secret, and keep the responses."""
    payload, subscription = mark("payload"), {"name": "n", "url": "http://clear.localhost/"}
    keyed = {"Idempotency-Key": "clearkey"}
    api.call("POST", "/events/cleartype", status=202, data=b"{}", headers=keyed)
    requests_ = (
        ("/events/cleartype", 400, {"data": f'{{"card": "{payload}'}),
        ("/events/cleartype", 409, {"json": payload, "headers": keyed}),
        ("/events", 400, {"data": f'{{"event_type": "{payload}', "headers": NDJSON}),
        ("/subscriptions", 422, {"json": {**subscription, "headers": {"X-A": payload + "\n"}}}),
        ("/subscriptions", 422, {"json": {**subscription, "url": f"http://a:{payload}@b/"}}),
        ("/subscriptions", 422, {"json": {**subscription, "url": f"http://10.0.0.1/{payload}"}}),
    )
    for path, status, options in requests_:
        answer = api.session.post(f"{url}/api/v1{path}", timeout=30, **options)
        assert answer.status_code == status, (path, answer.text)
        traces.answers.append(answer.content)
    wrong = {"Authorization": f"Bearer {mark('token')}"}
    for path in ("/api/v1/deliveries", "/deliveries"):
        traces.answers.append(requests.get(url + path, headers=wrong, timeout=30).content)
    command = [sys.executable, "-P", "-m", "fencepost", "publish", "cleartype", "--data", "-"]
    done = subprocess.run(
        command, env=dict(fencepost.environ), input=f'{{"a":"{payload}'.encode(),
        capture_output=True, check=False,
    )  # fmt: skip
    assert done.returncode == 2
    traces.answers.append(done.stderr)
    # PostgreSQL logs a rejected statement's text, including a payload written as a literal.
    with pytest.raises(errors.InsufficientPrivilege):
        fencepost.db.execute("SELECT webhook_publish('cleartype', 'clearliteral')")


def print_found(
    sizes: Mapping[str, int], found: Mapping[str, set[str]], shown: Mapping[str, bool]
) -> None:
    places = Table("searched", "bytes", "secrets found", title="With sealed payloads alone")
    for place, size in sizes.items():
        places.add_row(place, f"{size:,}", ", ".join(found[place]) or "none")
    kinds = Table("in the database", "shown by a dump", title="Who has a dump and no key")
    for kind, is_shown in shown.items():
        kinds.add_row(kind, "yes" if is_shown else "no")
    Console().print(places, kinds)
