"""``fencepost demo``: ``fencepost up`` with invented customers, history and live traffic."""

import os
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import click

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import audit_actor_name
from fencepost.cli.terminal import print_to_stderr
from fencepost.cli.up import (
    format_shell_command,
    issue_and_print_credentials,
    start_and_stop_services,
)
from fencepost.demo import setup, shop
from fencepost.demo.customers import DOWN_ENDPOINT, TENANTS_WITH_PORTAL_LINKS
from fencepost.demo.environment import child_process_environ, find_free_port
from fencepost.demo.live import LiveDemo
from fencepost.demo.receivers import ReceiverServer, run_receivers
from fencepost.errors import SettingsError
from fencepost.local.home import prepare_home
from fencepost.local.ports import LastUsedPortFile
from fencepost.local.services import RunningServices, keep_services_running
from fencepost.models import Delivery
from fencepost.operations.connections import open_cli_connection
from fencepost.settings import Settings

_DEMO_LOOP_INTERVAL_SECONDS: Final = 0.2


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

    Starts everything that `fencepost up` does, with three dozen customers and a generated history:
    two days of events, and five months of daily counts in which the last week got worse. From then
    on the traffic is real: one endpoint is flaky, one has dead letters to replay, and one has an
    outage that ends by itself after a minute or two. A worker is frozen so that another takes over.
    Prints links to two customers' portals, and to an application that embeds them.

    Ctrl-C stops everything. The demo has an embedded database of its own, which stays in the folder
    `demo` of FENCEPOST_HOME.
    """
    home = _enter_own_home()
    print_to_stderr("Starting; the first run takes a few seconds longer.")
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
            issue_and_print_credentials(services, token_name="demo")  # noqa: S106 - a name
            _print_portal_links(services)
            _start_example_shop(services, environ, port)
            state = "is down; repair" if receivers.is_down else "is up; break"
            click.echo(
                f"Receiver   {DOWN_ENDPOINT.tenant}/{DOWN_ENDPOINT.name} {state} it at"
                f" {receivers.url}"
            )
            click.echo(f"Commands   {format_shell_command('delivery list')}")
            click.echo(f"Logs       {logs}")
            click.echo("Ctrl-C stops everything.")
            saw_retry_and_dead_letter = _play(services, receivers, environ, seconds)
    _print_event_counts_by_tenant(receivers)
    if seconds is not None and not saw_retry_and_dead_letter:
        raise click.ClickException("not everything has happened yet; give it more --seconds")


def _enter_own_home() -> Path:
    """Make a folder of the demo's own the home of this process, and of the commands it prints."""
    settings = Settings.load(os.environ)
    if not settings.is_embedded:
        raise SettingsError(
            "The demo never fills a database of yours; run it without FENCEPOST_DATABASE_URL, and"
            " without a FENCEPOST_CONFIG or FENCEPOST_PLATFORM that names one."
        )
    home = settings.home / "demo"
    prepare_home(settings.home)
    prepare_home(home)
    os.environ["FENCEPOST_HOME"] = str(home)
    return home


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
    setup.seed_database(connect, settings, receivers, actor=audit_actor_name())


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
