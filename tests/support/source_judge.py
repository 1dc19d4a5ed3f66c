"""Checks a source's reported state and relayed rows against the ``SourceWorld``'s record."""

import re
from itertools import combinations

from fencepost.operations.checks.sources import check_sources
from fencepost.store.health.status import DatabaseStatus
from support.source_world import TICK_SECONDS

MINUTE = 60
MOMENT = 2 * TICK_SECONDS
ALERT_SECONDS = 2 * MINUTE + 3 * TICK_SECONDS
"""A minute of lag, a minute for which it must last, and the gaps between evaluations."""

_ALERTS = """
SELECT kind FROM webhook_alerts
 WHERE kind LIKE 'source.%' AND kind <> 'source.refused'
   AND opened_at IS NOT NULL AND closed_at IS NULL
"""


class SourceJudge:
    def __init__(self, world):
        self._world = world
        self._simulation = world.simulation
        self._column = world.receivers.column
        self._last_state = None

    @property
    def said(self):
        return self._world.api.get("/sources/billing")

    @property
    def alerts(self):
        return self._column(_ALERTS)

    def check_tick(self, unreadable_seconds):
        """``unreadable_seconds`` is for how long no worker can have read a writable table."""
        said = self.said
        now = self._simulation.now
        waiting = self._world.waiting_rows()
        waited = max(((now - row.committed_at).total_seconds() for row in waiting), default=0)
        if unreadable_seconds > MOMENT:
            assert said["state"] != "relaying", f"unread for {unreadable_seconds} s: {said}"
        if waited >= MINUTE:
            untold = f"a row has waited for {waited} s: {said}"
            assert said["state"] != "relaying", untold
            assert said["lag_seconds"] >= waited - TICK_SECONDS, untold
            assert waited < ALERT_SECONDS or said["state"] == "paused" or self.alerts, untold
        if (state := (said["state"], waited // MINUTE)) != self._last_state:
            self._last_state = state
            self._check_that_all_agree(said)
        self._check_rows_that_left({row.payload for row in waiting})

    def _check_that_all_agree(self, said):
        state = said["state"]
        finding = next(check_sources(DatabaseStatus(self._simulation.people), self._world.settings))
        assert (finding.level == "ok") == (state == "relaying"), (finding, said)
        page = self._world.read_page("/sources")
        (cell,) = re.findall(r'data-label="State">(.*?)</td>', page, re.DOTALL)
        assert {"unread": "Not read"}.get(state, state.title()) in cell, (cell, said)
        metrics = self._world.read_page("/metrics")
        gauges = dict(re.findall(r'fencepost_source_(\w+){source="billing"} (\S+)', metrics))
        assert abs(float(gauges["lag_seconds"]) - said["lag_seconds"]) < 1, (gauges, said)
        assert float(gauges["up"]) == (state not in {"failing", "unread"}), (gauges, said)

    def _check_rows_that_left(self, waiting):
        events = self._world.events()
        ids = dict(events)
        assert len(ids) == len(events), "a row has two events"
        refused = self._column("SELECT event_type FROM webhook_source_refusals")
        for row in self._world.rows.values():
            if row.payload not in waiting:
                assert (row.type in ids) == row.is_valid, f"sent wrongly or lost: {row}"
                if row.is_valid and row.event_id:
                    assert ids[row.type] == row.event_id, f"its id has changed: {row}"
                assert refused.count(row.type) == (not row.is_valid), (
                    f"refused wrongly or lost: {row}"
                )

    def check_arrivals(self):
        """Each valid row has arrived once, after all of its tenant's that were committed before."""
        rows = self._world.rows
        arrived = [rows[request.body] for request in self._simulation.witness.requests]
        wanted = [row for row in rows.values() if row.is_valid and row.type.startswith("a.")]
        for row in wanted:
            assert arrived.count(row) == 1, f"{row} arrived {arrived.count(row)} times"
        assert len(arrived) == len(wanted), (wanted, arrived)
        for first, second in combinations(arrived, 2):
            if first.tenant == second.tenant:
                assert first.inserted < second.committed, f"{first} overtook {second}"
        assert self.said["refused"] == sum(not row.is_valid for row in rows.values())
