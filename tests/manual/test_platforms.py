"""The guide to hosting platforms, followed on a simulated platform."""

import base64
import hashlib
import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import psycopg
import pytest
import requests

from fencepost.receiver import verify
from fencepost.store.roles import USUAL_ROLES
from support.hosting import VISITOR, Platform, read_only_variables
from support.manual import guide
from support.receiver import Answer, Receiver
from support.waiting import LIMIT, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("template")]  # which creates the roles

PAGE = guide("platforms")
(PROCFILE,) = re.findall(r'title="Procfile"\n(.*?)```', PAGE, re.DOTALL)
VARIABLES, PORTAL_VARIABLES = (
    dict(line.split("=") for line in block.splitlines())
    for block in re.findall(r"```ini\n(.*?)```", PAGE, re.DOTALL)
)
OPS = VARIABLES["FENCEPOST_DASHBOARD_URL"]
PUBLIC = PORTAL_VARIABLES["FENCEPOST_PUBLIC_URL"]


def commands_of(platform):
    """Return the guide's commands for a platform, with the image's entry point where it stays."""
    if platform == "Heroku":
        return dict(line.split(": ") for line in PROCFILE.splitlines())
    row = re.search(rf"^\| {platform} \| `(.+)` \| `(.+)` \| `(.+)` \|$", PAGE, re.MULTILINE)
    entry_point = "" if platform == "Render" else "fencepost "
    kinds = ("release", "web", "worker")
    return {kind: entry_point + each for kind, each in zip(kinds, row.groups(), strict=True)}


def generate(number, name):
    """Return a secret in the format of Render, Heroku or Secrets Manager, in turn."""
    data = hashlib.sha256(name.encode()).digest()
    encoded = base64.b64encode(data).decode()
    return (encoded, data.hex(), re.sub(r"\W", "", encoded)[:32])[number % 3]


# What each platform sets, and the addresses that its proxies add after the visitor's.
MARKS = {"Heroku": "DYNO", "Render": "RENDER", "Fly": "FLY_APP_NAME", "ECS": "AWS_EXECUTION_ENV"}
PROXIES = {"Render": ("198.51.100.1", "10.0.0.9"), "Fly": ("198.51.100.2",)}
SECRETS = {
    name: generate(number, name)
    for number, name in enumerate(re.findall(r"^\| `(FENCEPOST_\w+)` \|", PAGE, re.MULTILINE))
}
BEARER = {"Authorization": f"Bearer {SECRETS['FENCEPOST_ADMIN_TOKEN']}"}
DATABASE_PASSWORD = generate(1, "database")


@pytest.fixture
def dba(server, name):
    """The superuser of an empty database, in which the login has the platform's rights."""
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as root:
        root.execute("CREATE ROLE hosted LOGIN")
        root.execute("CREATE DATABASE hosted OWNER hosted TEMPLATE template0")
        with psycopg.connect(server.superuser_url("hosted"), autocommit=True) as conn:
            if name == "Fly":  # the login acts as a role that does not own the database
                conn.execute(
                    "CREATE ROLE schema_admin ROLE hosted; ALTER ROLE hosted SET role schema_admin;"
                    " ALTER DATABASE hosted OWNER TO postgres;"
                    " GRANT CREATE ON DATABASE hosted TO schema_admin"
                )
            elif name != "Heroku":  # as if it had created the roles, which this server has already
                conn.execute(f"GRANT {', '.join(USUAL_ROLES.all)} TO hosted WITH ADMIN OPTION")
            yield conn
        root.execute("DROP DATABASE hosted WITH (FORCE)")
        root.execute("DROP ROLE IF EXISTS hosted, schema_admin")


@pytest.fixture
def platform(server, dba, environ, tmp_path, name):
    address = server.superuser_url(dba.info.dbname).partition("@")[2]
    variables = {
        **environ(
            bind="127.0.0.1:8080", public_url=PUBLIC, deadline_seconds=LIMIT, lease_seconds=LIMIT
        ),
        **read_only_variables(tmp_path),
        **VARIABLES,
        **SECRETS,
        MARKS[name]: "1",
        "DATABASE_URL": f"postgres://hosted:{DATABASE_PASSWORD}@{address}",
    }
    with closing(Platform(commands_of(name), variables, PROXIES.get(name, ()))) as platform:
        yield platform


