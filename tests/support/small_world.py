"""A small installation, whose clock jumps to the next moment at which something is due.

It reads the product's tables only to find that moment. The ledger gets what people can see.
"""

import random
from collections import defaultdict
from datetime import datetime, timedelta
from fnmatch import fnmatch
from functools import partial
from itertools import groupby
from math import inf
from urllib.parse import urlsplit
from uuid import UUID

from fencepost.models import AttemptResult, ErrorClass
from fencepost.stats.figures import TimeWindow
from fencepost.store.statistics.outcomes import read_outcome_series
from support.ledger import RETENTION
from support.simulation import LEASE
from support.small_ledger import (
    CARD,
    DAY,
    MINUTE,
    Count,
    Delivery,
    Endpoint,
    Incident,
    Look,
    Mail,
    Request,
    SmallLedger,
    Span,
    Trouble,
    overlaps,
)
from support.world import BaseWorld

_PAYLOAD = f'{{"card": "{CARD}"}}'.encode()
_FIGURES = ("deliveries", "arrived", "failed", "open", "success_rate")
_SENDING_JOBS = ("incidents", "deferrals", "rests", "routes")
_TELLING_JOBS = ("notices", "alerts", "mail")
_CLEANING_JOBS = (
    *("erasure", "removed subscriptions", "old dead letters", "dead letter counts"),
    *("retention", "upkeep", "accounts"),
)

_NEXT_REQUEST = """
SELECT least(d.next_attempt_at,
             CASE WHEN d.deferred_for = 'endpoint' AND d.deferred_from IS NOT NULL
                  THEN greatest(d.deferred_from, i.probed_at + '1 minute') END,
             CASE WHEN i.rests_until > fencepost_now() THEN i.rests_until END)
  FROM webhook_deliveries d
  JOIN webhook_subscriptions s ON s.id = d.subscription_id AND s.state = 'active'
  LEFT JOIN webhook_incidents i ON i.subscription_id = s.id AND i.closed_at IS NULL
 WHERE d.next_attempt_at IS NOT NULL
   AND NOT EXISTS (SELECT FROM webhook_deliveries ahead
                    WHERE s.ordered AND ahead.subscription_id = s.id
                      AND ahead.position < d.position AND ahead.next_attempt_at IS NOT NULL)
"""


def accept(_delivery):
    return 200, 0


