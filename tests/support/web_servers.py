"""Real web servers on loopback. nginx, Apache and HAProxy stand in front of a Node receiver."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from jinja2 import Template

from support.ports import free_port
from support.waiting import eventually

RECEIVERS = Path(__file__).parents[1] / "system/wire/receivers"
PROXIES = {
    "nginx": ["nginx", "-e", "stderr", "-c"],
    "apache": ["apache2", "-DFOREGROUND", "-f"],
    "haproxy": ["haproxy", "-W", "-f"],
}
APPLICATIONS = {
    "node": ["node", RECEIVERS / "node.js"],
    "gunicorn": [sys.executable, RECEIVERS / "apps.py", "gunicorn"],
    "uvicorn": [sys.executable, RECEIVERS / "apps.py", "uvicorn"],
}
RELOADS = {  # the signal, and what the log says when new processes take over
    "nginx": (signal.SIGHUP, "gracefully shutting down"),
    "apache": (signal.SIGUSR1, "resuming normal operations"),
    "haproxy": (signal.SIGUSR2, "Proxy receiver stopped"),
    "gunicorn": (signal.SIGHUP, "Booting worker"),
}


class WebServer:
    """``tls`` is its only version of TLS, or empty. ``extra`` goes into a proxy's configuration."""

    def __init__(self, kind, tls, *, folder, pem, reports, backend=None, extra=""):
        self.kind = kind
        self.tls = tls
        self.port = free_port()
        self._log = folder / "log"
        self._environment = {
            "PATH": f"{os.environ['PATH']}:/usr/sbin:{Path(sys.executable).parent}",
            "OPENSSL_CONF": os.devnull,
            "PEM": str(pem),
            "PORT": str(self.port),
            "REPORTS": str(reports),
            "TLS": tls,
        }
        if kind in APPLICATIONS:
            self._command = APPLICATIONS[kind]
            return
        template = Template((RECEIVERS / f"{kind}.conf").read_text(), keep_trailing_newline=True)
        text = template.render(
            folder=folder, port=self.port, tls=tls, pem=pem, backend=backend.port, extra=extra
        )
        (folder / "conf").write_text(text)
        self._command = [*PROXIES[kind], folder / "conf"]

    def __enter__(self):
        self._start()
        return self

    def __exit__(self, *_):
        self._stop()

    def reload(self):
        number, words = RELOADS[self.kind]
        before = self._log.read_text().count(words)
        self._process.send_signal(number)
        eventually(lambda: self._log.read_text().count(words) > before)

    def restart(self):
        self._stop()
        self._start()

    def _start(self):
        with self._log.open("a") as log:
            # Apache signals its whole process group.
            self._process = subprocess.Popen(
                self._command, env=self._environment, stdout=log, stderr=log, process_group=0
            )
        eventually(self._is_listening)

    def _stop(self):
        self._process.terminate()
        self._process.wait(60)

    def _is_listening(self):
        assert self._process.poll() is None, self._log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0
