"""Fixtures: the dashboards of an ordinary installation, and of the demo's busy one."""

from contextlib import closing
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from fencepost.demo.customers import DOWN_ENDPOINT
from fencepost.demo.setup import seed_database
from fencepost.encryption.keyring import Keyring
from fencepost.settings import Settings
from fencepost.store.connections import connect
from support.dashboard import Site, stop
from support.factories import stop_time
from support.ordinary import OrdinaryWeek
from support.transitions import roll

_LOOPBACK = {
    "FENCEPOST_ALLOW_HTTP": "1",
    "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8",
    "FENCEPOST_TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
}


@dataclass
class Installation:
    """A dashboard whose workers and clock stand still, and the tenants that have had trouble."""

    site: Site
    troubled: list[str]
    week: OrdinaryWeek | None = None

    def subscriptions_of(self, tenant):
        query = "SELECT id::text, name FROM webhook_subscriptions WHERE tenant = %s ORDER BY id"
        return self.site.records.conn.execute(query, (tenant,)).fetchall()


def play_week(site, **options):
    """Give a new site the history of an ordinary week."""

    def settings(url, **chosen):
        named = {f"FENCEPOST_{name.upper()}": str(value) for name, value in chosen.items()}
        own = {"FENCEPOST_DATABASE_URL": url, "FENCEPOST_TRUSTED_HOSTS": "localhost"}
        return Settings.load(site.environ | named | own)

    stop(site.process)
    url = site.environ["FENCEPOST_DATABASE_URL"]
    keyring = Keyring.parse(site.environ["FENCEPOST_ENDPOINT_KEYS"])
    with (
        patch("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0),
        closing(OrdinaryWeek(url, settings, keyring, **options)) as week,
    ):
        week.play()
    site.environ["FENCEPOST_KEYS"] = ",".join(week.simulation.keys)
    site.start_again()
    troubled = (week.rejecting, week.down, week.paused, week.flaky)
    return Installation(site, [each.tenant for each in troubled], week)


@pytest.fixture(scope="session")
def ordinary(make_site):
    return play_week(make_site("ordinary", FENCEPOST_ENVIRONMENT="production"))


@pytest.fixture(scope="session")
def busy(make_site):
    """The demo's two days, as they are before its live traffic begins."""
    site = make_site("busy", **_LOOPBACK)
    settings = Settings.load(site.environ)
    receivers = SimpleNamespace(url="http://127.0.0.1:9009", is_down=True)
    receivers.save_port_and_down_flag = Mock()
    seed_database(
        lambda role: connect(settings.database_url, role=role), settings, receivers, actor="demo"
    )
    roll(site.records.conn)
    stop_time(site.records.conn, site.records.value("SELECT fencepost_now()"))
    site.records.beat()
    site.records.conn.execute("UPDATE webhook_workers SET beat_at = '2100-01-01'")
    return Installation(site, [DOWN_ENDPOINT.tenant, "acme"])
