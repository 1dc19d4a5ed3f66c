"""A whole installation around a ``Simulation``: its dashboard, receivers, pager and mailboxes.

The world advances the clock, and writes into the ledger what receivers and mailboxes get.
"""

import html
import json
import os
import re
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from unittest.mock import patch
from urllib.parse import urljoin
from uuid import UUID

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.ids import uuid7
from fencepost.models import AttemptResult, ErrorClass
from fencepost.producer import Producer
from fencepost.store.access import identities, logins
from support.dashboard import Api, form_token
from support.invariants import check
from support.judge import Judge
from support.ledger import HOUR, RETENTION, Event, Ledger, require
from support.replay_ledger import Replays, Stored
from support.simulation import Simulation

OPERATORS_ADDRESS = "ops@sender.test"
SETTINGS = {
    "smtp_url": "smtp://127.0.0.1:9",
    "mail_from": "webhooks@sender.test",
    "alert_emails": OPERATORS_ADDRESS,
    "retention_days": RETENTION.days,
}
TICK_SECONDS = 21
"""Long enough for every job of a worker that people wait for to be due again."""
_MARKS = (70, 11 * 60, 17 * 60, 3 * 3600, 25 * 3600, 97 * 3600)
"""A long wait has ticks at these seconds: just after each time at which the manual says to act."""
_STORED = """
SELECT d.subscription_id::text, d.event_id::text, d.replay_id::text, a.state = 'WITHDRAWN',
       d.dead_reason = 'replay_stopped'
  FROM webhook_deliveries d
  JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.seq = d.seq - 1
"""
_FORM = re.compile(r'<form\b[^>]*\baction="([^"]*)"[^>]*>(.*?)</form>', re.DOTALL)
_HIDDEN = re.compile(r'<input type="hidden" name="(\w+)" value="([^"]*)"')
_BUTTON = re.compile(r"<button\b[^>]*>(.*?)</button>", re.DOTALL)


@dataclass
class Receiver:
    """How an endpoint's server answers. ``fault`` is a key of ``FAULTS``, or None."""

    fault: str | None = None
    until: datetime | None = None

    def status(self, event, now):
        if self.fault is None or (self.until and now > self.until):
            return 200
        return FAULTS[self.fault](event)


FAULTS = {
    "answers 503": lambda _: 503,
    "times out": lambda _: None,
    "answers 422": lambda _: 422,
    "answers 410": lambda _: 410,
    "rejects refunds": lambda event: 422 if event.type == "refund.made" else 200,
    "fails on totals over 250": lambda event: 500 if (event.total or 0) > 250 else 200,
    "fails on tests": lambda event: 500 if event.is_test else 200,
}


@dataclass
class Form:
    action: str
    fields: dict[str, str]
    label: str


def forms_of(page):
    return [
        Form(
            html.unescape(action),
            {name: html.unescape(value) for name, value in _HIDDEN.findall(body)},
            " ".join(re.sub("<[^>]+>", " ", "".join(_BUTTON.findall(body)[:1])).split()),
        )
        for action, body in _FORM.findall(page)
    ]


@dataclass
class Person:
    """An operator in the dashboard, or a customer in the portal, who has just logged in."""

    client: object
    since: datetime
    base: str = ""
    role: str = "operator"

    def open(self, url):
        response = self.client.get(url, follow_redirects=True)
        require(response.status_code == 200, "pages open", f"{url} is {response.status_code}")
        return response.text

    def read(self, path):
        return self.open(self.base + path)

    def submit(self, form, **more):
        """Return the page that follows, and whether it is that of a completed action."""
        response = self.client.post(form.action, data=form.fields | more)
        if response.status_code == 303:
            return urljoin(form.action, response.location), True
        return response.text, False


