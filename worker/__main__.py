"""Run one worker, which delivers webhooks until it is stopped."""

import argparse
import logging
import os
import sys
import threading

from fencepost import logs
from fencepost.errors import FencepostError, SettingsError
from fencepost.local import memory, processes
from fencepost.local.postgres import ensure_database_running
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
    # An urgent stop leaves the leases to expire.
    with processes.StopSignalListener(on_urgent=lambda: os._exit(1)) as stop:
        return _run_worker(options.name, stop.event)


def _run_worker(name: str | None, stop: threading.Event) -> int:
    try:
        settings = Settings.load(require=("keys", "endpoint_keys"), program="worker")
        logs.set_log_format(settings.log_format)
        logs.log_settings_warnings(settings.warnings)
        with ensure_database_running(settings) as connected_settings:
            return Worker(connected_settings, name=name).run(stop)
    except FencepostError as error:
        SystemdNotifier().report_fatal_error(str(error))
        return 2 if isinstance(error, SettingsError) else 1
    finally:
        processes.flush_or_discard_stderr()


if __name__ == "__main__":
    sys.exit(main())
