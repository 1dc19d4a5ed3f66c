"""Serve the dashboard with threaded gunicorn: ``python -P -m fencepost.dashboard``.

gunicorn's master only supervises, so it imports neither the application nor the database driver.
"""

import atexit
import io
import logging
import mmap
import os
import pickle
import resource
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Mapping
from contextlib import suppress
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import gunicorn
from gunicorn import util
from gunicorn.app.base import BaseApplication
from gunicorn.arbiter import Arbiter
from gunicorn.glogging import Logger
from gunicorn.workers import base
from gunicorn.workers.gthread import TConn, ThreadWorker

from fencepost import logs
from fencepost.dashboard import create_app
from fencepost.errors import FencepostError, SettingsError
from fencepost.local import memory, processes
from fencepost.systemd import SystemdNotifier

if TYPE_CHECKING:
    from flask import Flask

    from fencepost.dashboard.runtime import ProcessServices
    from fencepost.settings import Settings

# Threads start on demand. Live streams and other requests have limits that together leave 80
# threads free for publishing and health probes.
THREADS_PER_PROCESS: Final = 480
MAX_STREAMS_PER_PROCESS: Final = 80  # each live-update stream occupies a thread while open
FIRST_UNSUPPORTED_GUNICORN: Final = (27, 1)  # the upper version bound in pyproject.toml

# A process accepts as many client connections in this range as its limit on open files allows.
_CONNECTION_LIMIT_RANGE: Final = range(900, 10_001)
_RESERVED_FILE_DESCRIPTORS: Final = 124  # kept free for database connections, pipes and the like
_GUNICORN_OPTIONS: Final[Mapping[str, object]] = {
    "threads": THREADS_PER_PROCESS,
    "timeout": 30,
    "graceful_timeout": 10,
    # Each process loads the application after the fork, so processes share no connections.
    "preload_app": False,
    "limit_request_line": 4094,
    # gunicorn must ignore X-Forwarded-* headers: ProxyFix reads them, with an exact number of hops.
    "forwarded_allow_ips": "",
    "proc_name": "fencepost dashboard",
    "control_socket_disable": True,
}
_SHUTDOWN_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
_SINGLE_VALUE_HEADERS: Final = frozenset({"AUTHORIZATION", "IDEMPOTENCY-KEY"})


class GunicornMasterSettings(NamedTuple):
    """The few settings that gunicorn's master reads, plus all settings pickled for its workers."""

    bind: str
    workers: int
    log_format: str
    is_embedded: bool
    pickled: bytes
    keepalive_seconds: int = 75
    warnings: tuple[str, ...] = ()

    @classmethod
    def from_settings(cls, settings: Settings) -> GunicornMasterSettings:
        """Extract what gunicorn's master needs from the settings, and pickle them all."""
        return cls(
            str(settings.bind),
            settings.dashboard_processes,
            settings.log_format,
            settings.is_embedded,
            pickle.dumps(settings),
            settings.keepalive_seconds,
            settings.warnings,
        )

    def unpickle_settings(self) -> Settings:
        """Unpickle the full settings, which imports the modules that define them."""
        settings: Settings = pickle.loads(self.pickled)  # noqa: S301  # this class pickled them
        return settings

    def __repr__(self) -> str:
        # Omit the pickled settings, which contain secret keys.
        return f"<GunicornMasterSettings for {self.bind}>"


class GunicornLogger(Logger):  # type: ignore[misc]  # gunicorn has no types
    """Sends gunicorn's messages to our log.

    gunicorn's ``logconfig_dict`` option would also turn on the access log, exposing login links.
    """

    def setup(self, cfg: object) -> None:
        """Replace gunicorn's handler with the root logger's."""
        super().setup(cfg)
        self.error_log.handlers.clear()
        self.error_log.propagate = True


