"""The previous release's programs keep working after the migration, beside this release's."""

import json
import subprocess
import sys
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import partial

import psycopg
import requests

from fencepost.health.alerts import AlertKind, ThresholdBreach
from fencepost.store.health import alerts
from fencepost.store.schema import head_revision, migrate
from support.commands import Commands
from support.dashboard import form_token, portal_link, start, stop
from support.ports import free_port
from support.programs import PREVIOUS, Program, migrate_as, of_release
from support.receiver import Answer, Receiver
from support.records import Records
from support.waiting import eventually

PAGES = ("overview", "deliveries", "dlq", "subscriptions", "tenants", "workers", "replays")
MORE_PAGES = ("audit", "event-types", "settings", "settings/tokens", "metrics", "readyz")
LISTS = ("deliveries", "dlq", "subscriptions", "tenants", "stats", "alerts", "tokens", "audit")
NEW_ROWS = {
    "customer": "webhook_tenant_tokens WHERE role = 'customer' AND parent_id IS NOT NULL",
    "answer": "webhook_answers WHERE answer IS NOT NULL",
    "noted release": "webhook_releases",
    "refunded crash": "webhook_deliveries WHERE budget_start > 0 AND replay_id IS NULL",
    "no token": "webhook_delivery_attempts WHERE detail ->> 'class' = 'token_unavailable'",
    "queued check": "webhook_unchecked_events",
    "alert": "webhook_alerts WHERE kind = 'deliveries.blocked' AND opened_at IS NOT NULL",
}


class Browser(requests.Session):
    def __init__(self, url):
        super().__init__()
        self.url, self.trust_env = url, False

    def ask(self, path, method="GET", *, token=None, status=200, headers=(), **options):
        headers = dict(headers) | ({"Authorization": f"Bearer {token}"} if token else {})
        response = self.request(
            method, self.url + path, headers=headers, allow_redirects=False, timeout=60, **options
        )
        assert status in (None, response.status_code), (path, response.text[:500])
        return response


class Installation:
    """A database that the release before made, and the programs of both releases."""

    def __init__(self, running, url, superuser_url, environ, folder):
        self.running, self.url, self.folder = running, url, folder
        self.today = lambda **chosen: environ(url, **chosen)
        self.before = self.today(lease_seconds=6) | of_release(PREVIOUS, self.today())
        migrate_as(self.before, folder / "migrate.log")
        self.db = running.enter_context(psycopg.connect(superuser_url, autocommit=True))

    def old_command(self, *arguments):
        command = [sys.executable, "-P", "-m", "fencepost", *arguments, "--json"]
        return json.loads(subprocess.check_output(command, env=self.before))

    def ask_old_doctor(self):
        command = [sys.executable, "-P", "-m", "fencepost", "doctor"]
        result = subprocess.run(command, env=self.before, capture_output=True, check=False)
        assert b"Traceback" not in result.stderr
        assert b"schema" in result.stdout
        return result.stdout.decode()

    def worker(self, name, environ, **fault):
        program = Program(environ, self.folder / f"{name}.log", name=name, **fault)
        return self.running.enter_context(program)

    def dashboard(self, name, environ):
        bind = f"127.0.0.1:{free_port()}"
        own = environ | {"FENCEPOST_BIND": bind, "FENCEPOST_DASHBOARD_PROCESSES": "1"}
        self.running.callback(stop, start(own, self.folder / f"{name}.log", f"http://{bind}"))
        return f"http://{bind}"

    def publish(self, event_type, tenant=None):
        query = "SELECT webhook_publish(%s, '{}', tenant => %s)"
        return self.db.execute(query, (event_type, tenant)).fetchone()[0]

    def has(self, rows, *params):
        return self.db.execute(f"SELECT EXISTS (SELECT FROM {rows})", params).fetchone()[0]

    def wait_for_delivery(self, event_id):
        rows = "webhook_deliveries WHERE event_id = %s AND current_state = 'DELIVERED'"
        eventually(lambda: self.has(rows, event_id))


