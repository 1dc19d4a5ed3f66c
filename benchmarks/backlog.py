"""Measure a small tenant's queue wait, alone and beside a large backlog.

python benchmarks/backlog.py --endpoints 1000 --backlog 1000000 [--hanging]
"""

import argparse
import os
import random
import threading
from typing import Any

from disturbances import subscribe
from psycopg import Connection

from fencepost.bench.database import (
    BenchmarkDatabase,
    RunningSubprocesses,
    running_workers,
    temporary_database,
)
from fencepost.bench.payloads import generate_payloads
from fencepost.bench.plan import (
    HANGING_SUBSCRIPTION_NAME,
    HEALTHY_SUBSCRIPTION_PREFIX,
    BenchmarkPlan,
)
from fencepost.bench.receivers import running_receivers
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.sending import fanout
from fencepost.store.statistics import rollups

PAYLOAD = {"text": generate_payloads(500)[0]}
WARM_UP_SECONDS = 3.0
QUEUE_WAITS = """
SELECT percentile_cont(ARRAY[0.5, 0.99])
       WITHIN GROUP (ORDER BY date_part('epoch', a.created_at - e.created_at) * 1000)
  FROM webhook_deliveries d
  JOIN webhook_events e ON e.id = d.event_id
  JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'LEASED'
 WHERE d.subscription_id = %s AND d.created_at >= %s"""


def count_unfinished(conn: Connection[Any], tenant: str) -> int:
    """Count a tenant's events before fan-out and its deliveries without an outcome."""
    ((count,),) = conn.execute(
        "SELECT count(*) + (SELECT count(*) FROM webhook_tenant_outbox WHERE tenant = %(tenant)s)"
        " FROM webhook_deliveries WHERE tenant = %(tenant)s AND next_attempt_at IS NOT NULL",
        {"tenant": tenant},
    )
    return int(count)


def publish_small_tenant(
    db: BenchmarkDatabase, pool: RunningSubprocesses, *, rate: float, seconds: float
) -> None:
    """Publish a small tenant's events at random moments, and wait until they are delivered."""
    producer = Producer.of(db.settings)
    rng = random.SystemRandom()
    tick = threading.Event()
    with db.connect("owner") as conn:
        for _ in range(max(1, round(rate * seconds))):
            with conn.transaction():
                publish(conn, "bench.small", PAYLOAD, tenant="small", producer=producer)
            tick.wait(rng.expovariate(rate))
        while count_unfinished(conn, "small"):
            pool.raise_if_any_exited()
            tick.wait(0.1)


def catch_up(conn: Connection[Any]) -> None:
    """Do what running workers and the server would have done while the backlog grew."""
    is_caught_up = False
    while not is_caught_up:
        with conn.transaction():
            is_caught_up = rollups.roll_up_new_trail_rows(conn).is_caught_up
    os.sync()


def main() -> None:
    """Run both measurements on a temporary database and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoints", type=int, default=1000, help="of the big tenant")
    parser.add_argument("--backlog", type=int, default=1_000_000, help="its due deliveries")
    parser.add_argument("--hanging", action="store_true", help="its receivers never answer")
    parser.add_argument("--rate", type=float, default=50, help="the small tenant's events a second")
    parser.add_argument("--seconds", type=float, default=30, help="of each measurement")
    parser.add_argument("--workers", type=int, default=1)
    args = parser.parse_args()
    plan = BenchmarkPlan(hanging=float(args.hanging))
    with (
        temporary_database(plan, say=print) as db,
        running_receivers(plan, db.folder) as receivers,
        db.connect("owner") as conn,
    ):

        def measure(label: str) -> float:
            with running_workers(db, args.workers) as pool:
                publish_small_tenant(db, pool, rate=args.rate, seconds=WARM_UP_SECONDS)
                ((since,),) = conn.execute("SELECT fencepost_now()")
                publish_small_tenant(db, pool, rate=args.rate, seconds=args.seconds)
            (((p50, p99),),) = conn.execute(QUEUE_WAITS, (small, since))
            print(f"{label}: publishing to lease p50 {p50:.1f} ms, p99 {p99:.1f} ms")
            return float(p99)

        with conn.transaction():
            small = subscribe(
                db, conn, "small", receivers.endpoint_url(HEALTHY_SUBSCRIPTION_PREFIX)
            )
            for n in range(args.endpoints):
                path = HANGING_SUBSCRIPTION_NAME if args.hanging else HEALTHY_SUBSCRIPTION_PREFIX
                subscribe(db, conn, "big", f"{receivers.endpoint_url(path)}/{n}")
        alone, producer = measure("alone"), Producer.of(db.settings)
        for _ in range(args.backlog // args.endpoints):
            with conn.transaction():
                publish(conn, "bench.big", PAYLOAD, tenant="big", producer=producer)
                rows = fanout.read_outbox(conn, 1)
                fanout.fan_out(conn, [(row, None) for row in rows], worker_id="bench")
        conn.execute("VACUUM ANALYZE webhook_deliveries, webhook_subscriptions")
        catch_up(conn)
        beside = measure("beside the big tenant")
        if not (left := count_unfinished(conn, "big")):
            raise SystemExit("the backlog ran out too early: raise --backlog")
        print(f"p99 is {beside / alone:.2f} times as long; {left:,} of the backlog remain")


if __name__ == "__main__":
    main()
