"""The loads beside which ``fairness.py`` measures other tenants."""

import asyncio
import itertools
import multiprocessing
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.synchronize import Event
from typing import Any
from uuid import UUID

from portal import Portal
from psycopg import Connection
from wire import Client, request

from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses
from fencepost.bench.plan import HEALTHY_SUBSCRIPTION_PREFIX
from fencepost.bench.receivers import RunningReceivers, WebhookCounter
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.access.identities import create_token, make_portal_link
from fencepost.store.configuration.subscriptions import add_subscription, pause_subscription
from fencepost.subscriptions.spec import parse_subscription_spec

ORDER = {
    "lines": [{"sku": f"A{n}", "quantity": n, "text": secrets.token_hex(20)} for n in range(150)]
}
MAPPED = 'payload.lines.map(line, {"sku": line.sku, "n": line.quantity})'
HEAVY_EXPRESSIONS = {
    "heavy transformations": {"transform": MAPPED},
    "heavy filters": {"filter": f"size({MAPPED}) > 0"},
    "filters that are killed": {
        "filter": "payload.lines.all(a, payload.lines.all(b, payload.lines.all(c, c.sku != '')))"
    },
}
NUMBERS = str(list(range(60)))
SLOW_TO_SAVE = f"{NUMBERS}.all(a, {NUMBERS}.all(b, {NUMBERS}.all(c, {NUMBERS}.all(d, a + d >= 0))))"
PORTAL_PAGES = ("subscriptions", "events", "docs")
API_PAGES = ("subscriptions", "deliveries")
IS_IDLE = """
SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox)
   AND NOT EXISTS (SELECT FROM webhook_deliveries d
                     JOIN webhook_subscriptions s ON s.id = d.subscription_id
                    WHERE d.next_attempt_at IS NOT NULL AND s.state = 'active')"""


@dataclass(frozen=True)
class Installation:
    """A database with its worker and its dashboard on ``port``, and a receiver for the loads."""

    db: BenchmarkDatabase
    conn: Connection[Any]
    programs: RunningSubprocesses
    port: int
    receivers: RunningReceivers

    @property
    def endpoint(self) -> str:
        """A URL that accepts every request."""
        return self.receivers.endpoint_url(HEALTHY_SUBSCRIPTION_PREFIX)

    def headers(self, tenant: str, role: str) -> str:
        """Create a token for a tenant, and return its header line."""
        with self.conn.transaction():
            _, token = create_token(self.conn, tenant, role=role, tenant=tenant, actor="bench")
        return f"Authorization: Bearer {token}\r\n"


@dataclass(frozen=True)
class Disturbance:
    """``run`` makes the load until its event is set, and returns a summary."""

    label: str
    run: Callable[[Event], str]
    to_pause: tuple[UUID, ...] = ()  # subscriptions whose backlog would outlast the part


@contextmanager
def running(site: Installation, disturbance: Disturbance) -> Iterator[None]:
    """Run a disturbance in its own process, so that its GIL cannot delay the measurement."""
    forking = multiprocessing.get_context("fork")
    stop = forking.Event()

    def run() -> None:
        done = disturbance.run(stop)
        print(f"  the load: {done}; its generator took {time.process_time():.1f} s of CPU")

    process = forking.Process(target=run)
    process.start()
    try:
        yield
    finally:
        stop.set()
        process.join()
    site.programs.raise_if_any_exited()
    if process.exitcode:
        raise SystemExit("the load failed, so the measurement means nothing")
    with site.conn.transaction():
        for id_ in disturbance.to_pause:
            pause_subscription(site.conn, id_, actor="bench")
    site.programs.wait_until(
        "the load's deliveries to end",
        lambda: site.conn.execute(IS_IDLE).fetchone() == (True,),
        timeout=300,
    )


def format_statuses(statuses: Counter[str]) -> str:
    """Format counts as ``202 x 7, 429 x 1``."""
    return ", ".join(f"{status} x {count:,}" for status, count in sorted(statuses.items()))


def subscribe(
    db: BenchmarkDatabase, conn: Connection[Any], tenant: str | None, url: str, **more: str
) -> UUID:
    """Add an endpoint for all events of a tenant, or for those without one."""
    fields = {"name": tenant, "url": url, "tenant": tenant, **more}
    spec = parse_subscription_spec(fields, db.settings.endpoint_url_rules)
    return add_subscription(conn, db.settings.endpoint_keyring(), spec, actor="bench")[0].id


