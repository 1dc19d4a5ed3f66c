"""Stops the embedded PostgreSQL when its last client process exits, even if that was killed.

Run as a script, it waits for EOF on stdin, which the client holds open. It imports nothing from
Fencepost, so it stays small and starts quickly.
"""

import errno
import fcntl
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

# Each process that uses the server holds a shared lock on this file, so getting an exclusive lock
# means that none is left.
IN_USE_LOCK_FILE = "in-use.lock"
START_STOP_LOCK_FILE = "start.lock"  # locked exclusively while the server starts or stops
# A process that uses the server sends this to its watcher, which runs this script, after a clean
# stop.
CLEAN_STOP_PIPE_MESSAGE = b"stopped"

_MAX_STOP_TRIES = 20
_SERVER_STOP_POLL_SECONDS = 0.1
_SHUTDOWN_TIMEOUT_SECONDS = 60


@contextmanager
def hold_start_stop_lock(home: Path) -> Iterator[None]:
    """Hold the lock that serializes starts and stops in ``home``."""
    handle = open_lock_file(home / START_STOP_LOCK_FILE)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


def open_lock_file(path: Path) -> int:
    """Open a lock file. Closing it releases the lock."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def stop_server_unless_in_use(
    home: Path, command: Sequence[str], uid: int, gid: int, *, say: Callable[[str], object]
) -> bool:
    """Stop the server with the pg_ctl ``command``, or return False if it is still in use.

    If the command fails, report that to ``say`` and signal the server directly. Raise OSError if it
    does not stop or the folder is inaccessible.
    """
    with hold_start_stop_lock(home):
        handle = open_lock_file(home / IN_USE_LOCK_FILE)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            failure = _run_command_for_error_text(command, uid, gid)
            if failure is not None:
                _stop_server_by_signal(home / "postgres", failure, say)
        except BlockingIOError:
            return False
        finally:
            os.close(handle)
    return True


def _run_command_for_error_text(command: Sequence[str], uid: int, gid: int) -> str | None:
    try:
        result = run_as_os_user(command, uid, gid)
    except OSError as error:
        return f"{command[0]}: {error.strerror}"
    if result.returncode == 0:
        return None
    return " / ".join(result.stdout.split("\n")).strip(" /") or "?"


def _stop_server_by_signal(data: Path, failure: str, say: Callable[[str], object]) -> None:
    """Request a fast shutdown and wait for the server to exit."""
    pid = running_server_pid(data)
    if pid is None:
        return  # the stop command failed because the server had already exited
    say(f"PostgreSQL was not stopped by pg_ctl ({failure}); sending SIGINT")
    os.kill(pid, signal.SIGINT)
    deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_SECONDS
    pause = threading.Event()
    while running_server_pid(data) == pid:
        if time.monotonic() > deadline:
            raise TimeoutError(errno.ETIMEDOUT, "the server does not stop", str(data))
        pause.wait(_SERVER_STOP_POLL_SECONDS)


def running_server_pid(data: Path) -> int | None:
    """Return the server's PID, or None. Checks its working directory, as PIDs can be reused."""
    with suppress(OSError, ValueError):
        pid = int((data / "postmaster.pid").read_text(encoding="utf-8").split("\n", 1)[0])
        os.kill(pid, 0)
        if not Path("/proc/self").exists() or Path(f"/proc/{pid}/cwd").samefile(data):
            return pid
    return None


def run_as_os_user(command: Sequence[str], uid: int, gid: int) -> subprocess.CompletedProcess[str]:
    """Run a program as the server's user, without our terminal, locale or ``PG*`` variables."""
    environ = {name: text for name, text in os.environ.items() if not name.startswith("PG")}
    is_other_user = uid != os.geteuid()
    return subprocess.run(  # noqa: S603  # PostgreSQL's programs, no shell
        command,
        check=False,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        cwd="/",
        env={**environ, "LC_ALL": "C"},
        start_new_session=True,
        user=uid if is_other_user else None,
        group=gid if is_other_user else None,
        extra_groups=[] if is_other_user else None,
    )


def main() -> None:
    """Wait for the client to exit, then stop the server if it was the last one.

    Retry briefly, because a dying process may close its pipe before it releases its lock. Any other
    client that holds the lock has its own watcher.
    """
    home, uid, gid, *command = sys.argv[1:]
    if sys.stdin.buffer.read() == CLEAN_STOP_PIPE_MESSAGE:
        return
    pause = threading.Event()
    for _ in range(_MAX_STOP_TRIES):
        # Warnings are discarded, because no client is left to show them.
        if stop_server_unless_in_use(Path(home), command, int(uid), int(gid), say=lambda _: None):
            return
        pause.wait(_SERVER_STOP_POLL_SECONDS)


if __name__ == "__main__":
    main()
