"""Both ends of a child process that runs jobs under limits of processor time and memory.

It is for native libraries that cannot be interrupted: the kernel ends the job instead. Producers
use it too, so it needs only the standard library.
"""

import gc
import mmap
import os
import resource
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NoReturn

_REPLY_TIMEOUT_SECONDS: Final = 60.0
_LOW_PRIORITY_NICENESS: Final = 10
_LENGTH_PREFIX_BYTES: Final = 4
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_FAILURE_KIND_BY_SIGNAL: Final = {
    -signal.SIGPROF: "slow",
    -signal.SIGABRT: "memory",
    -signal.SIGSEGV: "memory",
    -signal.SIGBUS: "memory",  # a stack overflow on macOS
}
_RESTART_EXIT_STATUS: Final = 75
"""The exit status with which a fork asks to be replaced."""
_RSS_UNIT_BYTES: Final = 1 if sys.platform == "darwin" else 1024


class _Channel:
    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._stream = connection.makefile("rb")

    def send(self, message: bytes) -> None:
        """Send one message."""
        self._socket.sendall(len(message).to_bytes(_LENGTH_PREFIX_BYTES) + message)

    def receive(self) -> bytes:
        """Return the next message. Raise OSError if the other end has closed, or hangs."""
        size = int.from_bytes(self._stream.read(_LENGTH_PREFIX_BYTES))
        message = self._stream.read(size)
        if not size or len(message) < size:
            raise ConnectionResetError
        return message


class ChildProcess(_Channel):
    """Runs a module that calls ``serve_from_forks``. It exits with us, also if we are killed.

    ``is_gentle`` gives the process a low scheduling priority.
    """

    def __init__(self, module: str, *arguments: int, is_gentle: bool = False) -> None:
        # Pass on only environment variables with these prefixes: others may hold encryption keys.
        allowed_prefixes = ("PYTHON", "LD_", "DYLD_", "HOME")
        environ = {
            name: value for name, value in os.environ.items() if name.startswith(allowed_prefixes)
        }
        niceness = _LOW_PRIORITY_NICENESS if is_gentle else 0
        own_socket, child_socket = socket.socketpair()
        child_socket.settimeout(None)  # the application may have set a default
        with own_socket, child_socket, _blocking_stop_signals():
            self._process = subprocess.Popen(  # noqa: S603 - our own program
                [_find_python(), "-P", "-m", module, *map(str, (*arguments, niceness))],
                stdin=child_socket.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,  # a Rust panic could quote a payload
                env=environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                process_group=0,
            )
            super().__init__(own_socket.dup())
        self._socket.settimeout(_REPLY_TIMEOUT_SECONDS)

    @property
    def is_running(self) -> bool:
        """Whether the process has not exited."""
        return self._process.poll() is None

    def close(self) -> int:
        """End the process, and return its status."""
        self._stream.close()
        self._socket.close()
        try:
            return self._process.wait(1)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            return self._process.wait()


@contextmanager
def _blocking_stop_signals() -> Iterator[None]:
    """Block stop signals in this thread. A child inherits that, and survives them as it loads."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def _find_python() -> str:
    """Return this interpreter's program. Under uWSGI, ``sys.executable`` is the server instead."""
    if Path(sys.executable or "").name.lower().startswith("python"):
        return sys.executable
    return str(Path(sys.exec_prefix, "bin", f"python{sysconfig.get_python_version()}"))


# The child's end


class ParentProcess(_Channel):
    """The child's connection to the process that started it."""

    def __init__(self) -> None:
        super().__init__(socket.socket(fileno=0))
        self._socket.settimeout(None)  # gevent hands over a socket that does not block
        self.is_job_running = mmap.mmap(-1, 1)  # shared between a fork and the process that waits

    @contextmanager
    def running_job(self) -> Iterator[None]:
        """Mark the time in which the parent is owed a reply if this fork is killed."""
        self.is_job_running[0] = True
        yield
        set_cpu_time_limit(0)
        self.is_job_running[0] = False


def serve_from_forks(
    serve: Callable[[ParentProcess], None], encode_failure: Callable[[str], bytes], niceness: int
) -> None:
    """Run ``serve`` in a fork, and in a new one whenever it returns or a job gets it killed.

    A new fork is ready within a millisecond or two. The reply to a job that was killed is
    ``encode_failure`` of ``slow`` or ``memory``.
    """
    # Ignore the stop signals: a parent that is shutting down still needs this process's results.
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    # We inherit the signals that the parent ignores or blocks, and the limits need these two.
    for number in (signal.SIGPROF, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):
        os.nice(niceness)
    gc.freeze()
    parent = ParentProcess()
    while True:
        parent.is_job_running[0] = False
        if (pid := os.fork()) == 0:
            _serve_and_exit(serve, parent)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if parent.is_job_running[0] and status in _FAILURE_KIND_BY_SIGNAL:
            parent.send(encode_failure(_FAILURE_KIND_BY_SIGNAL[status]))
        elif status != _RESTART_EXIT_STATUS:
            return


def _serve_and_exit(serve: Callable[[ParentProcess], None], parent: ParentProcess) -> NoReturn:
    try:
        serve(parent)
    except OSError:  # the parent has closed its end
        os._exit(0)
    os._exit(_RESTART_EXIT_STATUS)


def set_cpu_time_limit(seconds: float) -> None:
    """Have the kernel kill this process after this much more processor time; 0 cancels that."""
    signal.setitimer(signal.ITIMER_PROF, seconds)


def set_memory_limit(max_bytes: int) -> None:
    """Have allocations fail beyond this size. Only Linux enforces it."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    with suppress(ValueError, OSError):  # fails if the hard limit is already lower
        resource.setrlimit(resource.RLIMIT_DATA, (max_bytes, hard_limit))


def peak_memory_bytes() -> int:
    """Return the most memory that this process has used."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _RSS_UNIT_BYTES
