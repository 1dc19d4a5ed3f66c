"""Seeded histories of a small installation: a few quiet customers, and a bad day or two."""

import random
from contextlib import contextmanager
from math import ceil, inf

from support.small_ledger import (
    ABOUT_THE_ENDPOINT,
    DAY,
    HOUR,
    MINUTE,
    WRONG_TYPE,
    Change,
    Span,
    Trouble,
    overlaps,
)

TENANTS = ("acme", "birch", "cedar", "dune")
SILENCES = ("connect", "reset", "timeout")
EPISODES = []


def episode(method):
    EPISODES.append(method)
    return method


def play(seed, new_world):
    """Play a history, and return its ledger. Consecutive seeds have each episode in turn."""
    rng = random.Random(seed)
    options = {
        "dead_letter_days": rng.choice([None, 10]),
        "workers": rng.choice([1, 1, 1, 2]),
    }
    episodes = [EPISODES[seed % len(EPISODES)], *rng.choices(EPISODES, k=rng.choice([0, 1, 1]))]
    rng.shuffle(episodes)
    with new_world(seed=seed, **options) as world:
        history = History(world, rng)
        history.say(f"The installation has {options}.")
        history.add_customers()
        for each in episodes:
            history.play(each)
        history.finish()
        assert world.simulation.witness.wrong == []
        return world.ledger


