"""A complete installation: real processes, a database and receivers."""

import base64
import json
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import requests
from psycopg import Connection

from fencepost import publish
from fencepost.producer import Producer
from fencepost.settings import Settings
from support.dashboard import start, stop
from support.ports import free_port
from support.programs import Program, ReceiverProgram
from support.samples import JSON, Sample

PASSWORD = "correct horse battery staple"


@dataclass(frozen=True)
class Fencepost:
    """One installation. Everything it starts is stopped when the test ends."""

    environ: Mapping[str, str]
    folder: Path
    db: Connection[Any]
    """An autocommit superuser connection for inspecting the database."""
    stack: ExitStack

    def run(self, *arguments: object, stdin: str = "") -> str:
        """Run ``fencepost`` in a subprocess, check that it succeeds and return its output."""
        done = subprocess.run(
            [sys.executable, "-P", "-m", "fencepost", *map(str, arguments)],
            env=dict(self.environ),
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert done.returncode == 0, (arguments, done.returncode, done.stderr)
        return done.stdout

    def start_worker(self, name: str, **settings: object) -> Program:
        chosen = {f"FENCEPOST_{key.upper()}": str(value) for key, value in settings.items()}
        log = self.folder / f"{name}.log"
        return self.stack.enter_context(Program({**self.environ, **chosen}, log, name=name))

    def start_dashboard(self) -> str:
        """Start the dashboard and return its URL once it responds."""
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        environ = {**self.environ, "FENCEPOST_BIND": f"127.0.0.1:{port}"}
        self.stack.callback(stop, start(environ, self.folder / "dashboard.log", url))
        return url

    def start_receiver(self, name: str, script: str) -> ReceiverProgram:
        receiver = ReceiverProgram(self.environ, self.folder, name=name, script=script)
        return self.stack.enter_context(receiver)

    def open_api(self, url: str, role: str = "admin") -> HttpApi:
        """Return an API client with a new token."""
        token = json.loads(self.run("token", "add", f"the {role}", "--role", role, "--json"))
        api = open_api(url, token["token"])
        self.stack.callback(api.session.close)
        return api

    def place(self, api: HttpApi) -> Place:
        return Place(self.environ, api)

    def rows(self, query: str, *params: object) -> list[tuple[Any, ...]]:
        return self.db.execute(query.encode(), params).fetchall()

    def is_settled(self) -> bool:
        """Return whether every event is fanned out and every delivery is finished."""
        ((found,),) = self.rows(
            "SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox) AND NOT EXISTS"
            " (SELECT FROM webhook_deliveries WHERE current_state NOT IN ('DELIVERED', 'DLQ'))"
        )
        return bool(found)


# The four ways to publish

LINES = 50
"""Events per batch, small enough that tests send several batches."""


@dataclass(frozen=True, slots=True)
class HttpApi:
    """An authenticated API client on one keep-alive connection."""

    url: str
    session: requests.Session

    def call(self, method: str, path: str, *, status: int = 200, **options: Any) -> Any:
        """Send a request, check its ``status`` and return the JSON response."""
        answer = self.session.request(
            method, f"{self.url}/api/v1{path}", timeout=30, allow_redirects=False, **options
        )
        assert answer.status_code == status, f"{method} {path}: {answer.status_code} {answer.text}"
        return answer.json() if answer.content else None

    def pages(self, path: str, **params: Any) -> list[Any]:
        """Read every page of a list."""
        rows: list[Any] = []
        page = self.call("GET", path, params=params)
        while True:
            rows += page["data"]
            if page["next"] is None:
                return rows
            page = self.call("GET", path, params={**params, "after": page["next"]})


def open_api(url: str, token: str) -> HttpApi:
    session = requests.Session()
    session.trust_env = False
    session.headers["Authorization"] = f"Bearer {token}"
    return HttpApi(url, session)


@dataclass(frozen=True, slots=True)
class Place:
    """Where to publish."""

    environ: Mapping[str, str]
    api: HttpApi

    @property
    def database_url(self) -> str:
        return self.environ["FENCEPOST_DATABASE_URL"]


def publish_in_sql(place: Place, samples: Sequence[Sample]) -> list[UUID]:
    """Publish in one transaction, passing text through ``convert_to`` and the rest as bytes."""
    text = "SELECT webhook_publish(%s, convert_to(%s, 'UTF8'), %s)"
    binary = "SELECT webhook_publish(%s, %s::bytea, %s)"
    ids = []
    with psycopg.connect(place.database_url) as conn:
        for each in samples:
            try:
                statement, payload = text, each.body.decode()
            except UnicodeDecodeError:
                statement, payload = binary, each.body  # type: ignore[assignment]
            row = conn.execute(statement, (each.event_type, payload, each.content_type)).fetchone()
            assert row is not None
            ids.append(UUID(str(row[0])))
    return ids


def publish_in_python(place: Place, samples: Sequence[Sample]) -> list[UUID]:
    producer = Producer.of(Settings.load(place.environ))
    ids = []
    for each in samples:
        with psycopg.connect(place.database_url) as conn:
            ids.append(
                publish(
                    conn,
                    each.event_type,
                    each.body,
                    content_type=each.content_type,
                    producer=producer,
                )
            )
    return ids


def publish_over_http(place: Place, samples: Sequence[Sample]) -> list[UUID]:
    answers = [
        place.api.call(
            "POST",
            f"/events/{each.event_type}",
            status=202,
            data=each.body,
            headers={"Content-Type": each.content_type},
        )
        for each in samples
    ]
    assert not any(answer["duplicate"] for answer in answers)
    return [UUID(answer["id"]) for answer in answers]


def publish_as_ndjson(place: Place, samples: Sequence[Sample]) -> list[UUID]:
    ids = []
    for first in range(0, len(samples), LINES):
        batch = samples[first : first + LINES]
        answer = place.api.call(
            "POST",
            "/events",
            status=202,
            data=b"".join(as_line(each) for each in batch),
            headers={"Content-Type": "application/x-ndjson"},
        )
        assert len(answer["events"]) == len(batch)
        ids += [UUID(event["id"]) for event in answer["events"]]
    return ids


def as_line(sample: Sample) -> bytes:
    """Build an NDJSON line, using base64 if inlining would alter the payload."""
    head = json.dumps({"event_type": sample.event_type, "content_type": sample.content_type})
    if sample.is_inline:
        assert sample.content_type == JSON
        return head[:-1].encode() + b', "payload" : ' + sample.body + b" }\n"
    encoded = json.dumps({"payload_base64": base64.b64encode(sample.body).decode()})
    return f"{head[:-1]}, {encoded[1:]}\n".encode()


LIBRARIES: Mapping[str, Callable[[Place, Sequence[Sample]], list[UUID]]] = {
    "SQL": publish_in_sql,
    "Python": publish_in_python,
    "HTTP": publish_over_http,
    "NDJSON": publish_as_ndjson,
}