class HeartbeatInMemory:
    """A process's heartbeat, in memory that it shares with the master.

    It replaces gunicorn's temporary file, which needs a writable folder.
    """

    def __init__(self, _cfg: object) -> None:
        self._time = memoryview(mmap.mmap(-1, 8)).cast("d")
        self._time[0] = float("inf")  # as with gunicorn's file, loading has no time limit
        self._file = io.FileIO(os.devnull)  # gunicorn expects a file to configure and close
        self.fileno = self._file.fileno
        self.close = self._file.close

    def notify(self) -> None:
        """Record that the process is alive."""
        self._time[0] = time.monotonic()

    def last_update(self) -> float:
        """Return the time of the last heartbeat."""
        return self._time[0]


class Worker(ThreadWorker):  # type: ignore[misc]  # gunicorn has no types
    """gunicorn's threaded worker, with a fast path for publishing single events."""

    _last_heartbeat_at = 0.0

    def init_signals(self) -> None:
        """Finish open requests on SIGINT too. On a second one, the master sends SIGQUIT."""
        super().init_signals()
        signal.signal(signal.SIGINT, self.handle_exit)

    def run(self) -> None:
        """Serve until told to stop."""
        from fencepost.dashboard.server.fast_path import PublishFastPath

        # Idle keep-alive connections, and requests queued behind others of their tenant, may each
        # take half of the connections that have no thread, so that neither can keep the server from
        # accepting new clients.
        self.max_keepalived = (self.worker_connections - THREADS_PER_PROCESS) // 2
        self._fast_path = PublishFastPath(self, waiting_places=self.max_keepalived)
        super().run()

    def notify(self) -> None:
        """Send gunicorn's master a heartbeat once a second, not on every event loop iteration."""
        if (now := time.monotonic()) >= self._last_heartbeat_at + 1:
            self._last_heartbeat_at = now
            super().notify()

    def enqueue_req(self, conn: TConn) -> None:
        """Pass a request to the fast path, which decides whether it needs a thread."""
        self._fast_path.begin_reading_request(conn)

    def handle(self, conn: TConn) -> object:
        """Handle a request. If the connection is not kept alive, close it in this thread.

        gunicorn would wait for the client to hang up in its event loop, blocking the loop for 2 s.
        """
        result = super().handle(conn)
        if not result and hasattr(util, "close_graceful"):
            with suppress(OSError):
                # Read on: a client that is still sending a refused body reads no answer before.
                util.close_graceful(conn.sock.dup(), max_drain=sys.maxsize)
                conn.sock.shutdown(socket.SHUT_RD)
        return result

    def finish_request(self, conn: TConn, fs: object) -> None:
        """Free a finished request's waiting room slot, and return its connection to gunicorn."""
        self._fast_path.clean_up_after_request(conn)
        super().finish_request(conn, fs)

    def murder_keepalived(self, *args: object, **options: object) -> None:
        """Time out slow and idle connections. gunicorn calls this at least once a second."""
        self._fast_path.hand_slow_clients_to_threads()
        if not self.alive:
            self._fast_path.room.reject_all_waiting()
        super().murder_keepalived(*args, **options)


def check_gunicorn_version(version: tuple[int, ...]) -> None:
    """Refuse a gunicorn version above our upper bound, because we override its internals.

    gunicorn's stock worker would run, but lacks the waiting room that keeps one tenant from
    blocking the others.
    """
    if version[:2] >= FIRST_UNSUPPORTED_GUNICORN:
        cap = ".".join(map(str, FIRST_UNSUPPORTED_GUNICORN))
        raise SettingsError(f"this gunicorn is too new; run: pip install 'gunicorn<{cap}'")


def raise_open_file_limit() -> int:
    """Raise the limit on open files if possible, and return how many connections fit into it."""
    files_needed = _CONNECTION_LIMIT_RANGE[-1] + _RESERVED_FILE_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    file_limit = files_needed if hard == resource.RLIM_INFINITY else min(files_needed, hard)
    if 0 <= soft < file_limit:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, hard))
        except ValueError, OSError:
            file_limit = soft
    return max(_CONNECTION_LIMIT_RANGE[0], file_limit - _RESERVED_FILE_DESCRIPTORS)


