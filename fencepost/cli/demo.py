"""``fencepost demo``."""

from __future__ import annotations

import hashlib
import os
import random
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import Any, Final
from uuid import UUID

import click
from psycopg import Connection

from fencepost.cli.root import Command
from fencepost.cli.run import Running, keep, pasteable, print_access, running
from fencepost.cli.session import actor, open_connection
from fencepost.cli.terminal import say
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.models import Delivery
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError, DatabaseUnavailableError
from fencepost.publish import Producer, publish
from fencepost.settings import Settings
from fencepost.store import subscriptions as store
from fencepost.store.connections import Role, errors_as_ours
from fencepost.store.deliveries import count_by_state, list_deliveries
from fencepost.store.keys import KeyShelf
from fencepost.subscriptions.spec import read_change, read_spec

_PAUSE: Final = 0.5
"""Seconds between two events."""


@click.command("demo", cls=Command, examples=("fencepost demo", "fencepost demo --seconds 30"))
@click.option(
    "--seconds",
    type=click.FloatRange(1),
    metavar="N",
    help="End after N seconds with a summary; exit status 1 unless there was a delivery at once,"
    " one after failures, and a dead letter.",
)
def demo_command(seconds: float | None) -> None:
    """See it work: everything of `fencepost up`, with receivers, failures and traffic.

    Three receivers on this machine: one is well, one is flaky, one is down. Two events a second
    go to them, with delays short enough to watch them fail, back off, arrive, or end in the dead
    letter queue. Ctrl-C stops everything; what was sent stays in FENCEPOST_HOME to be looked at.
    """
    environ = _environ()
    logs = Settings.load(environ).home / "logs"
    say("Starting; the first time takes a few seconds more.")
    with receivers() as found, running(environ, logs=logs) as at:
        if at is None:
            return
        _subscribe(at, found)
        print_access(at, token_name="demo")  # noqa: S106 - its name, not its text
        _print_receivers(found)
        click.echo(f"Logs       {logs}")
        click.echo("Ctrl-C stops everything.")
        traffic = Traffic(at, seconds=seconds)
        keep(at, every=traffic.step, pause=_PAUSE)
        at.drain()  # what was in flight has its outcome by now
        summary = traffic.summary()
    click.echo(summary.in_words())
    if seconds is not None and not summary.has_everything:
        raise click.ClickException("not everything has happened yet; give it more --seconds")


def _environ() -> dict[str, str]:
    """Give the programs' environment: receivers on this machine may be called."""
    environ = dict(os.environ)
    environ.setdefault("FENCEPOST_ALLOW_NETWORKS", "127.0.0.0/8")
    environ.setdefault("FENCEPOST_ALLOW_HTTP", "1")
    if "FENCEPOST_BIND" not in environ and "FENCEPOST_CONFIG" not in environ:
        environ["FENCEPOST_BIND"] = _free_address(Settings.load(environ))
    return environ


