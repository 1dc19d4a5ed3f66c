"""Fills a database with the programs of a release, and stores its dump in ``tests/releases``.

Run it as ``PYTHONPATH=tests .venv/bin/python -m support.make_dump VERSION``. It needs
``tests/releases/VERSION.tar.gz``, and PostgreSQL 15, whose dumps every later version restores.

The JSON file beside the dump says what the producer sent and what the receiver answered.
Fencepost's tables are read only to know when a worker has finished.
"""

import base64
import gzip
import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
from psycopg.types.json import Jsonb

from fencepost.local.postgres import EmbeddedServer
from support.programs import RELEASES_FOLDER, Program, Running, of_release
from support.receiver import Answer, Receiver
from support.waiting import eventually

PG15_BIN = Path(os.environ.get("TEST_PG15_BIN", "/usr/lib/postgresql/15/bin"))
SETTINGS = {
    "keys": "payloads:" + base64.b64encode(b"the payloads' key of stored dump").decode(),
    "endpoint_keys": "endpoints:" + base64.b64encode(b"the endpoints' key of every dump").decode(),
    "secret_key": "signs the cookies and cursors of stored dumps",
    "environment": "production",
    "schema": "public",  # as in every stored dump
}
PASSWORD = "a password for stored dumps"
BY_LIBRARY = """
import json, os, sys, fencepost, psycopg
with psycopg.connect(os.environ["FENCEPOST_DATABASE_URL"]) as conn:
    for event_type, body, options in json.load(sys.stdin):
        print(fencepost.publish(conn, event_type, body.encode(), **options))
"""
INTO_SOURCE = """
    INSERT INTO fencepost_outbox (event_type, payload, tenant, idempotency_key, refs)
    VALUES (%s, %s, %s, %s, %s) RETURNING event_id"""
STATUSES = {200: "arrived", 400: "dead", 410: "dead", 503: "waiting", None: "waiting"}
PATIENT = ("--max-attempts=1000", "--backoff-base-seconds=5", "--backoff-cap-seconds=10")
REASON = "--reason=for the dump"
STOPPED = "SELECT FROM webhook_subscriptions WHERE state <> 'active'"
INCIDENTS = "SELECT FROM webhook_incidents WHERE opened_at IS NOT NULL"
UNFINISHED = """
    SELECT FROM webhook_tenant_outbox
    UNION ALL SELECT FROM webhook_deliveries WHERE current_state IN ('LEASED', 'ATTEMPTED')"""


def asked_for(received):
    """Return the status that a payload asks for. With None, the receiver does not answer."""
    return json.loads(received.body).get("answer", 503 if "busy" in received.target else 200)


def answer_as_asked(received):
    status = asked_for(received)
    return Answer(status) if status else Answer(hold=True)


def is_for(event, subscription):
    if "subscription" in event:
        return event["subscription"] == subscription["id"]
    is_of_type = event["type"].startswith(f"{subscription['name']}.")
    return is_of_type and subscription["tenant"] in {event["tenant"], "*"}


