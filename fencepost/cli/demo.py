"""``fencepost demo``: ``fencepost up`` plus two customers' receivers and generated traffic."""

from __future__ import annotations

import hashlib
import json
import os
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final
from uuid import UUID

import click
from psycopg import Connection

from fencepost.catalogue import Contents
from fencepost.cli.root import Command
from fencepost.cli.run import Running, pasteable, print_access, running, supervise
from fencepost.cli.session import actor, open_connection
from fencepost.cli.terminal import say
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError, DatabaseUnavailableError
from fencepost.models import Delivery
from fencepost.publish import Producer, publish
from fencepost.settings import Settings
from fencepost.store import subscriptions as store
from fencepost.store.connections import Role, errors_as_ours
from fencepost.store.deliveries import count_by_state, list_deliveries
from fencepost.store.event_types import import_event_types, list_event_types
from fencepost.store.keys import DatabaseKeyStore
from fencepost.store.people import make_portal_link
from fencepost.subscriptions.spec import read_change, read_spec

_PAUSE: Final = 0.5  # seconds between events
_THROTTLED, _FAILING, _QUICK = 0.15, 0.6, 0.9  # cumulative fractions of the flaky requests
_TRIES = 2  # attempts that may fail
_TENANTS: Final = ("acme", "globex")
_RETIRED: Final = frozenset({"demo-well", "demo-flaky", "demo-down"})  # the demo of version 0.2
_EVENT_TYPES: Final[Mapping[str, tuple[str, Mapping[str, str | int]]]] = {
    "order.created": ("An order was placed.", {"items": 3, "total": 12900}),
    "order.shipped": ("An order has left the warehouse.", {"carrier": "dhl"}),
    "invoice.paid": ("An invoice was paid in full.", {"amount": 12900, "currency": "EUR"}),
    "invoice.sent": ("An invoice was sent.", {"amount": 12900, "due_in_days": 30}),
}


@click.command("demo", cls=Command, examples=("fencepost demo", "fencepost demo --seconds 30"))
@click.option(
    "--seconds",
    type=click.FloatRange(1),
    metavar="N",
    help="Stop after N seconds. Exits with 1 unless a delivery succeeded after a retry and another"
    " was dead-lettered by then.",
)
def demo_command(seconds: float | None) -> None:
    """Run a demo with sample receivers and traffic.

    Starts everything that `fencepost up` does, plus two customers with two endpoints each, and
    publishes two events per second. One endpoint is flaky and one is broken. Retry delays are short
    enough to watch. Prints a link to each customer's portal.

    Ctrl-C stops everything. The data stays in FENCEPOST_HOME.
    """
    environ = _environ()
    logs = Settings.load(environ).home / "logs"
    say("Starting; the first run takes a few seconds longer.")
    with receivers() as targets, running(environ, logs=logs) as services:
        if services is None:
            return
        _subscribe(services, targets)
        _describe_event_types(services)
        print_access(services, token_name="demo")  # noqa: S106 - its name, not its text
        _print_portal_links(services)
        _print_receivers(targets)
        click.echo(f"Logs       {logs}")
        click.echo("Ctrl-C stops everything.")
        traffic = Traffic(services, targets, seconds=seconds)
        supervise(services, every=traffic.step, pause=_PAUSE)
        services.drain()  # wait for requests in flight
        summary = traffic.summary()
    click.echo(summary.in_words())
    _print_received(targets)
    if seconds is not None and not summary.has_everything:
        raise click.ClickException("not everything has happened yet; give it more --seconds")


def _environ() -> dict[str, str]:
    """Return the environment for the child processes, with loopback endpoints allowed."""
    environ = dict(os.environ)
    environ.setdefault("FENCEPOST_ALLOW_NETWORKS", "127.0.0.0/8")
    environ.setdefault("FENCEPOST_TENANT_ALLOW_NETWORKS", "127.0.0.0/8")
    environ.setdefault("FENCEPOST_PORTAL_NAME", "Demo Shop")
    environ.setdefault("FENCEPOST_ALLOW_HTTP", "1")
    if "FENCEPOST_BIND" not in environ and "FENCEPOST_CONFIG" not in environ:
        environ["FENCEPOST_BIND"] = _free_address(Settings.load(environ))
    return environ


