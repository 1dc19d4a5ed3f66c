"""Live updates: one thread per process polls for changes and wakes the affected streams.

A stream that reconnects resumes from its "mark", a position in the trail. Without a mark it begins
with the signal ``resync``. Tenants are not sent the position.
"""

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection as Driver
from sqlalchemy import Engine, func, select
from sqlalchemy.engine import Connection

from fencepost.dashboard.db.database import translating_db_errors, unwrap_psycopg_connection
from fencepost.dashboard.db.models import Delivery, FencedWrite, Replay
from fencepost.errors import FencepostError
from fencepost.store.history import changes
from fencepost.store.history.changes import TrailPollResult

log = logging.getLogger(__name__)

_POLL_FAILURE_BACKOFF_SECONDS: Final = 5.0
_QUIET_EXTRA_INTERVALS: Final = 1.5  # after a poll that found nothing, the next is so much later
TICK_SIGNAL: Final = "tick"
"""Something may have changed that is not in the trail."""
DELIVERY_TOPIC_PREFIX: Final = "delivery:"
REPLAY_TOPIC_PREFIX: Final = "replay:"
_FENCED_WRITES_SUBQUERY: Final = (
    select(func.count())
    .where(FencedWrite.delivery_id == Delivery.id)
    .correlate(Delivery)
    .scalar_subquery()
)


type SseDataByEventName = Mapping[str, Mapping[str, Any]]
"""The data of server-sent events by event name. Several changes of one kind share one event."""
_WatchedRowsById = dict[UUID, tuple[tuple[object, ...], dict[str, Any]]]
"""For each watched delivery or replay: the values that reveal a change, and the page's data."""


@dataclass(eq=False, slots=True)
class SseSubscriber:
    """One open stream: the topics it watches and the signals it has yet to send."""

    topics: frozenset[str]
    mark: int | None = None  # changes before this database transaction id have been signalled
    session: bytes | None = None
    pending: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    is_new: bool = True  # no poll for changes has included this stream yet
    is_over: bool = False  # the viewer's login session has ended, so the stream must close
    tenant: str | None = None

    def watched_ids_with_prefix(self, prefix: str) -> frozenset[UUID]:
        """Return the ids in the topics that start with ``prefix``."""
        return frozenset(
            UUID(topic.removeprefix(prefix)) for topic in self.topics if topic.startswith(prefix)
        )


@dataclass(frozen=True, slots=True)
class PollTargets:
    """What one poll must read to serve all open streams."""

    deliveries: frozenset[UUID] = frozenset()
    replays: frozenset[UUID] = frozenset()
    sessions: frozenset[bytes] = frozenset()
    since: int | None = None  # the oldest transaction id that a reconnecting stream resumes from
    by_tenant: bool = False


@dataclass(frozen=True, slots=True)
class TrailChangeSummary:
    """A summary of new trail rows."""

    moved: bool = False
    died: int = 0  # how many deliveries entered the DLQ
    queue_changed: bool = False  # whether any delivery entered or left the DLQ
    tenants: Mapping[str, Sequence[int]] = field(default_factory=dict)
    # Too many trail rows were new to count them by tenant.
    is_full: bool = field(default=False, compare=False)

    def for_tenant(self, tenant: str | None) -> TrailChangeSummary:
        """Return the changes that concern a tenant, or all changes for None."""
        if tenant is None:
            return self
        if self.is_full:
            return TrailChangeSummary(moved=True, queue_changed=True)
        died, left = self.tenants.get(tenant, (0, 0))
        return TrailChangeSummary(tenant in self.tenants, died, died > 0 or left > 0)


@dataclass(frozen=True, slots=True)
class PollResult:
    """The result of one poll."""

    now: datetime  # by the database's clock
    mark: int  # the transaction id that a stream would resume from
    # The changes since the previous poll.
    trail: TrailChangeSummary = field(default_factory=TrailChangeSummary)
    # The changes that reconnecting streams missed; None if not requested, or if there are too many.
    resumed: TrailChangeSummary | None = None
    watched: Mapping[UUID, Mapping[str, Any]] = field(default_factory=dict)
    changed: frozenset[UUID] = frozenset()
    over: frozenset[bytes] = frozenset()  # hashes of the sessions and tokens that have ended
    # The tenants whose figures, incidents or settings may have changed. None stands for all.
    ticked: frozenset[str | None] = frozenset()


