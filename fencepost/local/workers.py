"""The supervisor that ``fencepost worker --processes`` execs, to free the CLI's memory."""

import json
import logging
import os
import sys

from fencepost import logs
from fencepost.local.processes import ProcessSpec, StopSignalListener, Supervisor
from fencepost.systemd import SystemdNotifier


def main(
    *, argv: list[str], overrides: list[dict[str, str]], patience: float, log_format: str
) -> None:
    """Keep one worker running for each set of variables in ``overrides``, until signalled."""
    logs.install_stderr_logging(logging.WARNING)
    logs.set_log_format(log_format)
    service = SystemdNotifier()
    # Hide systemd's notification socket from the workers: systemd listens only to the supervisor.
    os.environ.pop("NOTIFY_SOCKET", None)
    programs = [
        ProcessSpec(f"worker {number}", argv, os.environ | own)
        for number, own in enumerate(overrides, 1)
    ]
    supervisor = Supervisor(programs, say=logging.getLogger("fencepost.supervisor").warning)
    with StopSignalListener() as stop:
        try:
            supervisor.start_programs()
            service.set_status(f"Supervising {len(programs)} workers", "READY=1")
            while not stop.wait(0.2):
                supervisor.restart_exited_programs()
                if service.watchdog_seconds:
                    service.notify("WATCHDOG=1")
        finally:
            service.set_status("Finishing requests in flight", "STOPPING=1")
            supervisor.stop(patience, is_urgent=lambda: stop.was_signalled_twice)


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
