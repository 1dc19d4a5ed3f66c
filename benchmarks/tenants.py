"""Compare the engine's cost with few and many tenants, then time the portal and a bound token.

The history has no payloads or trails, which lists do not read. A worker adds complete deliveries.
"""

import argparse
import re
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from pages import Address, dashboard
from portal import ID, PAGES, URLS, Portal
from psycopg import Connection

from fencepost.bench.database import BenchmarkDatabase, running_workers, temporary_database
from fencepost.bench.plan import BenchmarkPlan
from fencepost.demo.customers import DOWN_ENDPOINT
from fencepost.demo.receivers import run_receivers
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.access.identities import create_token, make_portal_link
from fencepost.store.history.events import index_refs_for_search
from fencepost.store.sending import fanout
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from history import bulk_loading, fetch_row, log

FEW, ROUNDS = 100, 25
SUBSCRIPTIONS = """
INSERT INTO webhook_subscriptions
       (id, name, endpoint_sealed, endpoint_origin, endpoint_masked, tenant, event_type_patterns)
SELECT md5(n::text)::uuid, 'hooks ' || n, '', 'https://example.com', 'https://example.com/',
       't' || n / 3, ARRAY[CASE mod(n, 2) WHEN 0 THEN 'invoice.%%' ELSE 'order.%%' END]
  FROM generate_series(0, 3 * %s::int - 1) AS n"""
# t0 owns a tenth of the history. One event in 47 has dead letters, and one in 7 a reference.
HISTORY = """
WITH
e AS MATERIALIZED (
    SELECT n, at, fencepost_uuid7(at) AS id, mod(n, 47) = 0 AS is_dead,
           CASE mod(n, 10) WHEN 0 THEN 0 ELSE mod(n, %(tenants)s) END AS owner
      FROM generate_series(1, %(events)s::int) AS n,
           LATERAL (SELECT now() - (%(events)s - n) * interval '0.5 s') AS t(at)),
events AS (
    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, node, tenant, created_at)
    SELECT id, 'invoice.paid', 'application/json', 500, 'bench', 't' || owner, at FROM e),
refs AS (
    INSERT INTO webhook_references (event_id, sealed) SELECT id, '' FROM e WHERE mod(n, 7) = 0),
hashes AS (
    INSERT INTO webhook_reference_hashes (hash, event_id, tenant)
    SELECT md5(n::text)::uuid, id, 't' || owner FROM e WHERE mod(n, 7) = 0)
INSERT INTO webhook_deliveries (id, event_id, subscription_id, event_type, seq, tenant, created_at,
                                current_state, last_status, last_error, dead_reason, dead_at)
SELECT fencepost_uuid7(at), id, md5(k::text)::uuid, 'invoice.paid', 5, 't' || owner,
       at, state, status, error, error, CASE WHEN is_dead THEN at END
  FROM e
  JOIN (VALUES (false, 'DELIVERED', 200, NULL), (true, 'DLQ', 503, 'http_5xx'))
       AS o(is_dead, state, status, error) USING (is_dead)
 CROSS JOIN LATERAL generate_series(owner * 3, owner * 3 + 2) AS k"""
BUFFERS = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname ~ 'webhook'"


def steps(conn: Connection[Any], db: BenchmarkDatabase, tenants: range) -> Iterator[str]:
    """Publish, fan out and claim an event for each tenant, yielding each step when it is done."""
    producer, keyring = Producer.of(db.settings), db.settings.keyring()
    for n in tenants:
        publish(conn, "invoice.paid", {}, tenant=f"t{n}", refs={"order": "4711"}, producer=producer)
    yield "publish"
    rows = fanout.rows_within_delivery_limit(
        conn, fanout.read_outbox(conn, FEW), max_deliveries=1000
    )
    index_refs_for_search(conn, keyring, [row.event_id for row in rows])
    made = fanout.fan_out(conn, [(row, None) for row in rows], worker_id="bench").deliveries
    yield "fan-out"
    room, lease = FreeWorkerCapacity(slots=400, share=32), timedelta(hours=1)
    claims = claim_due_deliveries(conn, worker_id="bench", lease=lease, room=room, has_tenants=True)
    if len(claims.claimed) != made:
        raise SystemExit(f"claimed {len(claims.claimed)} of {made}")
    yield "claim"


