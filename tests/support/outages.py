"""Receivers for a ``Simulation``, which record requests and respond as the test chooses."""

from collections import Counter
from datetime import datetime
from typing import NamedTuple
from urllib.parse import urlsplit
from uuid import UUID

from fencepost.encryption.keyring import Keyring
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.store.publishing.publish import publish_test_event
from support.factories import subscribe

OK = AttemptResult(200)
UNAVAILABLE = AttemptResult(503)
HOUR = 3600


class Request(NamedTuple):
    at: datetime
    host: str
    event: UUID
    type: str
    attempt: int


class Receivers:
    def __init__(self, simulation):
        self.simulation = simulation
        self.reply = lambda _: OK
        self.requests = []
        self.arrivals = {}

    def answer(self, reply):
        """Answer with this from now on, or with what it returns for each request."""
        self.reply = reply if callable(reply) else lambda _: reply

    def add(self, host="shop.example", **columns):
        simulation = self.simulation
        columns = {"retry_preset": "three-days", "max_attempts": 24, **columns}
        url = f"https://{host}/"
        id_, secret = subscribe(simulation.root, simulation.endpoint_keyring, url, **columns)
        simulation.witness.secrets[id_].append(secret)
        return id_

    def publish(self, count=1, type_="a.b", tenant=None):
        self.simulation.wait(0.001)
        ids = self.column(
            "SELECT webhook_publish(%s::text, '{}'::bytea, tenant => %s::text)"
            " FROM generate_series(1, %s)",
            type_, tenant, count,
        )  # fmt: skip
        self.simulation.witness.payloads |= dict.fromkeys(ids, b"{}")
        return ids

    def send_test(self, sub):
        self.simulation.wait(0.001)
        producer = Producer(Keyring.parse(",".join(self.simulation.keys)), "public", "a")
        with (people := self.simulation.people).transaction():
            return publish_test_event(people, sub, producer=producer, actor="dana")

    def hold(self, *types):
        self.simulation.root.execute(
            "INSERT INTO webhook_sending_holds (event_types, reason, started_by)"
            " VALUES (%s, 'a bad deploy', 'dana')",
            (list(types),),
        )

    def release_holds(self):
        self.simulation.root.execute(
            "UPDATE webhook_sending_holds SET released_at = fencepost_now(), released_by = 'dana'"
            " WHERE released_at IS NULL"
        )

    def column(self, query, *params):
        return [row[0] for row in self.simulation.root.execute(query, params or None)]

    def run(self, seconds=0, every=20):
        """Send what is due, then let time pass in steps, with the workers at work after each."""
        simulation = self.simulation
        for step in [0] + [every] * int(seconds / every):
            simulation.wait(step)
            simulation.beat()
            simulation.send_all_that_is_due(self._receive)
            for _ in simulation.workers:
                simulation.run_jobs("upkeep")
            simulation.send_all_that_is_due(self._receive)

    def go_down(self, count=5, reply=UNAVAILABLE):
        """Publish events that fail until their endpoint counts as down."""
        self.answer(reply)
        events = self.publish(count)
        self.run(140)
        assert self.down
        return events

    @property
    def down(self):
        return self.column("SELECT subscription_id FROM webhook_down_endpoints")

    @property
    def dead(self):
        return self.column("SELECT event_id FROM webhook_deliveries WHERE current_state = 'DLQ'")

    @property
    def requests_by_event(self):
        return Counter(each.event for each in self.requests)

    def _receive(self, outgoing):
        headers = dict(outgoing.headers)
        request = Request(
            self.simulation.now,
            urlsplit(outgoing.url).hostname,
            UUID(headers["webhook-id"]),
            headers["Fencepost-Event-Type"],
            int(headers["Fencepost-Attempt"]),
        )
        self.requests.append(request)
        reply = self.reply(request)
        if reply.status == 200:
            self.arrivals.setdefault(request.event, request.at)
        return reply


def use_shortlists(monkeypatch):
    """Have workers claim as they do in a wide outage, however few endpoints there are."""
    monkeypatch.setattr("fencepost.worker.sending.shortlist.MIN_UNLISTED", 0)
    monkeypatch.setattr("fencepost.worker.sending.shortlist.MIN_GROUP_SIZE", 1)
    monkeypatch.setattr("fencepost.worker.sending.shortlist.MAX_GROUP_SIZE", 1)