class Traffic:
    """An application that publishes through ``web``, and a customer that can delay its answers."""

    def __init__(self, web):
        self.web = web
        self.published = 0
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.is_holding = threading.Event()
        self._stop = threading.Event()

    def answer(self, _request):
        if not self.may_answer.is_set():
            self.is_holding.set()
            self.may_answer.wait()
        return Answer()

    def _publish(self):
        while not self._stop.wait(0.05):
            eventually(self._publish_next)
            self.published += 1

    def _publish_next(self):
        headers = BEARER | {"Idempotency-Key": f"order-{self.published}"}
        with suppress(requests.ConnectionError):  # the old web process has just stopped listening
            assert self.web.call("GET", f"{OPS}/statusz").json() == {"status": "ok"}
            return self.web.call(
                "POST", f"{OPS}/api/v1/events/order.paid", headers, json={"order": self.published}
            ).ok
        return False

    @contextmanager
    def flowing(self):
        with ThreadPoolExecutor(1) as pool:
            publishing = pool.submit(self._publish)
            try:
                yield
            finally:
                self._stop.set()
                self.may_answer.set()
            publishing.result()


def count_delivered(dba):
    query = "SELECT count(*) FROM webhooks.webhook_deliveries WHERE current_state = 'DELIVERED'"
    return dba.execute(query).fetchone()[0]


def deploy(platform, traffic, old_worker):
    """Replace both processes while a request is open, and return the new worker."""
    assert "Added" not in platform.release()
    old_web = traffic.web
    traffic.web = platform.start("web")
    old_worker.says("worker.started")
    traffic.is_holding.clear()
    traffic.may_answer.clear()
    assert traffic.is_holding.wait(LIMIT)
    old_web.signal_all()
    old_worker.signal_all()
    old_worker.says("worker.draining")
    old_worker.signal_all()
    worker = platform.start("worker")
    traffic.may_answer.set()
    for old in (old_web, old_worker):
        assert old.wait() == 0, old.output
    return worker


def log_in(web):
    form = web.call("GET", f"{OPS}/login")
    fields = dict(re.findall(r'name="(csrf\w*)"\s+value="([^"]+)"', form.text))
    fields |= {"name": "admin", "password": SECRETS["FENCEPOST_ADMIN_PASSWORD"]}
    headers = {"Cookie": form.headers["Set-Cookie"].partition(";")[0], "Referer": f"{OPS}/login"}
    answer = web.call("POST", f"{OPS}/login", headers, data=fields)
    assert answer.status_code == 303, answer.text
    assert "Secure" in answer.headers["Set-Cookie"]


def visit_portal(platform, web):
    """Open a link on the public host, and return the link's secret."""
    portal = platform.start("web", **PORTAL_VARIABLES)
    link = web.call("POST", f"{OPS}/api/v1/tenants/acme/portal-link", BEARER, json={}).json()["url"]
    assert link.startswith(f"{PUBLIC}/portal/")
    assert portal.call("GET", link).ok
    assert portal.call("GET", f"{PUBLIC}/statusz").ok
    for host in (PUBLIC, OPS):
        assert not portal.call("GET", f"{host}/login").ok
        assert not portal.call("GET", f"{host}/api/v1/subscriptions", BEARER).ok
    assert portal.end() == 0
    return link.rpartition("/")[2]


def assert_doctor_is_content(platform):
    """Only this test's server and its receiver on loopback cause a finding."""
    doctor = platform.start("fencepost doctor")
    doctor.wait()
    findings = re.findall(r"^(?:warning|problem) .*", doctor.output, re.MULTILINE)
    assert [each for each in findings if not re.search("fsync|ALLOW_NETWORKS", each)] == []
    assert "workers: 1 alive" in doctor.output