def _free_address(settings: Settings) -> str:
    """Give the usual address, or one with a free port where somebody listens there already."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((settings.bind.host, settings.bind.port))
        except OSError:
            probe.bind((settings.bind.host, 0))
        return f"{settings.bind.host}:{probe.getsockname()[1]}"


def _print_receivers(found: Sequence[Receiver]) -> None:
    for receiver in found:
        click.echo(f"Receiver   {receiver.behaviour.name} at {receiver.url}")
    down = found[-1]
    click.echo(f"Fix it     curl -X POST {down.mend_url}")
    click.echo(f"Replay     {pasteable('dlq replay', os.environ)}")


def _subscribe(at: Running, found: Sequence[Receiver]) -> None:
    """Subscribe the receivers, or tell last time's subscriptions their new ports.

    Raises:
        ConflictError: there are others, who would get the demo's events.
    """
    keyring, who = at.settings.endpoint_keyring(KeyShelf(at.settings, "dashboard")), actor()
    rules = at.settings.endpoint_rules
    with open_connection(at.settings, "dashboard") as conn, conn.transaction():
        there = {one.name: one for one in store.list_subscriptions(conn, limit=200).rows}
        strangers = there.keys() - {receiver.behaviour.name for receiver in found}
        if strangers:
            raise ConflictError(
                f"this database has a subscription of its own ({min(strangers)}), which would get"
                " the demo's events; give the demo another folder: FENCEPOST_HOME=/tmp/demo"
            )
        for receiver in found:
            about = receiver.behaviour
            if about.name in there:
                was = store.lock_subscription(conn, there[about.name].id)
                change = read_change({"url": receiver.url}, was, rules)
                store.update_subscription(conn, keyring, was.id, change, actor=who)
                continue
            fields = {"name": about.name, "url": receiver.url, **about.terms}
            spec = read_spec({**fields, "event_types": list(about.event_types)}, rules)
            store.add_subscription(conn, keyring, spec, actor=who)


# The demo's producer, and an eye on what comes of its events.


@dataclass(frozen=True, slots=True)
class Summary:
    """What came of the traffic."""

    published: int
    states: Mapping[State, int]
    recovered: Delivery | None
    """The newest that failed first and was delivered then."""

    @property
    def has_everything(self) -> bool:
        """Say whether there is something of every kind to be seen."""
        delivered, dead = self.states[State.DELIVERED], self.states[State.DLQ]
        return bool(delivered and dead and self.recovered)

    def in_words(self) -> str:
        """Word it in one line."""
        standing = ", ".join(f"{count} {state}" for state, count in self.states.items() if count)
        return f"Published {self.published} events; deliveries: {standing or 'none'}."


class Traffic:
    """Events, one a step, for a time or without end.

    Args:
        at: what is running.
        seconds: until it asks everything to stop; None: somebody else does.
    """

    def __init__(self, at: Running, *, seconds: float | None) -> None:
        self._at = at
        self._until = None if seconds is None else time.monotonic() + seconds
        self._producer = Producer.of(at.settings)
        self._random = random.Random(7)  # noqa: S311 - the same events each time
        self._published = 0
        self._hinted: UUID | None = None

    def step(self) -> None:
        """Publish one event; once there is a delivery worth a look, say which."""
        if self._until is not None and time.monotonic() >= self._until:
            self._at.stop.set()
            return
        event_type, payload = make_event(self._random)
        try:
            with self._connection("producer") as conn, conn.transaction():
                publish(conn, event_type, payload, producer=self._producer)
            self._published += 1
            if self._hinted is None:
                self._hint()
        except DatabaseUnavailableError as error:
            say(f"{error} Trying again.")

    def summary(self) -> Summary:
        """Count how everything stands."""
        with self._connection("dashboard") as conn:
            return Summary(self._published, count_by_state(conn), _recovered(conn))

    def _hint(self) -> None:
        with self._connection("dashboard") as conn:
            found = _recovered(conn)
        if found is None:
            return
        self._hinted = found.id
        click.echo("\nWorth a look, a delivery that failed, waited and then arrived:")
        click.echo(f"  {self._at.url}/deliveries/{found.id}")
        click.echo(f"  {pasteable(f'delivery show {found.id}', os.environ)}")

    @contextmanager
    def _connection(self, role: Role) -> Iterator[Connection[Any]]:
        with errors_as_ours(), open_connection(self._at.settings, role) as conn:
            yield conn


def _recovered(conn: Connection[Any]) -> Delivery | None:
    """Find the newest delivery that needed more than one attempt."""
    scope = DeliveryFilter(state=(State.DELIVERED,), min_attempts=2)
    rows = list_deliveries(conn, scope, limit=1).rows
    return rows[0] if rows else None


# What ``fencepost demo`` shows: three receivers on this machine, and something to send them.


@dataclass(frozen=True, slots=True)
class Answer:
    """What a receiver does with a request, after ``delay`` seconds."""

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    delay: float = 0.0


@dataclass(frozen=True, slots=True)
class Behaviour:
    """A receiver to be: its name, what it listens to, and how it answers.

    Attributes:
        name: of the receiver and of its subscription.
        event_types: globs.
        terms: fields of its subscription besides, with delays short enough to watch.
        answer: from ``webhook-id`` and ``Fencepost-Attempt`` to what it does; it must not
            depend on anything else, so that a demo is the same each time.
    """

    name: str
    event_types: Sequence[str]
    terms: Mapping[str, object]
    answer: Callable[[str, int], Answer]


def _chance(event_id: str) -> float:
    """Draw a number from 0 to 1 that is the event's for ever."""
    return int.from_bytes(hashlib.sha256(event_id.encode()).digest()[:4]) / 2**32


def _well(event_id: str, _attempt: int) -> Answer:
    return Answer(200, b'{"received": true}\n', delay=0.005 + 0.06 * _chance(event_id))


