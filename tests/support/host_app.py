"""An application that owns its database, and the administrator's tools."""

import json
import subprocess
import threading
import uuid
from contextlib import contextmanager

import psycopg

from fencepost.local.postgres import packaged_bin_dir
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.waiting import eventually
from support.workers import WorkerThread

INVOICES = "CREATE TABLE IF NOT EXISTS invoices (id uuid PRIMARY KEY)"
PAY = """
    WITH paid AS (INSERT INTO invoices VALUES (%s) RETURNING id)
    SELECT webhook_publish_json('invoice.paid', to_jsonb(id), id::text, tenant => 'acme') FROM paid
"""


def tool(name, *arguments):
    """Run one of PostgreSQL's programs, which must succeed, and return its output."""
    command = [packaged_bin_dir() / name, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run(url, statement, *params):
    """Run statements on a connection of their own, and return the first column."""
    with psycopg.connect(url, autocommit=True) as conn:
        cursor = conn.execute(statement, params or None)
        return [row[0] for row in cursor] if cursor.description else []


def as_login(url, name):
    return f"postgresql://{name}@{url.partition('@')[2]}"


def pay(url):
    run(url, PAY, uuid.uuid4())


class Application:
    """Commits invoices with their events all the time. Any error fails the test."""

    def __init__(self, url, *, may_lose_connection=False):
        self.commits = 0
        self._url = url
        self._may_lose_connection = may_lose_connection
        self._errors = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def goes_on(self):
        """Wait for a few more commits."""
        goal = self.commits + 3
        eventually(lambda: self._errors or self.commits >= goal)
        assert self._errors == [], self._errors

    def _run(self):
        while not self._stop.wait(0.05):
            try:
                self._commit_until_stopped()
            except psycopg.Error as error:
                is_lost = error.sqlstate is None or error.sqlstate.startswith("57P")
                if not (is_lost and self._may_lose_connection):
                    self._errors.append(error)

    def _commit_until_stopped(self):
        with psycopg.connect(self._url, options="-c lock_timeout=1s") as conn:
            while not self._stop.wait(0.1):
                conn.execute(PAY, (uuid.uuid4(),))
                conn.commit()
                self.commits += 1

    def __enter__(self):
        self._thread.start()
        eventually(lambda: self.commits or self._errors)
        return self

    def __exit__(self, failure, *_):
        try:
            if failure is None:
                self.goes_on()
        finally:
            self._stop.set()
            self._thread.join()


class Guest:
    """Fencepost, with one customer, on whichever database a test names."""

    def __init__(self, environ, settings, receiver):
        self.receiver = receiver
        self._environ = environ
        self._settings = settings

    def command(self, url, *arguments, **options):
        options.setdefault("environment", "production")
        return Commands(self._environ, url).run_quietly(*arguments, **options)

    def move_in(self, url, *options):
        run(url, INVOICES)
        self.command(url, "migrate")
        self.subscribe(url, self.receiver, *options)

    def confirm(self, url, **settings):
        self.command(url, "environment", "confirm", "--yes", **settings)

    def subscribe(self, url, receiver, *options, **settings):
        arguments = ("subscription", "add", "shop", receiver.url, "--tenant", "acme", *options)
        self.command(url, *arguments, **settings)

    def worker(self, url, environment="production", **settings):
        settings.setdefault("lease_seconds", 3)
        return WorkerThread(Worker(self._settings(url, environment=environment, **settings)))

    def findings(self, url, subject, **settings):
        """Return what doctor says of a subject. It exits with 1, since tests run without fsync."""
        said = self.command(url, "doctor", "--json", status=1, **settings).stdout
        return [each for each in json.loads(said)["data"] if each["subject"] == subject]

    def arrived(self):
        return [json.loads(request.body) for request in self.receiver.requests]

    @contextmanager
    def serving(self, url, **options):
        """Run the application and a worker. Afterwards, every invoice's event must arrive."""
        with self.worker(url):
            with Application(url, **options) as application:
                yield application
            self.wait_until_delivered(url)
        self.command(url, "verify")

    def wait_until_delivered(self, url):
        invoices = set(run(url, "SELECT id::text FROM invoices"))
        assert invoices
        eventually(lambda: invoices <= set(self.arrived()))
        waiting = "SELECT id FROM webhook_deliveries WHERE current_state <> 'DELIVERED'"
        eventually(lambda: not run(url, waiting))
