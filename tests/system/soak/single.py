"""Deliver events under random faults and print an account of them: ``make soak``.

Producers roll back some transactions. Workers are killed and frozen, the database drops connections
and crashes, and receivers fail requests and lose responses. One receiver uses the inbox to record
payments. At the end, acknowledged events, trails, received requests and payments are compared.
"""

import argparse
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.store.installation.migration import migrate
from support import ROOT
from support.example_receivers import ExampleReceiver
from support.factories import subscribe
from support.invariants import broken
from support.programs import Running
from support.random_faults import CA_FILE, RandomFaults, environ_of
from support.waiting import eventually

BATCH: Final = 50
"""Events in a transaction; the first of them is a payment."""
AHEAD: Final = 20_000
"""How many events the shop may be ahead of the workers, scheduled retries included.

Short runs use a tenth of their events, so that publishing lasts long enough to meet faults.
"""
SUBSCRIPTIONS: Final = 16
"""A flaky subscription gets little concurrency, so a single one would leave workers idle."""


@dataclass(frozen=True)
class Account:
    """The result of a soak test, with ``rows`` in display order."""

    rows: Sequence[tuple[str, int]]
    faults: Sequence[str] = field(default_factory=tuple)
    """The guarantees that were violated."""


def _event(number: int, place: int) -> NewEvent:
    return NewEvent(
        f"soak.{place % SUBSCRIPTIONS}" if place else "invoice.paid",
        b'{"type": "invoice.paid", "amount": 1, "invoice": "inv-%d"}' % number,
        idempotency_key=f"{number}-{place}",
    )


def wait_for_room(conn: Connection[Any], maximum: int) -> None:
    """Wait until fewer than ``maximum`` events and deliveries are waiting."""

    def has_room() -> bool:
        row = conn.execute(
            "SELECT count(*) FROM (SELECT FROM webhook_tenant_outbox UNION ALL SELECT"
            " FROM webhook_deliveries WHERE worker_id IS NULL AND next_attempt_at IS NOT NULL"
            " LIMIT %s) AS waiting",
            (maximum,),
        ).fetchone()
        conn.rollback()
        if row is not None and row[0] < maximum:
            return True
        return threading.Event().wait(0.2)  # counting takes processor time from the workers

    eventually(has_room, within=120)


