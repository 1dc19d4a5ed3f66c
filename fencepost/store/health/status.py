"""The one reader of a database's status, for the overview, ``doctor``, alerts and probes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Any

from psycopg import Connection

from fencepost.deliveries.holds import Hold
from fencepost.health.diagnosis import UnhealthySubscriptions
from fencepost.health.routes import Route
from fencepost.health.status import ExpiringToken, InstallationStatus, WaitingEvent
from fencepost.health.stoppage import Stoppage, find_stoppage
from fencepost.models import CERTIFICATE_WARNING_PERIOD, Worker
from fencepost.relay.sources import Source
from fencepost.store.health.diagnoses import survey_subscription_health
from fencepost.store.health.routes import list_routes
from fencepost.store.installation.environment import is_unconfirmed_copy
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.sources import list_sources
from fencepost.store.rows import fetch_all, fetch_one, fetch_value, read_database_time
from fencepost.store.sending.holds import list_holds
from fencepost.store.sending.workers import RunningWorker, list_running_workers, list_workers

_SQL = load_named_statements("health/status.sql")


@dataclass
class DatabaseStatus:
    """Reads each part when it is first used. An age is in seconds, and 0 if nothing waits."""

    conn: Connection[Any]

    @cached_property
    def now(self) -> datetime:
        """The database's time."""
        return read_database_time(self.conn)

    @cached_property
    def workers(self) -> Sequence[Worker]:
        """The workers of the last days, with their leases. ``running_workers`` costs less."""
        return list_workers(self.conn)

    @cached_property
    def running_workers(self) -> Sequence[RunningWorker]:
        """The last report of each worker that is alive."""
        return list_running_workers(self.conn)

    @property
    def failing_jobs(self) -> Mapping[str, RunningWorker]:
        """The name of each background job that keeps failing, with one worker where it does."""
        found = {job: each for each in reversed(self.running_workers) for job in each.failing_jobs}
        return dict(sorted(found.items()))

    @cached_property
    def oldest_event(self) -> WaitingEvent | None:
        """The application's oldest event that awaits its fan-out."""
        return fetch_one(self.conn, WaitingEvent, _SQL.read_oldest_event)

    @property
    def oldest_event_age(self) -> float:
        """How long ``oldest_event`` has waited."""
        return self.age_of(self.oldest_event.created_at if self.oldest_event else None)

    @cached_property
    def expired_lease_age(self) -> float:
        """How long ago the oldest lease that is not reclaimed has expired."""
        return self.age_of(fetch_value(self.conn, _SQL.read_oldest_lease_expiry))

    @cached_property
    def holds(self) -> Sequence[Hold]:
        """The holds that are not released, oldest first."""
        return list_holds(self.conn)

    @cached_property
    def routes(self) -> Sequence[Route]:
        """Our ways to the endpoints. One with ``failing_since`` has an outage of our own."""
        return list_routes(self.conn)

    @cached_property
    def sources(self) -> Sequence[Source]:
        """The sources, each with its relay's last report."""
        return list_sources(self.conn)

    @cached_property
    def expiring_tokens(self) -> Sequence[ExpiringToken]:
        """Operators' API tokens that are in use, and expire soon or just have. Soonest first."""
        params = {"warning": CERTIFICATE_WARNING_PERIOD}
        return fetch_all(self.conn, ExpiringToken, _SQL.list_expiring_tokens, params)

    @cached_property
    def survey(self) -> UnhealthySubscriptions:
        """The subscriptions whose deliveries fail or wait, with the reasons."""
        return survey_subscription_health(self.conn)

    @property
    def stoppage(self) -> Stoppage | None:
        """The reason of ours for which events are not leaving, if there is one."""
        if is_unconfirmed_copy(self.conn):
            return "restored"
        status = InstallationStatus(
            workers=self.workers,
            holds=self.holds,
            routes=self.routes,
            sources=self.sources,
            oldest_event=self.oldest_event,
        )
        return find_stoppage(status, self.survey, self.now)

    def age_of(self, time: datetime | None) -> float:
        """Return the seconds since a time, by the database's clock."""
        return (self.now - time).total_seconds() if time else 0.0
