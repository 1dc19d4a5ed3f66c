"""The guide "Connect it to your product", typed beside `fencepost up`, and then used."""

import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
import requests

from fencepost.client import ConflictError, Fencepost
from support.commands import Terminal, steps
from support.local import Command
from support.manual import guide
from support.ports import free_port
from support.receiver import Answer, Receiver
from support.waiting import eventually

pytestmark = pytest.mark.slow

REST_OF_THE_APPLICATION = """
import flask

@app.before_request
def log_in():
    g.tenant = request.headers.get("Customer")

@app.get("/")
def home():
    return flask.render_template_string("<h1>Home</h1>" + {banner!r})

@app.post("/run")
def run_command():
    return app.test_cli_runner().invoke(args=request.json["args"], catch_exceptions=False).output
"""


@dataclass
class Product:
    """The guide's application, and Fencepost with one server for all endpoints."""

    url: str
    conn: psycopg.Connection
    dashboard_url: str
    admin: Fencepost
    receiver: Receiver
    gone: set[str]

    def call(self, method, path, customer="acme", **body):
        headers = {"Customer": customer}
        return requests.request(method, self.url + path, headers=headers, json=body, timeout=60)

    def run(self, *args):
        """Run one of its commands, without the time that a new process takes."""
        answer = self.call("POST", "/run", args=args)
        assert answer.ok
        return answer.text

    def add_endpoint(self, tenant, name, **terms):
        url = f"{self.receiver.url}/{name}"
        return self.admin.subscriptions.create(name, url, tenant=tenant, **terms)["id"]

    def publish(self, tenant, event_type="order.created"):
        """Publish an event, and return the paths that got it once all its deliveries were tried."""
        event = self.admin.publish(event_type, {}, tenant=tenant)["id"]

        def is_tried():
            deliveries = list(self.admin.deliveries.list(q=event))
            return deliveries and all(each["last_status"] for each in deliveries)

        eventually(is_tried)
        got = [each for each in self.receiver.requests if each.header("webhook-id") == event]
        return sorted(each.target for each in got)

    def has_banner(self, customer):
        page = self.call("GET", "/", customer).text
        assert "<h1>Home</h1>" in page
        return "Your webhooks are failing" in page

    def has_exact_copy(self):
        columns = ("id", "version", "tenant", "name", "state")
        listed = {tuple(each[key] for key in columns) for each in self.admin.subscriptions.list()}
        query = (
            "SELECT id::text, version, tenant, name, state FROM endpoints WHERE state <> 'removed'"
        )
        return set(self.conn.execute(query)) == listed


def blocks(page, language):
    return "\n".join(re.findall(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))


def test_every_recipe_works_as_typed(environ, db_url, fresh_database, tmp_path):
    began = datetime.now(UTC)
    bind, port = f"127.0.0.1:{free_port()}", free_port()
    settings = environ(db_url, bind=bind, allow_networks="127.0.0.1/32")
    gone = set()
    up = Command(settings, "up")
    try:
        with (
            Receiver(lambda got: Answer(410 if got.target in gone else 200)) as receiver,
            fresh_database("template0", untouched=True) as own_url,
            psycopg.connect(own_url, autocommit=True) as conn,
            Fencepost(f"http://{bind}", up.says(r"API token  (fp_\S+)")[1]) as admin,
        ):
            page = guide("product").replace("127.0.0.1:8080", bind).replace("3000", str(port))
            page = page.replace("https://hooks.zapier.com/", f"{receiver.url}/zapier/")
            rest = REST_OF_THE_APPLICATION.format(banner=blocks(page, "html"))
            (tmp_path / "product.py").write_text(blocks(page, "python") + rest)
            conn.execute(blocks(page, "sql"))
            product = Product(
                f"http://127.0.0.1:{port}", conn, f"http://{bind}", admin, receiver, gone
            )
            product.add_endpoint("initech", "from-before")
            path = f"{Path(sys.executable).parent}{os.pathsep}{settings['PATH']}"
            shell = settings | {"PATH": path, "DATABASE_URL": own_url}
            with Terminal(tmp_path, shell, name="product") as terminal:
                for commands, shown in steps(page):
                    terminal.follow(commands, shown)
                eventually(lambda: terminal.shows("Running on"))
                serve_zapier(product)
                change_plans(product)
                keep_the_crm_in_step(product)
                show_the_banner(product, db_url)
                report_the_month(product, began)
                assert up.end() == 0
                assert product.has_banner("globex"), "the page needs no Fencepost"
                conn.execute("UPDATE failing_tenants SET seen_at = now() - interval '11 min'")
                assert not product.has_banner("globex")
    finally:
        up.end()
        sys.stderr.write(up.output)  # pytest shows it after a failure


