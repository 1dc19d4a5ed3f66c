"""The producer process: publishes a plan's events at full speed or at a fixed rate."""

from __future__ import annotations

import argparse
import json
import threading
import time
from itertools import islice
from typing import Any, Final

from psycopg import Connection

from fencepost.bench.plan import BenchmarkPlan
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.settings import Settings
from fencepost.store.connections import connect

_PACING_SLEEP_SECONDS: Final = 0.01  # the pause between transactions at a fixed publishing rate


def publish_in_batches(
    conn: Connection[Any],
    settings: Settings,
    plan: BenchmarkPlan,
    count: int,
    *,
    start: int,
    batch: int,
) -> None:
    """Publish ``count`` events, at most ``batch`` per transaction."""
    producer = Producer.of(settings)
    events = plan.generate_events(count, start=start)
    while chunk := [NewEvent(*event) for event in islice(events, batch)]:
        with conn.transaction():
            publish_event_batch(conn, chunk, producer=producer)


def main() -> None:
    """Parse the arguments and publish."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--plan", type=lambda text: BenchmarkPlan(**json.loads(text)), required=True
    )
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--start", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--rate", type=float)
    args = parser.parse_args()
    settings = Settings.load()
    if settings.database_url is None:
        raise SystemExit("a producer needs FENCEPOST_DATABASE_URL")
    with connect(settings.database_url, role="producer", schema=settings.schema) as conn:

        def publish_events(count: int, start: int) -> None:
            publish_in_batches(conn, settings, args.plan, count, start=start, batch=args.batch)

        if args.rate is None:
            publish_events(args.count, args.start)
            return
        began = time.monotonic()
        done = 0
        pause = threading.Event()
        while done < args.count:
            due_count = min(args.count, int((time.monotonic() - began) * args.rate) + 1)
            publish_events(due_count - done, args.start + done)
            done = due_count
            pause.wait(_PACING_SLEEP_SECONDS)


if __name__ == "__main__":
    main()
