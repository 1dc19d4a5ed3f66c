"""The delivery state machine: states, trail facts and the table of legal transitions."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Final


class State(StrEnum):
    """The values of ``webhook_deliveries.current_state``."""

    RECEIVED = "RECEIVED"
    ENCRYPTED = "ENCRYPTED"
    LEASED = "LEASED"
    ATTEMPTED = "ATTEMPTED"
    RETRIED = "RETRIED"
    DELIVERED = "DELIVERED"
    DLQ = "DLQ"


class Fact(StrEnum):
    """A trail row that explains a state change."""

    FAILED = "FAILED"
    LEASE_EXPIRED = "LEASE_EXPIRED"
    RELEASED = "RELEASED"
    REPLAYED = "REPLAYED"
    DISCARDED = "DISCARDED"
    WITHDRAWN = "WITHDRAWN"


class Cause(StrEnum):
    """The reason for a state change. ``CAUSES`` describes each one."""

    SEAL = "SEAL"
    CLAIM = "CLAIM"
    ATTEMPT = "ATTEMPT"
    SUCCEED = "SUCCEED"
    RETRY = "RETRY"
    EXHAUST = "EXHAUST"
    REJECT = "REJECT"
    REFUSE = "REFUSE"
    FILTER = "FILTER"
    RELEASE = "RELEASE"
    EXPIRE = "EXPIRE"
    ABANDON = "ABANDON"
    SEND_NOW = "SEND_NOW"
    REPLAY = "REPLAY"
    DISCARD = "DISCARD"
    RESTORE_DEAD = "RESTORE_DEAD"
    RESTORE_DELIVERED = "RESTORE_DELIVERED"
    RESTORE_RETRY = "RESTORE_RETRY"


MEANINGS: Final[Mapping[State | Fact, str]] = MappingProxyType(
    {
        State.RECEIVED: "accepted; the payload is not encrypted yet",
        State.ENCRYPTED: "waiting for its first attempt",
        State.LEASED: "a worker is preparing the request",
        State.ATTEMPTED: "the request is in flight",
        State.RETRIED: "waiting for its next attempt",
        State.DELIVERED: "the receiver accepted it, by default with any 2xx",
        State.DLQ: "in the dead letter queue; not retried unless replayed",
        Fact.FAILED: "the attempt failed or could not be made",
        Fact.LEASE_EXPIRED: "its worker died, froze or was cut off",
        Fact.RELEASED: "the worker released it without sending",
        Fact.REPLAYED: "an operator replayed it or sent it early",
        Fact.DISCARDED: "an operator, a worker or its filter discarded it",
        Fact.WITHDRAWN: "its replay was stopped before it was sent or retried",
    }
)


CAUSES: Final[Mapping[Cause, str]] = MappingProxyType(
    {
        Cause.SEAL: "its payload was encrypted",
        Cause.CLAIM: "a worker took the lease",
        Cause.ATTEMPT: "the lease was checked and renewed before sending",
        Cause.SUCCEED: "the receiver accepted it",
        Cause.RETRY: "a retryable failure, with attempts left",
        Cause.EXHAUST: "a retryable failure on the last attempt",
        Cause.REJECT: "a permanent failure",
        Cause.REFUSE: "the request can never be sent",
        Cause.FILTER: "it is unwanted: its filter is false, or a 410 removed its subscription",
        Cause.RELEASE: "it cannot be sent now and was released",
        Cause.EXPIRE: "the lease expired, which uses no attempt",
        Cause.ABANDON: "every worker that held it crashed, until its schedule ended",
        Cause.SEND_NOW: "an operator moved the next attempt forward",
        Cause.REPLAY: "an operator replayed it",
        Cause.DISCARD: "an operator discarded it",
        Cause.RESTORE_DEAD: "a stopped replay or backfill did not send or retry it",
        Cause.RESTORE_DELIVERED: "a stopped replay did not send it again",
        Cause.RESTORE_RETRY: "a stopped replay did not send it early",
    }
)


WAITING: Final = frozenset({State.ENCRYPTED, State.RETRIED})  # can be claimed once due
UNDER_LEASE: Final = frozenset({State.LEASED, State.ATTEMPTED})
"""Under lease. The claim, heartbeat, reaper, CHECK constraint and index all use this set."""
FINISHED: Final = frozenset({State.DELIVERED, State.DLQ})
UNFINISHED: Final = tuple(sorted(set(State) - FINISHED))


class Phase(StrEnum):
    """A delivery's current activity, derived from its state and the time."""

    WAITING = "waiting"  # due but not claimed
    SLEEPING = "sleeping"  # not due yet
    DOWN = "down"  # deferred while its endpoint is down
    ON_HOLD = "on_hold"  # deferred while its type is on hold
    INFLIGHT = "inflight"  # leased by a worker
    PARKED = "parked"  # in the DLQ


