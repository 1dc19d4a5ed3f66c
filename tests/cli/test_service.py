"""A worker under a service manager."""

from __future__ import annotations

import signal
import socket
import sys
from pathlib import Path
from typing import Any

from support.programs import Running

COMMAND = [sys.executable, "-P", "-m", "fencepost", "worker"]


def test_the_manager_hears_a_worker_start_live_and_stop(
    db_url: str, environ: Any, tmp_path: Path
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(60)
        told = {"NOTIFY_SOCKET": manager.getsockname(), "WATCHDOG_USEC": "3000000"}
        with Running(COMMAND, environ(db_url) | told, tmp_path / "worker.log") as worker:
            heard = [manager.recv(4096).decode() for _ in range(3)]
            assert sum(text.startswith("READY=1\n") for text in heard) == 1
            assert heard.count("WATCHDOG=1") == 2
            worker.send(signal.SIGTERM)
            while not (last := manager.recv(4096).decode()).startswith("STOPPING=1\n"):
                assert last == "WATCHDOG=1"
            assert worker.wait() == 0
