"""Measure the fan-out of 2 kB payloads with and without filters, in turns."""

import argparse
import json
import secrets
import statistics
import time
from contextlib import closing
from typing import Final

from fencepost.bench.database import BenchmarkDatabase, temporary_database
from fencepost.bench.plan import BenchmarkPlan
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import FanOutStep, OutboxPollScheduler

_LINES: Final = [
    {"sku": secrets.token_hex(12), "text": "Team plan, monthly", "quantity": 3} for _ in range(27)
]
_PAYLOAD: Final = json.dumps({"id": "in_1", "total": 120, "lines": _LINES}).encode()
_FILTERS: Final = {
    "none": None,
    "type": 'event.type.startsWith("bench.")',
    "field": 'payload.total > 100 && event.type.startsWith("bench.")',
    "rejecting": "payload.total > 1000",
    "lines": "payload.lines.all(line, line.quantity > 0)",
}


def main() -> None:
    """Run the measurements on a temporary database and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=4000)
    parser.add_argument("--runs", type=int, default=5)
    args = parser.parse_args()
    rates: dict[str, list[float]] = {name: [] for name in _FILTERS}
    with (
        temporary_database(BenchmarkPlan(), say=print) as db,
        closing(
            ReconnectingDbConnection(db.environ["FENCEPOST_DATABASE_URL"], name="bench")
        ) as step_db,
    ):
        for name, text in _FILTERS.items():
            options = [f"--event-type=bench.{name}", *([f"--filter={text}"] if text else [])]
            db.run_fencepost_cli("subscription", "add", name, "https://example.com/", *options)
        idle_wait = OutboxPollScheduler(is_listening=lambda: False, clock=time.monotonic)
        step = FanOutStep(
            step_db,
            keyring=db.settings.keyring(),
            worker_id="bench",
            on_new=lambda: None,
            idle_wait=idle_wait,
        )
        for _ in range(args.runs):
            for name, found in rates.items():
                found.append(_rate(db, step, name, args.events))
    print(f"{len(_PAYLOAD):,} bytes, one subscription, medians of {args.runs} runs")
    for name, found in rates.items():
        rate = statistics.median(found)
        ratio = rate / statistics.median(rates["none"])
        print(f"{rate:8,.0f} events/s  {ratio:.2f}  {_FILTERS[name] or 'no filter'}")


def _rate(db: BenchmarkDatabase, step: FanOutStep, name: str, count: int) -> float:
    with db.connect("producer") as conn, conn.transaction():
        events = [NewEvent(f"bench.{name}", _PAYLOAD)] * count
        publish_event_batch(conn, events, producer=Producer.of(db.settings))
    began = time.perf_counter()
    while step() == 0:  # a full batch asks for the next one
        pass
    return count / (time.perf_counter() - began)


if __name__ == "__main__":
    main()
