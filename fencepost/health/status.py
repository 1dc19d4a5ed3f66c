"""The facts about a whole installation. Each of their readers has its own thresholds and words."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple
from uuid import UUID

from fencepost.deliveries.holds import Hold
from fencepost.health.routes import Route
from fencepost.models import Worker
from fencepost.relay.sources import Source
from fencepost.text import format_timestamp


class WaitingEvent(NamedTuple):
    """An event that awaits its fan-out."""

    created_at: datetime
    event_id: UUID


class ExpiringToken(NamedTuple):
    """An operator's API token that is in use, and expires soon or just has."""

    id: UUID
    name: str
    expires_at: datetime
    is_expired: bool

    def __str__(self) -> str:
        """Return what happens to it, to follow "The API token"."""
        verb = "expired" if self.is_expired else "expires"
        return f"{self.name} is in use, and {verb} at {format_timestamp(self.expires_at)}"


@dataclass(frozen=True, slots=True)
class InstallationStatus:
    """The status of the installation. A part that was not read is empty.

    Attributes:
        workers: the latest heartbeat first, and stopped workers last.
    """

    workers: Sequence[Worker] = ()
    holds: Sequence[Hold] = ()
    routes: Sequence[Route] = ()
    sources: Sequence[Source] = ()
    oldest_event: WaitingEvent | None = None

    @property
    def running_workers(self) -> Sequence[Worker]:
        """The workers that still send heartbeats."""
        return [each for each in self.workers if each.is_running]

    @property
    def can_send(self) -> bool:
        """Whether a worker is running and reports no trouble."""
        return any(not each.trouble for each in self.running_workers)
