"""What a worker does for all, beside its deliveries: steps that take turns on a connection."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.objects import alert_json
from fencepost.publish import Producer, publish_own
from fencepost.settings import Settings
from fencepost.store import alerts, backlog, fanout, rollups, workers
from fencepost.store.connections import begin_batch, limit_statements
from fencepost.store.refused import forget_refused
from fencepost.store.retention import expire_events, expire_trail
from fencepost.store.rollups import Progress
from fencepost.store.settlements import forget_keyless
from fencepost.worker.bulk import DiscardStep, ReplayStep
from fencepost.worker.claim import ReplayThrottle
from fencepost.worker.loop import RoundRobin, StepConnection


def large_steps(
    link: StepConnection,
    settings: Settings,
    *,
    worker_id: str,
    trickle: ReplayThrottle,
    on_new: Callable[[], None],
    clock: Callable[[], float],
) -> RoundRobin:
    """Give those with large statements: in turns they leave a processor to what is live.

    Args:
        link: their connection.
        settings: say how long things are kept.
        worker_id: as for ``ReplayStep``.
        trickle: likewise.
        on_new: likewise.
        clock: seconds that only rise.
    """
    keep = timedelta(days=settings.retention_days)
    return RoundRobin(
        ReplayStep(link, worker_id=worker_id, trickle=trickle, on_new=on_new, clock=clock),
        RollupStep(link, keep=keep),
        DiscardStep(link),
        CountDead(link),
        Retention(link, keep=keep, clock=clock),
        clock=clock,
    )


def small_steps(
    link: StepConnection, settings: Settings, *, keyring: Keyring, clock: Callable[[], float]
) -> RoundRobin:
    """Give those that must not wait for the large ones.

    Args:
        link: their connection.
        settings: say where alerts are published, and how long they are kept.
        keyring: seals what alerts say.
        clock: seconds that only rise.
    """
    return RoundRobin(
        Upkeep(link),
        Alerts(
            link,
            producer=Producer(keyring, settings.schema, settings.node_name),
            keep=timedelta(days=settings.retention_days),
        ),
        clock=clock,
    )


# The upkeep step: partitions ahead, workers long gone, waits long over.

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 60.0


class Upkeep:
    """What some worker must do now and then; each part is harmless when two do it at once.

    Args:
        link: its connection.
    """

    def __init__(self, link: StepConnection) -> None:
        self._link = link

    def __call__(self) -> float:
        """Do all of it once. A part that fails is raised after the others have run."""
        with self._link.use() as conn, ExitStack() as afterwards:
            for forget in (forget_refused, forget_keyless, workers.forget_workers):
                afterwards.callback(forget, conn)
            if made := fanout.ensure_partitions(conn):
                log.info("partitions.made count=%d", made)
        return INTERVAL_SECONDS


# The rollup step: what was committed lately is added to the figures.

INTERVAL: Final = timedelta(seconds=5)
"""Between two runs, over all workers."""

FEWEST: Final = 16
"""Transactions in one run, however many rows they brought."""

FIRST: Final = 1024
"""Transactions in the first run of a process."""

STATEMENT_LIMIT: Final = timedelta(minutes=2)
"""Of a run; one that was stopped is made smaller."""

ENOUGH: Final = 50_000
"""Rows for one run: about half a second's work."""