def expressions(site: Installation, kind: str, *, rate: float) -> Disturbance:
    """Twelve tenants with a heavy expression get ``rate`` large events a second each."""
    tenants = [f"{kind.replace(' ', '-')}-{n}" for n in range(12)]
    with site.conn.transaction():
        ids = [
            subscribe(site.db, site.conn, each, site.endpoint, **HEAVY_EXPRESSIONS[kind])
            for each in tenants
        ]

    def run(stop: Event) -> str:
        producer, arrivals, count = Producer.of(site.db.settings), WebhookCounter(site.receivers), 0
        with site.db.connect("owner") as conn:
            while not stop.wait(1 / rate):
                with conn.transaction():
                    for tenant in tenants:
                        publish(conn, "bench.order", ORDER, tenant=tenant, producer=producer)
                count += len(tenants)
        return f"{count:,} events, {arrivals():,} webhooks"

    return Disturbance(f"twelve tenants with {kind}", run, tuple(ids))


def subscriptions(site: Installation, count: int, *, tenant: str | None) -> Disturbance:
    """One event goes to ``count`` subscriptions.

    The next follows when it has reached them all, or quiet seconds would lower the median.
    """
    with site.conn.transaction():
        for n in range(count):
            subscribe(site.db, site.conn, tenant, f"{site.endpoint}/{n}", name=f"wide {n}")
    site.conn.execute("ANALYZE")  # or autovacuum would do it during a measurement

    def run(stop: Event) -> str:
        producer = Producer.of(site.db.settings)
        arrivals = WebhookCounter(site.receivers)
        events = 0
        with site.db.connect("owner") as conn:
            while not stop.wait(0.05):
                if arrivals() >= events * count:
                    with conn.transaction():
                        publish(conn, "bench.wide", {"a": 1}, tenant=tenant, producer=producer)
                    events += 1
        return f"{events:,} events, {arrivals():,} webhooks"

    whose = "of one tenant" if tenant else "without a tenant"
    return Disturbance(f"one event for {count:,} subscriptions {whose}", run)


def flood(site: Installation, connections: int) -> Disturbance:
    """A tenant loads pages and saves slow filters, and sends each request right after the last."""
    tenant = f"flood-{connections}"
    with site.conn.transaction():
        id_ = subscribe(site.db, site.conn, tenant, site.endpoint)
        base_url = f"http://127.0.0.1:{site.port}"
        link = make_portal_link(site.conn, tenant, base_url=base_url, actor="bench")
    with Portal(link.url) as portal:
        cookie, token = f"Cookie: {portal.cookie}\r\n", site.headers(tenant, "customer")
    pages = [request("GET", f"/portal/{page}", cookie) for page in PORTAL_PAGES]
    pages += [request("GET", f"/api/v1/{page}", token) for page in API_PAGES]

    def messages() -> Iterator[bytes]:
        for n in itertools.count():  # each filter is new, so no earlier result applies
            change = {"filter": f"{SLOW_TO_SAVE} && {n} >= 0"}
            yield request("PATCH", f"/api/v1/subscriptions/{id_}", token, change)
            yield from pages

    async def keep_sending(source: Iterator[bytes], statuses: Counter[str]) -> None:
        client = Client(site.port)
        for message in source:
            status = await client.send(message)
            statuses[status] += 1

    async def run(stop: Event) -> str:
        source, statuses = messages(), Counter[str]()
        tasks = []
        for _ in range(connections):
            tasks.append(asyncio.create_task(keep_sending(source, statuses)))
            await asyncio.sleep(0)  # or none would send before all have connected
        if stop.is_set():
            raise SystemExit("the flood's connections opened too late: raise --seconds")
        await asyncio.to_thread(stop.wait)
        for task in tasks:
            task.cancel()
        if not statuses["200"] or statuses.keys() & {"400", "401", "403", "404"}:
            raise SystemExit(f"the flood did not reach its pages: {format_statuses(statuses)}")
        return f"statuses {format_statuses(statuses)}"

    label = f"a tenant that floods the dashboard over {connections:,} connections"
    return Disturbance(label, lambda stop: asyncio.run(run(stop)))
