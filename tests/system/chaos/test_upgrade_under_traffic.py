"""An upgrade from the previous release, while its programs run and the application publishes."""

import itertools
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial

import psycopg
import pytest
import requests

from fencepost.errors import SchemaError
from fencepost.store.installation.migration import migrate
from fencepost.store.schema_version import current_revision, head_revision
from support.commands import Commands
from support.dashboard import form_token, start, stop
from support.host_app import as_login, run
from support.outcomes import read_stored, recount
from support.ports import free_port
from support.programs import PREVIOUS, Program, command_as, migrate_as, of_release
from support.receiver import Answer, Receiver
from support.waiting import eventually

# Publishes one event for each line of its input, and rolls back every fifth.
WITH_LIBRARY = """
import os, sys, psycopg, fencepost
assert fencepost.__version__ == sys.argv[1]
with psycopg.connect(os.environ["FENCEPOST_DATABASE_URL"]) as conn:
    for n in map(int, sys.stdin):
        terms = {"tenant": "acme", "refs": {"n": n}} if n % 2 else {}
        fencepost.publish(conn, "by.library", {"n": n}, idempotency_key=f"library-{n}", **terms)
        if n > 10 and n % 5:  # repeats an earlier one
            terms = {"tenant": "acme", "refs": {"n": n - 10}} if n % 2 else {}
            fencepost.publish(
                conn, "by.library", {"n": n - 10}, idempotency_key=f"library-{n - 10}", **terms)
        conn.commit() if n % 5 else conn.rollback()
        print("done", flush=True)
"""
BY_SQL = """
SELECT webhook_publish_json('by.sql', jsonb_build_object('n', n), 'sql-' || n,
                            tenant => CASE WHEN n %% 2 = 1 THEN 'acme' END)
  FROM CAST(%s AS int) n
"""


class Traffic:
    """Calls each way of publishing with 1, 2, 3 and so on. A way returns whether it committed."""

    def __init__(self, **ways):
        self.committed = {f"by.{name}": [] for name in ways}
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(len(ways))
        self._runs = [self._pool.submit(self._run, f"by.{name}", way) for name, way in ways.items()]

    def _run(self, event_type, way):
        for n in itertools.count(1):
            if way(n):
                self.committed[event_type].append(n)
            if self._stop.wait(0.02):
                return

    def goes_on(self, *event_types):
        """Wait for twenty more commits of each type."""
        goals = {each: len(self.committed[each]) + 20 for each in event_types}

        def has_gone_on():
            for ended in filter(lambda each: each.done(), self._runs):
                ended.result()
            return all(len(self.committed[each]) >= goal for each, goal in goals.items())

        eventually(has_gone_on)

    def events(self):
        return {(each, n) for each, numbers in self.committed.items() for n in list(numbers)}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._pool.shutdown()
        for each in self._runs:
            each.result()


class HttpPublisher:
    """Sends each event once. After a 503, it sends that event again the next time."""

    def __init__(self, url, token):
        self.url = url
        self.refusals = []
        self.accepted = []
        self._token = token

    def __call__(self, _):
        n = len(self.accepted) + 1
        response = requests.post(
            f"{self.url}/api/v1/events/by.http",
            params={"tenant": "acme"},
            headers={"Authorization": f"Bearer {self._token}", "Idempotency-Key": f"http-{n}"},
            json={"n": n},
            timeout=60,
        )
        if response.status_code == 503:
            assert response.headers["Retry-After"]
            self.refusals.append(response.json()["code"])
        else:
            assert response.ok, response.text
            self.accepted.append(n)


def publish_by_sql(conn, n):
    conn.execute(BY_SQL, (n,))
    if n > 5 and n % 5:
        conn.execute(BY_SQL, (n - 5,))  # repeats an earlier one
    conn.commit() if n % 5 else conn.rollback()
    return n % 5


