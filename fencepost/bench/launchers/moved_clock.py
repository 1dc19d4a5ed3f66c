"""Runs a worker whose clock ``fencepost bench --part outage`` moves.

Each line of stdin says by how many seconds the clock is ahead. Every loop then gets a turn, and the
answer is true, or false if work is left after a second. The file is run by path, so that it
can start the worker of another release.
"""

import json
import sys
import threading
import time
from typing import Any, Final

from fencepost.worker import __main__ as program
from fencepost.worker import worker
from fencepost.worker.loop import StepLoopThread

_BUSY_AFTER_SECONDS: Final = 1.0
_real_seconds: Final = worker.monotonic_seconds
_make_freeze_detector: Final = vars(worker)["ProcessFreezeDetector"]


class _WakeEvent(threading.Event):
    """Wakes a loop, and knows whether it waits."""

    _is_awaited = False

    def wait(self, timeout: float | None = None) -> bool:
        self._is_awaited = True
        try:
            return super().wait(timeout)
        finally:
            self._is_awaited = False

    @property
    def is_resting(self) -> bool:
        return not self.is_set() and self._is_awaited


class _Loop(StepLoopThread):
    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ANN401
        super().__init__(*args, **options)
        self._woken = _wake_events[self.name] = _WakeEvent()


_wake_events: Final[dict[str, _WakeEvent]] = {}


def _take_turns(events: list[_WakeEvent], owner: worker.Worker) -> bool:
    """Wake these loops. Return whether they came to rest in time, with every outcome written."""
    until = time.monotonic() + _BUSY_AFTER_SECONDS
    tick = threading.Event()
    for event in events:
        event.set()
    while (left := until - time.monotonic()) > 0:
        if all(each.is_resting for each in events) and owner.in_flight.wait_until_no_leases(0):
            return True
        owner.in_flight.wait_until_no_leases(left)
        tick.wait(0.001)
    return False


class _Worker(worker.Worker):
    ahead = 0.0

    def run(self, stop: threading.Event) -> int:
        threading.Thread(target=self._follow_stdin, args=(stop,), daemon=True).start()
        return super().run(stop)

    def _follow_stdin(self, stop: threading.Event) -> None:
        events = [_wake_events[loop.name] for loop in self._loops_stopped_first]
        for line in sys.stdin:
            _Worker.ahead = float(line)
            # The heartbeat goes first, since a worker without a recent one claims nothing.
            _take_turns([_wake_events["heartbeat"]], self)
            print(json.dumps(_take_turns(events, self)), flush=True)  # noqa: T201
        stop.set()


if __name__ == "__main__":
    vars(worker).update(
        monotonic_seconds=lambda: _real_seconds() + _Worker.ahead,
        StepLoopThread=_Loop,
        ProcessFreezeDetector=lambda _: _make_freeze_detector(_real_seconds),  # a step is no freeze
    )
    vars(program).update(Worker=_Worker)
    sys.exit(program.main())
