"""A seeded history of two months, in which a small installation outlives its events many times.

Beside the outages of ``small_histories``, people replay, discard and remove things, and the
application listens.
"""

import random
from functools import partial
from math import inf

from support.small_histories import TENANTS, History
from support.small_interfaces import TYPES, Api, Pages, list_interfaces
from support.small_ledger import APPLICATION, DAY, HOUR, MINUTE, Endpoint, Pace, Span

DAYS = 62
FICKLE = "elm"
"""The tenant whose endpoints come and go."""
OUTAGES = [
    History.deploy,
    History.night,
    History.wrong_setting,
    History.rate_limit,
    History.bad_event,
    History.missing_setting,
    History.bad_deploy,
    History.proxy_outage,
]
EPISODES = []


def episode(method):
    EPISODES.append(method)
    return method


def play_months(seed, new_world):
    """Play every episode once, in an order that the seed decides, and return the ledger."""
    rng = random.Random(seed)
    options = {"dead_letter_days": rng.choice([None, None, 20]), "workers": rng.choice([1, 2])}
    with new_world(seed=seed, **options) as world:
        history = Months(world, rng)
        history.say(f"The installation has {options}.")
        history.add_customers()
        history.play_all([*EPISODES, *OUTAGES])
        history.finish()
        assert world.simulation.witness.wrong == []
        return world.ledger


