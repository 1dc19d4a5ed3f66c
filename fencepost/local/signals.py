"""SIGTERM and a closed terminal end a program as Ctrl-C does."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType


def interrupt_on_signals() -> None:
    """Raise KeyboardInterrupt in the main thread on the first SIGTERM or SIGHUP.

    Later signals are ignored: timeout(1) sends two, and the second would interrupt the cleanup.
    """
    is_first = True

    def raise_keyboard_interrupt(*_signal: object) -> None:
        nonlocal is_first
        if is_first:
            is_first = False
            raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, raise_keyboard_interrupt)
    call_on_sighup(raise_keyboard_interrupt)


def call_on_sighup(stop: Callable[[], object]) -> ExitStack:
    """Call ``stop`` on SIGHUP, possibly more than once, until the returned stack is closed.

    Under ``nohup`` the signal stays ignored. Writing to the closed terminal would fail, so that
    output is dropped.
    """
    terminals = [descriptor for descriptor in (1, 2) if os.isatty(descriptor)]

    def handle_sighup(_number: int, _frame: FrameType | None) -> None:
        for descriptor in terminals:
            if not os.isatty(descriptor):
                with open(os.devnull, "wb") as nowhere:  # noqa: PTH123 - not a path of ours
                    os.dup2(nowhere.fileno(), descriptor)
        stop()

    undo = ExitStack()
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        undo.callback(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, handle_sighup))
    return undo