class SmallWorld(BaseWorld):
    """``servers`` has a function for each endpoint, which returns a status and a Retry-After."""

    def __init__(self, url, settings, endpoint_keyring, *, dead_letter_days, **options):
        if dead_letter_days:
            settings = partial(settings, dead_letter_retention_days=dead_letter_days)
        super().__init__(url, settings, endpoint_keyring, **options)
        self.ledger = SmallLedger(
            RETENTION.days * DAY,
            (dead_letter_days or inf) * DAY,
            self.simulation.now,
        )
        self.servers = defaultdict(lambda: accept)
        self.troubles = defaultdict(lambda: Trouble("it has no route for notices"))  # by endpoint
        self.bad_events = {}  # the status that each gets from a server that works, and its trouble
        self.simulation.root.prepare_threshold = 0
        self._start = self.simulation.now
        self._rng = random.Random(0)
        self._mail_times = set()
        self._beat_at = -inf

    @property
    def now(self):
        return self._to_seconds(self.simulation.now)

    def _to_seconds(self, moment):
        return (moment - self._start).total_seconds()

    def _parse(self, text):
        return self._to_seconds(datetime.fromisoformat(text)) if text else inf

    def add_endpoint(self, name, tenant, *, is_ordered=False, **fields):
        notices = [] if is_ordered else ["fencepost.endpoint.*"]
        fields.setdefault("event_types", ["invoice.*", *notices])
        id_ = self.subscribe(
            name=name,
            url=f"https://{name}.example/",
            tenant=tenant,
            ordered=is_ordered,
            max_attempts=5 if is_ordered else None,
            **fields,
        )
        self.ledger.endpoints.append(Endpoint(id_, name, tenant, is_ordered, fields["event_types"]))
        return self.ledger.endpoints[-1]

    def note_secret(self, subscription):
        super().note_secret(subscription)
        self.ledger.secrets.append(subscription["secret"].removeprefix("whsec_"))

    def publish(self, tenant, type_="invoice.paid"):
        """Publish an event, and return its deliveries."""
        simulation = self.simulation
        simulation.wait(0.002)
        ((id_,),) = simulation.root.execute(
            "SELECT webhook_publish(%s::text, %s, tenant => %s::text)", (type_, _PAYLOAD, tenant)
        )
        simulation.witness.payloads[id_] = _PAYLOAD
        return [
            self._find_delivery(each, str(id_), type_)
            for each in self.ledger.endpoints
            if each.tenant in {tenant, "*"} and each.removed_at == inf and not each.is_off
            if any(fnmatch(type_, pattern) for pattern in each.event_types)
        ]

    def _find_delivery(self, endpoint, event_id, type_):
        """Return an event's delivery, which is added if it is new."""
        for each in endpoint.deliveries:
            if each.event_id == event_id:
                return each
        endpoint.deliveries.append(Delivery(event_id, endpoint, type_, self.now))
        return endpoint.deliveries[-1]

    # Time

    def run_until(self, end):
        """Let the workers work now, and whenever something is due before the end."""
        while True:
            self._work()
            following = min(end, self._find_next_request(), *self._mail_times)
            self.simulation.wait(max(0.01, following - self.now))
            if following == end:
                return

    def _find_next_request(self):
        """What is overdue waits for something that no row shows, so it is polled."""
        due = [self._to_seconds(at) for (at,) in self.simulation.root.execute(_NEXT_REQUEST)]
        return min((at + 1 if at > self.now else self.now + 20.5 for at in due), default=inf)

    def _work(self):
        simulation = self.simulation
        if self.now - self._beat_at > 10:
            self._beat_at = self.now
            for worker in simulation.workers:
                worker.steps["heartbeat"]()
        self._send()
        if due := {each for each in self._mail_times if each <= self.now + 0.01}:
            self._mail_times -= due
            self._tell()

    def _send(self):
        self.simulation.send_all_that_is_due(self._reply)
        self._run_jobs(_SENDING_JOBS)
        while self.simulation.send_all_that_is_due(self._reply):
            self._run_jobs(_SENDING_JOBS)

    def _tell(self):
        self._run_jobs(_TELLING_JOBS)
        if self.simulation.has_events_to_fan_out:
            self._send()
        rows = self.simulation.root.execute(
            "SELECT next_attempt_at FROM webhook_mail WHERE next_attempt_at > fencepost_now()"
        )
        self._mail_times |= {self._to_seconds(at) + 1 for (at,) in rows}

    def _run_jobs(self, names):
        for worker in self.simulation.workers:
            for name, job in worker.jobs.items():
                while name in names and job.run() < 1:
                    pass

    def crash(self):
        """Kill a worker whose requests have reached their receivers."""
        simulation = self.simulation
        worker = simulation.start_requests()
        for outgoing, _ in worker.transport.open.values():
            self._reply(outgoing)
        simulation.crash(worker)
        simulation.wait(LEASE + 1)
        simulation.beat()

    def expect_mail(self, *delays):
        """Have notices and mail looked for after these delays, each within a minute."""
        self._mail_times |= {(self.now + each) // MINUTE * MINUTE + MINUTE for each in delays}

    # Receivers, mailboxes and the API

    def _reply(self, outgoing):
        ledger = self.ledger
        headers = dict(outgoing.headers)
        name = urlsplit(outgoing.url).hostname.partition(".")[0]
        endpoint = next(each for each in ledger.endpoints if each.name == name)
        if "Fencepost-Test" in headers:
            status, retry_after, trouble = self._answer(endpoint, None)
            if status == 200:
                endpoint.repairs.append(self.now)
        else:
            type_ = headers["Fencepost-Event-Type"]
            delivery = self._find_delivery(endpoint, headers["webhook-id"], type_)
            delivery.body = outgoing.body
            assert not (delivery.is_notice and endpoint.is_ordered), f"{name} chose no notices"
            status, retry_after, trouble = self._answer(endpoint, delivery)
            self._see_request(Request(self.now, delivery, status, retry_after, trouble))
        if status is None:
            return AttemptResult(
                None, ErrorClass(trouble.error), "no answer", detail={"proxy": True}
            )
        asks = (("Retry-After", str(retry_after)),) if retry_after else ()
        return AttemptResult(status, headers=asks, detail={"proxy": True})

    def _answer(self, endpoint, delivery):
        if overlaps(self.ledger.proxy_outages, self.now):
            return None, 0, self.troubles["proxy"]
        status, retry_after = self.servers[endpoint](delivery)
        if status != 200:
            return status, retry_after, self.troubles[endpoint]
        status, trouble = self.bad_events.get(delivery, (200, None))
        return status, 0, trouble

    def _see_request(self, request):
        """Mail is looked for on both sides of each time that the manual names."""
        delivery = request.delivery
        earlier = delivery.endpoint.requests[-1:]
        was_failing = earlier and not earlier[0].is_success
        delivery.requests.append(request)
        delivery.endpoint.requests.append(request)
        if request.is_success:
            if was_failing:
                self.expect_mail(17 * MINUTE)
        elif self.ledger.is_spent(delivery):
            self.expect_mail(8 * MINUTE, 11 * MINUTE, 45 * MINUTE)
        elif len(delivery.requests) < 4 or self.now - earlier[0].at > 10 * MINUTE:
            self.expect_mail(11 * MINUTE)

    def see_mail(self, tenant, title, text):
        self.ledger.mail.append(Mail(self.now, tenant, title, text))
        if tenant:
            self.expect_mail(DAY + MINUTE)

    def look(self):
        """Let the workers clean up, and note what the API shows."""
        self._work()
        self.simulation.roll_up()
        self._run_jobs(_CLEANING_JOBS)
        self._send()
        self._tell()
        endpoints = {each.id: each for each in self.ledger.endpoints}
        health = {}
        subscriptions = self.api("/subscriptions")["data"]
        for found in subscriptions:
            endpoint = endpoints[found["id"]]
            health[endpoint] = found["health"]
            if found["state"] == "paused" and not overlaps(endpoint.pauses, self.now):
                endpoint.pauses.append(Span(endpoint.requests[-1].at + 0.001))
                endpoint.automatic_pauses.append(endpoint.pauses[-1].since)
        incidents = [
            self._read_incident(endpoint, each["id"])
            for each in self.api("/incidents?limit=100")["data"]
            if self.ledger.deaths(endpoint := endpoints[each["subscription_id"]])
        ]
        event_ids = {each["id"] for each in self.api_list("/events?type=invoice.*")}
        dead = {each["subscription_id"] for each in self.api("/dlq")["data"]}
        self.ledger.looks.append(Look(self.now, health, incidents, event_ids, subscriptions, dead))
        self.simulation.wait(0.002)

    def _read_incident(self, endpoint, id_):
        found = self.api(f"/incidents/{id_}")
        span = Span(self._parse(found["began_at"]), self._parse(found["recovered_at"]))
        return Incident(endpoint, span, found["summary"], found["account"])

    # Counts

    def count(self):
        """Note the counts of every day and month so far, for each endpoint and tenant and all."""
        self.run_until(self.now + 5.1)  # until the statistics are due
        self.simulation.roll_up()
        endpoints = self.ledger.endpoints
        scopes = [None, *sorted({each.tenant for each in endpoints} - {None, "*"}), *endpoints]
        days = range(int(self.now // DAY) + 1)
        for of in scopes:
            self._count_each_day(of, days)
        self._ask_for_stats(None, days)
        for _ in range(2):
            day = self._rng.choice(days)
            self._ask_for_stats(
                self._rng.choice(scopes), days[day : day + self._rng.choice([1, 7])]
            )
        for month, its_days in groupby(days, lambda day: f"{self._midnight(day):%Y-%m}"):
            self._ask_for_report(month, list(its_days))
        self.simulation.wait(0.002)

    def _midnight(self, day):
        return self._start + timedelta(days=day)

    def _note_count(self, source, of, days, figures):
        self.ledger.counts.append(Count(self.now, source, of, days, figures))

    def _count_each_day(self, of, days):
        """The API would need a call for each day, so this asks what the charts ask."""
        windows = [TimeWindow(self._midnight(day), self._midnight(day + 1)) for day in days]
        sub, tenant = (UUID(of.id), None) if isinstance(of, Endpoint) else (None, of)
        series = read_outcome_series(self.simulation.people, windows, sub, tenant=tenant)
        for day, outcomes in zip(days, series, strict=True):
            figures = {name: getattr(outcomes, name) for name in _FIGURES}
            self._note_count("the chart", of, [day], figures)

    def _ask_for_stats(self, of, days):
        query = {"sub": of.id} if isinstance(of, Endpoint) else {"tenant": of}
        query["from"] = self._midnight(days[0]).isoformat()
        query["to"] = self._midnight(days[-1] + 1).isoformat()
        outcomes = self.calls.get("/stats", query_string=query)["outcomes"]
        self._note_count("/stats", of, days, outcomes)

    def _ask_for_report(self, month, days):
        rows = self.api(f"/reports/tenants?month={month}")["data"]
        present = {each.tenant for each in self.ledger.endpoints if each.erased_at == inf}
        assert present - {None, "*"} <= {each["tenant"] for each in rows}
        for row in rows:
            self._note_count("the report", row["tenant"], days, row)
