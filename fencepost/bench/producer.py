"""The producer process: publishes a plan's events at full speed or at a fixed rate."""

import json
import sys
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


def main(plan: BenchmarkPlan, *, count: int, start: int, batch: int, rate: float | None) -> None:
    """Publish ``count`` events, numbered from ``start``."""
    settings = Settings.load()
    if settings.database_url is None:
        raise SystemExit("a producer needs FENCEPOST_DATABASE_URL")
    with connect(settings.database_url, role="producer", schema=settings.schema) as conn:
        if rate is None:
            publish_in_batches(conn, settings, plan, count, start=start, batch=batch)
            return
        began = time.monotonic()
        done = 0
        pause = threading.Event()
        while done < count:
            due_count = min(count, int((time.monotonic() - began) * rate) + 1)
            publish_in_batches(
                conn, settings, plan, due_count - done, start=start + done, batch=batch
            )
            done = due_count
            pause.wait(_PACING_SLEEP_SECONDS)


if __name__ == "__main__":
    main(BenchmarkPlan(**json.loads(sys.argv[1])), **json.loads(sys.argv[2]))
