"""Run one worker: ``fencepost worker``, or ``python -m worker``."""

from __future__ import annotations

import argparse
import gc
import logging
import os
import signal
import sys
import threading
from types import FrameType

from fencepost import logs
from fencepost.errors import FencepostError, SettingsError
from fencepost.local import processes
from fencepost.local.postgres import Embedded
from fencepost.settings import Settings
from fencepost.worker.worker import Worker

COLLECTED_AFTER = 20_000
"""New objects before the garbage collector looks at them: nearly all are gone by themselves by
then, and of those in flight none is garbage. Python's own 700 cost a twentieth of all that a
busy worker did."""


def main(arguments: list[str] | None = None) -> int:
    """Work until SIGTERM or SIGINT.

    Returns:
        0 after a drain, 1 when something is wrong or was left undone, 2 for wrong settings.
    """
    parser = argparse.ArgumentParser(prog="fencepost worker", description=__doc__)
    parser.add_argument("--name", help="in front of the worker id's random suffix")
    chosen = parser.parse_args(arguments)
    logs.install(logging.INFO)
    gc.freeze()  # what is imported by now stays
    gc.set_threshold(COLLECTED_AFTER)
    stop = threading.Event()
    install(stop)
    try:
        settings = Settings.load(require=("keys", "endpoint_keys"))
        logs.set_format(settings.log_format)
        if not settings.is_embedded:
            return Worker(settings, name=chosen.name).run(stop)
        with Embedded(settings.home) as embedded:
            connected = settings.connected_to(embedded.url())
            return Worker(connected, name=chosen.name).run(stop)
    except SettingsError as error:
        sys.stderr.write(f"{error}\n")
        return 2
    except FencepostError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    finally:
        processes.leave()


# What a signal means: the first asks the worker to finish, the second to leave.


def install(stop: threading.Event) -> None:
    """Set ``stop`` on SIGTERM or SIGINT; on the second, leave at once with status 1.

    Leases that are left behind run out and are taken back by another worker.
    """

    def on_signal(_number: int, _frame: FrameType | None) -> None:
        if stop.is_set():
            os._exit(1)
        stop.set()

    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGINT, on_signal)


if __name__ == "__main__":
    sys.exit(main())
