"""Compare a single database with fleets of two and three nodes, in turns.

Each turn commits a backlog of tenants' events, shared evenly among the nodes, and times its fan-out
and delivery. All nodes share this machine, so this shows what a fleet costs, not how it scales.
"""

import argparse
import statistics
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from string import ascii_lowercase
from typing import Final

from nodes import embedded_fleet

from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses, running_workers
from fencepost.bench.machine import cpu_seconds_with_children, postmaster_pid, process_cpu_seconds
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import RunningReceivers, WebhookCounter, running_receivers
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish, publish_event_batch
from fencepost.store.configuration.subscriptions import add_subscription
from fencepost.store.configuration.tenants import create_tenant
from fencepost.store.history.verify import verify_database
from fencepost.store.pooling import server_pid
from fencepost.subscriptions.spec import parse_subscription_spec
from history import BenchmarkError, fetch_row, log, wait_for_copies

_TENANTS: Final = 102  # divisible among one, two and three nodes
_BATCH: Final = 1000
_TYPE: Final = "invoice.paid"
_PAYLOAD: Final = BenchmarkPlan().event_payload(0)
_WAL_SENDERS: Final = "SELECT active_pid FROM pg_replication_slots WHERE active"
_UNFINISHED: Final = """
SELECT EXISTS (SELECT FROM webhook_deliveries WHERE worker_id IS NOT NULL)
    OR EXISTS (SELECT FROM webhook_deliveries
                WHERE worker_id IS NULL AND next_attempt_at IS NOT NULL)
"""
_TOGGLE_ADMISSION: Final = "ALTER TABLE webhook_tenant_outbox {} TRIGGER webhook_fleet_admit"
_LAST_OUTCOME_AT: Final = (
    "SELECT extract(epoch FROM max(updated_at))::float8 FROM webhook_deliveries"
)


class Installation:
    """A single database or a fleet, with its tenants and workers."""

    def __init__(
        self, stack: ExitStack, databases: Sequence[BenchmarkDatabase], receivers: RunningReceivers
    ) -> None:
        self.databases: Final = databases
        self.conns: Final = [stack.enter_context(db.connect("owner")) for db in databases]
        self.pools: Final[list[RunningSubprocesses]] = []
        self._receivers: Final = receivers
        self._producer: Final = Producer.of(databases[0].settings)
        self._add_tenants()

    def _add_tenants(self) -> None:
        owner, count = self.databases[0], len(self.databases)
        keyring = owner.settings.endpoint_keyring()
        with owner.connect("dashboard") as conn, conn.transaction():
            for n in range(_TENANTS):
                node = ascii_lowercase[n % count] if count > 1 else None
                create_tenant(conn, f"t{n}", {}, node=node, actor="bench")
                fields = {
                    "name": "all",
                    "url": self._receivers.endpoint_url(""),
                    "event_types": [_TYPE],
                }
                spec = parse_subscription_spec(
                    fields | {"tenant": f"t{n}"}, owner.settings.endpoint_url_rules
                )
                add_subscription(conn, keyring, spec, actor="bench")
        wait_for_copies(self.conns)

    def events(self, node: int, count: int) -> list[NewEvent]:
        """Return events for each of a node's tenants in turn."""
        tenants = range(node, _TENANTS, len(self.databases))
        return [
            NewEvent(_TYPE, _PAYLOAD, tenant=f"t{tenants[n % len(tenants)]}") for n in range(count)
        ]

    def turn(self, deliveries: int) -> Mapping[str, float]:
        """Deliver a backlog. Return rates per second, and CPU microseconds per delivery."""
        each = deliveries // len(self.databases)
        total, arrivals, before = (
            each * len(self.databases),
            WebhookCounter(self._receivers),
            self._cpu(),
        )
        with ExitStack() as stack:
            producers = [stack.enter_context(db.connect("producer")) for db in self.databases]
            for node, conn in enumerate(producers):
                conn.execute("BEGIN")
                publish_event_batch(conn, self.events(node, each), producer=self._producer)
            began = time.time()
            for conn in producers:
                conn.execute("COMMIT")
        self.pools[0].wait_until("the deliveries", lambda: arrivals() >= total, timeout=600)
        self.pools[0].wait_until(
            "their outcomes", lambda: not any(fetch_row(c, _UNFINISHED)[0] for c in self.conns)
        )
        wait_for_copies(self.conns)  # the WAL senders have now read everything
        used = {name: (after - before[name]) / total * 1e6 for name, after in self._cpu().items()}
        seconds = [fetch_row(conn, _LAST_OUTCOME_AT)[0] - began for conn in self.conns]
        return {
            "deliveries/s in total": total / max(seconds),
            **{f"  on node {ascii_lowercase[n]}": each / took for n, took in enumerate(seconds)},
            "CPU µs per delivery": sum(used.values()),
            **used,
        }

    def _cpu(self) -> Mapping[str, float]:
        servers = [postmaster_pid(server_pid(conn)) for conn in self.conns]
        senders = sum(process_cpu_seconds(pid) for (pid,) in self.conns[0].execute(_WAL_SENDERS))
        return {
            "  PostgreSQL, with publishing": sum(
                map(cpu_seconds_with_children, filter(None, servers))
            )
            - senders,
            "  WAL senders on the owner": senders,
            "  workers": sum(pool.cpu_seconds() for pool in self.pools),
        }

    def time_admission(self, rounds: int) -> None:
        """Time publishing on the last node, with its trigger on and off in turns."""
        batch = self.events(len(self.databases) - 1, _BATCH)
        times: dict[tuple[str, str], list[float]] = defaultdict(list)
        with self.databases[-1].connect("producer") as conn:

            def one() -> None:
                publish(conn, _TYPE, _PAYLOAD, tenant=batch[0].tenant, producer=self._producer)

            def many() -> None:
                publish_event_batch(conn, batch, producer=self._producer)

            cases = {"one event": (one, 50), f"{_BATCH:,} events": (many, 2)}
            for state in ("DISABLE", "ENABLE") * rounds:
                self.conns[-1].execute(_TOGGLE_ADMISSION.format(state))
                for name, (call, repeats) in cases.items():
                    for _ in range(repeats):
                        began = time.perf_counter()
                        with conn.transaction():
                            call()
                        times[name, state].append((time.perf_counter() - began) * 1000)
        for name in cases:
            off, on = (statistics.median(times[name, state]) for state in ("DISABLE", "ENABLE"))
            print(
                f"A transaction with {name}: {off:.2f} ms, and {on:.2f} ms with the admission"
                f" trigger ({on - off:+.2f} ms)"
            )


