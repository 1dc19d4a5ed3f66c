"""What each replay has promised, and whether the receivers' record keeps those promises.

When a replay hands a delivery to the workers is the product's choice, so the ledger is told that.
Everything else is judged by the requests. Like the ledger, this imports nothing of the product.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import NamedTuple

from support.ledger import SECOND, Endpoint, Event, Owed, require

STOPS_WITHIN = 10 * SECOND
FAILURES_BEFORE_PAUSE = 40
SMALL_SHARE = 100
"""The most events that a replay may send to an endpoint which accepts none of them."""


class Stored(NamedTuple):
    """What the product has done with a delivery."""

    replay_id: str | None = None
    was_withdrawn: bool = False
    is_stopped: bool = False  # a dead letter, because a stopped replay had nothing to put back


@dataclass(eq=False)
class Promise:
    """An event that a replay has counted, and for which the receiver has had no request since.

    Attributes:
        counted: the entry as it was counted. A backfill may have none.
        is_optional: a backfill's endpoint has stopped taking the event, if only for a time.
    """

    endpoint: Endpoint
    event: Event
    counted: Owed | None
    is_handed_over: bool = False
    is_optional: bool = False

    @property
    def owed(self):
        return self.endpoint.owed.get(self.event.id)

    @property
    def is_backfill(self):
        return self.counted is None or self.counted.state == "passed_by"

    @property
    def is_retry(self):
        """Such a delivery is sent in the end, whatever becomes of the replay."""
        return not self.is_backfill and self.counted.state == "waiting"

    @property
    def is_void(self):
        if self.endpoint.removed_at or self.event.is_erased:
            return True
        if self.is_handed_over:
            return self.owed is None or self.owed.state != "waiting"
        return (self.owed and self.owed.changed_at) != (self.counted and self.counted.changed_at)

    def precedes(self, owed):
        """A backfill's and a notice's places are only as exact as their times."""
        first, second = self.event, owed.event
        is_backfill = self.is_backfill or self.owed.was_backfilled or owed.was_backfilled
        if is_backfill or first.is_addressed or second.is_addressed:
            return first.at < second.at
        return first.number < second.number


@dataclass(eq=False)
class Sent:
    """An event for which a replay has made its request."""

    endpoint: Endpoint
    owed: Owed
    times_asked: int
    is_stopped: bool = False
    may_be_taken_over: bool = False

    @property
    def event(self):
        return self.owed.event

    def is_left(self, state):
        """Whether it is in a state, and nobody has asked for it since."""
        return (self.owed.state, self.owed.times_asked) == (state, self.times_asked)


@dataclass(eq=False)
class Replay:
    """What one press has started. An incident's button can start several, with several ``ids``."""

    ids: list[str]
    left: list[Promise]
    state: str = "running"  # or paused, or cancelled
    stopped_at: datetime | None = None
    ends_retries: bool = False  # it had not ended or paused by itself when it was stopped
    sent: dict[Owed, Sent] = field(default_factory=dict)
    failures: Counter = field(default_factory=Counter)  # by endpoint, with those of retries
    unaccepted: Counter = field(default_factory=Counter)  # first requests since a success

    def may_have_paused_for(self, endpoint):
        return self.failures[endpoint] > FAILURES_BEFORE_PAUSE

    def owes(self, endpoint):
        """Return what it must still send to an endpoint, without anybody's help."""
        if self.state != "running" or self.may_have_paused_for(endpoint):
            return []
        return [each for each in self.left if each.endpoint is endpoint and not each.is_optional]


