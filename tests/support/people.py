"""What operators, customers, the application and receivers do in a ``World``.

Each action takes the slot of an endpoint and a random generator. It uses the product as a person
would, writes into the ledger what was asked for, and returns a sentence for the story, or None if
there was nothing to do. A button's number is checked against the ledger before it is pressed.
"""

import html
import json
import re
from datetime import timedelta
from urllib.parse import parse_qs, urlsplit

from support.judge import text_of
from support.ledger import FILTER, Endpoint, Event, Hold, require
from support.world import FAULTS, Receiver, forms_of

TENANT_OF_SLOT = ("acme", "acme", "birch", None, "*")
KINDS = {
    "plain": {},
    "ordered": {"ordered": True},
    "limited": {"max_in_flight": 4, "rate_limit_per_second": 20},
    "filtered": {"filter": FILTER},
}
REPLAY_FAULTS = (None, None, "fails on totals over 250")
LONG_REPLAY = {"plain": 80, "filtered": 80, "limited": 16, "ordered": 6}
STOPS = ("pause", "pause", "cancel")
NOTICES = "fencepost.endpoint.*"
HELD_TYPES = ("*", "invoice.*", "refund.made")
WAITS = {
    "a minute": 61,
    "12 minutes": 12 * 60,
    "half an hour": 30 * 60,
    "a day": 26 * 3600,
    "six days": 6 * 86400,
    "eight days": 8 * 86400,
}
_TICK = re.compile(r'name="apart"\s+value="(?P<count>\d+)"(?P<required> required)?')
WEIGHTS = {}
"""How often each action is chosen, by name. ``draw_history`` itself places those of weight 0."""


def action(weight, *, needs_endpoint=True):
    def register(method):
        WEIGHTS[method.__name__] = weight
        method.needs_endpoint = needs_endpoint
        return method

    return register


