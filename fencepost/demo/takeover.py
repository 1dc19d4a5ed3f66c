"""Freezes a worker during a request, so that another takes over and the late write is fenced."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.states import State
from fencepost.models import Delivery
from fencepost.store.history.deliveries import list_event_deliveries, read_fenced_writes

# The demo freezes a worker during a request. It wakes the worker after this long even if no other
# worker has completed the delivery, as happens if the user pauses or breaks SLOW_ENDPOINT.
_MAX_FREEZE_SECONDS: Final = 60.0


def run_takeover_scenario(
    conn: Callable[[], Connection[Any]],
    *,
    publish: Callable[[], UUID],
    pid_of: Callable[[str], int],
    tell: Callable[[str], None],
) -> Generator[None, None, Delivery | None]:
    """Run one takeover, yielding whenever it waits. Closing the generator wakes the frozen worker.

    ``publish`` publishes an event for one slow endpoint, and ``pid_of`` finds a worker's process.
    Returns the delivery, or None if the request ended before the worker was frozen.
    """
    event_id = publish()

    def poll_delivery_until(
        is_done: Callable[[Delivery], object],
    ) -> Generator[None, None, Delivery]:
        while True:
            rows = list_event_deliveries(conn(), event_id)
            if rows and is_done(rows[0]):
                return rows[0]
            yield

    before_freeze = yield from poll_delivery_until(lambda delivery: delivery.attempt_count)
    if before_freeze.worker_id is None:
        return None
    with freeze_process(pid_of(before_freeze.worker_id)):
        tell(f"Worker {before_freeze.worker_id} is frozen in the middle of a request.")
        until = time.monotonic() + _MAX_FREEZE_SECONDS
        after_freeze = yield from poll_delivery_until(
            lambda one: one.current_state is State.DELIVERED or time.monotonic() > until
        )
    if after_freeze.fencing_token == before_freeze.fencing_token:
        return None
    return (
        yield from poll_delivery_until(lambda delivery: read_fenced_writes(conn(), delivery.id))
    )


@contextmanager
def freeze_process(pid: int) -> Iterator[None]:
    """Stop a process for the duration of the block.

    A helper shell sends SIGCONT when its stdin closes, so the frozen process resumes even if this
    process is killed.
    """
    waker = ["/bin/sh", "-c", f"read _; kill -CONT {pid:d}"]
    with subprocess.Popen(waker, stdin=subprocess.PIPE, start_new_session=True):  # noqa: S603
        os.kill(pid, signal.SIGSTOP)
        yield