def _free_address(settings: Settings) -> str:
    """Return the configured address, with a free port instead if its own is in use."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((settings.bind.host, settings.bind.port))
        except OSError:
            probe.bind((settings.bind.host, 0))
        return f"{settings.bind.host}:{probe.getsockname()[1]}"


def _print_portal_links(services: Running) -> None:
    with open_connection(services.settings, "dashboard") as conn, conn.transaction():
        links = {
            tenant: make_portal_link(
                conn, tenant, base_url=services.url, expires_in=86_400, actor=actor()
            )
            for tenant in _TENANTS
        }
    for tenant, link in links.items():
        click.echo(f"Portal     {link.url}  (as {tenant}; once, within a day)")


def _print_receivers(targets: Sequence[Receiver]) -> None:
    for receiver in targets:
        click.echo(f"Receiver   {receiver.behaviour.name} at {receiver.url}")
    down = targets[-1]
    click.echo(f"Fix it     curl -X POST {down.fix_url}")
    click.echo(f"Replay     {pasteable('dlq replay', os.environ)}")


def _print_received(targets: Sequence[Receiver]) -> None:
    for tenant in _TENANTS:
        own = (one for one in targets if one.behaviour.tenant == tenant)
        events = {id_: whose for one in own for id_, whose in one.received.copy().items()}
        counts = Counter(events.values())
        words = " and ".join(f"{counts[whose]} of {whose}" for whose in _TENANTS)
        click.echo(f"Events that reached {tenant}'s endpoints: {words}.")


def _subscribe(services: Running, targets: Sequence[Receiver]) -> None:
    """Subscribe the receivers, or point the previous run's subscriptions at their new ports."""
    keyring = services.settings.endpoint_keyring(DatabaseKeyStore(services.settings, "dashboard"))
    who = actor()
    rules = services.settings.endpoint_rules
    with open_connection(services.settings, "dashboard") as conn, conn.transaction():
        existing = {one.name: one for one in store.list_subscriptions(conn, limit=200).rows}
        ours = {receiver.behaviour.name for receiver in targets}
        others = existing.keys() - _RETIRED - ours
        if existing.keys() & ours:  # keep what was added in the portals of an earlier run
            others = {name for name in others if existing[name].tenant not in _TENANTS}
        if others:
            raise ConflictError(
                f"this database has a subscription of its own ({min(others)}), which would get"
                " the demo's events; give the demo another folder: FENCEPOST_HOME=/tmp/demo"
            )
        for name in existing.keys() & _RETIRED:
            store.remove_subscription(conn, existing[name].id, actor=who)
        for receiver in targets:
            behaviour = receiver.behaviour
            if behaviour.name in existing:
                current = store.lock_subscription(conn, existing[behaviour.name].id)
                change = read_change({"url": receiver.url}, current, rules)
                store.update_subscription(conn, keyring, current.id, change, actor=who)
                continue
            fields = {"name": behaviour.name, "url": receiver.url, "tenant": behaviour.tenant}
            spec = read_spec({**fields, **behaviour.terms}, rules)
            store.add_subscription(conn, keyring, spec, actor=who)


def _describe_event_types(services: Running) -> None:
    """Fill an empty catalogue."""
    types = {}
    for name, (description, details) in _EVENT_TYPES.items():
        example = {"type": name, "customer": "example", "order": "1000", **details}
        fields = {
            key: {"type": "integer" if isinstance(value, int) else "string"}
            for key, value in example.items()
        }
        types[name] = {
            "description": description,
            "group": f"{name.partition('.')[0].title()}s",
            "example": example,
            "schema": {"type": "object", "properties": fields, "required": list(fields)},
            "validation": "note",
        }
    with open_connection(services.settings, "dashboard") as conn, conn.transaction():
        if not list_event_types(conn):
            import_event_types(conn, Contents(types, warnings=[]), actor=actor())


# Traffic