class RollupStep:
    """Count what was committed since the last run, whichever worker made it.

    Transactions can be counted beforehand, the rows that they wrote cannot. So while there is a
    backlog, the share of a run is doubled when the last one brought few rows, and halved when it
    brought many; it is cut when it took too long.

    Args:
        link: its connection.
        keep: how long figures are kept: as long as the deliveries that they tell of.
    """

    def __init__(self, link: StepConnection, *, keep: timedelta) -> None:
        self._link = link
        self._keep = keep
        self._transactions = FIRST
        self._is_behind = False

    def __call__(self) -> float:
        """Make one run; again at once while there is more to do."""
        with self._link.use() as conn:
            idle = rollups.read_idle_time(conn)
            if not self._is_behind and timedelta() <= idle < INTERVAL:
                return (INTERVAL - idle).total_seconds()
            with conn.transaction():
                begin_batch(conn, STATEMENT_LIMIT)
                if not rollups.take_rollup(conn):
                    return INTERVAL.total_seconds()
                self._is_behind = self._run(conn)
        return 0.0 if self._is_behind else INTERVAL.total_seconds()

    def _run(self, conn: Connection[Any]) -> bool:
        """Count, or else fold, or else add up a day; tell whether there is more."""
        at = rollups.read_progress(conn)
        try:
            rolled = rollups.roll_up(conn, transactions=self._transactions)
        except Exception:
            self._transactions = max(FEWEST, self._transactions // 4)
            raise
        if rolled.rows > ENOUGH:
            self._transactions = max(FEWEST, self._transactions // 2)
        if rolled.is_caught_up:
            return self._tidy(conn, at)
        if rolled.rows < ENOUGH // 2:
            self._transactions *= 2
        return True

    def _tidy(self, conn: Connection[Any], at: Progress) -> bool:
        if at.fold_before is not None:
            return not rollups.fold(conn, before=at.fold_before, keep=self._keep)
        if at.whole_day is not None:
            rollups.sum_up(conn, at.whole_day)
        return at.whole_day is not None


# The retention step: delete what is finished and old, a little at a time.

IDLE_SECONDS: Final = 60.0


class Retention:
    """Delete one batch; several workers take turns.

    Args:
        link: its connection.
        keep: how long finished deliveries stay.
        clock: seconds that only rise.
    """

    def __init__(
        self, link: StepConnection, *, keep: timedelta, clock: Callable[[], float]
    ) -> None:
        self._link = link
        self._keep = keep
        self._clock = clock

    def __call__(self) -> float:
        """Delete a batch of events, or, when there are no more, a partition of the trail."""
        began = self._clock()
        with self._link.use() as conn:
            expired = expire_events(conn, keep=self._keep)
            if expired.events:
                log.info(
                    "retention.expired events=%d deliveries=%d", expired.events, expired.deliveries
                )
            if not expired.is_over:
                return self._clock() - began  # half of the time is for what is live
            with conn.transaction():
                limit_statements(conn, STATEMENT_LIMIT)
                part = expire_trail(conn, keep=self._keep)
        if part is None:
            return IDLE_SECONDS
        log.info("retention.trail_expired partition=%s", part)
        return self._clock() - began


# The alerts step: look at what should not last, and tell of what did.


class Alerts:
    """Look every so often, whichever worker looked last.

    An alert and the event that tells of it are one transaction: nobody is told of what was not
    noted, and nothing is noted that nobody is told of.

    Args:
        link: its connection.
        producer: publishes the events.
        keep: how long closed alerts stay.
    """

    def __init__(self, link: StepConnection, *, producer: Producer, keep: timedelta) -> None:
        self._link = link
        self._producer = producer
        self._keep = keep

    def __call__(self) -> float:
        """Look once, if it is time and no other worker does."""
        with self._link.use() as conn:
            if self._producer.keyring.can_seal and alerts.is_due(conn):
                with conn.transaction():
                    if not alerts.take_alerts(conn):
                        return alerts.INTERVAL.total_seconds()
                    changed = alerts.follow(conn, alerts.read_wrong(conn))
                    alerts.forget_alerts(conn, keep=self._keep)
                    if changed:
                        told = [(one.kind.event_type, alert_json(one)) for one in changed]
                        publish_own(conn, told, producer=self._producer)
                for one in changed:
                    state = "closed" if one.closed_at else "opened"
                    log.warning("alert.%s kind=%s summary=%r", state, one.kind, one.summary)
        return alerts.INTERVAL.total_seconds()


# The step that counts dead letters: by what they died of, every so often.

RECOUNT_SECONDS: Final = 10.0


class CountDead:
    """Count, whichever worker counted last.

    Args:
        link: its connection.
    """

    def __init__(self, link: StepConnection) -> None:
        self._link = link

    def __call__(self) -> float:
        """Count if it is time; otherwise leave all as it is."""
        with self._link.use() as conn:
            if backlog.is_due(conn):
                with conn.transaction():
                    limit_statements(conn, STATEMENT_LIMIT)
                    backlog.recount(conn)
        return RECOUNT_SECONDS
