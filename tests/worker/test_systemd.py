"""The notifications and watchdog pings that a worker sends to systemd."""

import os
import random
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from fencepost.worker.loop import StepLoopThread
from fencepost.worker.watchdog import SystemdWatchdogStep
from fencepost.worker.worker import SystemdNotifier


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[socket.socket]:
    """A socket that stands in for systemd's notification socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.setblocking(False)
        yield sock


def heard(manager: socket.socket) -> list[str]:
    told = []
    with suppress(BlockingIOError):
        while True:
            told.append(manager.recv(4096).decode())
    return told


def environ(manager: socket.socket, **more: str) -> dict[str, str]:
    return {"NOTIFY_SOCKET": manager.getsockname(), **more}


def test_notification_lines_are_sent_in_one_datagram(manager: socket.socket) -> None:
    SystemdNotifier(environ(manager)).notify("READY=1", "STATUS=Delivering")
    assert heard(manager) == ["READY=1\nSTATUS=Delivering"]


@pytest.mark.linux
def test_an_abstract_address_works() -> None:
    name = f"fencepost-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.setblocking(False)
        SystemdNotifier({"NOTIFY_SOCKET": f"@{name}"}).notify("READY=1")
        assert heard(manager) == ["READY=1"]


@pytest.mark.parametrize("told", [{}, {"NOTIFY_SOCKET": "/nowhere/at/all"}])
def test_notify_tolerates_an_unset_or_missing_socket(told: dict[str, str]) -> None:
    service = SystemdNotifier(told)
    service.notify("READY=1")
    assert service.watchdog_seconds == 0


def test_watchdog_for_another_pid_is_ignored() -> None:
    told = {"WATCHDOG_USEC": "60000000"}
    assert SystemdNotifier(told).watchdog_seconds == 60
    assert SystemdNotifier({**told, "WATCHDOG_PID": str(os.getpid())}).watchdog_seconds == 60
    assert SystemdNotifier({**told, "WATCHDOG_PID": "1"}).watchdog_seconds == 0


def test_watchdog_pings_stop_while_a_loop_hangs(manager: socket.socket) -> None:
    now = [1_000.0]
    first, second = (StepLoopThread(name, lambda: 0.0, rng=random.Random(1)) for name in ("a", "b"))
    service = SystemdNotifier(environ(manager, WATCHDOG_USEC="60000000"))
    watchdog = SystemdWatchdogStep(service, [first, second], clock=lambda: now[0])
    for _ in range(5):
        first.turns += 1
        second.turns += 1
        now[0] += watchdog()
    assert heard(manager) == ["WATCHDOG=1"] * 5
    for _ in range(5):
        first.turns += 1
        now[0] += watchdog()
    assert len(heard(manager)) == 3  # pings continue for half of the watchdog timeout
    second.turns += 1
    watchdog()
    assert heard(manager) == ["WATCHDOG=1"]


def test_watchdog_pings_continue_after_a_loop_was_stopped(manager: socket.socket) -> None:
    now = [1_000.0]
    loop = StepLoopThread("a", lambda: 0.0, rng=random.Random(1))
    service = SystemdNotifier(environ(manager, WATCHDOG_USEC="60000000"))
    watchdog = SystemdWatchdogStep(service, [loop], clock=lambda: now[0])
    loop.stop()
    now[0] += 3600
    watchdog()
    assert heard(manager) == ["WATCHDOG=1"]
