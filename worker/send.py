"""One attempt, phase by phase: prepared, attempted, outgoing, answered, settled."""

from __future__ import annotations

import base64
import json
import logging
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from fencepost import __version__, events
from fencepost.deliveries.models import ErrorClass, Outgoing, Reply
from fencepost.deliveries.retry import Outcome, RetryPolicy, Verdict, classify, parse_retry_after
from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.events import trace_id
from fencepost.logs import Lines
from fencepost.store.leases import Attempted
from fencepost.store.settlements import Settlement
from fencepost.subscriptions.signing import sign
from fencepost.worker import hooks
from fencepost.worker.in_flight import InFlight
from fencepost.worker.prepare import Prepared, release
from fencepost.worker.transport.base import Transport

log = logging.getLogger(__name__)

REFUSED_DELAY = timedelta(minutes=1)
"""Before a delivery is claimed again whose attempt the database refused to record."""

USER_AGENT = f"Fencepost/{__version__}"


def outgoing(prepared: Prepared, attempted: Attempted) -> Outgoing:
    """Build and sign the request; the timestamp is the one of its ATTEMPTED row."""
    claimed, endpoint = prepared.claimed, prepared.endpoint
    timestamp = int(attempted.now.timestamp())
    message_id = str(claimed.event_id)
    signature = sign(
        endpoint.sealed.signature_scheme,
        secrets=endpoint.secrets,
        message_id=message_id,
        timestamp=timestamp,
        body=prepared.body,
        header=endpoint.sealed.signature_header,
    )
    return Outgoing(
        lease=claimed.lease,
        url=endpoint.url,
        headers=(
            ("Content-Type", prepared.content_type),
            ("User-Agent", USER_AGENT),
            ("webhook-id", message_id),
            ("webhook-timestamp", str(timestamp)),
            signature,
            ("Fencepost-Delivery", str(claimed.lease.delivery_id)),
            ("Fencepost-Attempt", str(attempted.attempt_count)),
            ("Fencepost-Token", str(claimed.lease.fencing_token)),
            ("Fencepost-Event-Type", claimed.event_type),
            *_trace(prepared, attempted),
            *endpoint.headers,
        ),
        body=prepared.body,
    )


def _trace(prepared: Prepared, attempted: Attempted) -> tuple[tuple[str, str], ...]:
    if prepared.traceparent is None:
        return ()
    if any(name.lower() == events.HEADER for name, _ in prepared.endpoint.headers):
        return ()  # the subscription has one of its own
    carried_on = events.carry_on(prepared.traceparent, attempted.id, attempted.attempt_count)
    return ((events.HEADER, carried_on),)


def unsent(prepared: Prepared, why: str) -> Settlement:
    """Give back an attempt whose row is written and whose request never left."""
    return Settlement(
        prepared.claimed.lease,
        State.ATTEMPTED,
        Cause.RETRY,
        delay=timedelta(),
        error=ErrorClass.LOCAL_ERROR,
        message=f"{why} before the request could leave",
        reason="local_error",
        is_ours=True,
    )


