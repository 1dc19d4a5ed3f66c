"""Run one worker, which delivers webhooks until it is stopped."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import threading
from types import FrameType

from fencepost import logs
from fencepost.errors import FencepostError, SettingsError
from fencepost.local import memory, processes
from fencepost.local.postgres import ensure_database_running
from fencepost.local.signals import call_on_sighup
from fencepost.settings import Settings
from fencepost.systemd import SystemdNotifier
from fencepost.worker.worker import Worker


def main(arguments: list[str] | None = None) -> int:
    """Run until SIGTERM or SIGINT. Return 0 after a clean drain, 2 for bad settings, else 1."""
    parser = argparse.ArgumentParser(prog="fencepost worker", description=__doc__)
    parser.add_argument("--name", help="prefix of the worker id (default: the node name)")
    options = parser.parse_args(arguments)
    logs.install_stderr_logging(logging.INFO)
    memory.tune_malloc_and_gc()
    stop = threading.Event()
    install_stop_handlers(stop)
    try:
        settings = Settings.load(require=("keys", "endpoint_keys"), program="worker")
        logs.set_log_format(settings.log_format)
        logs.log_settings_warnings(settings.warnings)
        with ensure_database_running(settings) as connected_settings:
            return Worker(connected_settings, name=options.name).run(stop)
    except FencepostError as error:
        SystemdNotifier().report_fatal_error(str(error))
        return 2 if isinstance(error, SettingsError) else 1
    finally:
        processes.flush_or_discard_stderr()


def install_stop_handlers(stop: threading.Event) -> None:
    """Set ``stop`` on SIGTERM, SIGINT or SIGHUP.

    A second SIGTERM or SIGINT exits at once, and leaves the leases to expire.
    """

    def on_signal(_number: int, _frame: FrameType | None) -> None:
        if stop.is_set():
            os._exit(1)
        stop.set()

    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGINT, on_signal)
    call_on_sighup(stop.set)


if __name__ == "__main__":
    sys.exit(main())