class BaseWorld:
    """Workers, a dashboard with its API, and mailboxes. ``options`` are the ``Simulation``'s."""

    def __init__(self, url, settings, endpoint_keyring, **options):
        self._open = ExitStack()
        self._people = {}
        settings = partial(settings, **SETTINGS)
        self._enter(patch.object(Producer, "new_id", self._new_event_id))
        self.simulation = Simulation(url, settings, endpoint_keyring, (), **options)
        self._open.callback(self.simulation.close)
        self._app = create_app(settings(url, keys=",".join(self.simulation.keys)), streams=1)
        self._open.callback(self._close_app)
        self._enter(patch("fencepost.worker.jobs.smtp.send_email", self._take_mail))
        with self.simulation.root.transaction():
            conn = self.simulation.root
            self._dana = identities.add_user(
                conn, "dana", password_hash="!", role="admin", actor="x"
            )
            _, token = identities.create_token(conn, "robot", role="admin", actor="x")
        self.calls = Api(self._app.test_client(), {"admin": token})

    def _enter(self, context):
        return self._open.enter_context(context)

    def _new_event_id(self):
        """The ids of notices and tests have the simulated time too."""
        return uuid7(int(self.simulation.now.timestamp() * 1000), os.urandom(10))

    def _close_app(self):
        self._app.extensions["fencepost"].hub.stop_and_wait()
        with self._app.app_context():
            db.engine.dispose()

    def close(self):
        self._open.close()

    def subscribe(self, **fields):
        fields.setdefault("url", f"http://127.0.0.1/{fields['name']}")
        added = self.calls.subscribe(**fields)
        self.note_secret(added)
        return added["id"]

    def note_secret(self, subscription):
        self.simulation.witness.secrets[UUID(subscription["id"])].append(subscription["secret"])

    def api(self, path):
        return self.calls.get(path)

    def api_list(self, path):
        page = self.api(f"{path}&limit=100")
        rows = page["data"]
        while page["next"]:
            page = self.api(f"{path}&limit=100&after={page['next']}")
            rows += page["data"]
        return rows

    def person(self, tenant):
        """Return the operator, or a tenant's customer. They log in again after a while."""
        known = self._people.get(tenant)
        if known is None or self.simulation.now - known.since > timedelta(minutes=25):
            self._people[tenant] = self._log_in(tenant)
        return self._people[tenant]

    def _log_in(self, tenant):
        client = self._app.test_client()
        if tenant is None:
            with self.simulation.root.transaction():
                session = logins.open_session(self.simulation.root, self._dana.id)
            client.set_cookie("fencepost_session", session)
            return Person(client, self.simulation.now)
        link = self.calls.post(f"/tenants/{tenant}/portal-link", json={})["url"]
        response = client.post(link, data={"csrf_token": form_token(client.get(link).text)})
        base = re.match(r".*/portal(/~[^/]+)?", response.location)[0]
        return Person(client, self.simulation.now, base, "customer")

    def _take_mail(self, _url, message, **_):
        recipient = message["To"]
        tenant = None if recipient == OPERATORS_ADDRESS else recipient.partition("@")[0]
        for item in message.get_body(("plain",)).get_content().strip().split("\n\n")[:-1]:
            title, _about, text, *_ = item.splitlines()
            self.see_mail(tenant, title, text)

    def see_mail(self, tenant, title, text):
        """Note one item of a message. The operator's have no tenant."""
        raise NotImplementedError


