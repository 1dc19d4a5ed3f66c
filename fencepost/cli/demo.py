"""``fencepost demo``: ``fencepost up`` with invented customers, history and live traffic."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Generator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Final
from uuid import UUID

import click
from psycopg import Connection

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import audit_actor_name
from fencepost.cli.terminal import print_to_stderr
from fencepost.cli.up import (
    format_shell_command,
    issue_and_print_credentials,
    start_and_stop_services,
)
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.demo import customers, outage, retry, setup, shop, takeover
from fencepost.demo.customers import (
    DOWN_ENDPOINT,
    FLAKY_ENDPOINT,
    RETURNING_ENDPOINT,
    SLOW_ENDPOINT,
    TENANTS_WITH_PORTAL_LINKS,
    SampleShopEvent,
)
from fencepost.demo.environment import child_process_environ, find_free_port
from fencepost.demo.receivers import ReceiverServer, run_receivers
from fencepost.errors import DatabaseUnavailableError
from fencepost.local.home import prepare_home
from fencepost.local.ports import LastUsedPortFile
from fencepost.local.processes import ProcessSpec, argv_to_run_module
from fencepost.local.services import (
    RunningServices,
    env_vars_for_metrics_port,
    keep_services_running,
)
from fencepost.models import Delivery
from fencepost.operations.connections import open_cli_connection
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.settings import Settings
from fencepost.store.connections import DatabaseRole, translate_database_errors
from fencepost.store.history.deliveries import count_deliveries_by_state, list_deliveries
from fencepost.store.installation.checks import read_worker_heartbeats
from fencepost.store.lists import read_database_time

_DEMO_LOOP_INTERVAL_SECONDS: Final = 0.2
_SECOND_WORKER_NAME: Final = "second"


@click.command(
    "demo", cls=CommandWithExamples, examples=("fencepost demo", "fencepost demo --seconds 30")
)
@click.option(
    "--seconds",
    type=click.FloatRange(1),
    metavar="N",
    help="Stop after N seconds. Exits with 1 unless a delivery succeeded after a retry and another"
    " was dead-lettered by then.",
)
def demo_command(seconds: float | None) -> None:
    """Run a demo with sample customers and traffic.

    Starts everything that `fencepost up` does, with three dozen customers and a generated day of
    history. From then on the traffic is real: one endpoint is flaky, one has dead letters to
    replay, and one has an outage that ends by itself after a minute or two. A worker is frozen so
    that another takes over. Prints links to two customers' portals, and to an application that
    embeds them.

    Ctrl-C stops everything. The data stays in FENCEPOST_HOME.
    """
    print_to_stderr("Starting; the first run takes a few seconds longer.")
    home = Settings.load(os.environ).home
    prepare_home(home)
    with run_receivers(home / "demo.json") as receivers:
        port = LastUsedPortFile(home / "shop_port").choose_free_port(find_free_port())
        # The example shop embeds the portal in a frame. Both must be on the same host, since
        # WebKit stores no cookies in cross-site frames.
        environ = child_process_environ(
            receivers, f"http://127.0.0.1:{port},http://localhost:{port}"
        )
        logs = home / "logs"
        with start_and_stop_services(
            environ, logs=logs, seed_database=partial(_seed_database, receivers)
        ) as services:
            if services is None:
                return
            issue_and_print_credentials(
                services,
                token_name="demo",  # noqa: S106 - a name
                landing_path="/overview?from=-1d",
            )
            _print_portal_links(services)
            _start_example_shop(services, environ, port)
            state = "is down; repair" if receivers.is_down else "is up; break"
            click.echo(
                f"Receiver   {DOWN_ENDPOINT.tenant}/{DOWN_ENDPOINT.name} {state} it at"
                f" {receivers.url}"
            )
            click.echo(f"Logs       {logs}")
            click.echo("Ctrl-C stops everything.")
            saw_retry_and_dead_letter = _play(services, receivers, environ, seconds)
    _print_event_counts_by_tenant(receivers)
    if seconds is not None and not saw_retry_and_dead_letter:
        raise click.ClickException("not everything has happened yet; give it more --seconds")


def _play(
    services: RunningServices,
    receivers: ReceiverServer,
    environ: dict[str, str],
    seconds: float | None,
) -> bool:
    """Play the live demo to its end. Return whether it had a retry and a dead letter."""
    demo = LiveDemo(
        services,
        receivers,
        environ,
        seconds=seconds,
        connect=partial(open_cli_connection, services.settings),
        tell=lambda text: click.echo(f"\n{text}"),
        show_delivery=partial(_print_delivery_link, services.dashboard_browser_url),
        warn=print_to_stderr,
    )
    with closing(demo):
        keep_services_running(
            services,
            on_interval=demo.advance_scenarios,
            interval_seconds=_DEMO_LOOP_INTERVAL_SECONDS,
        )
    services.drain()  # stop the worker and dashboard, once their requests have ended
    summary, is_complete = demo.read_results()
    click.echo(summary)
    return is_complete


def _print_delivery_link(dashboard_url: str, caption: str, delivery: Delivery) -> None:
    command = format_shell_command(f"delivery show {delivery.id}")
    click.echo(f"\n{caption}\n  {dashboard_url}/deliveries/{delivery.id}\n  {command}")


def _start_example_shop(services: RunningServices, environ: dict[str, str], port: int) -> None:
    with open_cli_connection(services.settings, "dashboard") as conn, conn.transaction():
        token = shop.create_shop_api_token(conn, actor=audit_actor_name())
    shop_environ = {"FENCEPOST_URL": services.dashboard_browser_url, "FENCEPOST_TOKEN": token}
    shop_environ["SHOP_DATABASE_URL"] = services.settings.database_url or ""
    log = services.logs and services.logs / "shop.log"
    services.supervisor.add_program(shop.shop_process_spec(environ | shop_environ, port, log))
    click.echo(f"Embedded   http://127.0.0.1:{port}  (the portal inside examples/portal/shop.py)")


def _seed_database(receivers: ReceiverServer, settings: Settings) -> None:
    connect = partial(open_cli_connection, settings)
    setup.seed_database(connect, settings, receivers, actor=audit_actor_name(), say=print_to_stderr)


def _print_portal_links(services: RunningServices) -> None:
    with open_cli_connection(services.settings, "dashboard") as conn, conn.transaction():
        links = setup.make_portal_links(conn, services.dashboard_browser_url, audit_actor_name())
    for tenant, link in links.items():
        click.echo(f"Portal     {link}  (as {tenant}; once, within a day)")


def _print_event_counts_by_tenant(receivers: ReceiverServer) -> None:
    for tenant in TENANTS_WITH_PORTAL_LINKS:
        counts = receivers.count_events_by_customer(tenant)
        summary = f"{counts.pop(tenant, 0)} of its own, {counts.total()} of others"
        click.echo(f"Events that reached {tenant}'s endpoints: {summary}.")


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
        self._scenario_factories: list[Callable[[], Generator[None, None, None]]] = [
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

    def _publish_traffic(self) -> Generator[None, None, None]:
        due = time.monotonic()
        for tenant in itertools.chain([DOWN_ENDPOINT.tenant], customers.weighted_tenant_sequence()):
            while time.monotonic() < due:
                yield
            wait = customers.EVENT_INTERVAL.total_seconds() * self._random.uniform(0.4, 1.5)
            due = time.monotonic() + wait
            self._publish_event(tenant)

    def _publish_on_outage_toggle(self, receivers: ReceiverServer) -> Generator[None, None, None]:
        """Publish an event whenever the user repairs or breaks the server, to show the effect."""
        while True:
            was_down = receivers.is_down
            while receivers.is_down == was_down:
                yield
            self._publish_event(DOWN_ENDPOINT.tenant)

    def _demonstrate_retry(self) -> Generator[None, None, None]:
        delivery = yield from retry.run_retry_scenario(
            self._connection_for_db_role,
            publish=partial(self._publish_event, FLAKY_ENDPOINT.tenant),
        )
        self._show_delivery("A delivery failed, waited and then arrived:", delivery)

    def _demonstrate_outage(self, receivers: ReceiverServer) -> Generator[None, None, None]:
        delivery = yield from outage.run_outage_scenario(
            self._connection_for_db_role,
            receivers,
            publish=partial(self._publish_event, RETURNING_ENDPOINT.tenant),
            dashboard_url=self._services.dashboard_browser_url,
            tell=self._tell,
        )
        self._show_delivery(
            f"The events that waited for {RETURNING_ENDPOINT.tenant} are arriving, like this one:",
            delivery,
        )

    def _demonstrate_lease_takeover(self, environ: dict[str, str]) -> Generator[None, None, None]:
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
        return {
            worker.worker_id for worker in read_worker_heartbeats(self._connection_for_db_role())
        }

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
