"""``fencepost doctor``'s checks of holds."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from psycopg import Connection

from fencepost.cli.findings import DoctorFinding
from fencepost.deliveries.explanation import format_duration
from fencepost.deliveries.holds import FORGOTTEN_AFTER
from fencepost.store.lists import read_database_time
from fencepost.store.sending.holds import list_holds, list_old_workers


def check_holds(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report each standing hold, and the workers that ignore it."""
    standing = list_holds(conn)
    for hold in standing:
        age = read_database_time(conn) - hold.started_at
        yield DoctorFinding(
            "problem" if age >= FORGOTTEN_AFTER else "warning",
            "hold",
            f"sending of {hold.subject} has been on hold for"
            f" {format_duration(age.total_seconds() * 1000)}, by {hold.started_by}: {hold.reason}",
            f"fencepost hold release {hold.id}",
        )
    if standing and (workers := list_old_workers(conn)):
        message = f"these workers are too old to obey it: {', '.join(workers)}"
        yield DoctorFinding("problem", "hold", message, "stop or upgrade them")