@dataclass(frozen=True, slots=True)
class Move:
    """A legal move: the state it leads to and the trail rows it writes, in order."""

    to: State
    rows: tuple[State | Fact, ...]


def _move(to: State, because: Fact | None = None) -> Move:
    return Move(to, (to,) if because is None else (because, to))


TRANSITIONS: Final[Mapping[tuple[State, Cause], Move]] = MappingProxyType(
    {
        (State.RECEIVED, Cause.SEAL): _move(State.ENCRYPTED),
        (State.ENCRYPTED, Cause.CLAIM): _move(State.LEASED),
        (State.RETRIED, Cause.CLAIM): _move(State.LEASED),
        (State.LEASED, Cause.ATTEMPT): _move(State.ATTEMPTED),
        (State.LEASED, Cause.REFUSE): _move(State.DLQ, Fact.FAILED),
        (State.LEASED, Cause.FILTER): _move(State.DLQ, Fact.DISCARDED),
        (State.LEASED, Cause.RELEASE): _move(State.RETRIED, Fact.RELEASED),
        (State.LEASED, Cause.EXPIRE): _move(State.RETRIED, Fact.LEASE_EXPIRED),
        (State.LEASED, Cause.ABANDON): _move(State.DLQ, Fact.LEASE_EXPIRED),
        (State.ATTEMPTED, Cause.SUCCEED): _move(State.DELIVERED),
        (State.ATTEMPTED, Cause.RETRY): _move(State.RETRIED, Fact.FAILED),
        (State.ATTEMPTED, Cause.EXHAUST): _move(State.DLQ, Fact.FAILED),
        (State.ATTEMPTED, Cause.REJECT): _move(State.DLQ, Fact.FAILED),
        (State.ATTEMPTED, Cause.EXPIRE): _move(State.RETRIED, Fact.LEASE_EXPIRED),
        (State.ATTEMPTED, Cause.ABANDON): _move(State.DLQ, Fact.LEASE_EXPIRED),
        (State.RETRIED, Cause.SEND_NOW): _move(State.RETRIED, Fact.REPLAYED),
        (State.DLQ, Cause.REPLAY): _move(State.RETRIED, Fact.REPLAYED),
        (State.DELIVERED, Cause.REPLAY): _move(State.RETRIED, Fact.REPLAYED),
        (State.ENCRYPTED, Cause.DISCARD): _move(State.DLQ, Fact.DISCARDED),
        (State.RETRIED, Cause.DISCARD): _move(State.DLQ, Fact.DISCARDED),
        (State.DLQ, Cause.DISCARD): _move(State.DLQ, Fact.DISCARDED),
        (State.ENCRYPTED, Cause.RESTORE_DEAD): _move(State.DLQ, Fact.WITHDRAWN),
        (State.RETRIED, Cause.RESTORE_DEAD): _move(State.DLQ, Fact.WITHDRAWN),
        (State.RETRIED, Cause.RESTORE_DELIVERED): _move(State.DELIVERED, Fact.WITHDRAWN),
        (State.RETRIED, Cause.RESTORE_RETRY): _move(State.RETRIED, Fact.WITHDRAWN),
    }
)
"""The source of the database guards, worker decisions, dashboard buttons and state diagram."""


def move(state: State, cause: Cause) -> Move:
    """Look up a transition. Raise ``KeyError`` if it is illegal."""
    return TRANSITIONS[state, cause]


def causes_from(state: State) -> frozenset[Cause]:
    """Return the causes that are legal in ``state``."""
    return frozenset(cause for origin, cause in TRANSITIONS if origin is state)


def legal_moves() -> Mapping[tuple[State, State], int]:
    """Map each legal pair of states to the number of trail rows it writes."""
    return {
        (origin, transition.to): len(transition.rows)
        for (origin, _), transition in TRANSITIONS.items()
    }