class GunicornMaster(Arbiter):  # type: ignore[misc]  # gunicorn has no types
    """Tells systemd that the dashboard is ready once its processes have loaded the application.

    gunicorn would report readiness before it starts the processes. The master has to send the
    message, because systemd listens only to the main process.
    """

    def __init__(self, server: GunicornApplication, startup: GunicornMasterSettings) -> None:
        self._systemd = SystemdNotifier()
        os.environ.pop("NOTIFY_SOCKET", None)
        self._bind = startup.bind
        self._workers_loading = startup.workers
        self._ready_receiver, self._ready_sender = socket.socketpair()
        self._ready_receiver.setblocking(False)
        self._ready_sender.setblocking(False)
        server.cfg.set("post_worker_init", self._on_worker_loaded)
        super().__init__(server)
        self._systemd.set_status("Loading the application")

    def _on_worker_loaded(self, worker: ThreadWorker) -> None:
        """In a new worker process, install the signal handlers and tell the master it is ready."""
        end_streams_on_shutdown(worker)
        with suppress(OSError):
            self._ready_sender.send(b".")

    def manage_workers(self) -> None:
        """Count the processes that have loaded. gunicorn calls this at least once a second."""
        super().manage_workers()
        with suppress(BlockingIOError):
            loaded = len(self._ready_receiver.recv(4096))
            if 0 < self._workers_loading <= loaded:
                self._systemd.set_status(f"Serving on {self._bind}", "READY=1")
            self._workers_loading -= loaded

    def handle_int(self) -> None:
        """Finish open requests, which gunicorn would cut: Fly stops programs with SIGINT."""
        self.handle_term()

    def halt(self, reason: str | None = None, exit_status: int = 0) -> None:
        """Stop the processes and exit."""
        self._systemd.set_status(reason or "Finishing open requests", "STOPPING=1")
        super().halt(reason, exit_status)


class GunicornApplication(BaseApplication):  # type: ignore[misc]  # gunicorn has no types
    """Runs gunicorn in this process, so that no folder on sys.path can shadow this package."""

    def __init__(self, startup: GunicornMasterSettings) -> None:
        self._startup = startup
        super().__init__()

    def load_config(self) -> None:
        """Set gunicorn's options, which it would otherwise read from its command line."""
        hooks = {
            "worker_class": Worker,
            "logger_class": GunicornLogger,
            "pre_request": join_repeated_headers,
            "worker_exit": close_database_pools,
        }
        startup = self._startup
        from_settings = {
            "bind": startup.bind,
            "workers": startup.workers,
            "keepalive": startup.keepalive_seconds,
            "worker_connections": raise_open_file_limit(),
        }
        for name, value in {**_GUNICORN_OPTIONS, **hooks, **from_settings}.items():
            self.cfg.set(name, value)

    def run(self) -> None:
        """Serve until signalled."""
        base.WorkerTmp = HeartbeatInMemory
        GunicornMaster(self, self._startup).run()

    def load(self) -> Flask:
        """Create the application in each worker process, after the fork."""
        from fencepost.dashboard.db.budget import run_spare_connection_reaper

        app = create_app(self._startup.unpickle_settings(), streams=MAX_STREAMS_PER_PROCESS)
        memory.tune_malloc_and_gc()
        with app.app_context():
            engine = app.extensions["sqlalchemy"].engine
            app.extensions["fencepost"].in_force.refresh(must_know=False)
        threading.Thread(
            target=run_spare_connection_reaper, args=(engine,), name="pools", daemon=True
        ).start()
        # Fetch keys from AWS KMS now, so that the first request does not wait for them.
        threading.Thread(target=try_load_encryption_keys, args=(app,), daemon=True).start()
        return app


def try_load_encryption_keys(app: Flask) -> bool:
    """Load the encryption keys. Failures are logged, and retried when a key is needed."""
    runtime: ProcessServices = app.extensions["fencepost"]
    return runtime.keyring.can_seal and runtime.endpoint_keyring.can_seal