@pytest.mark.parametrize(
    ("name", "deploys"),
    [("Heroku", 2), *(pytest.param(name, 10, marks=pytest.mark.release) for name in MARKS)],
)
def test_deploys_under_traffic_lose_and_duplicate_nothing(platform, dba, name, deploys):
    released = platform.release()
    assert released.count("Added") == 2
    assert ("all programs run as" in released) == (name in {"Heroku", "Fly"})
    worker = platform.start("worker")
    traffic = Traffic(platform.start("web"))
    log_in(traffic.web)
    assert dba.execute("SELECT address FROM webhooks.webhook_sessions").fetchall() == [(VISITOR,)]
    worker.says("worker.started")
    assert_doctor_is_content(platform)

    with Receiver(traffic.answer) as receiver:
        endpoint = {"name": "orders", "url": receiver.url, "event_types": ["order.*"]}
        headers = BEARER | {"Idempotency-Key": "orders"}
        made = traffic.web.call("POST", f"{OPS}/api/v1/subscriptions", headers, json=endpoint)
        signing_secret = made.json()["secret"]
        with traffic.flowing():
            for _ in range(deploys):
                worker = deploy(platform, traffic, worker)
        eventually(lambda: count_delivered(dba) >= traffic.published)
        worker.says("worker.started")
        assert worker.end() == 0

    orders = sorted(json.loads(each.body)["order"] for each in receiver.requests)
    assert orders == list(range(traffic.published))
    print(f"{deploys} deploys, {len(orders)} events")
    verify(receiver.requests[-1].body, dict(receiver.requests[-1].headers), signing_secret)
    link_secret = visit_portal(platform, traffic.web)
    assert traffic.web.end() == 0
    logs = "".join(dyno.output for dyno in platform.dynos)
    for secret in (*SECRETS.values(), DATABASE_PASSWORD, signing_secret, link_secret):
        assert secret not in logs


class Application:
    """Holds four connections, and opens a fifth again and again."""

    def __init__(self, url, dba):
        self.most_used_by_us = 0
        self._url = url
        self._dba = dba
        self._stop = threading.Event()

    @contextmanager
    def running(self):
        with ExitStack() as held, ThreadPoolExecutor(1) as pool:
            for _ in range(4):
                held.enter_context(psycopg.connect(self._url))
            connecting = pool.submit(self._connect_again_and_again)
            try:
                yield
            finally:
                self._stop.set()
            connecting.result()

    def _connect_again_and_again(self):
        query = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'hosted'"
        query += " AND application_name ^@ 'fencepost'"
        while not self._stop.wait(0.02):
            with psycopg.connect(self._url):
                ((used,),) = self._dba.execute(query)
            self.most_used_by_us = max(self.most_used_by_us, used)


@pytest.mark.parametrize("name", ["Heroku"])
def test_twenty_connections_serve_a_burst_and_a_deploy_beside_the_application(platform, dba):
    dba.execute("ALTER ROLE hosted CONNECTION LIMIT 20")
    platform.release()
    worker, web = platform.start("worker"), platform.start("web")
    application = Application(platform.variables["DATABASE_URL"], dba)

    def call(number):
        path = "deliveries" if number % 4 == 3 else "events/order.paid"
        options = {} if number % 4 == 3 else {"json": {"order": number}}
        method = "POST" if options else "GET"
        return webs[number % len(webs)].call(method, f"{OPS}/api/v1/{path}", BEARER, **options)

    with Receiver() as receiver, application.running(), ThreadPoolExecutor(16) as clients:
        endpoint = {"name": "orders", "url": receiver.url, "event_types": ["order.*"]}
        assert web.call("POST", f"{OPS}/api/v1/subscriptions", BEARER, json=endpoint).ok
        webs = [web]
        answers = [*clients.map(call, range(400))]
        assert application.most_used_by_us <= 20 - 8

        platform.release()
        new_worker = platform.start("worker")
        webs.append(platform.start("web"))
        new_worker.says("worker.started")
        answers += clients.map(call, range(400, 800))
        assert (web.end(), worker.end()) == (0, 0)
        receiver.wait_for(600)
        assert_doctor_is_content(platform)
    assert {each.status_code for each in answers} == {200, 202}
    assert application.most_used_by_us <= 20 - 5
    orders = {json.loads(each.body)["order"] for each in receiver.requests}
    assert orders == {number for number in range(800) if number % 4 != 3}