def compare(databases: dict[int, BenchmarkDatabase]) -> None:
    """Run the steps on each database in turn, and print their median time and buffers."""
    costs: dict[tuple[str, int], list[tuple[float, int]]] = defaultdict(list)
    conns = {count: db.connect("owner") for count, db in databases.items()}
    for count, conn in conns.items():
        conn.execute(SUBSCRIPTIONS, (count,))
        conn.execute("VACUUM ANALYZE")
    for _ in range(ROUNDS):
        for count, conn in conns.items():
            stride = (count // FEW - 1) | 1  # odd, so that both databases make as many deliveries
            tenants = range(0, FEW * stride, stride)
            for table in ("deliveries", "events", "payloads", "references"):
                conn.execute(f"ANALYZE webhook_{table}".encode())  # not left to autovacuum's timing
            with conn.transaction():
                before, began = fetch_row(conn, BUFFERS)[0], time.perf_counter()
                for step in steps(conn, databases[count], tenants):
                    took, after = time.perf_counter() - began, fetch_row(conn, BUFFERS)[0]
                    costs[step, count].append((took * 1000, after - before))
                    before, began = after, time.perf_counter()
    for (step, count), rounds in sorted(costs.items()):
        ms, buffers = map(statistics.median, zip(*rounds, strict=True))
        print(f"{step}, {FEW} events, {count:,} tenants: {ms:.1f} ms, {buffers:,} buffers")
    for conn in conns.values():
        conn.close()


def use_portal(link: str, endpoint: str) -> tuple[str, dict[str, str]]:
    """Add an endpoint, test it and draft a replay. Return the cookies and the ids for ``PAGES``."""
    with Portal(link) as portal:
        added = portal.submit("subscriptions", url=endpoint)
        new = re.findall(f"subscriptions/{ID}", added.text)[0]
        test = portal.submit(f"subscriptions/{new}/test").url
        while not (deliveries := re.findall(f"deliveries/{ID}", portal.get(test).text)):
            threading.Event().wait(0.2)
        listed = re.findall(f"subscriptions/{ID}", portal.get(portal.home).text)
        ids = {
            "sub": max(set(listed) - {new}),
            "test": test.removeprefix(f"{portal.base}/"),
            "delivery": deliveries[0],
            "event": test.rpartition("/")[2],
            "replay": portal.draft_replay("-1d"),
        }
        return portal.cookie, ids


def time_requests(db: BenchmarkDatabase, tenant: str) -> None:
    """Time a tenant's portal and API."""
    with db.connect("owner") as conn, dashboard(db.environ) as site:
        with conn.transaction():
            _, token = create_token(conn, "a", role="viewer", tenant=tenant, actor="bench")
            base_url = f"http://127.0.0.1:{site.port}"
            link = make_portal_link(conn, tenant, base_url=base_url, actor="bench")
        with run_receivers() as targets, running_workers(db, 1):
            cookies, ids = use_portal(link.url, targets.url + DOWN_ENDPOINT.url_path)
        headers = {"": {"Cookie": cookies}, "/api": {"Authorization": f"Bearer {token}"}}
        print("  p50 ms  p95 ms  max ms      kB")
        for rule in [f"/portal/{page}" for page in PAGES] + [f"/api/v1/{url}" for url in URLS]:
            address = Address(rule, tenant, [rule.format(tenant=tenant, **ids)])
            site.time(address, headers)  # each process compiles a template on first use
            print(site.time(address, headers)[0], flush=True)


def main() -> None:
    """Parse the arguments and run both parts on temporary databases."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenants", type=int, default=100_000, help="with three endpoints each")
    parser.add_argument("--deliveries", type=int, default=10_000_000)
    args = parser.parse_args()
    with temporary_database(BenchmarkPlan(), say=log) as many:
        with temporary_database(BenchmarkPlan(), say=log) as few:
            compare({FEW: few, args.tenants: many})
        with many.connect("owner") as conn:
            with bulk_loading(conn):
                conn.execute(HISTORY, {"events": args.deliveries // 3, "tenants": args.tenants})
            conn.execute("VACUUM ANALYZE")
        for tenant in ("t0", "t1"):  # the largest, and a small one
            time_requests(many, tenant)


if __name__ == "__main__":
    main()