class Replays:
    """The replays that the ledger still follows."""

    def __init__(self, ledger):
        self._ledger = ledger
        self.open = []
        self._cancelled = []

    @property
    def promises(self):
        return [promise for replay in self.open for promise in replay.left]

    @property
    def stopped_retries(self):
        """The replays that people have stopped, each with an event that it may still retry."""
        stopped = [each for each in self.open + self._cancelled if each.state != "running"]
        return [
            (replay, each)
            for replay in stopped
            for each in replay.sent.values()
            if each.is_left("waiting")
        ]

    def owed_to(self, endpoint):
        return [promise for replay in self.open for promise in replay.owes(endpoint)]

    def keeps_back(self, endpoint):
        """Whether an ordered endpoint's newer events may wait for a replay."""
        running = [each for each in self.open if each.state == "running"]
        has_left = any(each.endpoint is endpoint for replay in running for each in replay.left)
        return endpoint.kind == "ordered" and has_left

    # What people asked for

    def start(self, ids, wanted):
        """``wanted`` has endpoints, each with an event."""
        replay = Replay(ids, [])
        for endpoint, event in wanted:
            owed = endpoint.owed.get(event.id)
            if owed and owed.state == "waiting":
                owed.skips_probes |= owed.was_sent or owed.was_replayed
                for earlier in (each for each in self.open if owed in each.sent):
                    earlier.sent[owed].may_be_taken_over = True
                if owed.is_due:
                    continue
            replay.left.append(Promise(endpoint, event, owed and replace(owed)))
        self.open.append(replay)
        return replay

    def stop(self, replay, verb, *, ends_retries=False):
        replay.ends_retries |= ends_retries
        if replay.state == "running":
            replay.stopped_at = self._ledger.now
        replay.state = {"pause": "paused", "cancel": "cancelled"}[verb]

    def resume(self, replay):
        replay.state, replay.stopped_at, replay.ends_retries = "running", None, False
        replay.unaccepted.clear()
        for each in replay.sent.values():
            may_be_sent = not (each.endpoint.removed_at or each.event.is_erased)
            if each.is_stopped and each.is_left("dead") and may_be_sent:
                self._ledger.send_again(each.owed)
                each.times_asked, each.is_stopped = each.owed.times_asked, False

    # What the product has handed over

    def follow(self, read_stored):
        for _, sent in self.stopped_retries:
            if read_stored(sent).is_stopped:
                self._ledger.stop_replayed(sent.owed)
                sent.is_stopped = True
        self._drop_void()
        for replay in self.open:
            for promise in list(replay.left):
                stored = read_stored(promise)
                is_ours = stored.replay_id in replay.ids and not stored.was_withdrawn
                if is_ours and not promise.is_handed_over:
                    self._hand_over(replay, promise)
                elif promise.is_handed_over and stored.is_stopped:
                    self._ledger.stop_replayed(promise.owed)
                    promise.counted, promise.is_handed_over = replace(promise.owed), False
                elif promise.is_handed_over and stored.was_withdrawn:
                    vars(promise.owed).update(vars(promise.counted))
                    promise.is_handed_over = False
                elif promise.is_handed_over and not is_ours:
                    replay.left.remove(promise)  # another replay has taken it over
        self._drop_void()

    def _hand_over(self, replay, promise):
        endpoint = promise.endpoint
        details = f"{endpoint.name}: {promise.event}"
        require(replay.state == "running", "a stopped replay hands nothing over", details)
        if promise.is_backfill:
            self._ledger.backfill(endpoint, promise.event)
        else:
            self._ledger.send_again(promise.owed)
        promise.is_handed_over = True

    def _drop_void(self):
        for replay in self.open:
            kept = [each for each in replay.left if each.event.id in self._ledger.events]
            replay.left = [each for each in kept if not each.is_void]
            for each in replay.left:
                is_wanted = each.endpoint.takes(each.event) and not each.event.is_discarded
                each.is_optional |= each.is_backfill and not (is_wanted or each.is_handed_over)

    # What receivers got

    def see_request(self, endpoint, owed):
        details = f"{endpoint.name} got {owed}"
        if endpoint.kind == "ordered":
            passed = [each.event for each in self.owed_to(endpoint) if each.precedes(owed)]
            require(not passed, "nothing overtakes a replay", f"{details} before {passed[:2]}")
        for replay, sent in self.stopped_retries:
            if sent.owed is owed and replay.ends_retries and not sent.may_be_taken_over:
                require(not self._is_silent(replay), "a stopped replay has no retries", details)
        for replay in self.open:
            for promise in [each for each in replay.left if each.owed is owed]:
                replay.left.remove(promise)
                if promise.is_handed_over and not promise.is_retry:
                    self._see_first_request(replay, promise, details)

    def _see_first_request(self, replay, promise, details):
        endpoint = promise.endpoint
        require(not self._is_silent(replay), "a replay stops within ten seconds", details)
        replay.sent[promise.owed] = Sent(endpoint, promise.owed, promise.owed.times_asked)
        replay.unaccepted[endpoint] += 1
        is_small = replay.unaccepted[endpoint] <= SMALL_SHARE
        require(is_small, "an endpoint that still fails gets a small share", details)

    def _is_silent(self, replay):
        return bool(replay.stopped_at) and self._ledger.now - replay.stopped_at > STOPS_WITHIN

    def see_answer(self, endpoint, owed, *, is_success):
        for replay in self.open:
            if is_success:
                replay.unaccepted[endpoint] = 0
            elif owed in replay.sent or owed.attempts > 1:
                replay.failures[endpoint] += 1

    def check_that_nothing_is_held_up(self, endpoints):
        """Once the workers are idle, an endpoint lacks nothing that a replay could send it."""
        for endpoint in endpoints:
            due = self._ledger.could_send(endpoint, self.owed_to(endpoint))
            lacks = f"{endpoint.name} lacks {len(due)}, such as {due[:1] and due[0].event}"
            require(not due, "a replay goes on", lacks)

    # What the product says

    def check_states(self, read_state):
        """Check each replay's state against its requests, and forget those that are over."""
        for replay in list(self.open):
            states = {read_state(id_) for id_ in replay.ids}
            unsent = [each for each in replay.left if not (each.is_optional or each.is_retry)]
            details = f"it is {states}, with {len(unsent)} unsent"
            if states <= {"done"}:
                require(not unsent, "a replay is done once each delivery had an attempt", details)
                self.open.remove(replay)
            elif replay.state == "running":
                may_pause = any(map(replay.may_have_paused_for, replay.failures))
                allowed = {"done", "running", *["paused"] * may_pause}
                require(states <= allowed, "only failures pause a replay", details)
            elif self._is_silent(replay):
                is_changed = any(each.is_handed_over for each in unsent)
                require(not is_changed, "what was not sent stays as it was", details)
                if replay.state == "cancelled":
                    self.open.remove(replay)
                    self._cancelled.append(replay)

    def check_that_they_end(self):
        """Call it after ``check_states``, when the workers have had time to notice."""
        ledger = self._ledger
        may_wait = ledger.unsent("waiting") or any(map(ledger.is_held, ledger.endpoints))
        for replay in [] if may_wait else self.open:
            may_have_paused = any(map(replay.may_have_paused_for, replay.failures))
            is_needed = replay.left or replay.state != "running" or may_have_paused
            require(is_needed, "a replay ends", replay.ids)
