"""The fan-out step: committed events become deliveries."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

import psycopg
from psycopg import Connection
from psycopg.errors import CheckViolation

from fencepost.encryption.keyring import Keyring
from fencepost.events import fingerprint
from fencepost.store import fanout, refused
from fencepost.store.connections import is_lent
from fencepost.store.fanout import Look, OutboxRow, Sealed
from fencepost.worker import hooks
from fencepost.worker.loop import OUTLIVED, StepConnection

log = logging.getLogger(__name__)

LARGEST_BATCH = 200
DELIVERIES_AT_ONCE = 20_000
BREATH_SECONDS = 0.02
"""Between looks while there is something to do: what comes meanwhile is taken together."""

KEYLESS_SECONDS = 0.5
"""Between looks while AWS KMS has not given the key that seals; who has it does the work."""


class FanOut:
    """Seal what came in clear, and meet every matching subscription.

    Args:
        link: its connection.
        keyring: seals the payloads.
        worker_id: for the trail.
        on_new: called when there are new deliveries to claim.
        doze: says how long to look away when there is nothing.
    """

    def __init__(
        self,
        link: StepConnection,
        *,
        keyring: Keyring,
        worker_id: str,
        on_new: Callable[[], None],
        doze: IdleWait,
    ) -> None:
        self._link = link
        self._keyring = keyring
        self._worker_id = worker_id
        self._on_new = on_new
        self._doze = doze
        self._opened = 0

    def __call__(self) -> float:
        """Fan one batch out; again at once when it was full."""
        with self._link.use() as conn:
            if self._link.opened != self._opened:
                self._doze.stir()  # a server that crashed has lost the mark
                self._opened = self._link.opened
            seen = fanout.look(conn)
            if not seen.is_waiting:
                return self._doze.rest(conn, seen)
            if not self._keyring.can_seal:
                return KEYLESS_SECONDS
            try:
                return self._make_batch(conn, seen, self._write)
            except psycopg.Error as error:
                if refused.is_about_no_row(conn, error) or isinstance(error, OUTLIVED):
                    raise
                # A day began without its partition, or the clock jumped.
                if isinstance(error, CheckViolation) and fanout.ensure_partitions(conn):
                    return 0
            # Only now: savepoints would cost every batch two round trips and a multixact.
            return self._make_batch(conn, seen, self._write_in_parts)

    def _make_batch(
        self,
        conn: Connection[Any],
        seen: fanout.Look,
        write: Callable[[Connection[Any], Sequence[OutboxRow]], int],
    ) -> float:
        with conn.transaction():
            if not fanout.take_fan_out(conn):
                return IDLE_SECONDS  # another does it, and looks after the rest
            self._doze.rouse(conn, seen)
            found = fanout.lock_outbox(conn, LARGEST_BATCH)
            rows = fanout.within(conn, found, most=DELIVERIES_AT_ONCE)
            made = write(conn, rows)
        if made:
            self._on_new()
        if rows:
            log.debug("outbox.fanned_out events=%d deliveries=%d", len(rows), made)
            hooks.reach("fanned_out", rows)
        is_all = len(rows) == len(found) < LARGEST_BATCH
        return BREATH_SECONDS if is_all else 0

    def _write(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> int:
        if retried := [row.event_id for row in rows if row.was_refused]:
            refused.limit_lock_waits(conn)
            refused.clear_refused(conn, "fan-out", retried)
        return fanout.fan_out(conn, [self._seal(row) for row in rows], worker_id=self._worker_id)

    def _write_in_parts(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> int:
        """Fan out what the database accepts. The other events stay in the outbox, set aside."""
        refused.limit_lock_waits(conn)
        made, errors = refused.write_batch(conn, rows, lambda part: [self._write(conn, part)])
        refused.note_refused(conn, "fan-out", {row.event_id: error for row, error in errors})
        return sum(made)

    def _seal(self, row: OutboxRow) -> tuple[OutboxRow, Sealed | None]:
        if row.payload is None:
            return row, None
        key_id, sealed = self._keyring.seal_payload(
            row.payload,
            event_id=row.event_id,
            content_type=row.content_type,
            event_type=row.event_type,
        )
        mac = None
        if row.is_keyed:
            mac = fingerprint(
                self._keyring,
                event_type=row.event_type,
                content_type=row.content_type,
                payload=row.payload,
            )
        return row, Sealed(key_id, sealed, mac)


# How long the fan-out may look away from an empty outbox.

IDLE_SECONDS: Final = 0.12
"""Between looks while no ring would be heard."""

SLEEPING_SECONDS: Final = 1.0
"""Between looks while a ring would be: what a broken bell misses is found by then."""

MARK_SECONDS: Final = 3
"""How long the mark holds without being renewed: a worker that died has nobody ring for long."""

SHORTEST_SECONDS: Final = 0.005


class IdleWait:
    """Sleep until a producer rings, without missing one.

    Producers ring only while somebody has marked that he sleeps: a commit with a NOTIFY takes
    a lock of the whole database, so that under load nobody may. Whether to ring is decided when
    the event is inserted, and the event appears when its transaction commits, which can be much
    later. So a mark and one more look are not enough: an event may have been inserted before
    the mark and be committed after the look. What is done about it:

    1. Mark, and only then take a transaction id of our own.
    2. Look, until no transaction with a lower id is under way; then sleep. Each pause is as long
       as all before it: what took its time to commit is found within as much again.

    An insert that did not see the mark came before it. By then its transaction had an id, for
    the trigger that decides runs after the insert. So its id is lower than ours, and the look of
    step 2, whose snapshot says who is under way, sees the event or that it never was. Every
    other insert sees the mark, and rings as it commits; the bell's connection has listened since
    before the mark. The mark is a sequence: reading and setting it is outside of transactions, so
    that no snapshot, however old, hides it (REPEATABLE READ), and what was set is seen at once.

    Only a worker that is about to fan out takes the mark away, and it looks again after that,
    and goes through both steps before it sleeps: what comes without a ring while others sleep
    is its to find. If it dies in between, or the bell breaks unnoticed, the others find
    it at their next look, ``SLEEPING_SECONDS`` later at most.

    Args:
        bell_works: whether a ring would be heard.
        clock: seconds that only rise.
    """

    def __init__(self, *, bell_works: Callable[[], bool], clock: Callable[[], float]) -> None:
        self._bell_works = bell_works
        self._clock = clock
        self._fell_asleep: int | None = None
        self._marked_at = 0.0
        self._pause = SHORTEST_SECONDS

    def rest(self, conn: Connection[Any], seen: Look) -> float:
        """Say when to look again after a look that found nothing.

        Args:
            conn: in autocommit.
            seen: that look.
        """
        if not self._bell_works():
            self.stir()
            return IDLE_SECONDS
        now = self._clock()
        if self._fell_asleep is None:
            self._fell_asleep = fanout.fall_asleep(conn, seconds=MARK_SECONDS)
            self._marked_at, self._pause = now, SHORTEST_SECONDS
            return 0
        if now - self._marked_at >= SLEEPING_SECONDS:
            fanout.stay_asleep(conn, seconds=MARK_SECONDS)
            self._marked_at = now
        if seen.oldest_running > self._fell_asleep:
            return SLEEPING_SECONDS
        self._pause = min(SLEEPING_SECONDS, 2 * self._pause)
        return self._pause

    def rouse(self, conn: Connection[Any], seen: Look) -> None:
        """Let nobody ring: there is something to do, and this worker does it.

        Args:
            conn: whatever happens to its transaction, this stays.
            seen: the look that found it.
        """
        self.stir()
        if seen.is_marked:
            fanout.wake_up(conn)

    def stir(self) -> None:
        """Forget having marked anything: the next rest begins anew."""
        self._fell_asleep = None


# The bell step: listen for the doorbell, and know whether it can be heard at all.

LISTEN_SECONDS = 1.0
PROOF_SECONDS = 30.0
"""How long one heard ring proves that the bell works."""


class NotifyListener:
    """Wakes the fan-out when a producer rings.

    It rings itself now and then, through another connection. While it hears that, polling
    may be slow. Behind a pooler it does not even listen: the pooler's next client would hear
    it instead; polling stays fast.

    Args:
        link: its connection, which listens.
        ringer: another connection, which rings.
        on_ring: called when it rings, and when it may have rung unheard.
        clock: seconds that only rise.
    """

    def __init__(
        self,
        link: StepConnection,
        ringer: StepConnection,
        *,
        on_ring: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._link = link
        self._ringer = ringer
        self._on_ring = on_ring
        self._clock = clock
        self._begun = 0
        self._listens = False
        self._rang_at = self._heard_at = float("-inf")

    @property
    def works(self) -> bool:
        """Whether it was heard lately."""
        return self._clock() - self._heard_at < 2 * PROOF_SECONDS

    def __call__(self) -> float:
        """Listen for a while."""
        try:
            with self._link.use() as conn:
                if self._link.opened != self._begun:
                    self._begin(conn)
                    self._begun = self._link.opened
                if not self._listens:
                    return PROOF_SECONDS
                self._prove()
                for notice in conn.notifies(timeout=LISTEN_SECONDS, stop_after=1):
                    if notice.payload:
                        self._heard_at = self._clock()
                    else:
                        self._on_ring()
        except Exception:
            self._heard_at = float("-inf")
            self._on_ring()  # who sleeps now must poll
            raise
        return 0

    def _begin(self, conn: Connection[Any]) -> None:
        self._rang_at = float("-inf")
        self._listens = not is_lent(conn)
        if not self._listens:
            log.info("doorbell.unheard reason=pooler")
            return
        fanout.listen(conn)
        self._on_ring()  # what was committed before is found by looking

    def _prove(self) -> None:
        now = self._clock()
        if now - self._rang_at >= PROOF_SECONDS:
            with self._ringer.use() as other:
                fanout.ring(other)
            self._rang_at = now
