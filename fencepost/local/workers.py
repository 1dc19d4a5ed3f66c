"""The supervisor that ``fencepost worker --processes`` becomes, to free the command's memory."""

from __future__ import annotations

import json
import logging
import os
import sys

from fencepost import logs
from fencepost.local.processes import Program, StopSignal, Supervisor


def main(
    *, argv: list[str], overrides: list[dict[str, str]], patience: float, log_format: str
) -> None:
    """Keep one worker running for each set of variables in ``overrides``, until signalled."""
    logs.install(logging.WARNING)
    logs.set_format(log_format)
    programs = [
        Program(f"worker {number}", argv, os.environ | own)
        for number, own in enumerate(overrides, 1)
    ]
    supervisor = Supervisor(programs, say=logging.getLogger("fencepost.supervisor").warning)
    with StopSignal() as stop:
        try:
            supervisor.start()
            while not stop.wait(0.2):
                supervisor.restart_exited()
        finally:
            supervisor.stop(patience, is_urgent=lambda: stop.is_urgent)


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