class Installation:
    """A release's programs on one database, and a record of what they were given."""

    def __init__(self, release, url, receiver, folder):
        self.release = release
        self.url = url
        self.receiver = receiver
        self.folder = folder
        self.events = {}
        self.subscriptions = []
        self.tokens = {}
        self.users = {}
        self.holds = []
        self.statuses = {}
        """By event type, the status of deliveries that the receiver's answers do not tell."""

    def environ(self):
        settings = SETTINGS | {
            "database_url": self.url,
            "home": self.folder / "home",
            "node_name": "host",
            "allow_http": 1,
            "allow_networks": "127.0.0.0/8",
            "tenant_allow_networks": "127.0.0.0/8",
            "lease_seconds": 6,
        }
        named = {f"FENCEPOST_{name.upper()}": str(value) for name, value in settings.items()}
        return of_release(self.release, {"PATH": os.environ["PATH"], "USER": "dana", **named})

    def python(self, *arguments, stdin=""):
        command = [sys.executable, "-P", *arguments]
        return subprocess.check_output(command, env=self.environ(), input=stdin, text=True)

    def run(self, *arguments, stdin=""):
        return self.python("-m", "fencepost", *arguments, stdin=stdin)

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "--json"))

    def sql(self, statement, params=None):
        with psycopg.connect(self.url) as conn:
            return conn.execute(statement, params).fetchall()

    def subscribe(self, name, *options, tenant=None):
        """Subscribe to the event types that begin with the name."""
        url = f"{self.receiver.url}/{len(self.subscriptions)}/{name}?token=in-the-url"
        options += (f"--event-type={name}.*", f"--header=X-Api-Key: key of {name}")
        options += (f"--tenant={tenant}",) if tenant else ()
        added = self.json("subscription", "add", name, url, *options)
        self.subscriptions.append(
            {
                "id": added["id"],
                "name": name,
                "tenant": tenant,
                "url": url,
                "secret": added["secret"],
                "headers": {"X-Api-Key": f"key of {name}"},
            }
        )
        return added["id"]

    def add_token(self, name, *options, tenant=None):
        options += (f"--tenant={tenant}",) if tenant else ()
        token = self.json("token", "add", name, *options)["token"]
        self.tokens[name] = {"token": token, "tenant": tenant}

    def add_user(self, name, role):
        self.run("user", "add", name, f"--role={role}", "--password-stdin", stdin=PASSWORD)
        self.users[name] = PASSWORD

    def new_event(self, number, event_type, tenant, answer):
        """Return an event's body and options. Long bodies are compressed."""
        body = json.dumps({"n": number, "answer": answer, "text": "é " * 200 * (number % 3)})
        options = {"idempotency_key": f"key-{number}", "refs": {"order": str(number)}}
        return event_type, body, options | ({"tenant": tenant} if tenant else {})

    def publish_by_sql(self, event_type, body, options):
        named = "".join(f", {name} => %({name})s" for name in options)
        params = options | {"type": event_type, "body": body.encode()}
        if "refs" in options:
            params["refs"] = Jsonb(options["refs"])
        return str(self.sql(f"SELECT webhook_publish(%(type)s, %(body)s{named})", params)[0][0])

    def publish(self, event_type, answers, tenants=(None,)):
        """Publish two events for each answer and tenant: one by SQL and one by the library."""
        wanted = [(tenant, answer) for tenant in tenants for answer in answers for _ in range(2)]
        events = [
            self.new_event(number, event_type, *each)
            for number, each in enumerate(wanted, len(self.events))
        ]
        ids = [self.publish_by_sql(*event) for event in events[::2]]
        ids += self.python("-c", BY_LIBRARY, stdin=json.dumps(events[1::2])).split()
        for id_, (_, body, options) in zip(ids, events[::2] + events[1::2], strict=True):
            self.events[id_] = {"type": event_type, "body": body, "tenant": None, **options}

    def publish_one(self, event_type, answer, tenant):
        _, body, options = event = self.new_event(len(self.events), event_type, tenant, answer)
        id_ = self.publish_by_sql(*event)
        self.events[id_] = {"type": event_type, "body": body, "tenant": None, **options}

    def send_test(self, subscription):
        """Send a test event. Only the receiver learns its body."""
        id_ = self.json("subscription", "test", subscription)["id"]
        requests = self.receiver.requests
        got = eventually(lambda: [each for each in requests if each.header("webhook-id") == id_])
        body = got[0].body.decode()
        self.events[id_] = {"type": "fencepost.test", "body": body, "subscription": subscription}

    def insert_into_source(self, url, event_type, answer):
        _, body, options = self.new_event(len(self.events), event_type, "acme", answer)
        row = (event_type, body, options["tenant"], options["idempotency_key"])
        with psycopg.connect(url) as conn:
            ((id_,),) = conn.execute(INTO_SOURCE, (*row, Jsonb(options["refs"])))
        self.events[str(id_)] = {"type": event_type, "body": body, **options}

    def answered(self):
        """Return the status that the receiver's answers imply, by URL and event."""
        return {
            (self.receiver.url + got.target, got.header("webhook-id")): STATUSES[asked_for(got)]
            for got in list(self.receiver.requests)
        }

    def deliveries(self):
        """Return whom each event is for, and what has become of it there."""
        answered = self.answered()
        return [
            {
                "event": id_,
                "subscription": to["id"],
                "status": self.statuses.get(
                    event["type"], answered.get((to["url"], id_), "waiting")
                ),
            }
            for id_, event in self.events.items()
            for to in self.subscriptions
            if is_for(event, to)
        ]

    def wait_for_requests(self):
        """Wait until the receiver has had every delivery that nothing stops."""
        urls = {each["id"]: each["url"] for each in self.subscriptions}
        expected = {
            (urls[each["subscription"]], each["event"])
            for each in self.deliveries()
            if self.events[each["event"]]["type"] not in self.statuses
        }
        eventually(lambda: expected <= self.answered().keys())

    @contextmanager
    def worker(self):
        """Run a worker, and stop it cleanly."""
        with Program(self.environ(), self.folder / "worker.log", name="worker") as program:
            yield
            eventually(lambda: not self.sql(UNFINISHED))
            program.send(signal.SIGTERM)
            assert program.wait() == 0

    def record(self):
        return {
            "settings": SETTINGS,
            "users": self.users,
            "tokens": self.tokens,
            "holds": self.holds,
            "subscriptions": self.subscriptions,
            "events": self.events,
            "deliveries": self.deliveries(),
        }