def store_what_is_new(site, new, admin, receiver):
    """Have this release write each kind of ``NEW_ROWS``. Return a customer's token."""

    def post(path, key, **fields):
        headers = {"Idempotency-Key": key}
        made = new.ask(
            f"/api/v1{path}", "POST", token=admin, status=201, headers=headers, json=fields
        )
        return made.json()

    client = {"token_url": f"{receiver.url}/down", "client_id": "a", "client_secret": "b"}
    post("/tenants", "1", tenant="globex")
    post(
        "/subscriptions", "2", name="guarded", url=receiver.url, tenant="globex", oauth2=client,
        max_attempts=1,
    )  # fmt: skip
    newer = {"name": "newer", "url": receiver.url, "tenant": "hooli", "off_when_gone": True}
    signed = {"signature_scheme": "custom", "header_templates": ["X-Token: {secret}"]}
    off = post("/subscriptions", "5", **newer, **signed)["id"]
    new.ask(f"/api/v1/subscriptions/{off}/pause", "POST", token=admin, json={"off": True})
    post("/event-types", "3", name="checked", schema={"required": ["id"]}, validation="note")
    customer = post("/tokens", "4", name="theirs", role="customer", tenant="acme")["token"]

    crashed = site.publish("invoice.paid")
    site.worker("crashing", site.today(lease_seconds=2), moment="attempted").wait()
    with site.worker("today", site.today(lease_seconds=2)):
        site.publish("invoice.paid", "globex")
        site.wait_for_delivery(crashed)
        eventually(lambda: site.has(NEW_ROWS["no token"]))
    no_proxy = site.today(outgoing_proxy=f"http://127.0.0.1:{free_port()}")
    with site.worker("blocked", no_proxy):
        site.publish("invoice.paid", "acme")
        eventually(lambda: site.has(NEW_ROWS["noted release"]))

    # These would be gone within a moment, or take minutes to come.
    site.db.execute("INSERT INTO webhook_unchecked_events VALUES (%s)", (site.publish("checked"),))
    readings = [ThresholdBreach(kind, None, 1, "a note") for kind in AlertKind]
    with site.db.transaction():
        alerts.open_and_close_alerts(site.db, readings)
        site.db.execute("UPDATE webhook_alerts SET since = since - %s", (timedelta(hours=1),))
        alerts.open_and_close_alerts(site.db, readings)
    assert [name for name, rows in NEW_ROWS.items() if not site.has(rows)] == []
    return customer


def read_everything(site, old, records, admin):
    old.cookies["fencepost_session"] = records.user("root", "admin")
    for page in (*PAGES, *MORE_PAGES):
        old.ask(f"/{page}", token=admin if page == "metrics" else None)
    for name in LISTS:
        old.ask(f"/api/v1/{name}", token=admin)
    for things in ("deliveries", "subscriptions"):
        for (id_,) in site.db.execute(f"SELECT id FROM webhook_{things}").fetchall():
            old.ask(f"/{things}/{id_}")
            old.ask(f"/api/v1/{things}/{id_}", token=admin)


def check_rights(site, old_url, new_url, records, customer):
    """Check that new customer tokens and portal sessions gain no rights on the old dashboard."""
    visitor, link = Browser(new_url), portal_link(records, "acme", read_only=True)
    visitor.ask("/api/v1/deliveries", token=customer)
    form = {"csrf_token": form_token(visitor.ask(link).text)}
    home = visitor.ask(link, "POST", data=form, status=303).headers["Location"]
    assert visitor.ask(home, status=None).status_code in {200, 302, 303}

    assert visitor.cookies
    stranger = Browser(old_url)
    stranger.ask("/api/v1/deliveries", token=customer)
    stranger.ask("/api/v1/events/a", "POST", token=customer, json={}, status=403)
    query = "SELECT id FROM webhook_subscriptions WHERE tenant = 'globex'"
    (others,) = site.db.execute(query).fetchone()
    stranger.ask(f"/api/v1/subscriptions/{others}", token=customer, status=404)
    for secret in [cookie.value for cookie in visitor.cookies]:
        cookies = dict.fromkeys(("fencepost_session", "fencepost_portal_session"), secret)
        for path in ("/settings/tokens", f"/subscriptions/{others}", "/portal/subscriptions/new"):
            status = stranger.ask(path, cookies=cookies, status=None).status_code
            assert 300 <= status < 500, path