def publish_by_library(process, n):
    print(n, file=process.stdin, flush=True)
    assert process.stdout.readline() == "done\n"
    return n % 5


@contextmanager
def dashboard(environ, log):
    bind = f"127.0.0.1:{free_port()}"
    own = environ | {"FENCEPOST_BIND": bind, "FENCEPOST_DASHBOARD_PROCESSES": "1"}
    process = start(own, log, f"http://{bind}")
    try:
        yield f"http://{bind}"
    finally:
        stop(process)


def output_of(environ, *arguments):
    command = [sys.executable, "-P", "-m", "fencepost", *arguments, "--json"]
    return json.loads(subprocess.check_output(command, env=environ))


def arrivals(receiver, target, agent=""):
    """Return the events that reached a path, each once, in the order of their first arrival."""
    return list(
        dict.fromkeys(
            (got.header("fencepost-event-type"), json.loads(got.body)["n"])
            for got in list(receiver.requests)
            if got.target == target and got.header("user-agent").endswith(agent)
        )
    )


def check_each_event_arrives(receiver, committed, accepted):
    plain = {event for event in committed if event[1] % 2 == 0}
    of_tenant = committed - plain | {("by.http", n) for n in accepted}
    in_order = sorted(event for event in of_tenant if event[0] == "by.sql")
    eventually(lambda: len(arrivals(receiver, "/ordered")) >= len(in_order))
    eventually(lambda: set(arrivals(receiver, "/plain")) >= plain)
    eventually(lambda: set(arrivals(receiver, "/tenants")) >= of_tenant)

    assert arrivals(receiver, "/ordered") == in_order
    assert set(arrivals(receiver, "/plain")) == plain
    assert set(arrivals(receiver, "/tenants")) == of_tenant


def migrate_all_but_the_last_step(url):
    """Only the last step needs the tokens' table, which an open transaction has read."""

    def give_up():
        with pytest.raises(SchemaError, match="A transaction is blocking"):
            migrate(url, patience=timedelta(0))
        return int(current_revision(conn)) == int(head_revision()) - 1

    with psycopg.connect(url, autocommit=True) as conn, psycopg.connect(url) as reader:
        reader.execute("SELECT FROM webhook_api_tokens")
        eventually(give_up)