class World(BaseWorld):
    def __init__(self, url, settings, endpoint_keyring):
        super().__init__(url, settings, endpoint_keyring)
        self.ledger = Ledger(lambda: self.simulation.now)
        self.replays = Replays(self.ledger)
        self.judge = Judge(self.ledger, self)
        self.receivers = {}
        self.slow_answer = timedelta(seconds=6)
        self._unsendable_since = {}
        self._seen_requests = 0
        self._seen_replays = set()
        self._slow_answers = {}  # when each open request ends, and with what
        self._pager = self.subscribe(name="pager", event_types=["fencepost.*"])
        self.simulation.beat()

    # Time

    def pass_time(self, seconds):
        """Let time pass, with the workers at work at each moment at which something is due."""
        passed = 0
        for mark in [*(each for each in _MARKS if each < seconds), seconds]:
            self.tick(mark - passed)
            passed = mark

    def tick(self, seconds=TICK_SECONDS):
        simulation = self.simulation
        self._end_slow_requests()
        simulation.wait(max(seconds, TICK_SECONDS))
        simulation.beat()
        self.send()
        simulation.run_jobs("background")
        self.follow_replays()
        self._follow_erasures()
        self._follow_workers_discards()
        while self._run_upkeep():
            # A probe may bring about a pause, which the ledger learns of from the slower alerts.
            is_pausing = any(each.deserves_pause for each in self.ledger.endpoints)
            simulation.wait(TICK_SECONDS if is_pausing else 2.1)
            simulation.beat()
        self.follow_replays()
        self.ledger.check_that_nothing_is_held_up(self.replays.keeps_back)
        self.replays.check_that_nothing_is_held_up(self.ledger.endpoints)
        self.check_replays()
        simulation.run_jobs("mail")

    def _run_upkeep(self):
        """Run the upkeep jobs and send what became due. Return whether they must run again."""
        ledger = self.ledger
        self.judge.take_snapshots()
        were_active = {each for each in ledger.endpoints if each.state == "active"}
        had_outage = any(each.outage for each in ledger.endpoints)
        notices = len(ledger.notices)
        self.simulation.run_jobs("upkeep")
        ledger.see_jobs_run(self._is_said_down)
        may_defer = had_outage or bool(ledger.holds)
        if self.simulation.has_events_to_fan_out:
            return self._note_notices(were_active, notices) or may_defer
        return may_defer and self.send()

    def _is_said_down(self, endpoint):
        return 'data-testid="down"' in self.person(None).read(f"/subscriptions/{endpoint.id}")

    def send(self):
        """Return whether the workers had anything to do."""
        self._end_slow_requests()
        with self._following_workers():
            return self.simulation.send_all_that_is_due(self._reply)

    @contextmanager
    def _following_workers(self):
        """Learn what the workers have done without a request."""
        began_at = self.ledger.now
        self.follow_replays()
        self.ledger.see_workers_run()
        were_free = [each for each in self.ledger.endpoints if not self.ledger.is_held(each)]
        yield
        self.follow_replays()
        for endpoint in were_free:
            read_end = partial(self._read_end, endpoint)
            self.ledger.apply_filter(endpoint, read_end)
            self.ledger.see_last_requests(endpoint, began_at, read_end)
        require(not self.simulation.witness.wrong, "the engine", self.simulation.witness.wrong)
        self.follow_replays()

    def send_slowly(self, seconds, slow):
        """Let seconds pass one by one, while one endpoint is slow. Its requests may stay open."""
        simulation = self.simulation
        for _ in range(seconds):
            simulation.wait(1)
            if self.ledger.now.second % 5 == 0:
                simulation.beat()
            with self._following_workers():
                self._end_slow_requests(until=self.ledger.now)
                simulation.feed_replays()
                for _ in simulation.workers:
                    while self._start_requests(slow):
                        self._end_slow_requests(until=self.ledger.now)
            self.check_replays()

    def _start_requests(self, slow):
        """Return whether any can be answered at once."""
        worker = self.simulation.start_requests()
        self.simulation.wait(0.002)
        is_any_quick = False
        for lease, (request, _) in worker.transport.open.items():
            if lease not in self._slow_answers:
                is_slow = self._endpoint_of(request) is slow
                ends_at = self.ledger.now + is_slow * self.slow_answer
                self._slow_answers[lease] = ends_at, worker, request, self.receive(request)
                is_any_quick |= not is_slow
        return is_any_quick

    def _end_slow_requests(self, until=None):
        if not self._slow_answers:
            return
        for lease, (ends_at, worker, request, status) in list(self._slow_answers.items()):
            if until is None or ends_at <= until:
                del self._slow_answers[lease]
                worker.transport.answer(lease, self._answer(request, status))
        for worker in self.simulation.workers:
            worker.steps["settle"]()
            if until is None:
                self.simulation.finish_requests(worker, self._reply)

    # Replays

    def note_replays(self, wanted):
        """Write into the ledger that the replays which have just started are to send these."""
        listed = self.api("/replays?limit=100")["data"]
        started = {each["id"] for each in listed if each["started_at"]} - self._seen_replays
        self._seen_replays |= started
        return self.replays.start(sorted(started), wanted)

    def follow_replays(self):
        if not (self.replays.promises or self.replays.stopped_retries):
            return
        rows = self.simulation.root.execute(_STORED)
        stored = {(sub, event): Stored(*rest) for sub, event, *rest in rows}
        self.replays.follow(lambda each: stored.get((each.endpoint.id, each.event.id), Stored()))

    def check_replays(self):
        self.replays.check_states(self.read_replay_state)

    def read_replay_state(self, id_):
        found = self.calls.call("GET", f"/replays/{id_}")
        return "done" if found.status_code == 404 else found.json["state"].lower()

    # Erasures and discards

    def _follow_erasures(self):
        """A removed tenant's event is erased some time after its delivery to * has ended."""
        ledger = self.ledger
        for event in ledger.events.values():
            is_due = event.tenant in ledger.removed_tenants and not ledger.is_awaited(event)
            if is_due and not event.is_erased:
                found = self.calls.call("GET", f"/events/{event.id}")
                event.is_erased = found.status_code == 404 or bool(found.json["erased_at"])

    def _follow_workers_discards(self):
        """Workers discard the dead letters that can never be sent, within about an hour."""
        ledger = self.ledger
        for endpoint, owed in ledger.unsendable():
            found = self.calls.call("GET", f"/events/{owed.event.id}").json
            for each in found.get("deliveries", ()):
                if each["subscription_id"] != endpoint.id:
                    continue
                if each["discarded_at"]:
                    ledger.give_up(endpoint, [owed])
                elif each["dead_at"]:
                    waited = ledger.now - self._unsendable_since.setdefault(owed, ledger.now)
                    require(waited < 2 * HOUR, "what can never be sent is finished", owed)

    def read_delivery(self, endpoint, event):
        deliveries = self.api(f"/events/{event.id}")["deliveries"]
        return next((each for each in deliveries if each["subscription_id"] == endpoint.id), None)

    def _read_end(self, endpoint, event):
        """Return when a delivery was given up or filtered out, or None if it still waits."""
        if (delivery := self.read_delivery(endpoint, event)) is None:
            return self.ledger.now
        return delivery["dead_at"] and datetime.fromisoformat(delivery["dead_at"])

    def check_engine(self):
        """The engine's own invariants hold, for the events that retention has left."""
        rows = self.simulation.root.execute("SELECT id::text FROM webhook_events")
        kept = {id_ for (id_,) in rows}
        requests = self.simulation.witness.requests
        check(
            self.simulation.root, [each for each in requests if each.header("webhook-id") in kept]
        )

    def _note_notices(self, were_active, earlier):
        """Send what the jobs have published. Return whether customers' endpoints got any of it."""
        ledger = self.ledger
        self.simulation.workers[0].fan_out_without_room()
        addressees = []
        for found in self.api_list(f"/events?type=fencepost.endpoint.*&from=-{TICK_SECONDS}s"):
            for delivery in found["deliveries"] if found["id"] not in ledger.events else ():
                if delivery["subscription_id"] != self._pager:
                    addressees.append(endpoint := ledger.endpoint(delivery["subscription_id"]))
                    event = Event(found["id"], found["event_type"], endpoint.tenant, ledger.now)
                    event.is_addressed = True
                    ledger.owe(endpoint, event)
        self.send()
        expected = [
            other
            for _, notice in ledger.notices[earlier:]
            for other in ledger.of_tenant(notice["tenant"])
            if other in were_active and other.wants_notices
            if other.id != notice["endpoint"]["id"]
        ]
        for other in {*expected, *addressees}:
            got, due = addressees.count(other), expected.count(other)
            is_right = got == due or (got < due and other.state != "active")
            require(is_right, "a notice reaches exactly those that chose it", other.name)
        return bool(addressees)

    # Receivers and mailboxes

    def _reply(self, request):
        return self._answer(request, self.receive(request))

    def _answer(self, request, status):
        self.see_answer(request, status)
        return AttemptResult(status) if status else AttemptResult(None, ErrorClass.TIMEOUT)

    def receive(self, request):
        """Return the status with which a request's receiver answers."""
        endpoint = self._endpoint_of(request)
        if endpoint is None:
            return 200
        self._see_new_requests()
        event = self.ledger.events[dict(request.headers)["webhook-id"]]
        return self.receivers[endpoint].status(event, self.ledger.now)

    def _see_new_requests(self):
        """Requests that leave together are all judged before any of them is answered."""
        requests = self.simulation.witness.requests
        if len(requests) > self._seen_requests:
            self.follow_replays()
        for received in requests[self._seen_requests :]:
            if endpoint := self._endpoint_at(received.target):
                event_id = received.header("webhook-id")
                self.ledger.see_request(endpoint, event_id)
                if owed := endpoint.owed.get(event_id):
                    self.replays.see_request(endpoint, owed)
        self._seen_requests = len(requests)

    def see_answer(self, request, status):
        ledger = self.ledger
        if endpoint := self._endpoint_of(request):
            event_id = dict(request.headers)["webhook-id"]
            ledger.see_answer(endpoint, event_id, status)
            if owed := endpoint.owed.get(event_id):
                self.replays.see_answer(endpoint, owed, is_success=status == 200)
            return
        payload = json.loads(request.body)
        is_notice = "endpoint" in payload
        (ledger.notices if is_notice else ledger.alerts).append((ledger.now, payload))
        if is_notice and payload["type"].endswith("paused") and payload["reason"] == "failing":
            ledger.see_automatic_pause(ledger.endpoint(payload["endpoint"]["id"]))
        elif "failing without one success" in payload["summary"] and payload["state"] == "open":
            ledger.see_automatic_pause(ledger.endpoint(payload["subscription_id"]))

    def _endpoint_of(self, request):
        return self._endpoint_at(request.url)

    def _endpoint_at(self, url):
        name = url.rpartition("/")[2]
        return next((each for each in self.ledger.endpoints if each.name == name), None)

    def see_mail(self, tenant, title, text):
        self.ledger.mail[tenant].append((self.ledger.now, title, text))
