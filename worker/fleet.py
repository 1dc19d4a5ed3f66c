"""A worker's part in a fleet: reporting to the owner, and making up for late copies."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from psycopg.errors import UndefinedTable

from fencepost.errors import DatabaseUnavailableError
from fencepost.store import edits, fleet, missed
from fencepost.store.connections import connect, errors_as_ours
from fencepost.worker.loop import StepConnection

log = logging.getLogger(__name__)

REPORT_SECONDS: Final = 2.0
ALONE_SECONDS: Final = 15.0
"""Between checks whether a single database has become a node."""


class Report:
    """Sends the node's reports, and sets the mark that shows whether its copies are current.

    If they are not, the node holds what it lacks, and makes up for what it missed before that.
    The connection to the owner is not kept, or every worker of the fleet would hold one.
    """

    def __init__(self, db: StepConnection, *, url: str, schema: str) -> None:
        self._db = db
        self._url = url
        self._schema = schema
        self._is_away = False

    def __call__(self) -> float:
        """Report once. An owner that is away is no error: the reports wait for it."""
        with self._db.use() as conn:
            nodes = fleet.read_fleet(conn)
            if not nodes:
                return ALONE_SECONDS
            if nodes.here.is_owner:
                return REPORT_SECONDS
            pause = 0.0 if missed.make_up(conn) else REPORT_SECONDS
            if not fleet.is_report_due(conn):
                return pause
            url, name = nodes.owner.url(self._url), "fencepost worker reports"
            try:
                with (
                    errors_as_ours(),
                    connect(url, role="worker", schema=self._schema, name=name) as owner,
                ):
                    sent = fleet.send_reports(conn, owner)
                    with suppress(UndefinedTable):  # the owner is upgraded last
                        edits.hold_lacking(conn, owner)
            except DatabaseUnavailableError as error:
                if not self._is_away and not conn.broken:
                    log.warning("owner.away node=%s error=%r", nodes.owner.name, str(error))
                    self._is_away = True
                return pause
        if self._is_away:
            log.info("owner.back node=%s", nodes.owner.name)
            self._is_away = False
        return 0.0 if sent == fleet.MOST_REPORTS else pause