@dataclass(frozen=True, slots=True)
class Summary:
    """Delivery counts at the end of the demo."""

    published: int
    states: Mapping[State, int]
    recovered: Delivery | None  # the newest delivery that succeeded on a retry

    @property
    def has_everything(self) -> bool:
        """Whether every kind of outcome has occurred."""
        delivered, dead = self.states[State.DELIVERED], self.states[State.DLQ]
        return bool(delivered and dead and self.recovered)

    def in_words(self) -> str:
        """Format the summary as one line."""
        counts = ", ".join(f"{count} {state}" for state, count in self.states.items() if count)
        return f"Published {self.published} events; deliveries: {counts or 'none'}."


class Traffic:
    """Publishes one event per step, and stops the demo after ``seconds`` if given."""

    def __init__(
        self, services: Running, targets: Sequence[Receiver], *, seconds: float | None
    ) -> None:
        self._targets = targets
        self._services = services
        self._until = None if seconds is None else time.monotonic() + seconds
        self._producer = Producer.of(services.settings)
        self._random = random.Random(7)  # noqa: S311 - the same events each time
        self._published = 0
        self._hinted: UUID | None = None

    def step(self) -> None:
        """Publish one event, and point out the first delivery that succeeds on a retry."""
        if self._until is not None and time.monotonic() >= self._until:
            self._services.stop.set()
            return
        tenant = _TENANTS[self._published % len(_TENANTS)]
        refs = {"order": str(4711 + self._published)}
        event_type, (_, details) = self._random.choice(list(_EVENT_TYPES.items()))
        payload = {"type": event_type, "customer": tenant, **refs, **details}
        try:
            with self._connection("producer") as conn, conn.transaction():
                publish(
                    conn, event_type, payload, tenant=tenant, refs=refs, producer=self._producer
                )
            self._published += 1
            if self._hinted is None:
                self._hint()
        except DatabaseUnavailableError as error:
            say(f"{error} Trying again.")

    def summary(self) -> Summary:
        """Count deliveries by state."""
        with self._connection("dashboard") as conn:
            return Summary(self._published, count_by_state(conn), _recovered(conn))

    def _hint(self) -> None:
        with self._connection("dashboard") as conn:
            delivery = _recovered(conn)
        if delivery is None:
            return
        self._hinted = delivery.id
        click.echo("\nWorth a look, a delivery that failed, waited and then arrived:")
        click.echo(f"  {self._services.url}/deliveries/{delivery.id}")
        click.echo(f"  {pasteable(f'delivery show {delivery.id}', os.environ)}")
        click.echo(f"Customers are at {self._services.url}/tenants. Try a search for order:4711.")
        _print_received(self._targets)

    @contextmanager
    def _connection(self, role: Role) -> Iterator[Connection[Any]]:
        with errors_as_ours(), open_connection(self._services.settings, role) as conn:
            yield conn


def _recovered(conn: Connection[Any]) -> Delivery | None:
    """Find the newest delivery that needed more than one attempt."""
    scope = DeliveryFilter(state=(State.DELIVERED,), min_attempts=2)
    rows = list_deliveries(conn, scope, limit=1).rows
    return rows[0] if rows else None


# Receivers


@dataclass(frozen=True, slots=True)
class Answer:
    """A response, sent after ``delay`` seconds."""

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    delay: float = 0.0


@dataclass(frozen=True, slots=True)
class Behaviour:
    """A sample receiver and its subscription.

    ``terms`` holds extra subscription fields. ``answer`` must depend only on its arguments,
    ``webhook-id`` and ``Fencepost-Attempt``, to keep the demo repeatable.
    """

    name: str
    tenant: str
    terms: Mapping[str, object]
    answer: Callable[[str, int], Answer]


def _fraction(event_id: str) -> float:
    """Hash an id to a number between 0 and 1."""
    return int.from_bytes(hashlib.sha256(event_id.encode()).digest()[:4]) / 2**32


def _healthy(event_id: str, _attempt: int) -> Answer:
    return Answer(200, b'{"received": true}\n', delay=0.005 + 0.06 * _fraction(event_id))


