"""An ordinary installation after a week: many quiet customers, and a few mishaps.

It has the settings that ``setup`` writes, and numbers as tenant ids. Its workers are real, and
``ledger`` has what its receivers got.
"""

from collections import Counter
from functools import partial
from random import Random

from support.small_ledger import DAY, HOUR, MINUTE, Span
from support.small_world import SmallWorld, accept

SUBSCRIPTIONS = 60
TYPES = ("invoice.paid", "invoice.paid", "invoice.created", "invoice.voided")
OLD_ORDER = "4711"
"""The idempotency key of an event that is 27 hours old."""


class OrdinaryWeek(SmallWorld):
    """The endpoints that have trouble are attributes. ``flaky`` is the newest subscription."""

    def __init__(self, url, settings, endpoint_keyring, *, events_a_day=30):
        super().__init__(
            url,
            partial(settings, environment="production"),
            endpoint_keyring,
            dead_letter_days=None,
            workers=1,
        )
        self._rng = Random(7)
        self._gap = DAY / events_a_day
        endpoints = [
            self.add_endpoint(f"shop{number}", str(number))
            for number in range(101, 101 + SUBSCRIPTIONS)
        ]
        self.rejecting, self.down, self.paused, *self.quiet, self.flaky = endpoints
        self._next_event_at = self._gap

    def play(self):
        """Let the week pass. It ends with one endpoint down and one paused."""
        self._live_until(1 * DAY)
        self._reject(14)
        self._live_until(2 * DAY)
        self._replay_in_vain_and_discard()
        self._live_until(4 * DAY)
        self._answer_503_once_to_each(9)
        self._live_until(5 * DAY)
        self._pause_with(6)
        self._live_until(7 * DAY - 27 * HOUR)
        self._publish_old_order()
        self._live_until(7 * DAY - HOUR)
        self._go_down_with(4)
        self._live_until(7 * DAY)
        self._publish(self.down, 24, gap=1)
        self.look()
        self._run_jobs(["statistics"])

    def lacks(self, endpoint):
        """Return how many of its events a receiver has never accepted."""
        return sum(
            not any(request.is_success for request in each.requests) for each in endpoint.deliveries
        )

    def _live_until(self, end):
        """A few of the quiet customers have most of the events."""
        rng = self._rng
        weights = [1 / rank for rank in range(1, len(self.quiet) + 1)]
        while self._next_event_at < end:
            self.run_until(max(self.now, self._next_event_at))
            self.publish(rng.choices(self.quiet, weights)[0].tenant, rng.choice(TYPES))
            self._next_event_at += self._gap * rng.uniform(0.2, 1.8)
        self.run_until(end)
        self._run_jobs(["statistics"])

    def _publish(self, endpoint, count, *, gap):
        for _ in range(count):
            self.publish(endpoint.tenant)
            self.run_until(self.now + gap)

    def _reject(self, count):
        self.servers[self.rejecting] = lambda _: (422, 0)
        self._publish(self.rejecting, count, gap=10 * MINUTE)

    def _replay_in_vain_and_discard(self):
        """Twelve dead letters remain, and the endpoint works again."""
        dead = self.api_list(f"/deliveries?state=dlq&sub={self.rejecting.id}")
        for verb, rows in (("replay", dead[:3]), ("discard", dead[-2:])):
            for row in rows:
                self.calls.post(f"/deliveries/{row['id']}/{verb}", json={"reason": "ticket 17"})
        self.run_until(self.now + HOUR)
        self.servers[self.rejecting] = accept
        self._publish(self.rejecting, 2, gap=HOUR)

    def _answer_503_once_to_each(self, count):
        seen = Counter()

        def server(delivery):
            seen[delivery] += 1
            return 503 if seen[delivery] == 1 else 200, 0

        self.servers[self.flaky] = server
        self._publish(self.flaky, count, gap=20 * MINUTE)
        self.servers[self.flaky] = accept

    def _pause_with(self, count):
        self.calls.post(f"/subscriptions/{self.paused.id}/pause", json={"reason": "they migrate"})
        self.paused.pauses.append(Span(self.now))
        self._publish(self.paused, count, gap=HOUR)

    def _publish_old_order(self):
        ((id_,),) = self.simulation.root.execute(
            "SELECT webhook_publish('invoice.paid', '{}', tenant => %s, idempotency_key => %s)",
            (self.quiet[0].tenant, OLD_ORDER),
        )
        self.simulation.witness.payloads[id_] = b"{}"

    def _go_down_with(self, count):
        self.servers[self.down] = lambda _: (502, 0)
        self._publish(self.down, count, gap=5 * MINUTE)
