"""A pytest plugin that fails a test which leaves a thread or a process running.

Each thread and process has an owner, and must end with it. The owner is the test that started it
or, if a shared fixture did, that fixture's module or session. Whatever a thread or process starts
has the same owner as itself.

PYTEST_DONT_REWRITE, because helpers import this module before pytest loads it.
"""

import os
import threading
import time
from contextlib import contextmanager, suppress

import psutil
import pytest

GRACE_SECONDS = 10.0
"""How long something that was told to stop may take to end, on a busy machine."""


class Threads:
    """The owners of this process's threads."""

    def __init__(self):
        self._owners = {}

    def note_start(self, thread, owner):
        self._owners[thread] = self._owners.get(threading.current_thread(), owner)

    def running(self, has_ended):
        """Describe the threads whose owner has ended."""
        return [
            f"thread {thread.name!r} of {_name(owner)}"
            for thread, owner in self._owners.copy().items()
            if has_ended(owner) and thread.is_alive()
        ]

    def disown(self, has_ended):
        for thread, owner in self._owners.copy().items():
            if thread.ident and not thread.is_alive():
                del self._owners[thread]
            elif has_ended(owner):
                self._owners[thread] = None


class Processes:
    """The owners of the machine's processes. Those that we did not start have None.

    A daemon or an orphan is no longer our descendant. We recognise it by a marker in its PATH,
    the one variable that tests pass on to every program.
    """

    def __init__(self):
        self.marker = f"/nonexistent/pytest-{os.getpid()}"
        self._owners = dict.fromkeys(psutil.pids())

    def note_new(self, owner):
        pids = set(psutil.pids())
        for pid in pids - self._owners.keys():
            self._find_owner(pid, owner)
        for pid in self._owners.keys() - pids:
            del self._owners[pid]

    def _find_owner(self, pid, owner):
        if pid not in self._owners:
            self._owners[pid] = None
            with suppress(psutil.Error):  # it has ended, or is another user's
                process = psutil.Process(pid)
                parent = process.ppid()
                if inherited := self._find_owner(parent, owner):
                    self._owners[pid] = inherited
                elif parent == os.getpid() or self._is_marked(process):
                    self._owners[pid] = owner
        return self._owners[pid]

    def hand_over(self, pid, owner):
        with suppress(psutil.NoSuchProcess):
            if self._owners.get(pid) is not owner:
                process = psutil.Process(pid)
                for each in (process, *process.children(recursive=True)):
                    self._owners[each.pid] = owner

    def _is_marked(self, process):
        return self.marker in process.environ().get("PATH", "").split(os.pathsep)

    def running(self, has_ended):
        """Describe the processes whose owner has ended."""
        found = []
        for pid, owner in self._owners.items():
            if has_ended(owner):
                with suppress(psutil.Error):
                    process = psutil.Process(pid)
                    if process.status() != psutil.STATUS_ZOMBIE:
                        command = " ".join(process.cmdline())
                        found.append(f"process {pid} {command[:200]!r} of {_name(owner)}")
        return found

    def disown(self, has_ended):
        for pid, owner in self._owners.items():
            if has_ended(owner):
                self._owners[pid] = None


def _name(owner):
    return owner.nodeid or "the session"


_threads = Threads()
_processes = Processes()
_owners = [None]  # a stack


def current_owner():
    """Return the test, module or session that owns what is started now."""
    return _owners[-1]


@contextmanager
def owned_by(owner):
    """Give what starts in this block to ``owner``, as when a test restarts a shared server."""
    if owner is current_owner():
        yield
        return
    _processes.note_new(current_owner())
    _owners.append(owner)
    try:
        yield
    finally:
        _processes.note_new(_owners.pop())


def hand_over(pid, owner):
    """Give a process to the shared fixture that stops it, if it starts only on first use."""
    _processes.hand_over(pid, owner)


def pytest_configure(config):
    start = threading.Thread.start

    def start_with_owner(thread):
        _threads.note_start(thread, current_owner())
        start(thread)

    patches = pytest.MonkeyPatch()
    patches.setattr(threading.Thread, "start", start_with_owner)
    patches.setenv("PATH", os.environ.get("PATH", os.defpath) + os.pathsep + _processes.marker)
    config.add_cleanup(patches.undo)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with owned_by(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(request):
    if request.scope == "function":
        return (yield)
    with owned_by(request.node):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item, nextitem):
    continuing = {None, *nextitem.listchain()} if nextitem else {None}

    def has_ended(owner):
        return owner not in continuing

    try:
        yield
        deadline = time.monotonic() + GRACE_SECONDS
        _processes.note_new(item)
        while left := _threads.running(has_ended) + _processes.running(has_ended):
            if time.monotonic() > deadline:
                pytest.fail("Left running: " + "\n".join(left), pytrace=False)
            threading.Event().wait(0.005)
    finally:  # so that no later test is blamed
        _processes.note_new(item)
        _threads.disown(has_ended)
        _processes.disown(has_ended)
