"""Serve the dashboard with threaded gunicorn: ``python -P -m fencepost.dashboard``."""

from __future__ import annotations

import gc
import logging
import signal
import sys
import threading
from collections.abc import Mapping
from types import FrameType
from typing import Any, Final

from flask import Flask
from gunicorn.app.base import BaseApplication
from gunicorn.glogging import Logger
from gunicorn.workers.gthread import ThreadWorker

from fencepost import logs
from fencepost.dashboard import create_app
from fencepost.dashboard.models import db
from fencepost.dashboard.runtime import Runtime
from fencepost.errors import FencepostError
from fencepost.local import processes
from fencepost.local.postgres import database
from fencepost.settings import Settings

PROCESSES: Final = 2
THREADS: Final = 64
STREAMS: Final = 40  # per process, leaving the other threads free for requests
COLLECTED_AFTER: Final = 20_000
"""Garbage collection threshold, as in the worker. Few of a page's objects outlive the request, and
a full collection takes longer than most pages."""

_OPTIONS: Final[Mapping[str, object]] = {
    "worker_class": "gthread",
    "workers": PROCESSES,
    "threads": THREADS,
    "worker_connections": 1000,
    "timeout": 30,
    "graceful_timeout": 10,
    "keepalive": 5,
    # Nothing is opened before the fork, and nothing shared after it.
    "preload_app": False,
    "limit_request_line": 4094,
    "forwarded_allow_ips": "",  # ProxyFix reads these headers, with an exact number of hops
    "proc_name": "fencepost dashboard",
    "control_socket_disable": True,
}
_ENDING: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
_SINGLE: Final = frozenset({"AUTHORIZATION", "IDEMPOTENCY-KEY"})


class ServerLog(Logger):  # type: ignore[misc]  # gunicorn has no types
    """Sends gunicorn's messages to our log.

    ``logconfig_dict`` would also turn on the access log, whose paths contain login links.
    """

    def setup(self, cfg: object) -> None:
        """Replace gunicorn's handler with the root logger's."""
        super().setup(cfg)
        self.error_log.handlers.clear()
        self.error_log.propagate = True


class Server(BaseApplication):  # type: ignore[misc]  # gunicorn has no types
    """Runs gunicorn in this process, so that no folder on its path can shadow the package."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        super().__init__()

    def load_config(self) -> None:
        """Set what gunicorn would read from its command line."""
        hooks = {
            "logger_class": ServerLog,
            "post_worker_init": end_streams_on_signals,
            "pre_request": join_repeated,
            "worker_exit": close_pool,
        }
        for name, value in {**_OPTIONS, **hooks, "bind": str(self._settings.bind)}.items():
            self.cfg.set(name, value)

    def load(self) -> Flask:
        """Create the application in each worker process, after the fork."""
        app = create_app(self._settings, streams=STREAMS)
        # Fetch keys from AWS KMS now, so that the first request does not wait for them.
        threading.Thread(target=has_keys, args=(app,), daemon=True).start()
        gc.freeze()  # exclude startup objects from future collections
        gc.set_threshold(COLLECTED_AFTER)
        return app


def has_keys(app: Flask) -> bool:
    """Load the encryption keys. Failures are logged, and retried when a key is needed."""
    runtime: Runtime = app.extensions["fencepost"]
    return runtime.keyring.can_seal and runtime.endpoint_keyring.can_seal


def end_streams_on_signals(worker: ThreadWorker) -> None:
    """End live streams on shutdown, or gunicorn would wait out its graceful timeout for them."""
    runtime: Runtime = worker.wsgi.extensions["fencepost"]

    def wrap(number: int) -> None:
        inner: Any = signal.getsignal(number)

        def end(signum: int, frame: FrameType | None) -> None:
            # Use another thread, because the interrupted one may hold the event's lock.
            threading.Thread(target=runtime.hub.stop, daemon=True).start()
            if callable(inner):
                inner(signum, frame)

        signal.signal(number, end)

    for number in _ENDING:
        wrap(number)


def close_pool(_server: object, worker: ThreadWorker) -> None:
    """Close the worker's database connections."""
    app: Flask | None = getattr(worker, "wsgi", None)
    if app is not None:
        app.extensions["fencepost"].hub.close()
        with app.app_context():
            db.engine.dispose()


def join_repeated(_worker: object, request: Any) -> None:  # noqa: ANN401  # gunicorn has no types
    """Join repeated single-value headers with ", " (RFC 9110, section 5.3) so they are rejected.

    gunicorn joins them with a bare comma, and ``a,b`` would pass as a valid idempotency key.
    """
    by_name: dict[str, list[str]] = {}
    for name, value in request.headers:
        if name in _SINGLE:
            by_name.setdefault(name, []).append(value)
    for name, values in by_name.items():
        if len(values) > 1:
            others = [each for each in request.headers if each[0] != name]
            request.headers = [*others, (name, ", ".join(values))]


def main() -> int:
    """Serve until signalled. Return 2 for invalid settings and 1 if there is no database."""
    logs.install(logging.INFO)
    try:
        settings = Settings.load(require=("keys", "endpoint_keys", "secret_key"))
        logs.set_format(settings.log_format)
        with database(settings) as resolved:
            Server(resolved).run()
    except FencepostError as error:
        sys.stderr.write(f"fencepost dashboard: {error}\n")
        return 2 if "Settings" in type(error).__name__ else 1
    finally:
        processes.leave()
    return 0


if __name__ == "__main__":
    sys.exit(main())
