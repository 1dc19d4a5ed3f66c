"""The demo's real traffic, with a retry, a frozen worker and an outage."""

import itertools
import time
from collections.abc import Callable, Generator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.demo import customers, outage, retry, takeover
from fencepost.demo.customers import (
    DOWN_ENDPOINT,
    FLAKY_ENDPOINT,
    RETURNING_ENDPOINT,
    SLOW_ENDPOINT,
    SampleShopEvent,
)
from fencepost.demo.receivers import ReceiverServer
from fencepost.errors import DatabaseUnavailableError
from fencepost.local.processes import ProcessSpec, argv_to_run_module
from fencepost.local.services import RunningServices, env_vars_for_metrics_port
from fencepost.models import Delivery
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.connections import DatabaseRole, translate_database_errors
from fencepost.store.history.deliveries import count_deliveries_by_state, list_deliveries
from fencepost.store.rows import read_database_time
from fencepost.store.sending.workers import list_running_workers

_SECOND_WORKER_NAME: Final = "second"


class LiveDemo:
    """Plays the scenarios side by side. Each is a generator that yields whenever it waits."""

    def __init__(
        self,
        services: RunningServices,
        receivers: ReceiverServer,
        environ: dict[str, str],
        *,
        seconds: float | None,
        connect: Callable[[DatabaseRole], Connection[Any]],
        tell: Callable[[str], None],
        show_delivery: Callable[[str, Delivery], None],
        warn: Callable[[str], None],
    ) -> None:
        self._services = services
        self._connect = connect
        self._tell = tell
        self._show_delivery = show_delivery
        self._warn = warn
        self._stop_at = None if seconds is None else time.monotonic() + seconds
        self._producer = replace(Producer.of(services.settings), to_outbox=False)
        self._random = Random(7)  # noqa: S311 - the same events each time
        self._published_count = 0
        # The ids of the workers that ran before the demo started its second worker; None until
        # then.
        self._first_worker_ids: set[str] | None = None
        self._connections: dict[DatabaseRole, Connection[Any]] = {}
        self._started_at = read_database_time(self._connection_for_db_role())
        self._scenario_factories: list[Callable[[], Generator[None]]] = [
            self._publish_traffic,
            self._demonstrate_retry,
            lambda: self._demonstrate_lease_takeover(environ),
            lambda: self._publish_on_outage_toggle(receivers),
            lambda: self._demonstrate_outage(receivers),
        ]
        self._scenarios = [start() for start in self._scenario_factories]

    def advance_scenarios(self) -> None:
        """Run each of the demo's generators to its next yield, or stop the demo if time is up."""
        if self._stop_at is not None and time.monotonic() >= self._stop_at:
            self._services.stop.request_stop()
            return
        for position, scenario in enumerate(self._scenarios):
            try:
                with translate_database_errors():
                    next(scenario, None)
            except DatabaseUnavailableError as error:
                self._warn(f"{error} Trying again.")
                self._close_db_connections()
                # Restart the scenario, because a generator that has raised cannot be resumed.
                self._scenarios[position] = self._scenario_factories[position]()

    def close(self) -> None:
        """Close the demo's generators and connections. A worker that is still frozen is resumed."""
        for scenario in self._scenarios:
            scenario.close()
        self._close_db_connections()

    def read_results(self) -> tuple[str, bool]:
        """Return a sentence with the counts, and whether this run had a retry and a dead letter."""
        with translate_database_errors(), closing(self._connection_for_db_role()) as conn:
            states = count_deliveries_by_state(conn).items()
            retried = self._find_recent_delivery(State.DELIVERED, 2)
            dead = self._find_recent_delivery(State.DLQ, 1)
        counts = ", ".join(f"{count} {state}" for state, count in states if count)
        summary = f"Published {self._published_count} events; deliveries: {counts or 'none'}."
        return summary, bool(retried and dead)

    def _publish_traffic(self) -> Generator[None]:
        due = time.monotonic()
        for tenant in itertools.chain([DOWN_ENDPOINT.tenant], customers.weighted_tenant_sequence()):
            while time.monotonic() < due:
                yield
            wait = customers.EVENT_INTERVAL.total_seconds() * self._random.uniform(0.4, 1.5)
            due = time.monotonic() + wait
            self._publish_event(tenant)

    def _publish_on_outage_toggle(self, receivers: ReceiverServer) -> Generator[None]:
        """Publish an event whenever the user repairs or breaks the server, to show the effect."""
        while True:
            was_down = receivers.is_down
            while receivers.is_down == was_down:
                yield
            self._publish_event(DOWN_ENDPOINT.tenant)

    def _demonstrate_retry(self) -> Generator[None]:
        delivery = yield from retry.run_retry_scenario(
            self._connection_for_db_role,
            publish=partial(self._publish_event, FLAKY_ENDPOINT.tenant),
        )
        self._show_delivery("A delivery failed, waited and then arrived:", delivery)

    def _demonstrate_outage(self, receivers: ReceiverServer) -> Generator[None]:
        delivery = yield from outage.run_outage_scenario(
            self._connection_for_db_role,
            receivers,
            publish=partial(self._publish_event, RETURNING_ENDPOINT.tenant),
            dashboard_url=self._services.dashboard_browser_url,
            tell=self._tell,
        )
        self._show_delivery(
            f"The events that waited for {RETURNING_ENDPOINT.tenant_name} are arriving,"
            " like this one:",
            delivery,
        )

    def _demonstrate_lease_takeover(self, environ: dict[str, str]) -> Generator[None]:
        if self._first_worker_ids is None:
            self._first_worker_ids = self._read_worker_ids()
            self._start_second_worker(environ)
        while not (new_worker_ids := self._read_worker_ids() - self._first_worker_ids):
            yield

        def pid_of_worker(worker_id: str) -> int:
            process_name = _SECOND_WORKER_NAME if worker_id in new_worker_ids else "worker"
            return self._services.supervisor.pid_of_program(process_name)

        delivery = None
        while delivery is None:
            delivery = yield from takeover.run_takeover_scenario(
                self._connection_for_db_role,
                publish=partial(self._publish_event, SLOW_ENDPOINT.tenant),
                pid_of=pid_of_worker,
                tell=self._tell,
            )
        self._show_delivery(
            "The other took over. The first woke up, and its write was fenced:", delivery
        )

    def _start_second_worker(self, environ: dict[str, str]) -> None:
        logs = self._services.logs
        argv = argv_to_run_module("fencepost.worker", "--name", _SECOND_WORKER_NAME)
        environ = environ | env_vars_for_metrics_port(self._services.settings, 1)
        log = logs and logs / f"{_SECOND_WORKER_NAME}-worker.log"
        self._services.supervisor.add_program(ProcessSpec(_SECOND_WORKER_NAME, argv, environ, log))

    def _read_worker_ids(self) -> set[str]:
        return {worker.worker_id for worker in list_running_workers(self._connection_for_db_role())}

    def _publish_event(self, tenant: str) -> UUID:
        event = SampleShopEvent.make_random(datetime.now(UTC), tenant, self._random)
        conn = self._connection_for_db_role("producer")
        with conn.transaction():
            event_id = publish(
                conn, event.type, event.payload, tenant=tenant, refs=event.refs,
                producer=self._producer,
            )  # fmt: skip
        self._published_count += 1
        return event_id

    def _find_recent_delivery(self, state: State, attempts: int) -> Delivery | None:
        """Find a delivery that has reached a state since the demo began."""
        scope = DeliveryFilter(state=(state,), min_attempts=attempts)
        rows = list_deliveries(self._connection_for_db_role(), scope, limit=1).rows
        return next((row for row in rows if row.updated_at > self._started_at), None)

    def _connection_for_db_role(self, role: DatabaseRole = "dashboard") -> Connection[Any]:
        if role not in self._connections:
            self._connections[role] = self._connect(role)
        return self._connections[role]

    def _close_db_connections(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()
