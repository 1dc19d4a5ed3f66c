"""The settle step: write what became of leases, in batches worth a statement."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.deliveries.models import Lease
from fencepost.deliveries.states import Cause, State
from fencepost.store.refused import note_refused, write_batch
from fencepost.store.settlements import (
    Settled,
    Settlement,
    note_health,
    note_keyless,
    pause_failing,
    pause_gone,
    settle_many,
)
from fencepost.worker import hooks, metrics
from fencepost.worker.in_flight import InFlight, Throughput
from fencepost.worker.loop import StepConnection
from fencepost.worker.prepare import KEY_UNAVAILABLE

log = logging.getLogger(__name__)

LARGEST_BATCH = 400
IDLE_SECONDS = 0.5
HEALTH_MEMORY = timedelta(minutes=1)
"""How long a worker believes what it has noted of a subscription; others note too."""

LOCKED_SECONDS, REFUSED_SECONDS = 0.1, 30.0
"""Until an outcome is tried again: while another session has its delivery locked, and after the
database refused to write it."""


class PutOff(NamedTuple):
    """An outcome that could not be written, while others could."""

    item: Settlement
    at: float
    """When to try it again."""


class Settle:
    """Take settlements from any thread and write them.

    Args:
        link: its connection.
        worker_id: this process.
        roster: forgets what is settled.
        pace: counts the requests among it.
        on_taken: called before a batch is written.
        on_settled: called after each batch: slots may have come free.
        clock: seconds that only rise.
    """

    def __init__(
        self,
        link: StepConnection,
        *,
        worker_id: str,
        roster: InFlight,
        pace: Throughput,
        on_taken: Callable[[], None],
        on_settled: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._link = link
        self._worker_id = worker_id
        self._roster = roster
        self._pace = pace
        self._on_taken = on_taken
        self._on_settled = on_settled
        self._clock = clock
        self._tray: BatchQueue[Settlement] = BatchQueue()
        self._batch: Sequence[Settlement] = ()
        self._put_off: dict[Lease, PutOff] = {}
        self._health: dict[UUID, tuple[bool, float]] = {}
        self._still_to_pause: set[UUID] = set()
        self.is_well = True
        """Whether the last batch was written: while outcomes cannot be, nothing should leave."""

    def put(self, settlement: Settlement) -> None:
        """Take one settlement; never blocks. The roster bounds how many there can be."""
        self._tray.put(settlement, can_wait=self._roster.can_wait(settlement.lease))

    def __call__(self) -> float:
        """Write one batch. A batch that could not be written is tried again as it is.

        That is safe: each row is guarded by its lease, and one that was written by a
        try whose answer was lost is known again.

        An outcome whose own row is locked or refused is put off, so that it holds up no other.
        Its lease is renewed until it is written.
        """
        if not self._batch:
            within = min(LOCKED_SECONDS, IDLE_SECONDS) if self._put_off else IDLE_SECONDS
            self._batch = self._tray.take(most=LARGEST_BATCH, within=within)
            self._on_taken()
        if self._batch:
            try:
                self._write(self._batch)
            finally:
                self.is_well = not self._batch
        if self._put_off:
            now = self._clock()
            if due := [one.item for one in self._put_off.values() if one.at <= now]:
                self._write(due[:LARGEST_BATCH])
        if self._still_to_pause:
            with self._link.use() as conn:
                self._still_to_pause = pause_gone(
                    conn, self._still_to_pause, worker_id=self._worker_id
                )
        return 0

    def _write(self, batch: Sequence[Settlement]) -> None:
        with self._link.use() as conn:
            settled, waits = self._settle(conn, batch)
            self._batch = ()
            done = self._put_aside(batch, waits) if waits or self._put_off else batch
            owners = self._roster.drop(item.lease for item in done)
            self._on_settled()
            self._pace.note(ms for item in done if (ms := item.latency_ms) is not None)
            self._report(settled)
            self._still_to_pause |= {row.still_to_pause for row in settled if row.still_to_pause}
            hooks.reach("settled", settled)
            if keyless := {
                item.lease.delivery_id: item.message or ""
                for item in done
                if item.reason == KEY_UNAVAILABLE
            }:
                note_keyless(conn, keyless)
            self._note_health(conn, self._judge_health(done, owners))

    def _note_health(self, conn: Connection[Any], health: Mapping[UUID, bool]) -> None:
        if not health:
            return
        failing = [id_ for id_, is_failing in health.items() if is_failing]
        note_health(conn, failing=failing, succeeding=health.keys() - set(failing))
        if failing:
            for subscription_id in pause_failing(conn, failing, worker_id=self._worker_id):
                log.warning("subscription.paused reason=failing subscription=%s", subscription_id)
        now = self._clock()
        until = now + HEALTH_MEMORY.total_seconds()
        # What is no longer believed is forgotten: subscriptions come and go.
        self._health = {id_: known for id_, known in self._health.items() if known[1] > now}
        self._health.update((id_, (is_failing, until)) for id_, is_failing in health.items())

    def _settle(
        self, conn: Connection[Any], batch: Sequence[Settlement]
    ) -> tuple[list[Settled], dict[Lease, float]]:
        """Write what can be written; return the seconds after which to try each of the others.

        A row that is refused is written without what the receiver sent.
        """
        settled, refused = self._try(conn, batch)
        if bare := [_without_answer(item) for item, error in refused if not _has_stalled(error)]:
            more, still_refused = self._try(conn, bare)
            settled += more
            refused = [one for one in refused if _has_stalled(one[1])] + still_refused
        waits = {item.lease: REFUSED_SECONDS for item, _ in refused}
        for row in settled:
            if row.locked:
                waits[Lease(row.id, self._worker_id, row.token)] = LOCKED_SECONDS
        return settled, waits

    def _try(
        self, conn: Connection[Any], batch: Sequence[Settlement]
    ) -> tuple[list[Settled], list[tuple[Settlement, psycopg.Error]]]:
        write = partial(settle_many, conn, worker_id=self._worker_id)
        settled, refused = write_batch(conn, batch, write)
        note_refused(conn, "settle", {item.lease.delivery_id: error for item, error in refused})
        return settled, refused

    def _put_aside(
        self, batch: Sequence[Settlement], waits: Mapping[Lease, float]
    ) -> Sequence[Settlement]:
        """Remember what was not written, and when to try it again; return the others."""
        now, done = self._clock(), []
        for item in batch:
            self._put_off.pop(item.lease, None)  # entered again at the end: all get their turn
            if (wait := waits.get(item.lease)) is None:
                done.append(item)
            else:
                self._put_off[item.lease] = PutOff(item, now + wait)
        self._roster.put_off(len(self._put_off))
        return done

    def _judge_health(
        self, done: Sequence[Settlement], owners: Sequence[UUID | None]
    ) -> dict[UUID, bool]:
        """Say which subscriptions began to fail or to succeed, as far as this process knows."""
        now = self._clock()
        news: dict[UUID, bool] = {}
        for item, subscription_id in zip(done, owners, strict=True):
            if subscription_id is None or item.is_ours or item.was_aborted:
                continue
            if item.state is not State.ATTEMPTED:
                continue
            is_failing = item.cause is not Cause.SUCCEED
            known = self._health.get(subscription_id)
            if known is None or known[0] != is_failing or known[1] <= now:
                news[subscription_id] = is_failing
        return news

    def _report(self, settled: Sequence[Settled]) -> None:
        metrics.SETTLED.inc(sum(row.settled for row in settled))
        for row in settled:
            if row.fenced:
                metrics.FENCED_OUT.inc()
                log.warning("delivery.fenced_out delivery=%s", row.id)
            if row.paused:
                log.warning("subscription.paused reason=410 delivery=%s", row.id)


def _without_answer(item: Settlement) -> Settlement:
    """Return the outcome without what the receiver sent."""
    return replace(item, message="not recorded", detail={}, response=None)


def _has_stalled(error: psycopg.Error) -> bool:
    """Return whether a write only waited too long, for example in a trigger for a locked row."""
    return isinstance(error, psycopg.errors.LockNotAvailable | psycopg.errors.QueryCanceled)


# A tray on which many threads lay things, and from which one takes batches worth its while.

ENOUGH = 200
"""A batch of so many is not waited for any longer: more are hardly cheaper for each."""

LINGER_SECONDS = 0.008
"""What a thing may lie there for others to join it."""

_T = TypeVar("_T")


class BatchQueue(Generic[_T]):
    """Things that wait to be taken together.

    One thread takes. Those that lay things down wake it once for a batch, not once for each:
    that it is woken costs both more than what it does for one.

    Args:
        enough: how many are not made to wait for more.
        linger: seconds that the others are made to wait.
    """

    def __init__(self, *, enough: int = ENOUGH, linger: float = LINGER_SECONDS) -> None:
        self._enough = enough
        self._linger = linger
        self._things: deque[_T] = deque()
        self._is_urgent = False
        self._is_empty_handed = False
        self._bell = threading.Event()

    def put(self, thing: _T, *, can_wait: bool) -> None:
        """Lay one down; never blocks.

        Args:
            thing: to be taken in the order of coming.
            can_wait: nobody is kept waiting when it is taken a little later, with others.
        """
        self._things.append(thing)
        if not can_wait:
            self._is_urgent = True
        # Noted first and looked at then, here and by the taker: one of the two sees the other.
        if not can_wait or self._is_empty_handed or len(self._things) >= self._enough:
            self._bell.set()

    def take(self, *, most: int, within: float) -> list[_T]:
        """Take what is there, and wait a little for more of it where that keeps nobody waiting.

        Args:
            most: how many to take.
            within: seconds after which to go away with nothing.
        """
        self._is_empty_handed = True
        if not self._things:
            self._bell.clear()  # it may have rung for what was taken since
            if not self._things:
                self._bell.wait(within)
        self._is_empty_handed = False
        self._bell.clear()
        if self._things and not self._is_urgent and len(self._things) < self._enough:
            self._bell.wait(self._linger)
        self._is_urgent = False
        return [self._things.popleft() for _ in range(min(most, len(self._things)))]
