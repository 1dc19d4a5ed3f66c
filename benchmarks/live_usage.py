"""How busy the processors are with each program, and what the dashboard occupies."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from psycopg import Connection

from fencepost.bench import figures
from fencepost.bench.database import Workers


@dataclass(frozen=True, slots=True)
class Reading:
    """What has been used by a moment.

    Attributes:
        at: that moment, by this process's clock.
        seconds: of processors, by the program's name.
        memory_mb: of the dashboard's largest process; None: nobody tells.
    """

    at: float
    seconds: Mapping[str, float]
    memory_mb: float | None

    def since(self, before: Reading) -> dict[str, float | None]:
        """Give what was used since an earlier moment, each with its unit in its name."""
        span = self.at - before.at
        busy = {
            f"{name}, % of a processor": 100 * (used - before.seconds[name]) / span
            for name, used in self.seconds.items()
        }
        return busy | {"dashboard, MB of its largest process": self.memory_mb}


class Meter:
    """Reads what the dashboard, the worker and PostgreSQL use.

    Args:
        conn: to the server; one that runs elsewhere is left out.
        at_work: the workers.
        site: the dashboard's first process.
    """

    def __init__(self, conn: Connection[Any], at_work: Workers, site: int) -> None:
        self._server: Final = figures.postmaster(conn.info.backend_pid)
        self._at_work: Final = at_work
        self._site: Final = site

    def read(self) -> Reading:
        """Read all of it."""
        seconds = {
            "dashboard": figures.cpu_seconds_of_all(self._site),
            "worker": self._at_work.cpu_seconds(),
        }
        if self._server is not None:
            seconds["PostgreSQL"] = figures.cpu_seconds_of_all(self._server)
        return Reading(time.monotonic(), seconds, figures.memory_mb(figures.children(self._site)))
