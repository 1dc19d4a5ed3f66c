"""What a program tells systemd: that it is ready, what it is doing, and why it gave up."""

import logging
import os
import socket
import sys
from collections.abc import Mapping

from fencepost import logs
from fencepost.text import escape_each_line

log = logging.getLogger(__name__)


class SystemdNotifier:
    """Notifies systemd, if it is listening. See sd_notify(3) and sd_watchdog_enabled(3)."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        if self._address.startswith("@"):  # "@" marks a socket in Linux's abstract namespace
            self._address = "\0" + self._address[1:]
        is_own_watchdog = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        microseconds = environ.get("WATCHDOG_USEC", "") if is_own_watchdog else ""
        self.watchdog_seconds = int(microseconds) / 1e6 if microseconds.isdecimal() else 0.0
        """The watchdog timeout, or 0 if the watchdog is off."""
        self._status = ""

    @property
    def is_run_by_systemd(self) -> bool:
        """Whether a service manager is listening."""
        return bool(self._address)

    def notify(self, *lines: str) -> None:
        """Send lines such as ``READY=1``. Failures are only logged."""
        if not self._address:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            try:
                sock.sendto("\n".join(lines).encode(errors="replace"), self._address)
            except OSError as error:
                log.warning("service.unheard error=%s", error)

    def set_status(self, status: str, *extra_lines: str) -> None:
        """Update the line in ``systemctl status``, and send other lines such as ``READY=1`` too."""
        if extra_lines or status != self._status:
            self._status = status
            self.notify(*extra_lines, f"STATUS={' '.join(status.split())[:500]}")

    def report_fatal_error(self, message: str) -> None:
        """Report a fatal error on stderr and in the line that ``systemctl status`` shows."""
        message = escape_each_line(message)
        sys.stderr.write(logs.prefix_priority_if_journald(message, logging.ERROR) + "\n")
        self.set_status(message)