_THROTTLED, _FAILING, _QUICK = 0.15, 0.6, 0.9  # shares of the requests, adding up
_TRIES = 2  # that may fail


def _flaky(event_id: str, attempt: int) -> Answer:
    luck = _chance(f"{event_id} {attempt}")
    if attempt == 1 and luck < _THROTTLED:
        return Answer(429, b"too many requests\n", headers={"Retry-After": "3"})
    if attempt <= _TRIES and luck < _FAILING:
        return Answer(503, b"the upstream is restarting\n", delay=0.02)
    return Answer(204, delay=0.01 if luck < _QUICK else 1.5)


def _down(_event_id: str, _attempt: int) -> Answer:
    return Answer(500, b"down for maintenance since Tuesday\n")


BEHAVIOURS: Final = (
    Behaviour("demo-well", ("*",), {}, _well),
    Behaviour(
        "demo-flaky",
        ("invoice.*", "order.*"),
        {"backoff_base_seconds": 2, "backoff_cap_seconds": 8, "max_attempts": 5},
        _flaky,
    ),
    Behaviour(
        "demo-down",
        ("invoice.*",),
        {"backoff_base_seconds": 1, "backoff_cap_seconds": 4, "max_attempts": 4},
        _down,
    ),
)


class Receiver:
    """An HTTP server on a free port of this machine, served by threads of this process.

    ``POST /mend`` makes it answer 200 from then on: what is in the DLQ can be replayed then.
    """

    def __init__(self, behaviour: Behaviour) -> None:
        self.behaviour = behaviour
        self._stopping = threading.Event()
        self._mended = threading.Event()
        self._server = _Server(("127.0.0.1", 0), _handler(self._answer, self._stopping))
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.1,), name=behaviour.name, daemon=True
        )

    @property
    def url(self) -> str:
        """Where it takes webhooks."""
        return f"http://127.0.0.1:{self._server.server_port}/webhooks"

    @property
    def mend_url(self) -> str:
        """Where a POST makes it well."""
        return f"http://127.0.0.1:{self._server.server_port}/mend"

    def start(self) -> None:
        """Serve until ``stop``."""
        self._thread.start()

    def stop(self) -> None:
        """Answer no more; requests that are being answered are cut short."""
        self._stopping.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def _answer(self, path: str, event_id: str, attempt: int) -> Answer:
        if path == "/mend":
            self._mended.set()
            return Answer(200, f"{self.behaviour.name} is well again\n".encode())
        if self._mended.is_set():
            return _well(event_id, attempt)
        return self.behaviour.answer(event_id, attempt)


@contextmanager
def receivers() -> Iterator[list[Receiver]]:
    """Run all three for as long as the block takes."""
    with ExitStack() as stack:
        found = [Receiver(behaviour) for behaviour in BEHAVIOURS]
        for receiver in found:
            receiver.start()
            stack.callback(receiver.stop)
        yield found


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


def _handler(
    answer_to: Callable[[str, str, int], Answer], stopping: threading.Event
) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True  # head and body are two writes
        timeout = 60  # of an idle connection

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length") or 0))
            event_id = self.headers.get("webhook-id") or ""
            attempt = int(self.headers.get("Fencepost-Attempt") or 1)
            answer = answer_to(self.path, event_id, attempt)
            stopping.wait(answer.delay)
            self.send_response(answer.status)
            for name, value in answer.headers.items():
                self.send_header(name, value)
            if answer.status != HTTPStatus.NO_CONTENT:
                self.send_header("Content-Length", str(len(answer.body)))
            self.end_headers()
            self.wfile.write(answer.body)

        def log_message(self, *_: Any) -> None:  # noqa: ANN401
            """Say nothing: the dashboard tells the story."""

    return Handler


def make_event(random: Random) -> tuple[str, dict[str, object]]:
    """Invent an event: its type and its payload."""
    customer = f"cus_{random.randrange(1000):03d}"
    amount = random.randrange(500, 50_000)
    kind, about = random.choice(
        (
            ("order.created", {"items": random.randrange(1, 6), "total": amount}),
            ("order.shipped", {"carrier": random.choice(("dhl", "ups", "post"))}),
            ("invoice.paid", {"amount": amount, "currency": "EUR"}),
            ("customer.updated", {"fields": random.sample(("email", "name", "address"), 2)}),
        )
    )
    number = uuid.UUID(int=random.getrandbits(128), version=4)
    return kind, {"id": str(number), "customer": customer, **about}
