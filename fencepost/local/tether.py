"""Executes a program so that it exits with its parent, even after ``kill -9``.

Run by path to avoid importing Fencepost: ``python -I tether.py PARENT_PID PROGRAM ARGUMENT...``.
"""

import ctypes
import os
import signal
import sys
import threading
from typing import NoReturn

_PR_SET_PDEATHSIG = 1
_PARENT_POLL_SECONDS = 0.2


def _fork_parent_watcher(parent: int) -> None:
    """Emulate Linux's PR_SET_PDEATHSIG with a child process that polls the parent."""
    program = os.getpid()
    if os.fork():
        return
    try:
        # Close stdin, stdout and stderr, so that readers of the program's output see it end.
        os.closerange(0, 3)
        while os.getppid() == program:
            os.kill(parent, 0)
            threading.Event().wait(_PARENT_POLL_SECONDS)
    except OSError:  # the parent is gone
        os.kill(program, signal.SIGTERM)
    finally:
        os._exit(0)


def main(parent: int, argv: list[str]) -> NoReturn:
    """Request SIGTERM on the parent's death, then exec the program."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    else:
        _fork_parent_watcher(parent)
    if os.getppid() != parent:  # the parent died before we began to watch it
        sys.exit(1)
    os.execv(argv[0], argv)  # noqa: S606 - deliberately without a shell


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