class Shop:
    """A producer that publishes until ``count`` events are acknowledged, despite outages."""

    def __init__(self, url: str, sealing: Producer, count: int, rng: random.Random) -> None:
        self.committed: list[int] = []
        self.rolled_back: list[int] = []
        self._url = url
        self._sealing = sealing
        self._count = count
        self._ahead = min(AHEAD, count // 10)
        self._rng = rng

    def run(self) -> None:
        """Publish batches, repeating unacknowledged ones with the same idempotency keys."""
        number = 0
        while len(self.committed) * BATCH < self._count:
            try:
                with psycopg.connect(self._url) as conn:
                    while len(self.committed) * BATCH < self._count:
                        if number % max(1, self._ahead // BATCH // 4) == 0:
                            wait_for_room(conn, self._ahead)
                        self._publish(conn, number)
                        number += 1
            except psycopg.OperationalError:
                threading.Event().wait(0.1)

    def _publish(self, conn: Connection[Any], number: int) -> None:
        publish_event_batch(conn, [_event(number, n) for n in range(BATCH)], producer=self._sealing)
        if self._rng.random() < 0.1:
            conn.rollback()
            self.rolled_back.append(number)
        else:
            conn.commit()
            self.committed.append(number)


def soak(
    count: int, seed: int, folder: Path, *, report: Callable[[str], object] = lambda _: None
) -> Account:
    """Deliver ``count`` events under faults, and account for them.

    PostgreSQL's system user must be able to enter ``folder``.
    """
    keys, endpoint_keys = Keyring.generate_key_setting(), Keyring.generate_key_setting()
    with ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(folder / "home"))
        migrate(server.url(), "public")
        environ = environ_of(server.url(), keys, endpoint_keys, folder)
        flaky = stack.enter_context(flaky_receiver(folder, seed))
        payer = stack.enter_context(_payer(server, folder))
        with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
            keyring = Keyring.parse(endpoint_keys)
            for n in range(SUBSCRIPTIONS):
                subscribe(
                    conn, keyring, flaky[0], event_type_patterns=[f"soak.{n}"], max_attempts=50
                )
            _, secret = subscribe(
                conn, keyring, payer.url, event_type_patterns=["invoice.paid"], max_attempts=50
            )
        payer.secrets.append(secret)
        payer.start()
        random_faults = stack.enter_context(RandomFaults(environ, server, folder, seed=seed))
        shop = Shop(server.url(), Producer(Keyring.parse(keys)), count, random.Random(seed))
        random_faults.begin()
        shop.run()
        report("all are published")
        random_faults.end()
        flaky[1].send(signal.SIGUSR1)
        with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
            wait_until_done(conn)
            report("all are delivered")
            return _account(conn, shop, random_faults, folder / "requests", payer)


@contextmanager
def flaky_receiver(folder: Path, seed: int) -> Iterator[tuple[str, Running]]:
    """Run a receiver that logs to ``folder / "requests"``, and yield its URL and process."""
    script = ROOT / "tests/support/flaky_receiver.py"
    command = [sys.executable, str(script), "--log", str(folder / "requests"), "--seed", str(seed)]
    command += ["--root", str(folder / CA_FILE)]
    log = folder / "flaky.log"
    with Running(command, {"PATH": "/usr/bin:/bin"}, log) as process:
        yield eventually(lambda: log.read_text().strip()), process


@contextmanager
def _payer(server: EmbeddedServer, folder: Path) -> Iterator[ExampleReceiver]:
    with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
        conn.execute("CREATE DATABASE receivers OWNER fencepost")
    url = server.url().replace("/fencepost?", "/receivers?")
    with ExampleReceiver("flask", url, folder / "payer.log") as receiver:
        yield receiver


def wait_until_done(conn: Connection[Any]) -> None:
    """Wait until every event is fanned out and every delivery is finished."""
    eventually(
        lambda: (
            conn.execute(
                "SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox) AND NOT EXISTS ("
                "SELECT FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL)"
            ).fetchone()
            == (True,)
        ),
        within=300,
    )


def _account(
    conn: Connection[Any],
    shop: Shop,
    random_faults: RandomFaults,
    log: Path,
    payer: ExampleReceiver,
) -> Account:
    def one(query: str, *values: object) -> int:
        row = conn.execute(query.encode(), values).fetchone()
        assert row is not None
        return int(row[0] or 0)

    requests = [tuple(line.split()) for line in log.read_text().splitlines()]
    seen = len({(delivery,) for delivery, *_ in requests})
    keys = (
        "SELECT count(*) FROM webhook_events"
        " WHERE split_part(idempotency_key, '-', 1)::bigint = ANY (%s)"
    )
    acknowledged = len(shop.committed) * BATCH
    with psycopg.connect(payer.database_url) as own:
        paid = own.execute("SELECT invoice, count(*) FROM payments GROUP BY 1").fetchall()
    expected = {f"inv-{number}" for number in shop.committed}
    lost = acknowledged - one(keys, shop.committed)
    undelivered = one("SELECT count(*) FROM webhook_deliveries WHERE current_state <> 'DELIVERED'")
    rows = {
        "events acknowledged to their producer": acknowledged,
        "deliveries that reached DELIVERED": one(
            "SELECT count(*) FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
        ),
        "deliveries in the DLQ": undelivered,
        "requests that a receiver saw again": len(requests) - seen,
        "leases that expired": one(
            "SELECT count(*) FROM webhook_delivery_attempts WHERE state = 'LEASE_EXPIRED'"
        ),
        "late writes that fencing refused": one("SELECT count(*) FROM webhook_fenced_writes"),
        **dict(sorted(random_faults.done.items())),
        "transactions rolled back by producers": len(shop.rolled_back),
        "acknowledged events lost": lost,
        "events of rolled back transactions that arrived": one(keys, shop.rolled_back),
        "payments missing": len(expected - {invoice for invoice, _ in paid}),
        "payments made twice, or that nobody ordered": sum(
            count != 1 or invoice not in expected for invoice, count in paid
        ),
    }
    must_be_none = ["deliveries in the DLQ", *list(rows)[-4:]]
    found = broken(conn, [*(request[:4] for request in requests), *_paid_for(conn, payer)])
    rows["rules of `fencepost verify` and of the wire that do not hold"] = len(found)
    faults = [name for name in must_be_none if rows[name]]
    return Account(
        tuple(rows.items()), (*faults, *(f"{rule}: {at[:3]}" for rule, at in found.items()))
    )


def _paid_for(conn: Connection[Any], payer: ExampleReceiver) -> list[tuple[object, ...]]:
    """Return the last request for each event that the receiver's inbox has."""
    with psycopg.connect(payer.database_url) as own:
        inbox = [id_ for (id_,) in own.execute("SELECT webhook_id FROM webhook_inbox")]
    return conn.execute(
        "SELECT DISTINCT ON (d.id)"
        "       d.id, d.event_id, (a.detail ->> 'attempt')::int, a.fencing_token"
        "  FROM webhook_deliveries d"
        "  JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'ATTEMPTED'"
        " WHERE d.event_id = ANY (%s::uuid[])"
        " ORDER BY d.id, a.seq DESC",
        (inbox,),
    ).fetchall()


def run_in_folder(run: Callable[[Path], Account]) -> Account:
    """Give a soak a folder that PostgreSQL's user can reach, and keep it unless the soak passes."""
    folder, has_passed = Path(tempfile.mkdtemp(prefix="fencepost-soak-")), False
    folder.chmod(0o711)
    try:
        account = run(folder)
        has_passed = not account.faults
    finally:
        if has_passed:
            shutil.rmtree(folder)
        else:
            print(f"The databases and logs of this run are kept in {folder}", flush=True)
    return account


def main(run: Callable[..., Account] = soak, description: str | None = __doc__) -> int:
    """Run a soak test and print its account."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--deliveries", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    began = time.monotonic()

    def report(what: str) -> None:
        print(f"{time.monotonic() - began:.0f} s: {what}", flush=True)

    account = run_in_folder(partial(run, options.deliveries, options.seed, report=report))
    minutes = (time.monotonic() - began) / 60
    print(f"{options.deliveries:,} deliveries with seed {options.seed} in {minutes:.1f} minutes")
    for name, count in account.rows:
        print(f"{count:>12,}  {name}")
    for fault in account.faults:
        print(f"FAULT {fault}")
    return bool(account.faults)


if __name__ == "__main__":
    sys.exit(main())
