"""The hub: one thread per process reads what changed and wakes the streams that show it.

A stream carries signals, never content: the page then asks for the region again, where
permissions are checked and ETags make a needless answer cheap. So a signal may come
twice, and a lost one is mended by the next ``resync``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final, Protocol, TypeAlias
from uuid import UUID

from psycopg import Connection as Driver
from sqlalchemy import Engine, func, select
from sqlalchemy.engine import Connection

from fencepost.dashboard.database import driver, errors_as_ours
from fencepost.dashboard.models import Delivery, FencedWrite, Replay
from fencepost.errors import FencepostError
from fencepost.store import changes
from fencepost.store.changes import Changes
from fencepost.store.logins import list_open

log = logging.getLogger(__name__)

_AFTER_FAILURE: Final = 5.0


class Source(Protocol):
    """Where the hub looks."""

    def look(self, wanted: Wanted) -> Found:
        """Compare with the look before; raises FencepostError while the database is away."""

    def forget(self) -> None:
        """Start anew: the next look has nothing to compare with."""


@dataclass(frozen=True, slots=True)
class Told:
    """What a stream is to write.

    Attributes:
        signals: event name to data, each name once.
        mark: the id of these events: a stream that resumes from it misses nothing after them.
        is_over: the stream is to end.
    """

    signals: Signals = field(default_factory=dict)
    mark: int | None = None
    is_over: bool = False


class Hub:
    """Looks for changes while somebody watches, and for nothing while nobody does.

    Args:
        source: what it reads.
        limit: streams at a time; each one holds a thread of the server.
        interval: seconds between two looks.
    """

    def __init__(self, source: Source, *, limit: int = 40, interval: float = 0.5) -> None:
        self._source = source
        self._limit = limit
        self._interval = interval
        self._viewers: set[Viewer] = set()
        self._changed = threading.Condition()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._clock: tuple[datetime, float] | None = None

    def join(
        self, topics: frozenset[str], *, mark: int | None = None, session: bytes | None = None
    ) -> Viewer | None:
        """Open a stream; None when there are as many as this process may have.

        Args:
            topics: what its page shows.
            mark: of the last event that the page has had, from whichever process: it is told
                what came since. None, or one from too long ago: its first signal is ``resync``,
                which covers what changed since the page was made.
            session: the key of the login; the stream is over when that is.
        """
        with self._changed:
            if len(self._viewers) >= self._limit or self._stopping.is_set():
                return None
            viewer = Viewer(topics, mark=mark, session=session)
            self._viewers.add(viewer)
            if self._thread is None:  # not earlier: a thread does not survive gunicorn's fork
                self._thread = threading.Thread(target=self._run, name="live-hub", daemon=True)
                self._thread.start()
            self._changed.notify_all()
            return viewer

    def leave(self, viewer: Viewer) -> None:
        """Close a stream; closing it twice does nothing."""
        with self._changed:
            self._viewers.discard(viewer)

    def wait(self, viewer: Viewer, *, seconds: float) -> Told:
        """Wait for signals, and take what came."""
        with self._changed:
            self._changed.wait_for(
                lambda: bool(viewer.pending) or viewer.is_over or self._stopping.is_set(),
                timeout=seconds,
            )
            told, viewer.pending = viewer.pending, {}
            return Told(told, viewer.mark, viewer.is_over or self._stopping.is_set())

    def now(self) -> datetime | None:
        """Give the database's clock as of now; None before the first look."""
        if self._clock is None:
            return None
        seen, at = self._clock
        return seen + timedelta(seconds=time.monotonic() - at)

    @property
    def viewers(self) -> int:
        """How many streams are open."""
        return len(self._viewers)

    def stop(self) -> None:
        """End all streams, within one interval."""
        self._stopping.set()

    def close(self) -> None:
        """End all streams and wait until the last look is over: it holds a connection."""
        self.stop()
        if self._thread is not None:
            self._thread.join(timeout=5)

    def _run(self) -> None:
        watched = True
        while not self._stopping.is_set():
            with self._changed:
                if not self._viewers:
                    if watched:
                        self._source.forget()
                        watched = False
                    self._changed.wait(timeout=self._interval)
                    continue
                watched = True
                viewers = tuple(self._viewers)
            self._stopping.wait(self._interval if self._tell(viewers) else _AFTER_FAILURE)
        with self._changed:
            self._changed.notify_all()

    def _tell(self, viewers: tuple[Viewer, ...]) -> bool:
        """Look once and give every viewer what concerns it; False when the look failed."""
        try:
            found = self._source.look(wanted_by(viewers))
        except Exception as error:  # a hub that ended would freeze every page
            is_outage = isinstance(error, FencepostError)
            log.warning("live.look_failed reason=%s", error, exc_info=not is_outage)
            self._source.forget()
            with self._changed:  # whoever stays until it works again has missed something
                for viewer in viewers:
                    viewer.is_new, viewer.mark = True, None
            return False
        self._clock = (found.now, time.monotonic())
        with self._changed:
            for viewer in viewers:
                viewer.pending.update(signals(found, viewer))
                viewer.is_new, viewer.mark = False, found.mark
                viewer.is_over = viewer.session in found.over
            self._changed.notify_all()
        return True