def check_gate(site):
    """The old worker sends nothing for a subscription that needs a newer one, or is off."""
    query = "UPDATE webhook_subscriptions SET needs_revision = %s WHERE name = 'own'"
    site.db.execute(query, (head_revision(),))
    to_the_one_that_is_off = site.publish("invoice.paid", "hooli")
    skipped = site.publish("invoice.paid")
    for _ in range(2):
        site.wait_for_delivery(site.publish("invoice.paid", "acme"))
    assert site.has("webhook_deliveries WHERE event_id = %s AND fencing_token = 0", skipped)
    assert not site.has("webhook_deliveries WHERE event_id = %s", to_the_one_that_is_off)
    with site.worker("newer", site.today()):
        site.wait_for_delivery(skipped)


def pause_and_resume(site, old, admin):
    (own,) = site.db.execute("SELECT id FROM webhook_subscriptions WHERE name = 'own'").fetchone()
    for path in (f"/api/v1/subscriptions/{own}", "/api/v1/tenants/acme"):
        for action in ("pause", "resume"):
            old.ask(f"{path}/{action}", "POST", token=admin, json={})


def run_bulk_actions(site, old, token):
    """Replay and then discard the dead letters of the token's tenant."""
    dead = "webhook_deliveries WHERE tenant = 'initech' AND current_state = 'DLQ'"
    site.publish("invoice.paid", "initech")
    for things in ("replays", "discards"):
        eventually(lambda: site.has(f"{dead} AND discarded_at IS NULL"))
        post = partial(old.ask, method="POST", token=token)
        wanted = {"filter": {"state": "dlq", "discarded": "0"}, "reason": "a reason"}
        id_ = post(f"/api/v1/{things}", json=wanted, status=201).json()["id"]
        assert post(f"/api/v1/{things}/{id_}/start", json={"confirm": 1}, status=None).ok
        done = f"webhook_{things} WHERE id = %s AND state = 'DONE' AND eligible = 1 AND skipped = 0"
        eventually(partial(site.has, done, id_))


def test_previous_release_keeps_working_with_the_new_schema_and_data(
    server, fresh_database, environ, endpoint_keyring, tmp_path
):
    with ExitStack() as running:
        url = running.enter_context(fresh_database("template0"))
        superuser_url = server.superuser_url(psycopg.conninfo.conninfo_to_dict(url)["dbname"])
        receiver = Receiver(lambda got: Answer(503 if got.target == "/down" else 200))
        running.enter_context(receiver)
        site = Installation(running, url, superuser_url, environ, tmp_path)
        for whose in (["own"], ["acme", "--tenant=acme"]):
            site.old_command("subscription", "add", *whose, receiver.url, "--event-type=invoice.*")
        admin = site.old_command("token", "create", "ours", "--role=admin")["token"]
        down = (f"{receiver.url}/down", "--tenant=initech", "--max-attempts=1")
        site.old_command("subscription", "add", "down", *down)
        create = partial(site.old_command, "token", "create", "--tenant=initech")
        bound = create("bound", "--role=admin")["token"]
        old_customer = create("customer", "--role=customer")["token"]
        old = Browser(site.dashboard("old dashboard", site.before))

        def publish_as_before():
            path = "/api/v1/events/invoice.paid?tenant=acme"
            over_http = old.ask(path, "POST", token=admin, json={}, status=202).json()
            for event in (over_http, site.old_command("publish", "invoice.paid", "--data={}")):
                site.wait_for_delivery(event["id"])

        with site.worker("old", site.before):
            publish_as_before()
            run_bulk_actions(site, old, bound)
            migrate(url)
            publish_as_before()
            run_bulk_actions(site, old, bound)

        records = running.enter_context(closing(Records(superuser_url, endpoint_keyring)))
        new = Browser(site.dashboard("dashboard", site.today()))
        assert len(new.ask("/api/v1/deliveries", token=old_customer).json()["data"]) == 2
        customer = store_what_is_new(site, new, admin, receiver)
        read_everything(site, old, records, admin)
        check_rights(site, old.url, new.url, records, customer)
        pause_and_resume(site, old, admin)

        site.db.execute("UPDATE webhook_alerts_evaluated SET at = NULL")
        with site.worker("old again", site.before) as worker:
            publish_as_before()
            eventually(lambda: site.has("webhook_alerts_evaluated WHERE at IS NOT NULL"))
            check_gate(site)
            assert "objects are missing" not in site.ask_old_doctor()
            assert worker.is_running
        for name in ("old", "old again", "old dashboard"):
            log = (tmp_path / f"{name}.log").read_text()
            assert "Traceback" not in log
            assert "level=error" not in log
        Commands(environ, url).run("verify")
