"""Measure a small tenant's queue wait, alone and beside a large backlog or heavy expressions.

python benchmarks/fairness.py --endpoints 1000 --backlog 1000000 [--hanging]
python benchmarks/fairness.py --expressions
"""

from __future__ import annotations

import argparse
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.bench.database import Database, Processes, own_database, workers
from fencepost.bench.figures import HANGING, WELL, Plan
from fencepost.bench.receivers import receivers
from fencepost.publish import Producer, publish
from fencepost.store import fanout
from fencepost.store.subscriptions import add_subscription, pause_subscription
from fencepost.subscriptions.spec import read_spec

PAYLOAD = {"text": "x" * 500}
WARM_UP_SECONDS = 3.0
ORDER = {"lines": [{"sku": f"A{n}", "quantity": n, "text": "x" * 40} for n in range(150)]}
MAPPED = 'payload.lines.map(line, {"sku": line.sku, "n": line.quantity})'
HEAVY = {
    "transformations": {"transform": MAPPED},
    "filters": {"filter": f"size({MAPPED}) > 0"},
    "filters that are killed": {
        "filter": "payload.lines.all(a, payload.lines.all(b, payload.lines.all(c, c.sku != '')))"
    },
}
LIGHT = {"plain": {}, "light": {"filter": "payload.text != ''", "transform": "[payload.text]"}}
WAITS = """
SELECT percentile_cont(ARRAY[0.5, 0.99])
       WITHIN GROUP (ORDER BY date_part('epoch', a.created_at - e.created_at) * 1000)
  FROM webhook_deliveries d
  JOIN webhook_events e ON e.id = d.event_id
  JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = %s
 WHERE d.subscription_id = %s AND d.created_at >= %s"""


def subscribe(db: Database, conn: Connection[Any], tenant: str, url: str, **more: str) -> UUID:
    """Add an endpoint for all events of a tenant."""
    fields = {"name": tenant, "url": url, "tenant": tenant, **more}
    spec = read_spec(fields, db.settings.endpoint_rules)
    return add_subscription(conn, db.settings.endpoint_keyring(), spec, actor="bench")[0].id


def unfinished(conn: Connection[Any], tenant: str) -> int:
    """Count a tenant's events before fan-out and its deliveries without an outcome."""
    ((count,),) = conn.execute(
        "SELECT count(*) + (SELECT count(*) FROM webhook_tenant_outbox WHERE tenant = %(tenant)s)"
        " FROM webhook_deliveries WHERE tenant = %(tenant)s AND next_attempt_at IS NOT NULL",
        {"tenant": tenant},
    )
    return int(count)


def trickle(
    db: Database, pool: Processes, tenant: str = "small", *, rate: float, seconds: float
) -> None:
    """Publish a small tenant's events at random moments, and wait until they are delivered."""
    producer, chance, tick = Producer.of(db.settings), random.SystemRandom(), threading.Event()
    with db.connect("owner") as conn:
        for _ in range(max(1, round(rate * seconds))):
            with conn.transaction():
                publish(conn, "bench.small", PAYLOAD, tenant=tenant, producer=producer)
            tick.wait(chance.expovariate(rate))
        while unfinished(conn, tenant):
            pool.check()
            tick.wait(0.1)