def _print_table(turns: Mapping[int, Sequence[Mapping[str, float]]]) -> None:
    print(f"{'nodes: median (lowest receivers highest)':34}" + "".join(f"{n:>26}" for n in turns))
    for name in turns[max(turns)][0]:
        columns = ([turn[name] for turn in each if name in turn] for each in turns.values())
        cells = (
            f"{statistics.median(values):,.0f} ({min(values):,.0f} to {max(values):,.0f})"
            if values
            else ""
            for values in columns
        )
        print(f"{name:34}" + "".join(f"{cell:>26}" for cell in cells))


def main() -> None:
    """Parse the arguments and run the benchmark on temporary servers."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--deliveries", type=int, default=18_000, help="in each turn")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--workers", type=int, default=1, help="on each node")
    args = parser.parse_args()
    with ExitStack() as stack:
        fleets = {count: stack.enter_context(embedded_fleet(count)) for count in (1, 2, 3)}
        receivers = stack.enter_context(running_receivers(BenchmarkPlan(), fleets[1][0].folder))
        installations = {
            count: Installation(stack, dbs, receivers) for count, dbs in fleets.items()
        }
        turns = defaultdict(list)
        with ExitStack() as running:
            for each in installations.values():
                each.pools.extend(
                    running.enter_context(running_workers(db, args.workers))
                    for db in each.databases
                )
                each.turn(args.deliveries // 6)  # warms up, and gives the planner rows to see
                for conn in each.conns:
                    conn.execute("ANALYZE")
            for round_ in range(args.rounds):
                log(f"round {round_ + 1} of {args.rounds}")
                for count, each in installations.items():
                    turns[count].append(each.turn(args.deliveries))
        _print_table(turns)
        for conn in (conn for each in installations.values() for conn in each.conns):
            if broken := verify_database(conn, maximum=args.deliveries).broken:
                raise BenchmarkError(f"invariants are violated: {dict(broken)}")
        installations[2].time_admission(2 * args.rounds)


if __name__ == "__main__":
    main()