@dataclass(frozen=True, slots=True)
class SseSignalBatch:
    """Signals for a stream to send. A stream that resumes from ``mark`` misses nothing."""

    signals: SseDataByEventName = field(default_factory=dict)
    mark: int | None = None
    is_over: bool = False


class StreamHub:
    """Polls while any stream is open: every ``interval`` seconds, or less often in quiet times."""

    def __init__(
        self, source: DatabaseChangePoller, *, limit: int = 40, interval: float = 0.5
    ) -> None:
        self._poller = source
        self._limit = limit
        self._interval = interval
        self._streams: set[SseSubscriber] = set()
        self._changed = threading.Condition()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._is_quiet = False
        self._clock: tuple[datetime, float] | None = None

    def open_stream(
        self,
        topics: frozenset[str],
        *,
        mark: int | None = None,
        session: bytes | None = None,
        tenant: str | None = None,
    ) -> SseSubscriber | None:
        """Open a stream, or return None if this process is at its limit or stopping.

        ``mark`` is the id of the last event the page received from any process. If it is missing or
        too old, the first signal is ``resync``. The stream ends when ``session`` does. One tenant
        gets a quarter of the streams at most, and all tenants together half.
        """
        with self._changed:
            if len(self._streams) >= self._limit or self._stopping.is_set():
                return None
            stream_tenants = [one.tenant for one in self._streams if one.tenant]
            if tenant and (
                stream_tenants.count(tenant) >= self._limit / 4
                or len(stream_tenants) >= self._limit / 2
            ):
                return None
            viewer = SseSubscriber(topics, mark=mark, session=session, tenant=tenant)
            self._streams.add(viewer)
            # Start the polling thread on first use, because threads do not survive a fork.
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._run_poll_loop, name="live-hub", daemon=True
                )
                self._thread.start()
            self._changed.notify_all()
            return viewer

    def close_stream(self, viewer: SseSubscriber) -> None:
        """Close a stream; closing it twice does nothing."""
        with self._changed:
            self._streams.discard(viewer)

    def wait_for_signals(self, viewer: SseSubscriber, *, seconds: float) -> SseSignalBatch:
        """Wait for the viewer's signals and consume them."""
        with self._changed:
            self._changed.wait_for(
                lambda: bool(viewer.pending) or viewer.is_over or self._stopping.is_set(),
                timeout=seconds,
            )
            events = viewer.pending
            viewer.pending = {}
            return SseSignalBatch(events, viewer.mark, viewer.is_over or self._stopping.is_set())

    def estimate_database_time(self) -> datetime | None:
        """Estimate the database's current time, or return None before the first poll."""
        if self._clock is None:
            return None
        database_time, at = self._clock
        return database_time + timedelta(seconds=time.monotonic() - at)

    @property
    def stream_count(self) -> int:
        """How many streams are open."""
        return len(self._streams)

    def request_stop(self) -> None:
        """End all streams, by the time of the next poll."""
        self._stopping.set()

    def stop_and_wait(self) -> None:
        """End all streams and wait for the last poll to release its connection."""
        self.request_stop()
        if self._thread is not None:
            self._thread.join(timeout=5)

    def _run_poll_loop(self) -> None:
        had_streams = True
        while not self._stopping.is_set():
            with self._changed:
                if not self._streams:
                    if had_streams:
                        self._poller.forget_previous_poll()
                        had_streams = False
                    self._changed.wait(timeout=self._interval)
                    continue
                had_streams = True
                viewers = tuple(self._streams)
            self._stopping.wait(self._poll_and_signal(viewers))
            self._linger_while_quiet(viewers)
        with self._changed:
            self._changed.notify_all()

    def _linger_while_quiet(self, polled: tuple[SseSubscriber, ...]) -> None:
        """Put off the next poll if the last one found nothing, unless a stream opens."""
        with self._changed:
            self._changed.wait_for(
                lambda: not (self._is_quiet and self._streams.issubset(polled)),
                timeout=self._interval * _QUIET_EXTRA_INTERVALS,
            )

    def _poll_and_signal(self, viewers: tuple[SseSubscriber, ...]) -> float:
        """Poll once and queue each viewer's signals. Return the seconds until the next poll."""
        try:
            poll = self._poller.poll_changes(poll_targets_of_streams(viewers))
        except Exception as error:  # if the polling thread died, no page would update again
            is_outage = isinstance(error, FencepostError)
            log.warning("live.look_failed reason=%s", error, exc_info=not is_outage)
            self._poller.forget_previous_poll()
            # The failed poll may have lost changes, so make every page reload its data.
            with self._changed:
                for viewer in viewers:
                    viewer.is_new = True
                    viewer.mark = None
            return _POLL_FAILURE_BACKOFF_SECONDS
        self._clock = (poll.now, time.monotonic())
        with self._changed:
            for viewer in viewers:
                viewer.pending.update(signals_for_stream(poll, viewer))
                viewer.is_new = False
                viewer.mark = poll.mark
                viewer.is_over |= viewer.session in poll.over
            self._changed.notify_all()
        self._is_quiet = not (poll.trail.moved or poll.changed)
        return self._interval


