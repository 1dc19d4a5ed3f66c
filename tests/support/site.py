"""One stepped worker in a database of its own, with a tenant called small."""

import json
from collections import Counter
from contextlib import closing, contextmanager
from random import Random
from unittest.mock import patch

import psycopg

from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import subscribe
from support.workers import SteppedWorker


class Site:
    """One worker, whose requests stay open until the test answers them."""

    def __init__(self, db, worker, keyring, endpoint_keyring, sent):
        self.db, self.worker = db, worker
        self.producer, self._endpoint_keyring = Producer(keyring=keyring), endpoint_keyring
        self.sent = sent

    def subscribe(self, name, tenant, count=1, **terms):
        for n in range(count):
            url = f"http://127.0.0.1/{name}/{n}"
            patterns = {"event_type_patterns": [name]}
            subscribe(self.db, self._endpoint_keyring, url, tenant=tenant, **patterns, **terms)

    def publish(self, name, tenant, payload=None, *, is_sealed=True):
        """Only a sealed event can be leased by the fan-out."""
        tenant = "anybody" if tenant == "*" else tenant
        with self.db.transaction():
            if is_sealed:
                publish(self.db, name, payload or {}, tenant=tenant, producer=self.producer)
            else:
                values = name, json.dumps(payload or {}).encode(), tenant
                self.db.execute("SELECT webhook_publish(%s, %s, tenant => %s)", values)
        self.worker.steps["fanout"]()

    def claim_until_idle(self):
        for _ in range(200):
            if self.worker.steps["claim"]() > 0:
                return
        raise AssertionError("the claim never rests")

    def answer(self, maximum=None):
        for lease in list(self.worker.transport.open)[:maximum]:
            self.worker.transport.answer(lease, AttemptResult(200))
        self.worker.steps["settle"]()

    def states(self):
        rows = self.db.execute("SELECT current_state, attempt_count FROM webhook_deliveries")
        return Counter(rows.fetchall())

    def count(self):
        return Counter(request.url.split("/")[3] for request in self.sent)


@contextmanager
def open_site(url, settings, keyring, endpoint_keyring):
    with (
        patch("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0),
        psycopg.connect(url, autocommit=True) as db,
        closing(ReconnectingDbConnection(url, name="test")) as link,
    ):

        def make(**chosen):
            sent = []
            worker = SteppedWorker(
                settings(url, lease_seconds=600, **chosen),
                link,
                name="w",
                clock=lambda: 0.0,
                rng=Random(1),
                on_request=sent.append,
            )
            made = Site(db, worker, keyring, endpoint_keyring, sent)
            made.subscribe("small", "small")
            made.claim_until_idle()
            return made

        yield make