# What the hub reads: what is new in the trail, and the state of what is being watched.

_FENCED: Final = (
    select(func.count())
    .where(FencedWrite.delivery_id == Delivery.id)
    .correlate(Delivery)
    .scalar_subquery()
)


class DatabaseSource:
    """Reads through the application's pool, a few milliseconds at a time.

    Args:
        engine: of the application.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.forget()

    def forget(self) -> None:
        """Start anew: what is there at the next look is no news."""
        self._last: Changes | None = None
        self._watched: dict[UUID, tuple[object, ...]] = {}

    def look(self, wanted: Wanted) -> Found:
        """Compare with the look before.

        Raises:
            DatabaseUnavailableError: the database is away.
        """
        with errors_as_ours(), self._engine.connect() as conn:
            new = changes.read_changes(driver(conn), self._last)
            # Later than the look itself, so that whoever resumes misses nothing in between.
            resumed = None if wanted.since is None else _resume(driver(conn), wanted.since)
            deliveries = _read_deliveries(conn, wanted.deliveries)
            replays = _read_replays(conn, wanted.replays)
            is_open = list_open(driver(conn), wanted.sessions) if wanted.sessions else frozenset()
        state = {id_: state for id_, (state, _) in (deliveries | replays).items()}
        changed = {
            id_ for id_ in state.keys() & self._watched.keys() if state[id_] != self._watched[id_]
        }
        if new.moved:  # the failures that a replay's page names may be among them
            changed |= replays.keys()
        self._last, self._watched = new, state
        return Found(
            now=new.now,
            mark=new.mark,
            trail=_trail(new),
            resumed=resumed,
            watched={id_: data for id_, (_, data) in (deliveries | replays).items()},
            changed=frozenset(changed),
            over=wanted.sessions - is_open,
        )


_Watched = dict[UUID, tuple[tuple[object, ...], dict[str, Any]]]
"""By id: what tells a change, and what the page is told."""


def _read_deliveries(conn: Connection, ids: frozenset[UUID]) -> _Watched:
    if not ids:
        return {}
    rows = conn.execute(
        select(Delivery.id, Delivery.seq, Delivery.current_state, _FENCED.label("fenced"))
        .where(Delivery.id.in_(ids))
    )  # fmt: skip
    return {
        row.id: (
            (row.seq, row.fenced),
            {"id": str(row.id), "state": row.current_state, "seq": row.seq},
        )
        for row in rows
    }


def _read_replays(conn: Connection, ids: frozenset[UUID]) -> _Watched:
    if not ids:
        return {}
    # Outcomes are counted a little after the moves: their numbers are news of their own.
    numbers = (Replay.requeued, Replay.skipped, Replay.delivered, Replay.failed, Replay.passed_on)
    columns = (Replay.id, Replay.eligible, Replay.state, *numbers)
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


def _resume(conn: Driver[Any], mark: int) -> Trail | None:
    found = changes.read_since(conn, mark)
    return None if found is None else _trail(found)


def _trail(found: Changes) -> Trail:
    return Trail(found.moved, found.died, found.queue_changed)


# What a look at the database found, and which of it each open page is told.

DELIVERY: Final = "delivery:"
REPLAY: Final = "replay:"

Signals: TypeAlias = Mapping[str, Mapping[str, Any]]
"""Event name to data; several changes of one kind are one signal."""


@dataclass(eq=False, slots=True)
class Viewer:
    """One open stream: what it watches, and what it has yet to be told.

    Attributes:
        topics: what its page shows.
        mark: where it stands: everything before it was told. None: nowhere.
        session: the key of the login; None: it has none that could end.
        pending: signals that it has not written yet.
        is_new: no look has told it anything.
        is_over: its login has ended.
    """

    topics: frozenset[str]
    mark: int | None = None
    session: bytes | None = None
    pending: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    is_new: bool = True
    is_over: bool = False

    def ids(self, prefix: str) -> frozenset[UUID]:
        """Give the deliveries or replays among the topics."""
        return frozenset(
            UUID(topic.removeprefix(prefix)) for topic in self.topics if topic.startswith(prefix)
        )


@dataclass(frozen=True, slots=True)
class Wanted:
    """What the viewers together want to know.

    Attributes:
        deliveries: that they watch.
        replays: that they watch.
        sessions: their logins.
        since: the oldest mark of those who resume; None: nobody does.
    """

    deliveries: frozenset[UUID] = frozenset()
    replays: frozenset[UUID] = frozenset()
    sessions: frozenset[bytes] = frozenset()
    since: int | None = None


@dataclass(frozen=True, slots=True)
class Trail:
    """What is new in the trail.

    Attributes:
        moved: whether anything is.
        died: how many deliveries entered the DLQ.
        queue_changed: whether any entered or left it.
    """

    moved: bool = False
    died: int = 0
    queue_changed: bool = False


@dataclass(frozen=True, slots=True)
class Found:
    """What a look at the database found.

    Attributes:
        now: the database's clock at that look.
        mark: where those who are told of it stand then.
        trail: what is new since the look before.
        resumed: what is new since ``Wanted.since``; None: too much, or nobody asked.
        watched: the data of every watched delivery and replay.
        changed: those of them that changed since the look before.
        over: sessions that have ended.
    """

    now: datetime
    mark: int
    trail: Trail = field(default_factory=Trail)
    resumed: Trail | None = None
    watched: Mapping[UUID, Mapping[str, Any]] = field(default_factory=dict)
    changed: frozenset[UUID] = frozenset()
    over: frozenset[bytes] = frozenset()


def wanted_by(viewers: Iterable[Viewer]) -> Wanted:
    """Put together what a look has to find out.

    Those who resume share one mark, the oldest of theirs: to be told twice does no harm.
    """
    all_of_them = tuple(viewers)
    none: frozenset[UUID] = frozenset()
    marks = [viewer.mark for viewer in all_of_them if viewer.is_new and viewer.mark is not None]
    return Wanted(
        deliveries=none.union(*(viewer.ids(DELIVERY) for viewer in all_of_them)),
        replays=none.union(*(viewer.ids(REPLAY) for viewer in all_of_them)),
        sessions=frozenset(viewer.session for viewer in all_of_them if viewer.session is not None),
        since=min(marks, default=None),
    )


def signals(found: Found, viewer: Viewer) -> dict[str, Mapping[str, Any]]:
    """Choose what a viewer is told.

    Who resumes is told of the delivery and the replay that it watches in any case: their pages
    show more than the trail.
    """
    trail = found.resumed if viewer.is_new else found.trail
    if trail is None or (viewer.is_new and viewer.mark is None):
        return {"resync": {}}
    told: dict[str, Mapping[str, Any]] = {}
    if trail.moved and "overview" in viewer.topics:
        told["overview"] = {}
    if trail.queue_changed and "dlq" in viewer.topics:
        told["dlq"] = {"delta": trail.died}
    for name, prefix in (("delivery", DELIVERY), ("replay", REPLAY)):
        watched = viewer.ids(prefix) & found.watched.keys()
        for id_ in sorted(watched if viewer.is_new else watched & found.changed):
            told[name] = found.watched[id_]
    return told
