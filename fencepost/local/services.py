"""The dashboard and workers as child processes of a command."""

import http.client
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fencepost.errors import ConflictError
from fencepost.local.processes import StopSignalListener, Supervisor
from fencepost.settings import Settings
from fencepost.subscriptions.options import MAX_ATTEMPT_DEADLINE_SECONDS

SHUTDOWN_GRACE_SECONDS: Final = 30.0
"""At shutdown, a process is killed this long after the latest possible request deadline."""


@dataclass(frozen=True, slots=True)
class RunningServices:
    """Handle on the running database, dashboard and worker."""

    settings: Settings
    supervisor: Supervisor
    stop: StopSignalListener
    logs: Path | None
    drain: Callable[[], None]
    """Stops the dashboard and worker and waits for them, leaving the database up. Idempotent."""

    @property
    def dashboard_browser_url(self) -> str:
        """The dashboard's URL for a browser on this machine."""
        return dashboard_url_from_bind(self.settings)


def keep_services_running(
    services: RunningServices,
    *,
    on_interval: Callable[[], None] = lambda: None,
    interval_seconds: float = 0.25,
) -> None:
    """Restart dead processes and call ``on_interval`` periodically, until a signal arrives."""
    while not services.stop.wait(interval_seconds):
        services.supervisor.restart_exited_programs()
        on_interval()


def dashboard_url_from_bind(settings: Settings) -> str:
    """Return the dashboard's URL, using loopback for a wildcard address."""
    bind = settings.bind
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind.host, bind.host)  # noqa: S104 - no bind
    return f"http://{replace(bind, host=host)}"


def check_address_free(settings: Settings) -> None:
    """Fail before anything is started if the dashboard's address is in use."""
    bind = settings.bind
    family = socket.AF_INET6 if ":" in bind.host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((bind.host, bind.port))
        except OSError as error:
            raise ConflictError(
                f"{bind} cannot be listened on ({error.strerror}); choose another address with"
                " FENCEPOST_BIND=127.0.0.1:8081"
            ) from error


def is_dashboard_ready(settings: Settings) -> bool:
    """Ask the dashboard whether it is ready to serve."""
    host = dashboard_url_from_bind(settings).removeprefix("http://")
    connection = http.client.HTTPConnection(host, timeout=5)
    with closing(connection), suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/readyz")
        with connection.getresponse() as response:
            return response.status == http.client.OK
    return False


def shutdown_timeout_seconds(settings: Settings) -> float:
    """Return how long a process may take to stop before it is killed."""
    # A subscription can set its own deadline, up to MAX_ATTEMPT_DEADLINE_SECONDS.
    return settings.deadline_seconds + MAX_ATTEMPT_DEADLINE_SECONDS + SHUTDOWN_GRACE_SECONDS


def env_vars_for_metrics_port(settings: Settings, index: int) -> dict[str, str]:
    """Return the variable that gives one worker process its own metrics port, if it needs one."""
    bind = settings.worker_bind
    if bind is None or bind.port == 0:
        return {}
    return {"FENCEPOST_WORKER_BIND": str(replace(bind, port=bind.port + index))}
