"""``docs/guides/scale-out.md``, typed as it stands while an application publishes."""

import json
import os
import random
import re
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, groupby
from pathlib import Path

import psycopg
import pytest

from fencepost import publish
from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir
from fencepost.producer import Producer
from support.commands import Commands, Terminal, steps
from support.manual import guide
from support.programs import Program
from support.receiver import Answer, Receiver
from support.relay import Application
from support.waiting import eventually

pytestmark = pytest.mark.slow

GUIDE = guide("scale-out")
PATH = os.pathsep.join([str(Path(sys.executable).parent), str(packaged_bin_dir()), os.defpath])
INSERT = "INSERT INTO fencepost_outbox (event_type, tenant, payload) VALUES ('a.b', %s, %s)"
ENOUGH = 10
"""How many more events must arrive before the story goes on."""


def cell_of(tenant):
    """Call the guide's function."""
    names = {}
    exec(re.search(r"^```python\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)[1], names)  # noqa: S102
    return names["cell_of"](tenant)


class Customer:
    """Publishes a tenant's numbered events in transactions, and rolls back a third of those.

    Each transaction also publishes an event without a tenant, so that it may span two cells.
    """

    def __init__(self, url, tenant, producer=None):
        self.tenant = tenant
        self.committed = []
        self.rolled_back = []
        self._producer = producer
        self._stop = threading.Event()
        self._threads = ThreadPoolExecutor(1)
        self._running = self._threads.submit(self._run, url)

    def _run(self, url):
        chance = random.Random(self.tenant)
        numbers = count()
        with psycopg.connect(url) as conn:
            while not self._stop.wait(chance.uniform(0, 0.4)):
                batch = [next(numbers) for _ in range(chance.randint(1, 3))]
                for number in batch:
                    self._publish(conn, self.tenant, number)
                    self._publish(conn, None, number)
                if chance.random() < 1 / 3:
                    conn.rollback()
                    self.rolled_back += batch
                else:
                    conn.commit()
                    self.committed += batch

    def _publish(self, conn, tenant, number):
        payload = {"from": self.tenant, "number": number}
        if self._producer:
            publish(conn, "a.b", payload, tenant=tenant, producer=self._producer)
        else:
            conn.execute(INSERT, (tenant, json.dumps(payload)))

    def stop(self):
        self._stop.set()
        self._threads.shutdown()
        self._running.result()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()


class Company:
    """The guide's reader, with an application, its customers, one receiver for all, and cells."""

    def __init__(self, stack, app, fresh_database, environ, folder):
        self.receiver = stack.enter_context(Receiver())
        self.customers = []
        self.commands = {}
        self.terminals = {}
        self.workers = {}
        self._stack = stack
        self._app = app
        self._fresh_database = fresh_database
        self._environ = environ
        self._folder = folder
        page = re.sub(r'postgresql://(\S+)@db\.internal[^"]+', lambda m: self._url_of(m[1]), GUIDE)
        self.partitioning, *self._adding = steps(page)

    def _url_of(self, login):
        return self._app.relay_url.replace("//outbox_relay@", f"//{login}@")

    def install(self, cell):
        url = self._stack.enter_context(self._fresh_database())
        self.commands[cell] = Commands(self._environ, url)
        shell = self._environ(url) | {"PATH": PATH, "APP_URL": self._app.url}
        self.terminals[cell] = self._stack.enter_context(Terminal(self._folder, shell, name=cell))
        self.start_worker(cell)

    def start_worker(self, cell):
        settings = self._environ(self.commands[cell].db_url, lease_seconds=5)
        worker = Program(settings, self._folder / f"{cell}-worker.log", name=cell)
        self.workers[cell] = self._stack.enter_context(worker)

    def add_cell(self, cell):
        self.install(cell)
        for commands, shown in self._adding:
            self.terminals[cell].follow(commands.replace("CELL=cell2", f"CELL={cell}"), shown)

    def subscribe(self, tenant, *options):
        url = f"{self.receiver.url}/{tenant}"
        self.commands[cell_of(tenant)].run("subscription", "add", "hook", url, *options)

    def sign_up(self, tenant, producer=None):
        self.subscribe(tenant, "--tenant", tenant, "--ordered")
        customer = Customer(self._url_of("shop"), tenant, producer)
        self.customers.append(self._stack.enter_context(customer))

    def arrived(self, customer, tenant):
        """Return the numbers of a customer's events at that tenant's endpoint, as they came."""
        requests = [each for each in list(self.receiver.requests) if each.target == f"/{tenant}"]
        bodies = (json.loads(each.body) for each in requests)
        return [body["number"] for body in bodies if body["from"] == customer.tenant]

    def wait_for_more(self, *cells):
        chosen = [each for each in self.customers if cell_of(each.tenant) in cells]
        goals = {each: len(self.arrived(each, each.tenant)) + ENOUGH for each in chosen}
        eventually(lambda: all(len(self.arrived(c, c.tenant)) >= goals[c] for c in chosen))

    def kill_worker_during_a_request(self, tenant):
        def leave_unanswered(request):
            is_chosen = request.target == f"/{tenant}"
            if is_chosen:
                is_in_flight.set()
            return Answer(hold=is_chosen)

        is_in_flight = threading.Event()
        self.receiver.script = leave_unanswered
        eventually(is_in_flight.is_set)
        self.workers[cell_of(tenant)].send(signal.SIGKILL)
        self.workers[cell_of(tenant)].wait()
        self.receiver.release()

    def finish(self):
        """Stop publishing once each customer has rolled back, and wait for what was committed."""
        eventually(lambda: all(customer.rolled_back for customer in self.customers))
        for customer in self.customers:
            customer.stop()
        flows = [(each, tenant) for each in self.customers for tenant in (each.tenant, None)]
        eventually(lambda: all({*self.arrived(c, to)} >= {*c.committed} for c, to in flows))
        eventually(lambda: self._app.count("relayed_at IS NULL") == 0)


@pytest.fixture
def app(place):
    """The application's server, with the outbox and the logins that the guide begins with."""
    with (
        EmbeddedServer(place / "app", configuration={"fsync": "off"}) as server,
        Application(server.url()) as app,
    ):
        app.relay_url = app.add_relay_login()
        app.conn.execute("CREATE ROLE shop LOGIN")
        app.conn.execute("GRANT INSERT ON fencepost_outbox TO shop")
        app.conn.execute("GRANT USAGE ON SEQUENCE fencepost_outbox_id_seq TO shop")
        yield app


@pytest.fixture
def company(app, fresh_database, environ, tmp_path):
    with ExitStack() as stack:
        yield Company(stack, app, fresh_database, environ, tmp_path)


def test_cells_are_added_under_traffic_and_a_killed_worker_loses_and_reorders_nothing(
    app, company, keyring
):
    company.install("cell1")
    company.commands["cell1"].run("source", "add", "billing", app.relay_url)
    company.subscribe(None)
    company.sign_up("acme")
    company.wait_for_more("cell1")

    company.terminals["cell1"].follow(*company.partitioning)
    company.add_cell("cell2")
    company.sign_up("cell1-hooli")
    company.sign_up("cell2-globex")
    company.sign_up("cell2-umbrella", Producer(keyring, to_outbox=True))
    company.wait_for_more("cell1", "cell2")

    company.kill_worker_during_a_request("cell2-globex")
    company.wait_for_more("cell1")
    eventually(lambda: app.count("tenant = 'cell2-globex' AND relayed_at IS NULL"))
    company.start_worker("cell2")

    with pytest.raises(psycopg.errors.CheckViolation) as refusal:
        app.insert(tenant="cell3-initech")
    assert refusal.value.diag.message_primary in GUIDE
    company.add_cell("cell3")
    company.sign_up("cell3-initech")
    company.wait_for_more("cell1", "cell2", "cell3")
    company.finish()

    for customer in company.customers:
        assert {*company.arrived(customer, None)} == {*customer.committed}
        # The request that the killed worker left open is sent again, before the next event.
        in_order = [number for number, _ in groupby(company.arrived(customer, customer.tenant))]
        assert in_order == customer.committed
    for cell, fencepost in company.commands.items():
        assert not company.terminals[cell].shows("other schemas")
        (source,) = fencepost.json("source", "list")["data"]
        assert (source["problem"], source["warnings"]) == (None, [])