def test_an_upgrade_shuts_out_the_old_programs_and_every_event_arrives(
    fresh_database, environ, tmp_path
):
    with ExitStack() as stack:
        url = stack.enter_context(fresh_database("template0"))
        receiver = stack.enter_context(Receiver(Answer(delay=0.01)))
        today = environ(url, lease_seconds=6)
        before = of_release(PREVIOUS, environ(url, lease_seconds=6, environment=None))
        migrate_as(before, tmp_path / "migrate.log")
        add = partial(output_of, before, "subscription", "add")
        add("plain", f"{receiver.url}/plain")
        add("tenants", f"{receiver.url}/tenants", "--tenant=acme")
        add(
            "ordered",
            f"{receiver.url}/ordered",
            "--tenant=acme",
            "--ordered",
            "--event-type=by.sql",
        )
        token = output_of(before, "token", "add", "shop", "--role=operator")["token"]
        stack.enter_context(Program(before, tmp_path / "before.log", name="before"))
        old_url = stack.enter_context(dashboard(before, tmp_path / "old-dashboard.log"))
        http = HttpPublisher(old_url, token)
        library = subprocess.Popen(
            [sys.executable, "-P", "-c", WITH_LIBRARY, PREVIOUS],
            env=before, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        by_library = partial(publish_by_library, stack.enter_context(library))
        by_sql = partial(publish_by_sql, stack.enter_context(psycopg.connect(url)))

        with Traffic(sql=by_sql, library=by_library, http=http) as traffic:
            traffic.goes_on("by.sql", "by.library")
            eventually(lambda: len(http.accepted) > 20 and arrivals(receiver, "/ordered"))

            Commands(environ, url).run("migrate", environment=None, status=2)
            migrate_all_but_the_last_step(url)
            goal, newest = len(http.accepted) + 20, traffic.committed["by.sql"][-1]
            eventually(lambda: len(http.accepted) > goal)
            eventually(lambda: arrivals(receiver, "/ordered")[-1][1] > newest)

            command_as(today, tmp_path / "migrate.log", "migrate")

            published_until_then = traffic.events()
            eventually(lambda: "schema_unknown" in http.refusals)
            accepted_by_old = len(http.accepted)
            traffic.goes_on("by.sql", "by.library")
            assert len(http.accepted) == accepted_by_old

            stack.enter_context(Program(today, tmp_path / "today.log", name="today"))
            http.url = stack.enter_context(dashboard(today, tmp_path / "dashboard.log"))
            eventually(lambda: len(http.accepted) > accepted_by_old + 20)
            traffic.goes_on("by.sql", "by.library")

        check_each_event_arrives(receiver, traffic.events(), http.accepted)
        sent_by_old = set(arrivals(receiver, "/plain", agent=PREVIOUS))
        assert sent_by_old
        assert sent_by_old <= published_until_then
        admin = as_login(url, "postgres")
        assert run(admin, "SELECT error FROM webhook_refused_rows") == []
        stored = "SELECT count(*) FROM webhook_events WHERE event_type ^@ 'by.'"
        with_mac = "SELECT count(mac) FROM webhook_idempotency_keys"
        total = len(traffic.events()) + len(http.accepted)
        assert run(admin, stored) == run(admin, with_mac) == [total]
        Commands(environ, url).run("verify", "--all")
        with psycopg.connect(admin, autocommit=True) as conn:
            conn.execute("SELECT set_config('search_path', 'webhooks, public', false)")
            eventually(lambda: read_stored(conn) == recount(conn))


def log_in(browser, link):
    form = {"csrf_token": form_token(browser.get(link, timeout=60).text)}
    return browser.post(link, data=form, timeout=60).url


@pytest.mark.parametrize("release", [PREVIOUS, "today"])
def test_a_dashboard_that_a_migration_has_shut_out_answers_503(
    release, fresh_database, environ, tmp_path
):
    with ExitStack() as stack:
        url = stack.enter_context(fresh_database("template0"))
        running = environ(url) if release == "today" else of_release(release, environ(url))
        migrate_as(running | {"FENCEPOST_ADMIN_PASSWORD": "a long password"}, tmp_path / "log")
        token = output_of(running, "token", "add", "shop", "--role=admin")["token"]
        address = stack.enter_context(dashboard(running, tmp_path / "dashboard.log"))
        http = HttpPublisher(address, token)
        for n in range(3):  # the later ones take the short path
            http(n)
        admin = {"Authorization": f"Bearer {token}"}
        portal_link = requests.post(
            f"{address}/api/v1/tenants/acme/portal-link", headers=admin, json={}, timeout=60
        ).json()["url"]
        link = [sys.executable, "-P", "-m", "fencepost", "user", "link", "admin"]
        login_path = subprocess.check_output(link, env=running, text=True).strip()
        browser = stack.enter_context(requests.Session())
        pages = [log_in(browser, portal_link), log_in(browser, address + login_path)]

        def ask():
            http(None)
            api = requests.get(f"{address}/api/v1/tokens", headers=admin, timeout=60)
            return [api.status_code, *(browser.get(each, timeout=60).status_code for each in pages)]

        assert ask() == [200, 200, 200]

        if release == "today":
            later = "UPDATE fencepost_schema_version SET version_num = '9999', serves_from = '9999'"
            run(as_login(url, "postgres"), later)
        else:
            migrate_as(environ(url), tmp_path / "log")

        assert ask() == [503, 503, 503]
        assert (http.accepted, http.refusals) == ([1, 2, 3, 4], ["schema_unknown"])
