"""What the previous release's manual installed is upgraded by the changelog's steps, under traffic.

``test_upgrade_under_traffic`` upgrades an installation without a name, with every way to publish.
"""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from secrets import token_hex

import psycopg
import pytest

from fencepost.receiver import verify
from support import ROOT
from support.host import make_host
from support.host_app import as_login, run
from support.programs import PREVIOUS, Running, of_release, unpacked
from support.receiver import Receiver
from support.servers import new_server
from support.waiting import eventually

pytestmark = pytest.mark.linux

FENCEPOST = (sys.executable, "-m", "fencepost")
SHELL = {"PATH": os.environ["PATH"]}
FOR_THE_RECEIVER = {"FENCEPOST_ALLOW_HTTP": "1", "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8"}
SECRETS = {f"FENCEPOST_{name}": token_hex(32) for name in ("KEYS", "ENDPOINT_KEYS", "SECRET_KEY")}
OF_THE_PREVIOUS_MANUAL = {
    "FENCEPOST_SCHEMA": "webhooks",
    "FENCEPOST_ENVIRONMENT": "production",
    "FENCEPOST_RETRY_STATUSES": "301,302,303,307,308,401,403,404,405",
}


class Installation:
    """``install`` and ``upgrade`` return a worker's variables. The application uses ``url``."""

    def __init__(self, server, folder):
        self.server, self.folder = server, folder
        self.url = server.url()

    def run(self, environ, *arguments, **options):
        options |= {"capture_output": True, "text": True, "cwd": self.folder}
        return subprocess.run([*FENCEPOST, *arguments], env=environ, check=False, **options)

    def output(self, environ, *arguments):
        done = self.run(environ, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout


class Setup(Installation):
    """Its ``systemctl`` does nothing, so the test starts the workers."""

    def install(self):
        with suppress(FileExistsError):  # the archive lacks the units
            (unpacked(PREVIOUS) / "deploy").symlink_to(ROOT / "deploy")
        self.shell = make_host(self.folder, SHELL, systemctl=":")
        etc = self.folder / "etc/fencepost"
        etc.mkdir()
        lines = (f"{name}={text}\n" for name, text in FOR_THE_RECEIVER.items())
        (etc / "fencepost.conf").write_text("".join(lines))
        path = os.pathsep.join([self.shell["PYTHONPATH"], str(unpacked(PREVIOUS))])
        self._set_up(self.shell | {"PYTHONPATH": path}, "--database-url-file", "-", input=self.url)
        self.variables = SHELL | {
            "FENCEPOST_CONFIG": str(etc / "fencepost.conf"),
            "FENCEPOST_DATABASE_URL_FILE": str(etc / "database-url"),
            "FENCEPOST_KEYS_FILE": str(etc / "keys"),
            "FENCEPOST_ENDPOINT_KEYS_FILE": str(etc / "endpoint-keys"),
        }
        return self.variables

    def upgrade(self):
        self._set_up(self.shell, input="")
        return self.variables

    def _set_up(self, shell, *arguments, **options):
        done = self.run(shell, "setup", *arguments, **options)
        assert "Fencepost is running" in done.stdout, done.stderr


class Platform(Installation):
    """Its login may not create roles, as on Heroku."""

    def install(self):
        run(self.server.superuser_url(), "ALTER ROLE fencepost NOCREATEROLE")
        self.variables = {
            **SHELL,
            **FOR_THE_RECEIVER,
            **SECRETS,
            **OF_THE_PREVIOUS_MANUAL,
            "FENCEPOST_PLATFORM": "1",
            "FENCEPOST_DASHBOARD_URL": "https://ops.example.com",
            "DATABASE_URL": self.url,
        }
        self.output(of_release(PREVIOUS, self.variables), "migrate")
        return self.variables

    def upgrade(self):
        self.output(self.variables, "migrate")
        return self.variables


class Compose(Installation):
    """An update of the clone replaces ``settings.env``, and leaves the database's logins."""

    def install(self):
        run(
            self.server.superuser_url(),
            """CREATE ROLE fencepost_worker;
               CREATE ROLE fencepost_dashboard;
               CREATE ROLE fencepost_producer;
               CREATE ROLE fencepost_login LOGIN
                   IN ROLE fencepost_worker, fencepost_dashboard, fencepost_producer""",
        )
        self.url = as_login(self.url, "fencepost_login")
        self.output(of_release(PREVIOUS, self._of_migrate(OF_THE_PREVIOUS_MANUAL)), "migrate")
        return self._of_worker(OF_THE_PREVIOUS_MANUAL)

    def upgrade(self):
        lines = (ROOT / "deploy/compose/settings.env").read_text().splitlines()
        shipped = dict(line.split("=", 1) for line in lines if line.startswith("FENCEPOST_"))
        refusal = self.run(self._of_migrate(shipped), "migrate")
        assert ('belongs to "production"' in refusal.stderr, refusal.returncode) == (True, 2)
        settings = shipped | {"FENCEPOST_ENVIRONMENT": "production"}
        self.output(self._of_migrate(settings), "migrate")
        return self._of_worker(settings)

    def _of_migrate(self, settings):
        return SHELL | settings | {"FENCEPOST_DATABASE_URL": self.server.superuser_url()}

    def _of_worker(self, settings):
        return SHELL | FOR_THE_RECEIVER | SECRETS | settings | {"FENCEPOST_DATABASE_URL": self.url}


@contextmanager
def publishing(url):
    """Yield the ids of the events that have been committed so far."""
    committed, stop = [], threading.Event()

    def publish():
        with psycopg.connect(url, autocommit=True) as conn:
            while not stop.wait(0.05):
                ((id_,),) = conn.execute("SELECT webhooks.webhook_publish_json('a.b', '{}')")
                committed.append(str(id_))

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(publish)
        try:
            yield committed
        finally:
            stop.set()
        running.result()


@pytest.mark.parametrize("kind", [Setup, Platform, Compose])
def test_an_installation_of_the_previous_release_goes_on_sending(kind, servers, tmp_path):
    def start_worker(name, environ):
        command = [sys.executable, "-P", "-m", "fencepost", "worker"]
        quick = environ | {"FENCEPOST_LEASE_SECONDS": "6"}
        stack.enter_context(Running(command, quick, tmp_path / f"{name}.log"))

    def arrived():
        return {got.header("webhook-id") for got in list(receiver.requests)}

    with ExitStack() as stack:
        receiver = stack.enter_context(Receiver())
        server = stack.enter_context(new_server(servers / "database"))
        installation = kind(server, tmp_path)
        before = of_release(PREVIOUS, installation.install())
        added = installation.output(before, "subscription", "add", "shop", receiver.url, "--json")
        start_worker("before", before)

        with publishing(installation.url) as committed:
            eventually(arrived)
            today = installation.upgrade()
            start_worker("today", today)
            goal = len(committed) + 5
            eventually(lambda: len(committed) >= goal)

        eventually(lambda: arrived() == set(committed))
        last = receiver.requests[-1]
        assert not last.header("user-agent").endswith(PREVIOUS)
        verify(last.body, last.headers, json.loads(added)["secret"])
        installation.output(today, "verify", "--all")
