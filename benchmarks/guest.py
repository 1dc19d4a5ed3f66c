"""Measure what Fencepost costs the application's database, in turns with another installation.

python benchmarks/guest.py --baseline OTHER/.venv/bin/python doorbell lone idle aged
"""

import argparse
import os
import random
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any

import psycopg

from fencepost.bench.payloads import generate_payloads
from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir

RANDOM_KEY = "gen_random_uuid()::text"
SORTED_KEY = "fencepost_uuid7(clock_timestamp())::text"
PAYLOAD = generate_payloads(500)[0].encode().hex()  # in hex, since pgbench gives colons a meaning
PUBLISH = (
    f"SELECT webhook_publish_json('a.b', convert_from(decode('{PAYLOAD}', 'hex'), 'UTF8')::jsonb,"
    " {}, tenant => 'acme');"
)
PAY = f"BEGIN;\nINSERT INTO invoices DEFAULT VALUES;\n{PUBLISH.format(RANDOM_KEY)}\nCOMMIT;"
PENDING = """SELECT EXISTS (SELECT FROM webhook_tenant_outbox)
                 OR EXISTS (SELECT FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL)"""

Figures = dict[str, float]
arrivals: SimpleQueue[float] = SimpleQueue()
pause = threading.Event().wait


class _Receiver(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        arrivals.put(time.monotonic())
        self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")


@dataclass(frozen=True)
class Site:
    """One installation on a server of its own. ``conn`` is the superuser's."""

    python: str
    environ: dict[str, str]
    server: EmbeddedServer
    conn: psycopg.Connection[Any]

    def value(self, query: str) -> Any:  # noqa: ANN401
        """Return a query's first value."""
        return self.conn.execute(query.encode()).fetchall()[0][0]

    def start(self, *arguments: str, **settings: str) -> subprocess.Popen[bytes]:
        """Start a command."""
        command = [self.python, "-P", "-m", "fencepost", *arguments]
        quiet = subprocess.DEVNULL
        return subprocess.Popen(command, env=self.environ | settings, stdout=quiet, stderr=quiet)

    @contextmanager
    def running(self, program: str, **settings: str) -> Iterator[None]:
        """Run the worker or the dashboard."""
        with self.start(program, **settings) as process:
            try:
                pause(2.5)
                yield
            finally:
                process.terminate()

    def drain(self) -> None:
        """Wait until everything is delivered."""
        while self.value(PENDING):
            pause(0.5)

    def produce(self, script: str, *limit: str) -> float:
        """Return the commits a second of 16 producers."""
        command = [str(packaged_bin_dir() / "pgbench"), "-n", "-c16", "-f-", *limit]
        output = subprocess.check_output([*command, self.server.url()], input=script, text=True)
        return float(re.findall(r"tps = ([\d.]+)", output)[0])


@contextmanager
def installed(python: str, receiver: str) -> Iterator[Site]:
    """Install the Fencepost of this Python, with one subscription."""
    with (
        TemporaryDirectory(prefix="fencepost-") as folder,
        EmbeddedServer(Path(folder, "home"), configuration={"commit_siblings": "0"}) as server,
        psycopg.connect(server.superuser_url(), autocommit=True) as conn,
    ):
        settings = {
            "DATABASE_URL": server.url(),
            "ENVIRONMENT": "bench",
            "KEYS": Keyring.generate_key_setting(),
            "ENDPOINT_KEYS": Keyring.generate_key_setting(),
            "SECRET_KEY": os.urandom(32).hex(),
            "SCHEMA": "public",  # pgbench's statements name no schema
            "ALLOW_HTTP": "1",
            "TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
        }
        environ = {f"FENCEPOST_{name}": value for name, value in settings.items()}
        site = Site(python, environ, server, conn)
        for command in (["migrate"], ["subscription", "add", "shop", receiver, "--tenant=acme"]):
            if site.start(*command).wait():
                sys.exit(f"fencepost {command[0]} failed with {python}")
        conn.execute("CREATE TABLE invoices (id serial); ALTER TABLE invoices OWNER TO fencepost")
        yield site


def doorbell(site: Site) -> Figures:
    """Commits a second with slow flushes, with and without NOTIFY (``FENCEPOST_DOORBELL``)."""
    figures = {}
    for flush_ms in (5, 20):
        site.conn.execute(f"ALTER DATABASE fencepost SET commit_delay = {flush_ms}000".encode())
        for setting in random.sample("01", 2):
            site.value("SELECT setval('webhook_asleep_until', 0)")
            with site.running("worker", FENCEPOST_DOORBELL=setting):
                figures[f"commits/s, {flush_ms} ms, doorbell={setting}"] = site.produce(PAY, "-T6")
                site.drain()
    return figures


def lone(site: Site) -> Figures:
    """The time from publishing a lone event to its request."""

    def measure(after: float) -> float:
        pause(after)
        began = time.monotonic()
        site.value(PUBLISH.format(RANDOM_KEY))
        while (arrived := arrivals.get(timeout=30)) < began:
            pass
        return 1000 * (arrived - began)

    with site.running("worker"):
        times = [measure(random.uniform(0.05, 0.15)) for _ in range(100)][20:]  # noqa: S311
        return {
            "lone event, p50 ms": median(times),
            "lone event, p90 ms": quantiles(times, n=10)[-1],
            "lone event after 12 idle seconds, ms": measure(12),
        }


def idle(site: Site) -> Figures:
    """The connections and transactions of a worker and a dashboard, over an idle minute."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        bind = f"127.0.0.1:{probe.getsockname()[1]}"
    site.conn.execute("VACUUM ANALYZE")  # or autovacuum's first visit would be counted
    read = """SELECT xact_commit + xact_rollback,
                     (SELECT count(*) FROM pg_stat_activity WHERE usename = 'fencepost')
                FROM pg_stat_database WHERE datname = 'fencepost'"""
    with (
        site.running("worker"),
        site.running("dashboard", FENCEPOST_BIND=bind),
        psycopg.connect(site.server.superuser_url("postgres"), autocommit=True) as outside,
    ):
        site.value(PUBLISH.format(RANDOM_KEY))
        site.drain()
        pause(30)
        samples = []
        for _ in range(61):
            samples += outside.execute(read).fetchall()
            pause(1)
    return {
        "idle transactions/s": (samples[-1][0] - samples[0][0]) / 60,
        "idle connections, most": max(count for _, count in samples),
    }


def aged(site: Site) -> Figures:
    """WAL and disk for each of 30,000 events after a checkpoint, with two million stored keys."""
    events = 30_000
    wal = "SELECT (pg_current_wal_insert_lsn() - '0/0')::float8"
    disk = "SELECT pg_database_size(current_database())"
    # Without a MAC, like a new key. Longer rows would leave room for one new key in every page.
    fill = """INSERT INTO webhook_idempotency_keys (key, tenant, event_id)
              SELECT gen_random_uuid(), 'acme', gen_random_uuid()
                FROM generate_series(1, 2000000)"""
    site.conn.execute(fill)
    site.conn.execute("VACUUM ANALYZE")
    figures = {}
    for name, key in (("random", RANDOM_KEY), ("sorted", SORTED_KEY)):
        with site.running("worker"):
            site.conn.execute("CHECKPOINT")
            before = {query: site.value(query) for query in (wal, disk)}
            site.produce(PUBLISH.format(key), f"-t{events // 16}")
            site.drain()
        for what, query in (("WAL", wal), ("disk", disk)):
            figures[f"{what} kB, {name} keys"] = (site.value(query) - before[query]) / events / 1000
    site.conn.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz"
        " LANGUAGE sql STABLE AS $$ SELECT clock_timestamp() + interval '40 days' $$"
    )
    site.conn.execute("CHECKPOINT")
    written = site.value(wal)
    with site.running("worker"):
        while site.value("SELECT EXISTS (SELECT FROM webhook_delivery_attempts)"):
            pause(1)
    site.conn.execute("VACUUM")
    return figures | {"WAL kB to expire": (site.value(wal) - written) / (2 * events) / 1000}


PARTS: dict[str, Callable[[Site], Figures]] = {
    part.__name__: part for part in (doorbell, lone, idle, aged)
}


def main() -> None:
    """Print each figure's median and its runs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--baseline", help="the Python of another installation")
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    sides = {"this": sys.executable} | ({"baseline": options.baseline} if options.baseline else {})
    ThreadingHTTPServer.request_queue_size = 512
    receiver = ThreadingHTTPServer(("127.0.0.1", 0), _Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    results: dict[tuple[str, str], list[float]] = {}
    for part in options.parts * options.runs:
        for side, python in sides.items():
            with installed(python, f"http://127.0.0.1:{receiver.server_port}/") as site:
                for name, value in PARTS[part](site).items():
                    results.setdefault((name, side), []).append(round(value, 1))
    for (name, side), values in sorted(results.items()):
        sys.stdout.write(f"{name:38} {side:9} {median(values):7.1f}  {values}\n")


if __name__ == "__main__":
    main()
