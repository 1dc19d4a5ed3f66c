"""Executes a program so that it exits with its parent, even after ``kill -9``.

Run by path to avoid importing Fencepost: ``python -I tether.py PARENT_PID PROGRAM ARGUMENT...``.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from typing import NoReturn

_PR_SET_PDEATHSIG = 1


def main(parent: int, argv: list[str]) -> NoReturn:
    """Request SIGTERM on the parent's death (Linux only), then exec the program."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != parent:  # the parent died before prctl
        sys.exit(1)
    os.execv(argv[0], argv)  # noqa: S606 - deliberately without a shell


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