class History:
    """An episode takes the endpoint that it happens to. Meanwhile, all get their usual events."""

    def __init__(self, world, rng):
        self.world = world
        self.ledger = world.ledger
        self.calls = world.calls
        self.rng = rng
        self._periods = {}  # between each tenant's events

    def say(self, words):
        self.ledger.story.append((self.world.now, words))

    def add_customers(self):
        rng = self.rng
        for tenant in TENANTS[: rng.randint(1, 4)]:
            contacts = [f"{tenant}@customer.test"] if rng.random() < 0.9 else []
            self.calls.post("/tenants", json={"tenant": tenant, "contacts": contacts}, status=201)
            if contacts:
                self.ledger.tenants_with_contacts.add(tenant)
            self._periods[tenant] = period = rng.choice([HOUR, DAY])
            self.say(f"{tenant} has the contacts {contacts}, and an event every {period} s.")
            self._add_endpoint(f"{tenant}-shop", tenant, is_ordered=rng.random() < 0.15)
            if rng.random() < 0.2:
                self._add_strict_endpoint(tenant)
        self._publish_to_all()
        self.wait(rng.uniform(MINUTE, HOUR))

    def _add_endpoint(self, name, tenant, *, is_ordered=False, **fields):
        self.say(f"{name} is added{', ordered' if is_ordered else ''}.")
        endpoint = self.world.add_endpoint(name, tenant, is_ordered=is_ordered, **fields)
        self._note(endpoint, "added", name=name, state="active", **fields)
        return endpoint

    def _add_strict_endpoint(self, tenant):
        """Add a second endpoint, which chose notices about the first but has no route for them."""
        endpoint = self._add_endpoint(f"{tenant}-books", tenant)
        self.world.servers[endpoint] = lambda each: (422 if each and each.is_notice else 200, 0)

    @property
    def _endpoints(self):
        return [each for each in self.ledger.endpoints if each.tenant and each.removed_at == inf]

    def play(self, episode):
        if endpoints := self._endpoints:
            episode(self, self.rng.choice([endpoints[0]] * 5 + endpoints))
            self.wait(self.rng.choice([3 * MINUTE, 20 * MINUTE, 2 * HOUR]))

    def finish(self):
        """Let all retries end, then let retention do its work."""
        self.say("Every customer gets a last event.")
        self._publish_to_all()
        for days in (5, 9, 9):
            self.wait(days * DAY, at_most_every=inf)
            self.world.look()
        self.world.count()

    # Time, events and servers

    def wait(self, seconds, at_most_every=HOUR):
        """Let time pass with the usual events. Long waits have fewer, to stay cheap."""
        world = self.world
        end = world.now + seconds
        while (following := (world.now // at_most_every + 1) * at_most_every) < end:
            world.run_until(following + 0.01)
            for tenant, period in self._periods.items():
                if following % period == 0:
                    world.publish(tenant)
        world.run_until(end)

    def _publish(self, endpoint, count=1):
        for _ in range(count):
            self.world.publish(endpoint.tenant)

    def _publish_to_all(self):
        for tenant in self._periods:
            self.world.publish(tenant)

    @contextmanager
    def _serving(self, endpoint, server, words):
        usual = self.world.servers[endpoint]
        self.world.servers[endpoint] = server
        self.world.troubles[endpoint] = Trouble(words, self.rng.choice(SILENCES))
        self.say(f"{endpoint.name} {words}.")
        yield
        self.world.servers[endpoint] = usual
        del self.world.troubles[endpoint]
        self.say(f"{endpoint.name} no longer {words}.")

    def _answering(self, endpoint, status, retry_after=0):
        return self._serving(endpoint, lambda _: (status, retry_after), f"answers {status}")

    # What people do

    def _test(self, endpoint):
        self.say(f"{endpoint.name} is tested.")
        self.calls.post(f"/subscriptions/{endpoint.id}/test", json={}, status=202)

    def _note(self, endpoint, verb, actor="robot", **fields):
        self.ledger.changes.append(Change(self.world.now, endpoint, verb, actor, fields))

    def _patch(self, endpoint, **fields):
        self.calls.patch(f"/subscriptions/{endpoint.id}", json=fields)
        self._note(endpoint, "changed")

    def _edit(self, endpoint):
        new = self.rng.randrange(10**9)
        url = {"url": f"https://{endpoint.name}.example/{new}"}
        change = self.rng.choice([url, {"headers": {"Authorization": f"Bearer {new}"}}])
        self.say(f"{endpoint.name} gets {change}.")
        self.ledger.secrets.append(str(new))
        self._patch(endpoint, **change)
        endpoint.repairs.append(self.world.now)

    def _pause(self, endpoint):
        self.say(f"{endpoint.name} is paused.")
        self.calls.post(f"/subscriptions/{endpoint.id}/pause", json={})
        endpoint.pauses.append(Span(self.world.now))
        self._note(endpoint, "changed", state="paused")

    def _resume_if_paused(self, endpoint):
        self.world.look()
        if overlaps(endpoint.pauses, self.world.now):
            self.say(f"{endpoint.name} is resumed.")
            self.calls.post(f"/subscriptions/{endpoint.id}/resume", json={})
            endpoint.pauses[-1].until = self.world.now
            self._note(endpoint, "changed", state="active")

    def _test_during_pause(self, endpoint):
        self._pause(endpoint)
        self._test(endpoint)
        self.wait(5 * MINUTE)
        self._resume_if_paused(endpoint)
        self._publish(endpoint)

    def _discard_wrong_events(self, since):
        self.say("The operator discards the wrong events.")
        scope = {"type": WRONG_TYPE, "from": since.isoformat()}
        draft = self.calls.post("/discards", json={"filter": scope, "unsent": True}, status=201)
        body = {"reason": "wrong totals", "confirm": draft["eligible"]}
        self.calls.post(f"/discards/{draft['id']}/start", json=body)
        self.world.simulation.finish_bulk_actions()

    # Episodes

    @episode
    def deploy(self, endpoint):
        """A customer's proxy answers for a minute, up to three times in a day."""
        rng = self.rng
        for _ in range(rng.randint(1, 3)):
            with self._answering(endpoint, rng.choice([404, 403])):
                for count in (1, rng.choice([0, 0, 1, 3])):
                    self._publish(endpoint, count)
                    self.wait(30)
            self._publish(endpoint, rng.randint(0, 1))
            self.wait(rng.choice([5 * MINUTE, 30 * MINUTE, 2 * HOUR]))

    @episode
    def night(self, endpoint):
        rng = self.rng
        with self._answering(endpoint, 502, rng.choice([0, 0, 0, 2 * HOUR])):
            self._publish(endpoint, rng.randint(1, 2))
            self.wait(rng.uniform(3, 8) * HOUR)
        rng.choice([self._publish, self._publish, self._test_during_pause])(endpoint)

    @episode
    def wrong_setting(self, endpoint):
        """A customer repairs a setting, on their side or on ours."""
        rng = self.rng
        with self._answering(endpoint, rng.choice([None, 502, rng.choice(ABOUT_THE_ENDPOINT)])):
            self._publish(endpoint, rng.randint(1, 3))
            self.wait(rng.uniform(0.3, 2) * HOUR)
            if rng.random() < 0.3:  # the first try does not help
                rng.choice([self._test, self._edit])(endpoint)
                self.wait(10 * MINUTE)
        rng.choice([self._test, self._edit])(endpoint)

    @episode
    def billing_run(self, endpoint):
        """Many events meet a dead server, whose proxy answers as it starts again."""
        with self._answering(endpoint, self.rng.choice([502, 502, 404])):
            for _ in range(7):
                self._publish(endpoint, 3)
                self.wait(40)
        with self._answering(endpoint, self.rng.choice([404, 403])):
            self.wait(self.rng.choice([1, 3]) * MINUTE)

    @episode
    def rate_limit(self, endpoint):
        """A server asks for a rest, and may accept events again before its end."""
        rng = self.rng
        seconds = rng.choice([30, 5 * MINUTE, HOUR])
        end = self.world.now + seconds

        def server(_):
            left = ceil(end - self.world.now)
            return (429, left) if left > 0 else (200, 0)

        with self._serving(endpoint, server, f"asks for a rest of {seconds} s"):
            for count in (1, rng.randint(1, 5), rng.randint(0, 3)):
                self._publish(endpoint, count)
                self.wait(rng.choice([10, 45, 100]))
            self.wait(rng.choice([1, seconds]))
        rng.choice([self._test, self._publish])(endpoint)

    def _publish_bad_event(self, endpoint):
        status = self.rng.choice([500, 500, 503, 403, 422, 429, None, None])
        trouble = Trouble("one event always fails", self.rng.choice(SILENCES))
        self.say(f"{endpoint.tenant} gives {status or trouble.error} to one event, for ever.")
        deliveries = self.world.publish(endpoint.tenant)
        self.world.bad_events |= dict.fromkeys(deliveries, (status, trouble))

    @episode
    def bad_event(self, endpoint):
        self._publish_bad_event(endpoint)
        for _ in range(self.rng.choice([2, 2, 40])):
            self.wait(self.rng.choice([3, 20]) * MINUTE)
            self._publish(endpoint, 2)
        self.wait(self.rng.choice([HOUR, 3 * DAY]), at_most_every=12 * HOUR)

    @episode
    def bad_events_of_a_quiet_customer(self, endpoint):
        """Up to three, together or apart. Their retries often fall between two good events."""
        rng = self.rng
        self._publish(endpoint, rng.choice([0, 4]))
        for _ in range(rng.randint(1, 3)):
            self._publish_bad_event(endpoint)
            self.wait(rng.choice([1, 1, 2 * HOUR]))
        for _ in range(6):
            self.wait(rng.uniform(0.5, 9) * HOUR, at_most_every=inf)
            self._publish(endpoint)

    @episode
    def most_events_fail(self, endpoint):
        """Each failure is followed at once by a success."""
        self.say(f"{endpoint.tenant} answers 500 to three events of four, for ever.")
        answer = 500, Trouble("most events fail")
        for _ in range(4):
            for _ in range(3):
                self.world.bad_events |= dict.fromkeys(self.world.publish(endpoint.tenant), answer)
            self.wait(1)
            self._publish(endpoint)
            self.wait(40 * MINUTE)

    @episode
    def relapse(self, endpoint):
        """A server that was down comes back for one event."""
        rng = self.rng
        self._publish(endpoint, 9)
        self.wait(MINUTE)
        accepted = []

        def server(delivery):
            if delivery and self.world.now > comes_back_at and not accepted:
                accepted.append(delivery)
                return 200, 0
            return 503, 0

        comes_back_at = self.world.now + rng.choice([3, 30]) * MINUTE
        with self._serving(endpoint, server, "is down, except for one request"):
            self._publish(endpoint, 4)
            self.wait(2 * HOUR, at_most_every=inf)
        self._publish(endpoint)

    @episode
    def missing_setting(self, endpoint):
        """The workers are restarted without the setting that allows a customer's URL."""
        world = self.world
        self.say(f"{endpoint.name} gets a plain URL, which the workers forbid.")
        # Another scheme is another origin, which keeps no headers.
        self._patch(endpoint, url=f"http://{endpoint.name}.example/", headers=None)
        world.simulation.restart_workers(allow_http=0)
        endpoint.bans.append(Span(world.now))
        self._publish(endpoint, 2)
        world.expect_mail(MINUTE, 7 * MINUTE)
        self.wait(self.rng.choice([2, 15, 50]) * MINUTE)
        self.say("The workers get the setting.")
        world.simulation.restart_workers(allow_http=1)
        self._patch(endpoint, url=f"https://{endpoint.name}.example/")
        endpoint.bans[-1].until = world.now
        world.expect_mail(12 * MINUTE, 18 * MINUTE)
        self.wait(20 * MINUTE)

    @episode
    def bad_deploy(self, _):
        """Our events are wrong, and the operator follows the guide."""
        rng = self.rng
        world = self.world
        since = world.simulation.now
        self.say("Our application publishes wrong events.")
        wrong = {}
        for tenant in self._periods:
            answer = rng.choice([500, 422]), Trouble("our events are wrong")
            for _ in range(rng.randint(1, 3)):
                wrong |= dict.fromkeys(world.publish(tenant, WRONG_TYPE), answer)
        world.bad_events |= wrong
        self.wait(rng.choice([0.5, 2, 6]) * MINUTE)
        self.say("The operator holds them.")
        hold = self.calls.post("/holds", json={"event_types": [WRONG_TYPE], "reason": "totals"})
        self.ledger.holds.append(Span(world.now))
        self.wait(rng.choice([2, 30]) * MINUTE)
        world.look()
        self._discard_wrong_events(since)
        for each in wrong:
            each.discards.append(world.now)
        self.calls.post(f"/holds/{hold['id']}/release", json={})
        self.ledger.holds[-1].until = world.now
        self.wait(15 * MINUTE)
        world.look()

    @contextmanager
    def _proxy_down(self):
        self.say("Our proxy is down.")
        self.world.troubles["proxy"] = Trouble("our proxy is down", self.rng.choice(SILENCES))
        self.ledger.proxy_outages.append(Span(self.world.now))
        self._publish_to_all()
        yield
        self.say("Our proxy is repaired.")
        self.ledger.proxy_outages[-1].until = self.world.now

    @episode
    def proxy_outage(self, _):
        with self._proxy_down():
            self.wait(self.rng.uniform(13, 30) * MINUTE)

    @episode
    def recognised_proxy_outage(self, _):
        """The operator's own endpoints get an event a little later, which makes five hosts."""
        endpoints = self.ledger.endpoints
        while len({each.tenant or each for each in endpoints if each.removed_at == inf}) < 5:
            self._add_endpoint(f"internal-{len(endpoints)}", None)
        with self._proxy_down():
            self.wait(self.rng.choice([1, 8, 8, 14]) * MINUTE)
            self.world.publish(None)
            self.world.expect_mail(2 * MINUTE, 8 * MINUTE, 17 * MINUTE)
            self.wait(self.rng.choice([1, 1, 4, 25]) * MINUTE)
        self.wait(3 * MINUTE)
        self.world.look()

    @episode
    def idle_weeks(self, endpoint):
        """Two short failures lie far apart, with no event between them."""
        rng = self.rng
        with self._answering(endpoint, rng.choice([404, 422])):
            self._publish(endpoint, 2)
            self.wait(MINUTE)
        self._test(endpoint)
        self.wait(rng.choice([6, 20]) * DAY, at_most_every=inf)
        with self._answering(endpoint, 503):
            self._publish(endpoint)
            self.wait(MINUTE)
        self._resume_if_paused(endpoint)

    @episode
    def abandonment(self, endpoint):
        """An endpoint fails for a week. Its Retry-After keeps the requests few."""
        with self._answering(endpoint, self.rng.choice([404, 422, 503]), 20 * HOUR):
            self.wait(8 * DAY, at_most_every=DAY)
        self._resume_if_paused(endpoint)

    @episode
    def removal(self, endpoint):
        with self._answering(endpoint, self.rng.choice([200, 404, 502])):
            self._publish(endpoint, self.rng.randint(1, 3))
            self.wait(2 * MINUTE)
            if self.rng.random() < 0.6:
                self._pause(endpoint)
            self._publish(endpoint, 2)
            self.wait(MINUTE)
        self.say(f"{endpoint.name} is removed.")
        self.calls.call("DELETE", f"/subscriptions/{endpoint.id}", status=204)
        endpoint.removed_at = self.world.now
        self._note(endpoint, "removed")