class People:
    def __init__(self, world):
        self.world = world
        self.ledger = world.ledger
        self.calls = world.calls
        self.slots = {}

    def act(self, name, slot, rng):
        method = getattr(self, name)
        self.world.simulation.wait(0.01)
        if not method.needs_endpoint:
            return method(slot, rng)
        return method(self.slots[slot], rng) if slot in self.slots else None

    def _somebody(self, endpoint, rng):
        return self.world.person(rng.choice([None, endpoint.customer]))

    # The application, receivers, workers and time

    @action(1, needs_endpoint=False)
    def add(self, slot, rng):
        kind = rng.choice(list(KINDS))
        attempts = rng.choice([1, 3, 1000, None, None])
        return self.add_endpoint(slot, kind, attempts, off_when_gone=rng.random() < 0.4)

    def add_endpoint(self, slot, kind, attempts=None, *, off_when_gone=False):
        tenant = TENANT_OF_SLOT[slot]
        if slot in self.slots or tenant in self.ledger.removed_tenants:
            return None
        name = f"shop{len(self.ledger.endpoints) + 1}"
        retries = {"max_attempts": attempts} if attempts else {}
        if tenant not in {None, "*"}:
            contacts = {"tenant": tenant, "contacts": [f"{tenant}@customer.test"]}
            self.calls.call("POST", "/tenants", json=contacts)
        wants_notices = tenant not in {None, "*"} and kind != "limited"
        id_ = self.world.subscribe(
            name=name,
            event_types=["*", NOTICES] if wants_notices else ["*"],
            tenant=tenant,
            off_when_gone=off_when_gone,
            **retries,
            **KINDS[kind],
        )
        endpoint = Endpoint(id_, name, tenant, kind, attempts, off_when_gone)
        endpoint.wants_notices = wants_notices
        endpoint.has_filter = kind == "filtered"
        self.slots[slot] = endpoint
        self.ledger.endpoints.append(endpoint)
        self.world.receivers[endpoint] = Receiver()
        off = ", which a 410 turns off" if off_when_gone else ""
        schedule = retries or "three days"
        return f"The operator adds the {kind} {name} for {tenant}, with {schedule}{off}."

    @action(24)
    def publish(self, endpoint, rng, count=None):
        """Publish events in one transaction."""
        tenant = "birch" if endpoint.tenant == "*" else endpoint.tenant
        if tenant in self.ledger.removed_tenants:
            return None
        simulation = self.world.simulation
        count = count or rng.choice([1, 1, 3, 12])
        with simulation.root.transaction():
            for _ in range(count):
                type_ = rng.choice(["invoice.paid", "invoice.paid", "refund.made"])
                total = rng.choices([None, 50, 200, 300], [1, 3, 10, 3])[0]
                payload = json.dumps({"total": total} if total else {}).encode()
                ((id_,),) = simulation.root.execute(
                    "SELECT webhook_publish(%s::text, %s, tenant => %s::text)",
                    (type_, payload, tenant),
                )
                simulation.witness.payloads[id_] = payload
                self.ledger.publish(Event(str(id_), type_, tenant, simulation.now, total))
        return f"The application publishes {count} for {tenant}."

    @action(10)
    def break_receiver(self, endpoint, rng):
        fault = rng.choice(list(FAULTS))
        lasts = rng.choice([None, None, "a minute", "a day"])
        until = lasts and self.ledger.now + timedelta(seconds=WAITS[lasts])
        self.world.receivers[endpoint] = Receiver(fault, until)
        told = f"The receiver of {endpoint.name} {fault} for {lasts or 'now'}."
        return f"{told} {self.publish(endpoint, rng) or ''}"

    @action(7)
    def go_down(self, endpoint, rng):
        """Fail for long enough that an endpoint under ``three-days`` is down."""
        if endpoint.max_attempts or self.world.receivers[endpoint].fault:
            return None
        fault = rng.choice(["answers 503", "times out"])
        self.world.receivers[endpoint] = Receiver(fault)
        told = self.publish(endpoint, rng, 5)
        self.world.send()
        self.world.pass_time(WAITS["a minute"])
        return f"The receiver of {endpoint.name} {fault} for now. {told or ''} A minute passes."

    @action(8)
    def repair_receiver(self, endpoint, rng):
        if self.world.receivers[endpoint].fault is None:
            return None
        self.world.receivers[endpoint] = Receiver()
        return f"The receiver of {endpoint.name} is repaired. {self.publish(endpoint, rng) or ''}"

    @action(12, needs_endpoint=False)
    def wait(self, _, rng):
        (words,) = rng.choices(list(WAITS), [3, 4, 5, 1, 2, 1])
        self.world.pass_time(WAITS[words])
        return f"Time passes: {words}."

    @action(2)
    def crash(self, endpoint, rng):
        """Kill a worker whose requests have reached their receivers."""
        simulation = self.world.simulation
        self.world.send()
        told = self.publish(endpoint, rng)
        worker = simulation.start_requests()
        for request, _ in worker.transport.open.values():
            self.world.receive(request)
        simulation.crash(worker)
        simulation.wait(31)
        simulation.beat()
        return f"{told or ''} A worker is killed before it reads the answers."

    # Editing and stopping

    @action(3)
    def edit(self, endpoint, rng):
        if endpoint.kind in {"plain", "filtered"} and rng.random() < 0.7:
            endpoint.has_filter = not endpoint.has_filter
            change = {"filter": FILTER if endpoint.has_filter else None}
        else:
            endpoint.types = "invoice.*" if endpoint.types == "*" else "*"
            change = {"event_types": [endpoint.types, *[NOTICES] * endpoint.wants_notices]}
        self.calls.patch(f"/subscriptions/{endpoint.id}", json=change)
        return f"The operator edits {endpoint.name}: {change}."

    @action(4)
    def pause(self, endpoint, rng):
        return self._stop(endpoint, rng, "paused", "pause")

    @action(3)
    def turn_off(self, endpoint, rng):
        return self._stop(endpoint, rng, "off", "turn-off")

    def _stop(self, endpoint, rng, state, verb):
        if rng.random() < 0.3:
            self.calls.post(f"/subscriptions/{endpoint.id}/pause", json={"off": state == "off"})
            self.ledger.stop(endpoint, state, "operator")
            return f"A script says “{verb}” to {endpoint.name}."
        person = self._somebody(endpoint, rng)
        page = person.read(f"/subscriptions/{endpoint.id}/confirm/{verb}")
        _, is_done = person.submit(_form_for(page, "/pause"))
        require(is_done, "a button works", verb)
        self.ledger.stop(endpoint, state, person.role)
        return f"The {person.role} says “{verb}” to {endpoint.name}."

    @action(7)
    def resume(self, endpoint, rng):
        if not endpoint.stop:
            return None
        person = self._somebody(endpoint, rng)
        path = f"/subscriptions/{endpoint.id}/confirm/resume"
        told = self._resume_in_dialog(person, path, endpoint, lambda: [endpoint], rng)
        self.ledger.resume(endpoint)
        return f"The {person.role} resumes {endpoint.name}{told}."

    @action(0)
    def set_own_pace(self, endpoint, _):
        """The customer's limits slow an endpoint down, and leave the operator's as they are."""
        path = f"/subscriptions/{endpoint.id}"
        customer = self.world.person(endpoint.customer)
        own = {f"customer_{name}": value for name, value in KINDS["limited"].items()}
        before = self.world.api(path)
        form = _form_for(customer.read(f"{path}/edit"), "/update")
        _, is_done = customer.submit(form, name=endpoint.name, picked=before["event_types"], **own)
        require(is_done, "a button works", form.label)
        after = self.world.api(path)
        saved = {name: after[name] for name in (*own, *KINDS["limited"])}
        due = {name: before[name] for name in KINDS["limited"]} | own
        require(saved == due, "each party keeps its limits", saved)
        return f"The customer limits {endpoint.name}."

    @action(0)
    def resume_on_a_plan_for_one(self, endpoint, rng):
        """Only an endpoint that is off stays so, and only while another is on or paused."""
        tenant = f"/tenants/{endpoint.tenant}"
        path = f"/subscriptions/{endpoint.id}"
        customer = self.world.person(endpoint.customer)
        self.calls.patch(tenant, json={"max_endpoints": 1})
        others = [each for each in self.ledger.of_tenant(endpoint.tenant) if each is not endpoint]
        stays_off = endpoint.state == "off" and any(each.state != "off" for each in others)
        is_offered = f"{path}/confirm/resume" in customer.read(path)
        require(is_offered != stays_off, "a button is offered only if it works", endpoint.name)
        if is_offered:
            dialog = f"{path}/confirm/resume"
            self._resume_in_dialog(customer, dialog, endpoint, lambda: [endpoint], rng)
            self.ledger.resume(endpoint)
        self.calls.patch(tenant, json={"max_endpoints": None})
        return f"The customer, on a plan for one, tries to resume {endpoint.name}."

    @action(2)
    def pause_tenant(self, endpoint, _):
        if endpoint.customer is None or endpoint.tenant in self.ledger.paused_tenants:
            return None
        self.calls.post(f"/tenants/{endpoint.tenant}/pause", json={})
        self.ledger.paused_tenants.add(endpoint.tenant)
        return f"The operator pauses the tenant {endpoint.tenant}."

    @action(5)
    def resume_tenant(self, endpoint, rng):
        tenant = endpoint.tenant
        if tenant not in self.ledger.paused_tenants:
            return None

        def would_send():
            return [each for each in self.ledger.of_tenant(tenant) if each.state == "active"]

        if rng.random() < 0.4:  # unlike the dialog, a script can discard when nothing would be sent
            self.calls.post(f"/tenants/{tenant}/resume", json={"waiting": "discard"})
            self._discard_what_waits(would_send())
            self.ledger.resume_tenant(tenant)
            return f"A script resumes the tenant {tenant}, and discards what waits."
        path = f"/tenants/{tenant}/confirm/resume"
        told = self._resume_in_dialog(self.world.person(None), path, endpoint, would_send, rng)
        self.ledger.resume_tenant(tenant)
        return f"The operator resumes the tenant {tenant}{told}."

    def _resume_in_dialog(self, person, path, endpoint, endpoints, rng):
        ledger = self.ledger

        def held():
            return [owed for each in endpoints() for owed in ledger.at(each, "held")]

        def number_in(page):
            found = re.search(r"(\d+) events? (?:wait|has waited)", text_of(page, "waiting", "p"))
            return int(found[1]) if found else 0

        page = person.read(path)
        discards = bool(held()) and rng.random() < 0.5
        choice = {"waiting": "discard" if discards else "send"}
        press = _Press(self, person, "/resume", number_in, held)
        told = press.run(page, self._meanwhile(endpoint, rng, may_pause=False), **choice)
        if discards:
            self._discard_what_waits(endpoints())
        return (", and discards what waits" if discards else "") + told

    def _discard_what_waits(self, endpoints):
        ledger = self.ledger
        self.world.follow_replays()  # what a replay had handed over was taken back first
        for each in endpoints:
            ledger.give_up(each, ledger.at(each, "held"))
            for test in each.tests.values():
                if test.state == "waiting":
                    test.state = "discarded"
            for owed in ledger.at(each, "erased"):
                if owed.state == "waiting" and not owed.is_closed:
                    owed.is_closed = None  # unless it has become a dead letter unseen

    def _meanwhile(self, endpoint, rng, *, may_pause):
        """Return what happens between the loading of a page and the press of its button."""

        def publish():
            told = self.publish(endpoint, rng)
            self.world.tick()
            return told

        def pause():
            return self._stop(endpoint, rng, "paused", "pause")

        return rng.choice([None, None, None, publish, pause if may_pause else publish])

    @action(1)
    def remove(self, endpoint, _):
        self.calls.call("DELETE", f"/subscriptions/{endpoint.id}", status=204)
        self._forget(endpoint)
        return f"The operator removes {endpoint.name}."

    @action(0.3)
    def remove_tenant(self, endpoint, _):
        if endpoint.customer is None:
            return None
        self.calls.call("DELETE", f"/tenants/{endpoint.tenant}")
        self.ledger.paused_tenants.discard(endpoint.tenant)
        for each in self.ledger.of_tenant(endpoint.tenant):
            self._forget(each)
        for each in self.ledger.endpoints:
            for owed in each.owed.values() if each.tenant == endpoint.tenant else ():
                owed.is_closed = True  # a removed tenant's deliveries are discarded
        self.ledger.removed_tenants.add(endpoint.tenant)
        for event in self.ledger.events.values():
            event.is_erased |= event.tenant == endpoint.tenant and not self.ledger.is_awaited(event)
        return f"The operator removes the tenant {endpoint.tenant}."

    def _forget(self, endpoint):
        self.ledger.remove(endpoint)
        self.slots = {slot: each for slot, each in self.slots.items() if each is not endpoint}

    # Holds

    @action(3)
    def hold(self, endpoint, rng):
        ledger = self.ledger
        types = rng.choice(HELD_TYPES)
        reason = f"deploy {len(ledger.holds) + 1} is bad"
        operator = self.world.person(None)
        by = rng.choice(["dana", "robot"])
        if by == "robot":
            answer = self.calls.post("/holds", json={"event_types": [types], "reason": reason})
            require(answer["in_force"] and not answer["in_flight"], "a hold is in force", answer)
        else:
            form = _form_for(operator.read("/holds/new"), "/holds")
            _, is_done = operator.submit(form, event_types=types.lstrip("*"), reason=reason)
            require(is_done, "a button works", form.label)
        id_ = self.world.api("/holds")["data"][-1]["id"]
        ledger.holds.append(Hold(id_, types, reason, by, ledger.now))
        self.world.judge.check_banner(operator, operator.read("/holds"))
        return f"The operator {by} holds {types}. {self.publish(endpoint, rng) or ''}"

    @action(7, needs_endpoint=False)
    def release(self, _, rng):
        ledger = self.ledger
        if not ledger.standing_holds:
            return None
        hold = rng.choice(ledger.standing_holds)
        operator = self.world.person(None)
        page = operator.read(f"/holds/{hold.id}/confirm/release")
        freed = [
            owed
            for endpoint, owed in ledger.unsent("waiting")
            if ledger.holds_on(owed.event) == [hold] and not ledger.is_held(endpoint)
        ]
        least = sum(not owed.is_erased for owed in freed)  # an erased one may have died unseen
        shown = _number(text_of(page, "hold-waiting", "strong"))
        require(least <= shown <= len(freed), "a release's count", f"{shown}, not {least}")
        if rng.random() < 0.5:
            self.calls.post(f"/holds/{hold.id}/release", json={})
        else:
            require(operator.submit(_form_for(page, "/release"))[1], "a button works", "release")
        hold.until = ledger.now
        return f"The operator releases {hold.types}, for which {shown} wait."

    @action(7)
    def discard_unsent(self, endpoint, rng):
        """Discard by type and time under a hold, while the newest events await their fan-out."""
        ledger = self.ledger
        if not ledger.standing_holds:
            return None
        hold = rng.choice(ledger.standing_holds)
        types = rng.choice(HELD_TYPES) if hold.types == "*" else hold.types
        since = rng.choice([hold.at, ledger.now - timedelta(days=2)])
        fanned_out = set(ledger.events.values())
        told = self.publish(endpoint, rng)
        self.world.simulation.wait(0.01)
        wrong = {
            each for each in ledger.events.values() if each.matches(types) and each.at >= since
        }
        unsent = [
            (each, owed) for each, owed in ledger.unsent("waiting", "dead") if owed.event in wrong
        ]
        count = rng.choice([self._count_by_api, self._count_on_page])
        eligible, awaiting, start = count({"type": types, "from": since.isoformat()})
        self._check_eligible(eligible, [pair for pair in unsent if pair[1].event in fanned_out])
        expected = len(wrong - fanned_out)
        require(
            awaiting == expected, "a draft's count", f"{awaiting} await fan-out, not {expected}"
        )
        self.world.simulation.wait(0.01)
        self.publish(endpoint, rng, 1)
        start()
        self.world.simulation.finish_discards()
        for event in wrong:
            event.is_discarded = True
        for each, owed in unsent:
            if not owed.is_closed:
                ledger.give_up(each, [owed])
        ledger.withdraw_failures_of_wrong_events()
        return (
            f"{told or ''} The operator discards {eligible} + {awaiting} of {types} since {since}."
            " One more is published after the count."
        )

    def _check_eligible(self, shown, unsent):
        """A removed tenant's deliveries are discarded at a time that the ledger does not know."""
        removed = self.ledger.removed_tenants
        least = sum(owed.is_closed is False for _, owed in unsent)
        most = sum(not owed.is_closed or each.tenant in removed for each, owed in unsent)
        require(least <= shown <= most, "a draft's count", f"{shown}, not {least}")

    def _count_by_api(self, scope):
        """Return the deliveries, the events that await fan-out, and how to start their discard."""
        draft = self.calls.post("/discards", json={"filter": scope, "unsent": True}, status=201)

        def start():
            body = {"reason": "wrong totals", "confirm": draft["eligible"]}
            self.calls.post(f"/discards/{draft['id']}/start", json=body)

        return draft["eligible"], draft["unsent"]["awaiting_fan_out"], start

    def _count_on_page(self, scope):
        operator = self.world.person(None)
        form = _form_for(operator.read("/holds/discard"), "/discards")
        url, is_done = operator.submit(form, **scope)
        require(is_done, "a button works", form.label)
        page = operator.open(url)
        eligible = _number(text_of(page, "discard-eligible", "strong"))
        awaiting = _number(text_of(page, "unsent-counts", "p"))

        def start():
            form = _form_for(page, "/start")
            require(_number(form.label) == eligible + awaiting, "a button's number", form.label)
            _, is_done = operator.submit(form, reason="wrong totals", confirm=eligible + awaiting)
            require(is_done, "a button works", form.label)

        return eligible, awaiting, start

    # Single events

    @action(3)
    def test(self, endpoint, _):
        response = self.calls.call("POST", f"/subscriptions/{endpoint.id}/test", json={})
        require(response.status_code == 202, "any endpoint can be tested", response.text)
        event = Event(response.json["id"], "test", endpoint.customer, self.ledger.now)
        event.is_addressed = event.is_test = True
        self.ledger.owe(endpoint, event)
        return f"The operator tests {endpoint.name}."

    @action(3)
    def erase(self, endpoint, rng):
        lacking = self.ledger.at(endpoint, "dead", "held", "waiting", "passed_by")
        events = [owed.event for owed in lacking if not owed.event.is_addressed][
            :: rng.choice([1, 2])
        ]
        for event in events[:3]:
            self.calls.post(f"/events/{event.id}/erase", json={})
            event.is_erased = True
        return (
            f"The operator erases {len(events[:3])} that {endpoint.name} lacks." if events else None
        )

    @action(2)
    def replay_one(self, endpoint, rng):
        finished = self.ledger.at(endpoint, rng.choice(["dead", "discarded", "arrived"]))
        finished = [owed for owed in finished if not owed.event.is_erased]
        if not finished:
            return None
        owed = rng.choice(finished)
        told = f"The operator replays one event of {endpoint.name} that is {owed.state}."
        id_ = self.world.read_delivery(endpoint, owed.event)["id"]
        self.calls.call("POST", f"/deliveries/{id_}/replay", json={})
        self.ledger.send_again(owed)
        return told

    # Bulk actions

    @action(2)
    def replay_dead(self, endpoint, rng):
        if not (dead := self.ledger.at(endpoint, "dead")):
            return None
        self._replay_dead(endpoint, rng)
        return f"The operator replays the {len(dead)} dead letters of {endpoint.name}."

    def _replay_dead(self, endpoint, rng):
        dead = self.ledger.at(endpoint, "dead")
        if rng.random() < 0.5:
            self._start("replays", self._draft("replays", endpoint), len(dead))
        else:
            label = self._replay_on_page(self.world.person(None), endpoint, "dead")
            require(_number(label) == len(dead), "a button's number", f"“{label}”, {len(dead)}")
        return self.world.note_replays((endpoint, owed.event) for owed in dead)

    def replay_all(self):
        """Replay the dead letters of every endpoint."""
        endpoints = [each for each in self.ledger.endpoints if not each.removed_at]
        dead = [(each, owed.event) for each in endpoints for owed in self.ledger.at(each, "dead")]
        draft = self.calls.post("/replays", json={"filter": {"discarded": "0"}}, status=201)
        self._start("replays", draft, len(dead))
        return self.world.note_replays(dead)

    def reject(self, endpoint, rng, count):
        """Have the receiver reject new events, which become dead letters."""
        self.world.receivers[endpoint] = Receiver("answers 422")
        self.publish(endpoint, rng, count)
        self.world.tick()

    @action(0)
    def replay_and_stop(self, endpoint, rng, verb=None, seconds=None, faults=REPLAY_FAULTS):
        """Replay more than a slow receiver takes in ten seconds, and think again."""
        world = self.world
        if self.ledger.is_held(endpoint) or endpoint.tenant in self.ledger.removed_tenants:
            return None
        self.reject(endpoint, rng, LONG_REPLAY[endpoint.kind])
        if not self.ledger.at(endpoint, "dead"):
            return f"The receiver of {endpoint.name} answers 422 for now."
        world.receivers[endpoint] = Receiver(rng.choice(faults))
        replay = self.replay_all() if rng.random() < 0.3 else self._replay_dead(endpoint, rng)
        self.publish(endpoint, rng, 1)
        world.send_slowly(seconds or rng.choice([1, 3, 8]), endpoint)
        told = f"The operator replays {endpoint.name}'s rejected events to a slow receiver."
        if replay in world.replays.open:
            told += f" {self._stop_replay(replay, verb or rng.choice(STOPS), endpoint, rng)}"
        world.send()
        return told

    @action(0)
    def stop_replay(self, endpoint, rng):
        """Pause or cancel a replay that is paused, or that waits for something."""
        world = self.world
        world.check_replays()
        going = [each for each in world.replays.open if each.state != "cancelled"]
        if not going:
            return None
        told = self._stop_replay(rng.choice(going), rng.choice(STOPS), endpoint, rng)
        world.send()
        return told

    def _stop_replay(self, replay, verb, slow, rng):
        world = self.world
        before = self._read_unsent(replay)
        steered = self._steer(replay, verb, rng)
        world.replays.stop(replay, verb, ends_retries=steered == replay.ids)
        world.send_slowly(12, slow)
        after = self._read_unsent(replay)
        changed = [(before[key], row) for key, row in after.items() if before.get(key, row) != row]
        require(not changed, "what was not sent stays as it was", changed[:1])
        return f"The operator says “{verb}” to a replay, which has {len(replay.left)} left."

    def _read_unsent(self, replay):
        """Return what the API says of the dead letters that a replay has yet to send."""
        unsent = {(each.endpoint.id, each.event.id) for each in replay.left}
        return {
            key: row
            for row in self.world.api_list("/deliveries?state=dlq")
            if (key := (row["subscription_id"], row["event_id"])) in unsent
        }

    @action(0, needs_endpoint=False)
    def resume_replay(self, _, rng):
        paused = [each for each in self.world.replays.open if each.state == "paused"]
        if not paused:
            return None
        replay = rng.choice(paused)
        self.world.follow_replays()
        self._steer(replay, "resume", rng)
        self.world.replays.resume(replay)
        return f"The operator resumes a replay, which has {len(replay.left)} left."

    def _steer(self, replay, verb, rng):
        """Press a replay's button, or call the API. Return the ids whose state allowed it."""
        operator = self.world.person(None)
        states = {"pause": {"running"}, "resume": {"paused"}, "cancel": {"running", "paused"}}
        steered = [id_ for id_ in replay.ids if self.world.read_replay_state(id_) in states[verb]]
        for id_ in steered:
            if rng.random() < 0.5:
                self.calls.post(f"/replays/{id_}/{verb}", json={})
                continue
            page = operator.read(f"/replays/{id_}" + "/confirm/cancel" * (verb == "cancel"))
            form = _form_for(page, f"{id_}/{verb}")
            require(form and operator.submit(form)[1], "a button works", f"{verb} a replay")
        return steered

    @action(2)
    def discard_dead(self, endpoint, _):
        ledger = self.ledger
        erased = [owed for owed in ledger.at(endpoint, "erased") if not owed.is_closed]
        dead = [*ledger.at(endpoint, "dead"), *erased]
        if not dead or any(owed.state == "waiting" for owed in erased):
            return None
        self._start("discards", self._draft("discards", endpoint), len(dead))
        self.world.simulation.finish_discards()
        ledger.give_up(endpoint, dead)
        return f"The operator discards the {len(dead)} dead letters of {endpoint.name}."

    def _draft(self, things, endpoint):
        scope = {"sub": endpoint.id, "discarded": "0"}
        return self.calls.post(f"/{things}", json={"filter": scope}, status=201)

    def _start(self, things, draft, expected):
        require(draft["eligible"] == expected, "a draft's count", f"{draft}, not {expected}")
        self.calls.post(f"/{things}/{draft['id']}/start", json={"reason": "why not"})

    @action(2)
    def backfill(self, endpoint, rng):
        ledger = self.ledger
        passed = {owed.event for owed in ledger.at(endpoint, "passed_by")}
        passed |= {owed.event for owed in ledger.at(endpoint, "dead") if owed.is_still_missed}
        events = [
            event
            for event in ledger.events.values()
            if endpoint.takes(event) and not (event.is_erased or event.is_discarded)
            if event in passed or event.id not in endpoint.owed
            if ledger.now - event.at < timedelta(days=3)
        ]
        if not events:
            return None
        person = self._somebody(endpoint, rng)
        label = self._replay_on_page(person, endpoint, "unsent", since="-3d")
        _check_label(label, endpoint, events)
        self.world.note_replays((endpoint, event) for event in events)
        return f"The {person.role} backfills {endpoint.name}: “{label}”."

    def _replay_on_page(self, person, endpoint, kind, since=""):
        """Choose one kind in the dialog "Replay…", press its button, and return its label."""
        form = _form_for(person.read(f"/replays/new?sub={endpoint.id}"), "/replays/new")
        form.fields = {"csrf_token": form.fields["csrf_token"], "since": since}
        url, is_done = person.submit(form, sub=endpoint.id, choose=kind)
        require(is_done, "a button works", "Count")
        start = _form_for(person.open(url), "/start")
        require(
            person.submit(start, **parse_qs(urlsplit(url).query))[1], "a button works", start.label
        )
        return start.label

    # Incidents' buttons

    def _incident(self, endpoint, rng):
        self.world.judge.read_incidents()
        incidents = self.world.judge.incidents[endpoint]
        return incidents and rng.choice([incidents[0], *incidents])

    @action(9)
    def press_send(self, endpoint, rng):
        if not (incident := self._incident(endpoint, rng)):
            return None
        person = self._somebody(endpoint, rng)
        page = person.read(f"/incidents/{incident.id}")
        if (form := _form_for(page, "/send-missing")) is None:
            self._check_that_something_is_offered(endpoint, incident, page)
            return None

        def missing():
            return self._sent_by(endpoint, incident)

        def counted():
            own = _own(missing(), incident)
            return [owed for owed in own if not self.ledger.stays_deferred(endpoint, owed)]

        def number_in(page):
            label = _form_for(page, "/send-missing").label
            _check_label(
                label, endpoint, [owed.event for owed in counted() if not owed.was_sent], 0
            )
            return _number(label)

        press = _Press(self, person, "/send-missing", number_in, counted, self._fresh(endpoint))
        press.ticks_apart = rng.random() < 0.5
        told = press.run(page, self._meanwhile(endpoint, rng, may_pause=True))
        if press.form:
            self._note_sending(endpoint, press.chosen_of(missing(), incident))
            if press.form.label.startswith(("Resume", "Turn on")):
                self.ledger.resume(endpoint)
        return f"The {person.role} presses “{form.label}” on an incident of {endpoint.name}{told}."

    def _note_sending(self, endpoint, entries):
        """An incident's button replaces its paused replays, and lets a running one go on."""
        world = self.world
        for replay in world.replays.open:
            if "cancelled" in map(world.read_replay_state, replay.ids):
                world.replays.stop(replay, "cancel")
        replay = world.note_replays((endpoint, owed.event) for owed in entries)
        if not replay.ids:
            world.replays.open.remove(replay)
            promised = {each.owed for each in world.replays.owed_to(endpoint)}
            forgotten = [each.event for each in replay.left if each.owed not in promised]
            require(not forgotten, "the button sends what is missing", forgotten[:2])

    def _sent_by(self, endpoint, incident):
        return [] if incident.settled_at else self.world.judge.missing(endpoint)

    def _fresh(self, endpoint):
        """Count the waiting events that are not late, which a button's number may leave out."""
        return lambda: len(self.ledger.at(endpoint, "waiting")) - len(self.ledger.late(endpoint))

    def _check_that_something_is_offered(self, endpoint, incident, page):
        ledger = self.ledger
        is_free = not ledger.is_held(endpoint) or (
            endpoint.stop and endpoint.tenant not in ledger.paused_tenants
        )
        lacks = [owed for owed in self._sent_by(endpoint, incident) if owed.state != "waiting"]
        lacks = [owed for owed in lacks if not ledger.holds_on(owed.event)]
        is_offered = "/confirm/resume" in page
        require(is_offered or not (lacks and is_free), "what is missing is offered", incident)

    @action(3)
    def call_send(self, endpoint, rng):
        if not (incident := self._incident(endpoint, rng)):
            return None
        missing = self._sent_by(endpoint, incident)
        response = self.calls.call("POST", f"/incidents/{incident.id}/send-missing", json={})
        if response.status_code == 409:
            require(not missing, "the call sends what is missing", response.text)
            return None
        stop = endpoint.stop
        is_own = bool(stop) and stop.cause in {"gone", "failing"}
        is_own &= incident == self.world.judge.incidents[endpoint][0]
        details = f"{response.json}, with {stop}"
        require(response.json["resumed"] == is_own, "the call lifts only its own pause", details)
        self._note_sending(endpoint, missing)
        if is_own:
            self.ledger.resume(endpoint)
        return f"A script sends what an incident of {endpoint.name} has left missing."

    @action(4)
    def press_discard(self, endpoint, rng):
        ledger = self.ledger
        if not (incident := self._incident(endpoint, rng)):
            return None
        person = self._somebody(endpoint, rng)
        page = person.read(f"/incidents/{incident.id}")
        link = re.search(r'href="([^"]*/discard-missing)"', page)
        erased = [owed for owed in ledger.at(endpoint, "erased") if not owed.is_closed]
        if link is None:
            is_stuck = incident.stage == "recovered" and any(o.state == "dead" for o in erased)
            require(not is_stuck or ledger.is_held(endpoint), "there is a way to close", incident)
            return None

        def lost():
            closing = [owed for owed in ledger.at(endpoint, "erased") if not owed.is_closed]
            missing = self._sent_by(endpoint, incident)
            return closing + [owed for owed in missing if owed.state != "waiting"]

        def number_in(page):
            return _number(_form_for(page, "/discard-missing").label)

        def may_be_closed():
            return sum(owed.is_closed is None for owed in erased)

        def counted():
            return _own(lost(), incident)

        press = _Press(self, person, "/discard-missing", number_in, counted, may_be_closed)
        press.ticks_apart = rng.random() < 0.5
        dialog = person.open(html.unescape(link[1]))
        told = press.run(dialog, self._meanwhile(endpoint, rng, may_pause=False))
        self.world.simulation.finish_discards()
        ledger.give_up(endpoint, press.chosen_of(lost(), incident))
        return f"The {person.role} discards what {endpoint.name} has missed{told}."