class DatabaseChangePoller:
    """Polls the trail and the watched rows, holding a pooled connection for a few milliseconds."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.forget_previous_poll()

    def forget_previous_poll(self) -> None:
        """Forget the previous poll, so that the next poll starts afresh from the current state."""
        self._last_changes: TrailPollResult | None = None
        self._watched: dict[UUID, tuple[object, ...]] = {}
        # For each tenant, the transaction id below which workers have yet to count its rows.
        self._uncounted: dict[str | None, int] = {}

    def poll_changes(self, query: PollTargets) -> PollResult:
        """Return the changes since the last poll, or raise ``DatabaseUnavailableError``."""
        with translating_db_errors(), self._engine.connect() as conn:
            conn.execution_options(isolation_level="AUTOCOMMIT")
            driver = unwrap_psycopg_connection(conn)
            new_changes = changes.poll_trail(
                driver, self._last_changes, by_tenant=query.by_tenant, sessions=query.sessions
            )
            # Read what reconnecting streams missed after reading the new changes, so that no change
            # can fall between the two reads.
            resumed = _read_changes_for_reconnects(driver, query)
            deliveries = _read_watched_deliveries(conn, query.deliveries)
            replays = _read_watched_replays(conn, query.replays)
        ticked = self._follow_workers(new_changes)
        state = {id_: state for id_, (state, _) in (deliveries | replays).items()}
        changed = {id_ for id_ in state if state[id_] != self._watched.get(id_)}
        self._last_changes = new_changes
        self._watched = state
        return PollResult(
            now=new_changes.now,
            mark=new_changes.mark,
            trail=_summarize_trail_changes(new_changes),
            resumed=resumed,
            watched={id_: data for id_, (_, data) in (deliveries | replays).items()},
            changed=frozenset(changed),
            over=query.sessions.difference(new_changes.valid_sessions),
            ticked=ticked,
        )

    def _follow_workers(self, poll: TrailPollResult) -> frozenset[str | None]:
        """Return whose figures and incidents have caught up with the trail, or who has news."""
        last = self._last_changes
        is_behind_from_the_start = last is None and poll.counted_upto < poll.upto
        if poll.has_changes or is_behind_from_the_start:
            self._uncounted |= dict.fromkeys([None, *poll.tenants], poll.upto)
        ticked = {tenant for tenant, upto in self._uncounted.items() if upto <= poll.counted_upto}
        for tenant in ticked:
            del self._uncounted[tenant]
        if last and last.news != poll.news:
            ticked.add(None)
        return frozenset(ticked)


def _read_watched_deliveries(conn: Connection, ids: frozenset[UUID]) -> _WatchedRowsById:
    if not ids:
        return {}
    rows = conn.execute(
        select(
            Delivery.id,
            Delivery.seq,
            Delivery.current_state,
            _FENCED_WRITES_SUBQUERY.label("fenced"),
        ).where(Delivery.id.in_(ids))
    )
    return {
        row.id: (
            (row.seq, row.fenced),
            {"id": str(row.id), "state": row.current_state, "seq": row.seq},
        )
        for row in rows
    }


def _read_watched_replays(conn: Connection, ids: frozenset[UUID]) -> _WatchedRowsById:
    if not ids:
        return {}
    # Watch the replay's outcome counters too, because they change later than the trail does.
    numbers = (Replay.requeued, Replay.skipped, Replay.delivered, Replay.failed, Replay.passed_on)
    outlook = (Replay.sending, Replay.paused_parts, Replay.waits_for, Replay.seconds_left)
    columns = (Replay.id, Replay.eligible, Replay.state.label("state"), *numbers, *outlook)
    return {
        row.id: (
            tuple(row)[2:],
            {
                "id": str(row.id),
                "state": row.state,
                "requeued": row.requeued,
                "total": row.eligible,
            },
        )
        for row in conn.execute(select(*columns).where(Replay.id.in_(ids)))
    }


def _read_changes_for_reconnects(
    conn: Driver[Any], query: PollTargets
) -> TrailChangeSummary | None:
    if query.since is None:
        return None
    missed = changes.poll_trail_since_xid(conn, query.since, by_tenant=query.by_tenant)
    return None if missed is None else _summarize_trail_changes(missed)


def _summarize_trail_changes(new_changes: TrailPollResult) -> TrailChangeSummary:
    return TrailChangeSummary(
        new_changes.has_changes,
        new_changes.died,
        new_changes.has_dlq_changed,
        new_changes.tenants,
        new_changes.is_at_row_limit,
    )


def poll_targets_of_streams(viewers: Sequence[SseSubscriber]) -> PollTargets:
    """Combine what the streams watch. All that reconnect resume from the oldest position."""
    no_ids: frozenset[UUID] = frozenset()
    marks = [viewer.mark for viewer in viewers if viewer.is_new and viewer.mark is not None]
    return PollTargets(
        deliveries=no_ids.union(
            *(viewer.watched_ids_with_prefix(DELIVERY_TOPIC_PREFIX) for viewer in viewers)
        ),
        replays=no_ids.union(
            *(viewer.watched_ids_with_prefix(REPLAY_TOPIC_PREFIX) for viewer in viewers)
        ),
        sessions=frozenset(viewer.session for viewer in viewers if viewer.session is not None),
        since=min(marks, default=None),
        by_tenant=any(viewer.tenant for viewer in viewers),
    )


def signals_for_stream(poll: PollResult, viewer: SseSubscriber) -> dict[str, Mapping[str, Any]]:
    """Select the signals for one viewer.

    A stream that reconnects is always signalled for the delivery or replay that it watches, because
    those pages also show data that is not in the trail.
    """
    trail = poll.resumed if viewer.is_new else poll.trail
    if trail is None or (viewer.is_new and viewer.mark is None):
        return {"resync": {}}
    trail = trail.for_tenant(viewer.tenant)
    events: dict[str, Mapping[str, Any]] = {}
    if trail.moved and "overview" in viewer.topics:
        events["overview"] = {}
    if viewer.tenant in poll.ticked:
        events[TICK_SIGNAL] = {}
    if trail.queue_changed and "dlq" in viewer.topics:
        events["dlq"] = {"delta": trail.died}
    for name, prefix in (("delivery", DELIVERY_TOPIC_PREFIX), ("replay", REPLAY_TOPIC_PREFIX)):
        watched = viewer.watched_ids_with_prefix(prefix) & poll.watched.keys()
        # Any trail change may be a failure that a replay's page lists, so refresh that page.
        is_stale = viewer.is_new or (prefix == REPLAY_TOPIC_PREFIX and trail.moved)
        to_refresh = watched if is_stale else watched & poll.changed
        for id_ in sorted(to_refresh):
            events[name] = poll.watched[id_]
    return events
