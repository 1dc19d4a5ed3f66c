"""SIGTERM and a closed terminal end a program as Ctrl-C does."""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from queue import Empty, SimpleQueue
from types import FrameType


class SignalSafeEvent(threading.Event):
    """An event that a signal handler may set, and that stays set.

    A plain event deadlocks if the handler interrupts code that holds its lock, such as the handler
    of the signal before. ``SimpleQueue.put`` is reentrant.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_set = False
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    def is_set(self) -> bool:
        """Return whether it was set."""
        return self._is_set

    def set(self) -> None:
        """Wake all that wait."""
        self._is_set = True
        self._wakeups.put(None)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until it is set or the time is up, and return whether it was set."""
        if not self._is_set:
            with suppress(Empty):
                self._wakeups.get(timeout=timeout and max(0, timeout))
                self._wakeups.put(None)  # for the next thread that waits
        return self._is_set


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