class _Press:
    """Presses a button that shows a count. If more is affected by then, it must ask again.

    Args:
        number_in: reads the number from a page.
        affected: returns what the ledger says that the button would act on.
        slack: returns how many of those the number may leave out.
    """

    def __init__(self, people, person, path, number_in, affected, slack=lambda: 0):
        self._simulation = people.world.simulation
        self._person = person
        self._path = path
        self._number_in = number_in
        self._affected = affected
        self._slack = slack
        self.form = None
        self.ticks_apart = False

    def _read(self, page):
        shown, due = self._number_in(page), len(self._affected())
        require(due - self._slack() <= shown <= due, "a button's number", f"{shown}, not {due}")
        self.form = _form_for(page, self._path)
        if (tick := _TICK.search(page)) and (self.ticks_apart or tick["required"]):
            self.form.fields["apart"] = tick["count"]
        return shown

    def chosen_of(self, entries, incident):
        """Other troubles' dead letters are included only with their tick."""
        if self.form and "apart" in self.form.fields:
            return entries
        return _own(entries, incident)

    def run(self, page, meanwhile, **fields):
        """Press it, and again if asked. ``form`` is then the one that was carried out, if any."""
        shown = self._read(page)
        told = f", on a page from before this: {meanwhile()}" if meanwhile else ""
        with self._simulation.workers_on_call():
            page, is_done = self._person.submit(self.form, **fields)
            if not is_done:
                require(meanwhile, "a button works", f"“{self.form.label}”: {page[-3000:]}")
                if _form_for(page, self._path) is None:
                    self.form = None
                    return f"{told} It is no longer offered"
                shown = self._read(page)
                _, is_done = self._person.submit(self.form, **fields)
                told += f" It asks again, for {shown}"
        require(is_done, "a button works", self.form.label)
        due = len(self._affected()) - self._slack()
        require(due <= shown, "a button does no more than it says", f"{due}, not {shown}")
        return told


def _own(entries, incident):
    """What passed an endpoint by needs no tick, whenever that was."""
    return [owed for owed in entries if owed.state == "passed_by" or not incident.is_apart(owed)]


def _form_for(page, path):
    return next((form for form in forms_of(page) if form.action.endswith(path)), None)


def _number(label):
    return int(found[0]) if (found := re.search(r"\d+", label)) else 0


def _check_label(label, endpoint, events, count=None):
    """Check a label's count, which must say "up to" if a filter can reduce it."""
    if count is None:
        require(_number(label) == len(events), "a button's number", f"“{label}”, {len(events)}")
    is_exact = not any(endpoint.filters_out(event) for event in events)
    require(is_exact or "up to" in label, "a button's number", f"“{label}”, but some are filtered")
