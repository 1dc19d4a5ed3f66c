"""The settings and ports of the demo's processes."""

import os
import socket
from typing import Final

from fencepost.demo.customers import DOWN_ENDPOINT, RETENTION, RETURNING_ENDPOINT
from fencepost.demo.receivers import ReceiverServer
from fencepost.settings import Settings

_DEFAULT_ENV_VARS: Final = {
    "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8",
    "FENCEPOST_TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
    "FENCEPOST_ALLOW_HTTP": "1",
    "FENCEPOST_PORTAL_NAME": "Demo Shop",
    "FENCEPOST_RETENTION_DAYS": str(RETENTION.days),
    "FENCEPOST_LEASE_SECONDS": "6",  # short, so that a frozen worker's lease is soon taken over
}


def child_process_environ(receivers: ReceiverServer, shop_origins: str) -> dict[str, str]:
    """Return the environment for the child processes."""
    notice = (
        "Demo: the history before its start is generated, and everything since is real."
        f" The outage of {RETURNING_ENDPOINT.tenant_name} ends by itself."
        f" [Repair or break {DOWN_ENDPOINT.tenant_name}'s server]({receivers.url})"
    )
    environ = _DEFAULT_ENV_VARS | {"FENCEPOST_NOTICE": notice} | dict(os.environ)
    origins = environ.get("FENCEPOST_PORTAL_ORIGINS")
    environ["FENCEPOST_PORTAL_ORIGINS"] = f"{origins},{shop_origins}" if origins else shop_origins
    if "FENCEPOST_BIND" not in environ and "FENCEPOST_CONFIG" not in environ:
        environ["FENCEPOST_BIND"] = _find_free_bind_address(Settings.load(environ))
    return environ


def _find_free_bind_address(settings: Settings) -> str:
    """Return the configured address, with a free port if the configured port is in use."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((settings.bind.host, settings.bind.port))
        except OSError:
            probe.bind((settings.bind.host, 0))
        return f"{settings.bind.host}:{probe.getsockname()[1]}"


def find_free_port() -> int:
    """Return a free port on loopback."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])