def _flaky(event_id: str, attempt: int) -> Answer:
    roll = _fraction(f"{event_id} {attempt}")
    if attempt == 1 and roll < _THROTTLED:
        return Answer(429, b"too many requests\n", headers={"Retry-After": "3"})
    if attempt <= _TRIES and roll < _FAILING:
        return Answer(503, b"the upstream is restarting\n", delay=0.02)
    return Answer(204, delay=0.01 if roll < _QUICK else 1.5)


def _down(_event_id: str, _attempt: int) -> Answer:
    return Answer(500, b"down for maintenance since Tuesday\n")


BEHAVIOURS: Final = (
    Behaviour(
        "demo-acme-billing",
        "acme",
        {
            "event_types": ["invoice.*"],
            "filter": "!has(payload.due_in_days) || payload.due_in_days < 14",
        },
        _healthy,
    ),
    Behaviour(
        "demo-acme-flaky",
        "acme",
        {"backoff_base_seconds": 2, "backoff_cap_seconds": 8, "max_attempts": 5},
        _flaky,
    ),
    Behaviour(
        "demo-globex-billing",
        "globex",
        {
            "event_types": ["invoice.*"],
            "transform": '{"customer": event.tenant, "kind": event.type, "invoice": payload}',
        },
        _healthy,
    ),
    Behaviour(
        "demo-globex-down",
        "globex",
        {"backoff_base_seconds": 1, "backoff_cap_seconds": 4, "max_attempts": 4},
        _down,
    ),
)


class Receiver:
    """A threaded HTTP server on a free loopback port.

    After ``POST /mend`` it always returns 200, so its dead letters can be replayed.
    """

    def __init__(self, behaviour: Behaviour) -> None:
        self.behaviour = behaviour
        self.received: dict[str, str] = {}  # the customer in each event's payload, by event id
        self._stopping = threading.Event()
        self._fixed = threading.Event()
        self._server = _Server(("127.0.0.1", 0), _handler(self._answer, self._stopping))
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.1,), name=behaviour.name, daemon=True
        )
        self.url = f"http://127.0.0.1:{self._server.server_port}/webhooks"
        self.fix_url = f"http://127.0.0.1:{self._server.server_port}/mend"

    def start(self) -> None:
        """Serve until ``stop``."""
        self._thread.start()

    def stop(self) -> None:
        """Stop serving, cutting any response delays short."""
        self._stopping.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def _answer(self, path: str, event_id: str, attempt: int, body: bytes) -> Answer:
        if path == "/mend":
            self._fixed.set()
            return Answer(200, f"{self.behaviour.name} is healthy again\n".encode())
        with suppress(ValueError, LookupError, TypeError):  # an event that the user published
            self.received[event_id] = str(json.loads(body)["customer"])
        if self._fixed.is_set():
            return _healthy(event_id, attempt)
        return self.behaviour.answer(event_id, attempt)


@contextmanager
def receivers() -> Iterator[list[Receiver]]:
    """Run the sample receivers for the duration of the block."""
    with ExitStack() as stack:
        servers = [Receiver(behaviour) for behaviour in BEHAVIOURS]
        for receiver in servers:
            receiver.start()
            stack.callback(receiver.stop)
        yield servers


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


def _handler(
    answer_to: Callable[[str, str, int, bytes], Answer], stopping: threading.Event
) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True  # head and body are two writes
        timeout = 60  # seconds an idle connection stays open

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            event_id = self.headers.get("webhook-id") or ""
            attempt = int(self.headers.get("Fencepost-Attempt") or 1)
            answer = answer_to(self.path, event_id, attempt, body)
            stopping.wait(answer.delay)
            self.send_response(answer.status)
            for name, value in answer.headers.items():
                self.send_header(name, value)
            if answer.status != HTTPStatus.NO_CONTENT:
                self.send_header("Content-Length", str(len(answer.body)))
            self.end_headers()
            self.wfile.write(answer.body)

        def log_message(self, *_: Any) -> None:  # noqa: ANN401
            """Suppress the access log."""

    return Handler