class Sender:
    """Hands requests to the transport and their ends to the settler.

    Args:
        transport: sends them.
        roster: knows which leases were lost meanwhile.
        settle: takes the end of each; never blocks.
        endpoint_keyring: seals what is kept of answers.
        keep_responses: ``none``, ``failures`` or ``all``.
        chance: the jitter of retries.
        report: told how each attempt ended, before ``settle`` is.
        on_free: called when a slot came free.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        roster: InFlight,
        settle: Callable[[Settlement], None],
        endpoint_keyring: Keyring,
        keep_responses: str,
        chance: random.Random,
        report: Callable[[SentRequest, Settlement], None],
        on_free: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._roster = roster
        self._settle = settle
        self._keyring = endpoint_keyring
        self._keep = keep_responses
        self._chance = chance
        self._report = report
        self._on_free = on_free

    def send(self, prepared: Prepared, attempted: Attempted) -> None:
        """Let one request leave, unless its ATTEMPTED row could not be written."""
        if attempted.is_locked or attempted.is_refused:
            self._give_back(prepared, attempted)
            return
        flight = SentRequest(prepared, attempted)
        try:
            request = outgoing(prepared, attempted)
            self._transport.send(request, lambda _, reply: self._answered(flight, reply))
        except Exception as error:  # a defect of ours must not cost its batch mates
            log.exception("delivery.unsent delivery=%s", prepared.claimed.lease.delivery_id)
            reply = Reply(
                None, ErrorClass.LOCAL_ERROR, f"could not be sent: {type(error).__name__}"
            )
            self._answered(flight, reply)

    def _give_back(self, prepared: Prepared, attempted: Attempted) -> None:
        claimed = prepared.claimed
        self._roster.hand_over(claimed.lease)
        if attempted.is_locked:  # written once the lock is gone, so it needs no delay
            self._settle(release(claimed, "locked", delay=timedelta()))
        else:
            self._settle(release(claimed, "refused", delay=REFUSED_DELAY))
        self._on_free()

    def _answered(self, flight: SentRequest, reply: Reply) -> None:
        hooks.reach("answered", flight)
        was_lost = self._roster.hand_over(flight.prepared.claimed.lease)
        try:
            settlement = decide(flight, reply, chance=self._chance, was_lost=was_lost)
        except Exception:  # a policy that nobody foresaw must not keep the lease in the roster
            log.exception("delivery.unjudged delivery=%s", flight.attempted.id)
            settlement = unjudged(flight, reply)
        self._learn(flight, settlement)
        self._report(flight, settlement)
        self._settle(self._with_response(flight, reply, settlement))
        self._on_free()

    def _learn(self, flight: SentRequest, settlement: Settlement) -> None:
        """A receiver that is overwhelmed or away gets less, one that answers gets more."""
        if settlement.is_ours or settlement.was_aborted:
            return
        timed_out = settlement.error is ErrorClass.TIMEOUT
        self._roster.learn(
            flight.prepared.claimed.subscription_id,
            failed=timed_out or settlement.cause in (Cause.RETRY, Cause.EXHAUST),
            timed_out=timed_out,
        )

    def _with_response(
        self, flight: SentRequest, reply: Reply, settlement: Settlement
    ) -> Settlement:
        """Add what is to be kept of the answer, sealed."""
        if reply.status is None or self._keep == "none":
            return settlement
        if settlement.cause is Cause.SUCCEED and self._keep != "all":
            return settlement
        kept = {
            "status": reply.status,
            "headers": reply.headers,
            "body": base64.b64encode(reply.body).decode(),
            "is_truncated": reply.body_truncated,
        }
        attempted = flight.attempted
        sealed = self._keyring.seal(
            json.dumps(kept).encode(),
            context=("response", str(attempted.id), str(attempted.attempt_count)),
        )
        return replace(settlement, response=sealed)


# How an attempt ends: by what was answered, and by what is left of its budget.

UNJUDGED_DELAY = timedelta(minutes=1)
"""Before a request is sent again whose outcome a defect of ours kept from being judged."""


@dataclass(frozen=True, slots=True)
class SentRequest:
    """A request that has left: what it takes to judge its answer."""

    prepared: Prepared
    attempted: Attempted


def decide(
    flight: SentRequest, reply: Reply, *, chance: random.Random, was_lost: bool = False
) -> Settlement:
    """Decide how the attempt ends: by what was answered, and by what is left of the budget."""
    claimed, sealed = flight.prepared.claimed, flight.prepared.endpoint.sealed
    outcome = classify(
        reply,
        retry_statuses=sealed.retry_statuses,
        no_retry_statuses=sealed.no_retry_statuses,
        preset=sealed.retry_preset,
    )
    cause, delay, reason = _decision(flight, reply, outcome, chance)
    return Settlement(
        lease=claimed.lease,
        state=State.ATTEMPTED,
        cause=cause,
        delay=delay,
        status=outcome.status,
        latency_ms=reply.latency_ms,
        error=outcome.error,
        message=outcome.message,
        detail=reply.detail,
        reason=reason,
        is_ours=outcome.error is ErrorClass.LOCAL_ERROR,
        pauses=outcome.pauses,
        was_aborted=was_lost and reply.status is None,
    )


def unjudged(flight: SentRequest, reply: Reply) -> Settlement:
    """End an attempt whose outcome our own code could not judge; it does not count."""
    return Settlement(
        flight.prepared.claimed.lease,
        State.ATTEMPTED,
        Cause.RETRY,
        delay=UNJUDGED_DELAY,
        status=reply.status,
        latency_ms=reply.latency_ms,
        error=ErrorClass.LOCAL_ERROR,
        message="this version cannot judge the outcome; see its log",
        reason="local_error",
        is_ours=True,
    )


def _decision(
    flight: SentRequest, reply: Reply, outcome: Outcome, chance: random.Random
) -> tuple[Cause, timedelta | None, str | None]:
    if outcome.verdict is Verdict.DELIVERED:
        return Cause.SUCCEED, None, None
    if outcome.verdict is Verdict.REJECT:
        return Cause.REJECT, None, "not_retryable"
    claimed, sealed, attempted = (
        flight.prepared.claimed, flight.prepared.endpoint.sealed, flight.attempted
    )  # fmt: skip
    policy = RetryPolicy(
        max_attempts=claimed.max_attempts,
        base=timedelta(seconds=sealed.backoff_base_seconds),
        cap=timedelta(seconds=sealed.backoff_cap_seconds),
        preset=sealed.retry_preset,
    )
    ended_at = attempted.now + timedelta(milliseconds=reply.latency_ms)
    floor = parse_retry_after(outcome.retry_after_raw, now=ended_at)
    used = attempted.attempt_count - claimed.budget_start
    if outcome.error is ErrorClass.LOCAL_ERROR:
        # The attempt does not count: what is left is what was left before it.
        return Cause.RETRY, policy.delay(used, chance), "local_error"
    delay = policy.next_attempt(
        used,
        first_attempt_at=attempted.first_attempt_at,
        now=ended_at,
        random=chance,
        floor=floor,
    )
    if delay is None:
        return Cause.EXHAUST, None, "budget_spent"
    return Cause.RETRY, delay, None if floor is None else "retry_after"


# One wide line for each attempt, written with those of its batch.
#
# Most of what a line costs is paid for the record, whatever it says.

_LINE: Final = (
    "delivery.attempted delivery=%s event=%s type=%s subscription=%s attempt=%s token=%s"
    " cause=%s status=%s error=%s latency_ms=%s lost=%s trace_id=%s"
)


class AttemptLog:
    """Collects the lines of attempts that have ended, from any thread."""

    def __init__(self) -> None:
        self._lines: Final[deque[tuple[object, ...]]] = deque()

    def note(self, flight: SentRequest, settlement: Settlement) -> None:
        """Keep a line until the next ``write``; no URL path, payload or secret is in it."""
        claimed = flight.prepared.claimed
        lease = claimed.lease
        traceparent = flight.prepared.traceparent
        self._lines.append(
            (
                lease.delivery_id,
                claimed.event_id,
                claimed.event_type,
                claimed.subscription_id,
                flight.attempted.attempt_count,
                lease.fencing_token,
                settlement.cause,
                settlement.status,
                settlement.error,
                settlement.latency_ms,
                settlement.was_aborted,
                traceparent and trace_id(traceparent),
            )
        )

    def write(self) -> None:
        """Write what there is by now, as one record."""
        lines = []
        while self._lines:
            lines.append(self._lines.popleft())
        if lines:
            log.info(Lines(_LINE, lines))