@contextmanager
def orders(db: Database, tenants: list[str], *, rate: float) -> Iterator[None]:
    """Meanwhile publish ``rate`` large events a second for each of these tenants."""
    producer, stop = Producer.of(db.settings), threading.Event()

    def keep_publishing() -> None:
        with db.connect("owner") as conn:
            while not stop.wait(1 / rate):
                with conn.transaction():
                    for tenant in tenants:
                        publish(conn, "bench.order", ORDER, tenant=tenant, producer=producer)

    thread = threading.Thread(target=keep_publishing)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def beside_expressions(db: Database, url: str, args: argparse.Namespace) -> None:
    """Print the waits of a plain and of a light subscription beside twelve heavy tenants."""
    with db.connect("owner") as conn, workers(db, args.workers) as pool:
        with conn.transaction():
            small = {name: subscribe(db, conn, name, url, **more) for name, more in LIGHT.items()}
        alone: dict[str, float] = {}
        for kind, (label, heavy) in enumerate({"nothing": {}, **HEAVY}.items()):
            tenants = [f"heavy-{kind}-{n}" for n in range(12 if heavy else 0)]
            with conn.transaction():
                ids = [subscribe(db, conn, tenant, url, **heavy) for tenant in tenants]
            with orders(db, tenants, rate=args.heavy_rate):
                for name, id_ in small.items():
                    trickle(db, pool, name, rate=args.rate, seconds=WARM_UP_SECONDS)
                    ((since,),) = conn.execute("SELECT fencepost_now()")
                    trickle(db, pool, name, rate=args.rate, seconds=args.seconds)
                    (((p50, p99),),) = conn.execute(WAITS, ("ATTEMPTED", id_, since))
                    print(
                        f"{name} beside {label}: publishing to attempt p50 {p50:.1f} ms"
                        f" ({p50 / alone.setdefault(name, p50):.2f} times), p99 {p99:.1f} ms"
                    )
            with conn.transaction():
                for id_ in ids:
                    pause_subscription(conn, id_, actor="bench")


def main() -> None:
    """Run both measurements on a temporary database and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoints", type=int, default=1000, help="of the big tenant")
    parser.add_argument("--backlog", type=int, default=1_000_000, help="its due deliveries")
    parser.add_argument("--hanging", action="store_true", help="its receivers never answer")
    parser.add_argument("--expressions", action="store_true", help="twelve heavy tenants instead")
    parser.add_argument("--heavy-rate", type=float, default=10, help="events a second of each")
    parser.add_argument("--rate", type=float, default=50, help="the small tenant's events a second")
    parser.add_argument("--seconds", type=float, default=30, help="of each measurement")
    parser.add_argument("--workers", type=int, default=1)
    args = parser.parse_args()
    plan = Plan(hanging=float(args.hanging))
    with (
        own_database(plan, say=print) as db,
        receivers(plan, db.folder) as to,
        db.connect("owner") as conn,
    ):
        if args.expressions:
            beside_expressions(db, to.url(WELL), args)
            return

        def measure(label: str) -> float:
            with workers(db, args.workers) as pool:
                trickle(db, pool, rate=args.rate, seconds=WARM_UP_SECONDS)
                ((since,),) = conn.execute("SELECT fencepost_now()")
                trickle(db, pool, rate=args.rate, seconds=args.seconds)
            (((p50, p99),),) = conn.execute(WAITS, ("LEASED", small, since))
            print(f"{label}: publishing to lease p50 {p50:.1f} ms, p99 {p99:.1f} ms")
            return float(p99)

        with conn.transaction():
            small = subscribe(db, conn, "small", to.url(WELL))
            for n in range(args.endpoints):
                subscribe(db, conn, "big", f"{to.url(HANGING if args.hanging else WELL)}/{n}")
        alone, producer = measure("alone"), Producer.of(db.settings)
        for _ in range(args.backlog // args.endpoints):
            with conn.transaction():
                publish(conn, "bench.big", PAYLOAD, tenant="big", producer=producer)
                rows = fanout.lock_outbox(conn, 1)
                fanout.fan_out(conn, [(row, None) for row in rows], worker_id="bench")
        conn.execute("VACUUM ANALYZE webhook_deliveries, webhook_subscriptions")
        beside = measure("beside the big tenant")
        if not (left := unfinished(conn, "big")):
            raise SystemExit("the backlog ran out too early: raise --backlog")
        print(f"p99 is {beside / alone:.2f} times as long; {left:,} of the backlog remain")


if __name__ == "__main__":
    main()
