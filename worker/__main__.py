"""Run one worker, which delivers webhooks until it is stopped."""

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

GC_THRESHOLD = 20_000
"""Allocations between garbage collections. Reference counting frees nearly everything, and Python's
default of 700 cost a busy worker 5% of its time."""


def main(arguments: list[str] | None = None) -> int:
    """Run until SIGTERM or SIGINT. Return 0 after a clean drain, 2 for bad settings, else 1."""
    parser = argparse.ArgumentParser(prog="fencepost worker", description=__doc__)
    parser.add_argument("--name", help="prefix of the worker id (default: the node name)")
    options = parser.parse_args(arguments)
    logs.install(logging.INFO)
    gc.freeze()  # imported modules are never garbage
    gc.set_threshold(GC_THRESHOLD)
    stop = threading.Event()
    stop_on_signal(stop)
    try:
        settings = Settings.load(require=("keys", "endpoint_keys"))
        logs.set_format(settings.log_format)
        if not settings.is_embedded:
            return Worker(settings, name=options.name).run(stop)
        with Embedded(settings.home) as embedded:
            connected = settings.connected_to(embedded.url())
            return Worker(connected, name=options.name).run(stop)
    except FencepostError as error:
        sys.stderr.write(f"{error}\n")
        return 2 if isinstance(error, SettingsError) else 1
    finally:
        processes.leave()


def stop_on_signal(stop: threading.Event) -> None:
    """Set ``stop`` on SIGTERM or SIGINT. A second signal exits, leaving leases to expire."""

    def on_signal(_number: int, _frame: FrameType | None) -> None:
        if stop.is_set():
            os._exit(1)
        stop.set()

    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGINT, on_signal)


if __name__ == "__main__":
    sys.exit(main())
