"""Measure what one tenant's load costs another, with a worker and a dashboard at their defaults.

Two bystanders publish over HTTP with their own tokens: one has a plain subscription, one a light
filter and transformation. The run fails if a bystander's median delay, from call to receiver, is
over 5 times what it is alone, or if one of its events is refused or does not arrive.

python benchmarks/fairness.py [--parts expressions subscriptions tenant-subscriptions flood]
"""

import argparse
import math
import resource
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing

import disturbances
from bystanders import Bystanders, Delays
from disturbances import Disturbance, Installation

from fencepost.bench.database import running_workers_and_api, temporary_database
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import find_unused_port, is_listening, running_receivers

PARTS = ("expressions", "subscriptions", "tenant-subscriptions", "flood")
MAX_SLOWDOWN = 5.0
WARM_UP_SECONDS = 2.0


def prepare(site: Installation, part: str, args: argparse.Namespace) -> Iterator[Disturbance]:
    """Set up a part's disturbances, each when the one before it is over."""
    if part == "expressions":
        for kind in disturbances.HEAVY_EXPRESSIONS:
            yield disturbances.expressions(site, kind, rate=args.heavy_rate)
    if part == "subscriptions":
        yield disturbances.subscriptions(site, args.subscriptions, tenant=None)
    if part == "tenant-subscriptions":
        yield disturbances.subscriptions(site, args.subscriptions, tenant="wide")
    if part == "flood":
        for connections in args.connections:
            yield disturbances.flood(site, connections)


def report(alone: Mapping[str, Delays], beside: Mapping[str, Delays]) -> bool:
    """Print a line for each bystander, and return whether all are within the bounds."""
    verdicts = []
    for name, baseline in alone.items():
        busy = beside[name]
        ratio = busy.median / baseline.median if math.isfinite(baseline.median) else math.inf
        statuses, lost = baseline.statuses + busy.statuses, baseline.lost + busy.lost
        verdicts.append(ratio <= MAX_SLOWDOWN and statuses.keys() == {"202"} and not lost)
        print(
            f"  {name}: median {baseline.median:.1f} ms alone, {busy.median:.1f} ms beside it,"
            f" {ratio:.2f} times; longest {max(busy.ms):.0f} ms;"
            f" statuses {disturbances.format_statuses(statuses)}; {lost} did not arrive:"
            f" {'ok' if verdicts[-1] else 'MISSED'}",
            flush=True,
        )
    return all(verdicts)


def read_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    add("--seconds", type=float, default=10, help="of each measurement")
    add("--rate", type=float, default=10, help="events a second of each bystander")
    add("--heavy-rate", type=float, default=10, help="events a second of each heavy tenant")
    add("--subscriptions", type=int, default=10_000, help="that get the same event")
    add("--connections", type=int, nargs="+", default=(30, 300), help="of each flood")
    add("--workers", type=int, default=1)
    return parser.parse_args()


def run(part: str, args: argparse.Namespace) -> list[str]:
    """Run a part on a database of its own, and return the disturbances that broke a bound."""
    plan, port, missed = BenchmarkPlan(), find_unused_port(), []
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with (
        temporary_database(plan, say=print) as db,
        running_receivers(plan, db.folder) as receivers,
        running_workers_and_api(db, args.workers, port) as programs,
        db.connect("owner") as conn,
    ):
        # For the flood's sockets. The programs have started, so they keep their own limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        programs.wait_until("the dashboard to start", lambda: is_listening(port))
        site = Installation(db, conn, programs, port, receivers)
        with closing(Bystanders(site, rate=args.rate)) as bystanders:
            # Before any setting up: subscriptions can cost others time without a single event.
            alone = bystanders.measure(args.seconds, warm_up=WARM_UP_SECONDS)
            for disturbance in prepare(site, part, args):
                print(f"Beside {disturbance.label}", flush=True)
                with disturbances.running(site, disturbance):
                    beside = bystanders.measure(args.seconds, warm_up=WARM_UP_SECONDS)
                if not report(alone, beside):
                    missed.append(disturbance.label)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    return missed


def main() -> int:
    """Run the parts. Return 1 if a bound was missed."""
    args = read_arguments()
    missed = [label for part in args.parts for label in run(part, args)]
    print(f"Missed beside {'; '.join(missed)}" if missed else "All bounds hold.")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