class Months(History):
    def __init__(self, world, rng):
        super().__init__(world, rng)
        self._plans = []  # what somebody will do, and from when on
        self._application = None
        self._interfaces = []

    def add_customers(self):
        """Only one customer's endpoint gets notices, and no episode keeps them from it."""
        self._application = self._add_endpoint(APPLICATION, None, event_types=["fencepost.app.*"])
        self._add_endpoint("pager", None, event_types=["fencepost.*"])
        self._add_endpoint("archive", "*", event_types=["*"])
        for tenant in TENANTS:
            self._add_customer(tenant)
        self._add_strict_endpoint(TENANTS[0])
        self.calls.post("/tenants", json={"tenant": FICKLE}, status=201)
        self._interfaces = list_interfaces(self.world, FICKLE)
        self.rng.shuffle(self._interfaces)

    def _add_customer(self, tenant):
        self.calls.post("/tenants", json={"tenant": tenant}, status=201)
        self._periods[tenant] = DAY
        self._add_shop(tenant)

    def _add_shop(self, tenant, **fields):
        number = len(self.ledger.endpoints)
        metadata = {"crm": f"account {number}"}
        name = f"{tenant}-shop{number}"
        return self._add_endpoint(name, tenant, event_types=TYPES, metadata=metadata, **fields)

    @property
    def _endpoints(self):
        return [each for each in super()._endpoints if "-shop" in each.name]

    def play_all(self, episodes):
        """Spread the episodes over the months. Some begin just before midnight."""
        rng = self.rng
        world = self.world
        lives = [partial(Months.life, first=each) for each in range(len(self._interfaces))]
        episodes = [*episodes, *lives]
        rng.shuffle(episodes)
        for number, each in enumerate(episodes):
            day = max(number * (DAYS - 12) // len(episodes), int(world.now // DAY) + 1)
            self._idle_until(day * DAY + rng.choice([rng.uniform(0, DAY), DAY - 2 * MINUTE]))
            play = partial(each, self, rng.choice(self._endpoints))
            rng.choice([self._play_calmly, self._play_while_the_application_fails])(play)

    def finish(self):
        self._idle_until(max(DAYS * DAY, self.world.now + 10 * DAY))
        self._idle_until(self.world.now + 4 * DAY)  # for the retries of the last plans
        published = {each.delivery.event_id for each in self.ledger.requests}
        assert len(self.ledger.looks[-1].event_ids) < len(published) / 5, "retention has deleted"

    def _idle_until(self, end):
        world = self.world
        while world.now < end:
            self.wait(min(end - world.now, 2 * DAY), at_most_every=DAY)
            self._look()
            while due := [each for each in self._plans if each[0] <= world.now]:
                self._plans.remove(due[0])
                due[0][1]()

    def _look(self):
        self.world.look()
        self.world.count()

    def _plan(self, days, action):
        self._plans.append((self.world.now + days * DAY, action))

    # The application

    def _play_calmly(self, play):
        play()
        self.wait(MINUTE)
        self._look()

    def _play_while_the_application_fails(self, play):
        """Without an answer, it has still read the event. What it rejects is replayed later."""
        rng = self.rng
        status = rng.choice([None, 503, 422])

        def server(delivery):
            is_new = delivery and not delivery.requests
            return (status if is_new and rng.random() < 0.6 else 200), 3 * HOUR

        with self._serving(self._application, server, f"answers {status} to most new events"):
            self._play_calmly(play)
        if status == 422:
            self._plan(rng.choice([1, 9]), partial(self._replay_all, self._application))

    # What people do

    def _reject(self, endpoint, count):
        """Return new dead letters."""
        with self._answering(endpoint, 422):
            deliveries = self._publish_for(endpoint, count)
            self.wait(MINUTE)
        return deliveries

    def _publish_for(self, endpoint, count):
        made = [each for _ in range(count) for each in self.world.publish(endpoint.tenant)]
        return [each for each in made if each.endpoint is endpoint]

    def _press(self, verb, delivery):
        self.say(f"The operator says “{verb}” to {delivery}.")
        stored = self.world.api(f"/events/{delivery.event_id}")["deliveries"]
        (id_,) = (each["id"] for each in stored if each["subscription_id"] == delivery.endpoint.id)
        self.calls.post(f"/deliveries/{id_}/{verb}", json={})

    def _replay(self, delivery):
        self._press("replay", delivery)
        delivery.replays.append(self.world.now)
        self.wait(MINUTE)

    def _discard(self, delivery):
        self._press("discard", delivery)
        delivery.discards.append(self.world.now)
        self.wait(MINUTE)

    def _start_for_dead_letters(self, things, endpoint):
        """Start a bulk action, and return the dead letters that the operator saw in the list."""
        scope = {"sub": endpoint.id, "discarded": "0"}
        listed = self.world.api_list(f"/deliveries?state=dlq&discarded=0&sub={endpoint.id}")
        self.say(f"The operator {things} the {len(listed)} dead letters of {endpoint.name}.")
        if listed:
            draft = self.calls.post(f"/{things}", json={"filter": scope}, status=201)
            self.calls.post(f"/{things}/{draft['id']}/start", json={"reason": "why not"})
        event_ids = {each["event_id"] for each in listed}
        return [each for each in endpoint.deliveries if each.event_id in event_ids]

    def _replay_all(self, endpoint):
        if endpoint.removed_at == inf:
            for each in self._start_for_dead_letters("replays", endpoint):
                each.replays.append(self.world.now)
            self._wait_closely(10)

    def _discard_all(self, endpoint):
        for each in self._start_for_dead_letters("discards", endpoint):
            each.discards.append(self.world.now)
        self.world.simulation.finish_discards()

    def _wait_closely(self, seconds):
        """Let the workers work every second, as a limit or a replay needs."""
        for _ in range(seconds):
            self.wait(1)

    def _set_state(self, interface, endpoint, state):
        self.say(f"{interface.actor} makes {endpoint.name} {state}.")
        assert interface.set_state(endpoint.id, state)
        self._note(endpoint, "changed", interface.actor, state=state)
        endpoint.is_off = state == "off"
        if state == "paused":
            endpoint.pauses.append(Span(self.world.now))
        elif endpoint.pauses:
            endpoint.pauses[-1].until = min(endpoint.pauses[-1].until, self.world.now)

    def _add_through(self, interface):
        name = f"{FICKLE}-{len(self.ledger.endpoints)}"
        self.say(f"{interface.actor} adds {name}.")
        assert interface.add(name, f"https://{name}.example/")
        listed = self.world.api(f"/subscriptions?tenant={FICKLE}")["data"]
        (id_,) = (each["id"] for each in listed if each["name"] == name)
        self.world.note_secret(self.calls.post(f"/subscriptions/{id_}/reveal-secret", json={}))
        endpoint = Endpoint(id_, name, FICKLE, is_ordered=False, event_types=TYPES)
        self.ledger.endpoints.append(endpoint)
        self._note(endpoint, "added", interface.actor, name=name, event_types=TYPES)
        return endpoint

    def _remove_through(self, interface, endpoint):
        self.say(f"{interface.actor} removes {endpoint.name}.")
        assert interface.remove(endpoint.id)
        endpoint.removed_at = self.world.now
        self._note(endpoint, "removed", interface.actor)

    # Episodes

    def life(self, _, first):
        """Each step takes the next interface. So all lives together take each step in each."""
        interfaces = iter((self._interfaces * 3)[first:])

        def following():
            self.world.publish(FICKLE)
            self.wait(self.rng.choice([1, MINUTE, HOUR]))
            return next(interfaces)

        endpoint = self._add_through(following())
        interface = following()
        assert interface.edit(endpoint.id, name=f"new {endpoint.name}")
        self._note(endpoint, "changed", interface.actor, name=f"new {endpoint.name}")
        self.world.look()
        for state in ("paused", "active", "off", "active"):
            self._set_state(following(), endpoint, state)
        self.world.look()
        self._remove_through(following(), endpoint)

    @episode
    def replays(self, endpoint):
        """Of three dead letters, one arrives, one is rejected again, and one needs a retry."""
        first, second, third = self._reject(endpoint, 3)
        self._look()
        self._replay(first)
        with self._answering(endpoint, 422):
            self._replay(second)
        with self._answering(endpoint, 503, HOUR):
            self._replay(third)
            self._look()

    @episode
    def late_replay(self, endpoint):
        """Dead letters outlive their day's other events."""
        self._reject(endpoint, 2)
        self._plan(self.rng.uniform(8.5, 10), partial(self._replay_all, endpoint))

    @episode
    def resends(self, endpoint):
        """What has arrived is sent again, and that succeeds, fails, or is given up by hand."""
        first, second, third = self._publish_for(endpoint, 3)
        self.wait(self.rng.choice([MINUTE, DAY]), at_most_every=DAY)
        self._replay(first)
        with self._answering(endpoint, 422):
            self._replay(second)
        with self._answering(endpoint, 503, HOUR):
            self._replay(third)
            self._look()
        self._discard(third)

    @episode
    def discards(self, endpoint):
        """Dead letters are discarded, and so is one that is being retried. One comes back."""
        first, *_ = self._reject(endpoint, 3)
        self._discard(first)
        self._discard_all(endpoint)
        with self._answering(endpoint, 503, HOUR):
            (retried,) = self._publish_for(endpoint, 1)
            self.wait(1)
        self._discard(retried)
        self._look()
        self._replay(first)

    @episode
    def discards_of_the_unsent(self, endpoint):
        """Of three that were never sent, two are replayed after all, and one of those arrives."""
        self._pause(endpoint)
        first, second, _ = unsent = self._publish_for(endpoint, 3)
        self._look()
        for each in unsent:
            self._discard(each)
        self._resume_if_paused(endpoint)
        self._look()
        self._replay(first)
        with self._answering(endpoint, 422):
            self._replay(second)

    @episode
    def tests(self, endpoint):
        for status in (200, 422, 503):
            with self._answering(endpoint, status):
                self._test(endpoint)
                self.wait(1)

    @episode
    def exhaustion(self, endpoint):
        """An ordered endpoint uses up its attempts, and is removed while more events wait."""
        ordered = self._add_shop(endpoint.tenant, is_ordered=True)
        with self._answering(ordered, 500):
            self._publish(ordered)
            self.wait(2 * HOUR)
        self.removal(ordered)

    @episode
    def replacement(self, endpoint):
        """An endpoint is removed with its past, a dead letter, a retry and one that waits."""
        self._reject(endpoint, 1)
        with self._answering(endpoint, 503, HOUR):
            self._publish(endpoint)
            self.wait(1)
        self._pause(endpoint)
        self._publish(endpoint)
        self._look()
        self._remove_through(Api(self.world, endpoint.tenant, "robot"), endpoint)
        self._add_shop(endpoint.tenant)

    @episode
    def departure(self, _):
        """A tenant is removed, and later its id is given to another."""
        tenant = self.rng.choice(TENANTS[1:])
        endpoints = [each for each in self.ledger.endpoints if each.tenant == tenant]
        (*_, last) = (each for each in endpoints if each.removed_at == inf)
        self._reject(last, 1)
        self._pause(last)
        self._publish(last)
        self._look()
        self.say(f"{tenant} is removed.")
        self.calls.call("DELETE", f"/tenants/{tenant}", status=202)
        del self._periods[tenant]
        for each in endpoints:
            each.erased_at = self.world.now
            if each.removed_at == inf:
                each.removed_at = self.world.now
                each.discards_at_removal = True
                self._note(each, "removed")
        self._plan(3, partial(self._add_customer, tenant))

    @episode
    def gone(self, endpoint):
        """A 410 pauses an endpoint that the customer manages."""
        with self._answering(endpoint, 410):
            self._publish(endpoint)
            self.wait(1)
        self._resume_if_paused(endpoint)

    @episode
    def hook(self, endpoint):
        """A managed hook works for a day, and then answers 410 while other events wait."""
        name = f"{endpoint.tenant}-hook"
        hook = self._add_endpoint(name, endpoint.tenant, event_types=TYPES, managed=True)
        self.wait(DAY, at_most_every=DAY)
        self._patch(hook, max_in_flight=1)
        with self._answering(hook, 503, HOUR):
            self._publish(hook)
            self.wait(1)
        with self._answering(hook, 410):
            self._publish(hook, 3)
            self.wait(MINUTE)
        hook.removed_at = next(each.at for each in hook.requests if each.status == 410)
        hook.discards_at_removal = True
        self._note(hook, "removed", "")
        self.world.expect_mail(MINUTE, 15 * MINUTE, HOUR)
        self._publish(hook)
        self.wait(2 * HOUR)

    @episode
    def limits(self, endpoint):
        """The customer's limit is the lower one, then the operator's, and then there is none."""
        portal = Pages(self.world, endpoint.tenant, is_portal=True)
        for field, kind, low, high in (
            ("rate_limit_per_second", "rate", 0.5, 8),
            ("max_in_flight", "in_flight", 2, 6),
        ):
            for operators, customers in ((high, low), (low, high), (None, "")):
                self._patch(endpoint, **{field: operators})
                assert portal.edit(endpoint.id, **{f"customer_{field}": customers})
                self._note(endpoint, "changed", portal.actor)
                if operators:
                    since = self.world.now
                    self._publish(endpoint, 8)
                    self._wait_closely(16)
                    span = Span(since, self.world.now)
                    self.ledger.paces.append(Pace(endpoint, span, **{kind: low}))

    @episode
    def smaller_plan(self, _):
        """A customer with two endpoints moves to a plan with one, beside a managed hook."""
        operator = Api(self.world, FICKLE, "robot")
        (customer,) = (each for each in self._interfaces if each.actor == "their-script")
        self.calls.patch(f"/tenants/{FICKLE}", json={"max_endpoints": 2})
        hook = self._add_endpoint("zap", FICKLE, event_types=TYPES, managed=True)
        first, second = self._add_through(customer), self._add_through(customer)
        assert not customer.add("third", "https://third.example/")
        self.calls.patch(f"/tenants/{FICKLE}", json={"max_endpoints": 1})
        self._set_state(operator, second, "off")
        assert not customer.set_state(second.id, "active")
        assert not customer.remove(hook.id)
        self._publish(first)
        self._look()
        self.calls.patch(f"/tenants/{FICKLE}", json={"max_endpoints": None})
        self._set_state(customer, second, "active")
        for each in (first, second, hook):
            self._remove_through(operator, each)

    @episode
    def crash(self, endpoint):
        """A worker is killed before it reads the answers, also the application's."""
        change = {"metadata": {"crm": "merged"}}
        self.calls.patch(f"/subscriptions/{endpoint.id}", json=change)
        self._note(endpoint, "changed", **change)
        self._publish(endpoint, 2)
        self.say("A worker is killed.")
        self.world.crash()