def serve_zapier(product):
    def subscribe(zap, event="order.created"):
        url = f"{product.receiver.url}/{zap}"
        return product.call("POST", "/zapier/hooks", url=url, event=event)

    def unsubscribe(hook, customer="acme"):
        assert product.call("DELETE", f"/zapier/hooks/{hook}", customer).ok

    with ThreadPoolExecutor() as pool:
        (first,) = {each.json()["id"] for each in pool.map(subscribe, ["zapier/1"] * 3)}
    assert subscribe("zapier/2").status_code == 201
    assert subscribe("elsewhere").status_code == 400
    assert subscribe("zapier/3", "*").status_code == 400

    own = product.add_endpoint("acme", "first", metadata={"app": "zapier"})
    unsubscribe(own)
    unsubscribe(first, "globex")
    unsubscribe("not-an-id")
    assert product.publish("acme") == ["/first", "/zapier/1", "/zapier/2"]
    assert product.publish("acme", "invoice.paid") == ["/first"]

    unsubscribe(first)
    unsubscribe(first)
    product.gone.add("/zapier/2")
    assert product.publish("acme") == ["/first", "/zapier/2"]
    assert subscribe("zapier/1").json()["id"] != first
    assert product.publish("acme") == ["/first", "/zapier/1"]


def change_plans(product):
    product.run("set-plan", "acme", "business")
    product.add_endpoint("acme", "second")
    third = product.add_endpoint("acme", "third")
    token = product.admin.tokens.create("acme", role="customer", tenant="acme")["token"]
    with Fencepost(product.dashboard_url, token) as customer:
        product.run("set-plan", "acme", "team")
        with pytest.raises(ConflictError):
            customer.subscriptions.resume(third)
        assert product.publish("acme") == ["/first", "/second", "/zapier/1"]
        product.run("set-plan", "acme", "free")
        assert product.publish("acme") == ["/zapier/1"]
        product.run("set-plan", "acme", "business")
        customer.subscriptions.resume(third)
        assert product.publish("acme") == ["/third", "/zapier/1"]


def keep_the_crm_in_step(product):
    admin = product.admin
    short_lived = product.add_endpoint("initech", "short-lived")
    admin.subscriptions.update(short_lived, name="renamed")
    admin.subscriptions.delete(short_lived)

    def list_changes(**traits):
        return list(admin.deliveries.list(type="fencepost.app.endpoint.changed", **traits))

    def is_removed():
        query = "SELECT 1 FROM endpoints WHERE id = %s AND state = 'removed'"
        return product.conn.execute(query, [short_lived]).fetchone()

    eventually(is_removed)
    eventually(lambda: list_changes() == list_changes(state="delivered"))
    for change in (changes := list_changes()):  # again, newest first, and after the removal
        admin.deliveries.replay(change["id"])
    eventually(lambda: len(list_changes(state="delivered")) == len(changes))
    endpoint = {"id": str(uuid4()), "version": 1, "name": "unsigned", "state": "active"}
    unsigned = {"type": "fencepost.app.endpoint.added", "tenant": "acme", "endpoint": endpoint}
    assert product.call("POST", "/fencepost", **unsigned).status_code == 400
    eventually(product.has_exact_copy)


def show_the_banner(product, db_url):
    def banners():
        product.run("find-failing")
        return {each for each in ("acme", "globex", "umbrella") if product.has_banner(each)}

    product.gone |= {"/globex", "/umbrella"}
    endpoints = {each: product.add_endpoint(each, each) for each in ("globex", "umbrella")}
    for tenant in endpoints:
        product.publish(tenant)
    eventually(lambda: banners() == {"globex", "umbrella"})
    product.gone.remove("/umbrella")
    product.admin.subscriptions.resume(endpoints["umbrella"])
    with psycopg.connect(db_url, autocommit=True) as conn:

        def banners_after(quiet):
            conn.execute(
                "UPDATE webhook_incidents SET told_at = coalesce(told_at, now()),"
                " last_failure_at = now() - %s::interval WHERE tenant = ANY (%s)",
                [quiet, list(endpoints)],
            )
            return banners()

        eventually(lambda: banners_after("25 hours") == {"globex"})  # which is still paused
        eventually(lambda: banners_after("1 hour") == {"globex", "umbrella"})
    product.publish("umbrella")
    eventually(lambda: banners() == {"globex"})


def report_the_month(product, began):
    def count():
        """Add up acme's figures, over two months if the test ran into the next."""
        months = {f"{each:%Y-%m}" for each in (began, datetime.now(UTC))}
        report = "".join(product.run("monthly-report", "--month", each) for each in months)
        figures = re.findall(r"^acme: (\d+) of (\d+) ", report, re.MULTILINE)
        return [sum(map(int, column)) for column in zip(*figures, strict=True)]

    others = {"/globex", "/umbrella"}
    sent = sum(each.target not in others for each in product.receiver.requests)
    eventually(lambda: count() == [sent - 1, sent])  # one Zap answered 410