def end_streams_on_shutdown(worker: ThreadWorker) -> None:
    """End live streams on shutdown, or gunicorn would wait out its graceful timeout for them."""
    runtime: ProcessServices = worker.wsgi.extensions["fencepost"]

    def wrap_signal_handler(number: int) -> None:
        inner: Any = signal.getsignal(number)

        def handle_signal(signum: int, frame: FrameType | None) -> None:
            # End the live streams from a new thread: the thread that this signal interrupted may
            # hold the lock that request_stop needs.
            threading.Thread(target=runtime.hub.request_stop, daemon=True).start()
            if callable(inner):
                inner(signum, frame)

        signal.signal(number, handle_signal)

    for number in _SHUTDOWN_SIGNALS:
        wrap_signal_handler(number)


def close_database_pools(_server: object, worker: ThreadWorker) -> None:
    """Close the worker's database connections."""
    app: Flask | None = getattr(worker, "wsgi", None)
    if app is not None:
        app.extensions["fencepost"].hub.stop_and_wait()
        with app.app_context():
            app.extensions["sqlalchemy"].engine.dispose()


def join_repeated_headers(_worker: object, request: Any) -> None:  # noqa: ANN401  # gunicorn has no types
    """Join repeated single-value headers with ", " (RFC 9110, section 5.3) so they are rejected.

    gunicorn joins them with a bare comma, and ``a,b`` would pass as a valid idempotency key.
    """
    by_name: dict[str, list[str]] = {}
    for name, value in request.headers:
        if name in _SINGLE_VALUE_HEADERS:
            by_name.setdefault(name, []).append(value)
    for name, values in by_name.items():
        if len(values) > 1:
            others = [each for each in request.headers if each[0] != name]
            request.headers = [*others, (name, ", ".join(values))]


def load_startup_settings() -> GunicornMasterSettings:
    """Load the settings in a child process, because checking them imports 30 MB of libraries."""
    read_fd, write_fd = os.pipe()
    if (child := os.fork()) == 0:
        try:
            with os.fdopen(write_fd, "wb") as child_pipe:
                pickle.dump(_load_settings_or_error(), child_pipe)
        except Exception:  # noqa: BLE001  # print the error here, as the child must never return
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        pickled = pipe.read()
    os.waitpid(child, 0)
    if not pickled:
        raise FencepostError("the process that reads the settings crashed")
    result: GunicornMasterSettings | SettingsError = pickle.loads(pickled)  # noqa: S301  # from our child process
    if isinstance(result, SettingsError):
        raise result
    return result


def _load_settings_or_error() -> GunicornMasterSettings | SettingsError:
    from fencepost.settings import Settings

    try:
        required = ("keys", "endpoint_keys", "secret_key")
        return GunicornMasterSettings.from_settings(
            Settings.load(require=required, program="dashboard")
        )
    except SettingsError as error:
        return error


def main() -> int:
    """Serve until signalled. Return 2 for invalid settings and 1 if there is no database."""
    memory.reduce_garbage_collection()
    logs.install_stderr_logging(logging.INFO)
    try:
        check_gunicorn_version(gunicorn.version_info)
        startup = load_startup_settings()
        logs.set_log_format(startup.log_format)
        logs.log_settings_warnings(startup.warnings)
        if startup.is_embedded:
            from fencepost.local.postgres import ensure_database_running

            with ensure_database_running(startup.unpickle_settings()) as connected:
                GunicornApplication(GunicornMasterSettings.from_settings(connected)).run()
        else:
            GunicornApplication(startup).run()
    except FencepostError as error:
        SystemdNotifier().report_fatal_error(f"fencepost dashboard: {error}")
        return 2 if isinstance(error, SettingsError) else 1
    finally:
        # Python drops its handlers as it exits, and a repeated SIGTERM would then kill it.
        atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)
        processes.flush_or_discard_stderr()
    return 0


if __name__ == "__main__":
    sys.exit(main())