def set_up(app):
    """Add people, tenants and subscriptions."""
    app.run("migrate")
    app.add_user("dana", "admin")
    app.add_token("admin", "--role=admin")
    app.add_token("reader", "--role=viewer", "--scope=deliveries")
    app.run("tenant", "add", "acme", "--contact=it@acme.test")
    app.add_token("acme", "--role=operator", tenant="acme")
    app.add_token("customer", "--role=customer", tenant="acme")
    app.run("event-type", "add", "orders.sent", "--description=An order was sent.")
    for tenant in (None, "acme", "*"):
        app.subscribe("orders", *PATIENT, tenant=tenant)
    app.subscribe("busy", tenant="globex")
    app.subscribe("gone", tenant="globex")
    app.subscribe("off", "--off-when-gone", tenant="initech")


def make_history(app, source_url):
    """Send events that arrive, die and wait, and then some to the endpoints that have stopped."""
    with psycopg.connect(source_url) as conn:
        conn.execute(app.run("source", "sql"))
    app.run("source", "add", "billing", source_url)
    app.insert_into_source(source_url, "orders.sent", 200)
    app.publish("orders.sent", [200, 400], [None, "acme"])
    app.publish("orders.replayed", [400])
    app.publish("orders.retried", [503], [None, "acme"])
    app.publish("busy.retried", [503], ["globex"])
    app.publish_one("gone.refused", 410, "globex")
    app.publish_one("off.refused", 410, "initech")
    with app.worker():
        app.wait_for_requests()
        app.send_test(app.subscriptions[0]["id"])
        eventually(lambda: len(app.sql(STOPPED)) == 2)
        app.holds.append(app.json("hold", "start", "--event-type=orders.on_hold", REASON)["id"])
        app.statuses |= {
            "orders.on_hold": "stopped",
            "gone.later": "stopped",
            "off.later": "missed",
        }
        app.publish("orders.on_hold", [200], ["acme"])
        app.publish("gone.later", [200], ["globex"])
        app.publish("off.later", [200], ["initech"])
        eventually(lambda: len(app.sql(INCIDENTS)) >= 2)


def leave_unfinished(app):
    """Kill a worker during its requests, start a replay, and fill the outboxes."""
    app.publish("orders.leased", [None], [None, "acme"])
    with Program(app.environ(), app.folder / "worker.log", name="killed"):
        app.wait_for_requests()
    replay = ("dlq", "replay", "--event-type=orders.replayed", REASON, "--yes")
    with Running(
        [sys.executable, "-P", "-m", "fencepost", *replay], app.environ(), app.folder / "log"
    ):
        eventually(lambda: app.sql("SELECT FROM webhook_replays WHERE state = 'RUNNING'"))
    app.statuses["orders.replayed"] = "waiting"
    app.publish("orders.in_outbox", [200], [None, "acme"])


def store_dump(url, name):
    command = [PG15_BIN / "pg_dump", "--no-toast-compression", url]
    dump = gzip.compress(subprocess.check_output(command), mtime=0)
    (RELEASES_FOLDER / f"{name}.sql.gz").write_bytes(dump)


def store_record(record, name):
    (RELEASES_FOLDER / f"{name}.json").write_text(json.dumps(record, indent=1) + "\n")


def main(release):
    with (
        tempfile.TemporaryDirectory() as folder,
        EmbeddedServer(Path(folder, "server"), PG15_BIN, listens=True) as server,
        Receiver(answer_as_asked) as receiver,
    ):
        # A source's address is stored, so it gets a port in place of this machine's socket.
        source_url = server.tcp_url().replace("/fencepost?", "/application?")
        with psycopg.connect(server.url(), autocommit=True) as conn:
            conn.execute("CREATE DATABASE application")
        app = Installation(release, server.url(), receiver, Path(folder))
        set_up(app)
        make_history(app, source_url)
        leave_unfinished(app)
        app.insert_into_source(source_url, "orders.in_source", 200)
        store_dump(server.superuser_url(), release)
        store_dump(source_url, f"{release}-application")
        store_record(app.record(), release)


if __name__ == "__main__":
    main(sys.argv[1])
