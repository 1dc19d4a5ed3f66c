"""The cursor against a model of PostgreSQL: a read never skips a committed row for a later one."""

import itertools
import random

import pytest

from fencepost.relay.cursor import OutboxCursor

LIMIT = 5


class Source:
    """A model of a source. Its snapshots list only open transactions below the newest ended one."""

    def __init__(self):
        self.rows = set()
        self.open = {}
        self.walked = 0
        self._deleted = []
        self._xids = itertools.count(1)
        self._ids = itertools.count(1)
        self._newest_ended = 0

    def begin(self):
        self.open[xid := next(self._xids)] = []
        return xid

    def insert(self, xid):
        self.open[xid].append(next(self._ids))

    def end(self, xid, *, commits=True):
        rows = self.open.pop(xid)
        self.rows.update(rows if commits else ())
        self._newest_ended = max(self._newest_ended, xid)

    def relay(self, cursor, now):
        ended = [floor for xid, floor in cursor.floors.items() if xid not in self.open]
        start = min([cursor.next_read_lower_bound, *ended])
        ids = sorted(id_ for id_ in self.rows if id_ > start)[:LIMIT]
        assert ids == sorted(self.rows)[:LIMIT]
        listed = [xid for xid in self.open if xid < self._newest_ended]
        self.walked += sum(id_ > start for id_ in self._deleted)
        if ids:
            self.rows -= set(ids)
            self._deleted += ids
            self.end(self.begin())
        stopped_at = ids[-1] if len(ids) == LIMIT else None
        newest = max(self.rows, default=None)
        cursor.advance(ids, listed, stopped_at=stopped_at, newest_id=newest, began=now, ended=now)


@pytest.mark.parametrize("seed", range(40))
def test_every_read_returns_the_oldest_committed_rows(seed):
    rng, source, cursor, now = random.Random(seed), Source(), OutboxCursor(), 0.0
    for _ in range(600):
        drawn = rng.random()
        if drawn < 0.15 or not source.open:
            source.begin()
        elif drawn < 0.55:
            source.insert(rng.choice(list(source.open)))
        elif drawn < 0.7:
            source.end(rng.choice(list(source.open)), commits=rng.random() < 0.8)
        else:
            now += rng.choice([0.01, 2])
            source.relay(cursor, now)


def test_deleted_rows_are_not_rescanned_during_a_long_transaction():
    source, cursor = Source(), OutboxCursor()
    source.insert(source.begin())
    for now in range(1000):
        source.insert(xid := source.begin())
        source.end(xid)
        source.relay(cursor, now)
    assert source.walked < 3000


def test_one_slow_sweep_does_not_put_off_the_next():
    cursor = OutboxCursor()
    for began, is_due in ((0, True), (10, False)):
        cursor.sweep_if_changed(None, began)
        cursor.advance([], [], stopped_at=None, newest_id=None, began=began, ended=began + 4)
        assert cursor.is_sweep_due(began + 10) == is_due
