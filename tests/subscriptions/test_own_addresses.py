"""Subscriptions cannot reach Fencepost's own addresses and ports, even in an allowed network."""

from ipaddress import ip_network

import pytest

from fencepost.settings import Settings
from fencepost.subscriptions.egress import EndpointEgressRules

LOOPBACK = (ip_network("127.0.0.0/8"), ip_network("::1/128"))
HERE = "127.0.0.1"


@pytest.mark.parametrize("host", [HERE, "localhost", "0.0.0.0", "::"])  # noqa: S104 - compared
def test_own_address_and_port_are_blocked_inside_an_allowed_network(host: str) -> None:
    rules = EndpointEgressRules(allow_networks=LOOPBACK, own=frozenset({(host, 8080)}))
    assert rules.reason_ip_and_port_blocked(HERE, 8080) == "Fencepost's own"
    assert rules.reason_ip_and_port_blocked("::ffff:127.0.0.1", 8080) == "Fencepost's own"
    assert rules.reason_ip_and_port_blocked(HERE, 8081) is None
    assert rules.reason_ip_and_port_blocked("1.1.1.1", 8080) is None
    assert rules.reason_ip_and_port_blocked("10.0.0.1", 8080) == "a private address"


def test_own_address_is_allowed_by_an_exact_entry() -> None:
    own = frozenset({(HERE, 8080)})
    rules = EndpointEgressRules(allow_networks=(ip_network("127.0.0.1/32"),), own=own)
    assert rules.reason_ip_and_port_blocked(HERE, 8080) is None


def test_unresolvable_own_host_does_not_block_other_addresses() -> None:
    rules = EndpointEgressRules(own=frozenset({("no-such-host.invalid", 443)}))
    assert rules.reason_ip_and_port_blocked("1.1.1.1", 443) is None


@pytest.mark.parametrize(
    ("url", "own"),
    [
        ("postgresql://u:p%40@db.example:6543/x", {("db.example", 6543)}),
        ("postgresql://db.example/x", {("db.example", 5432)}),
        ("postgresql://[::1]:6543/x", {("::1", 6543)}),
        ("postgresql://a:1,b:2/x", {("a", 1), ("b", 2)}),
        ("postgresql:///x?host=a,b&port=7", {("a", 7), ("b", 7)}),
        ("postgresql:///x?host=/run/postgresql", set()),
        ("postgresql://%2Frun%2Fpostgresql/x", set()),
    ],
)
def test_own_addresses_include_database_dashboard_and_worker(
    url: str, own: set[tuple[str, int]]
) -> None:
    found = Settings.load(
        {
            "FENCEPOST_DATABASE_URL": url,
            "FENCEPOST_BIND": "0.0.0.0:80",
            "FENCEPOST_WORKER_BIND": "[::1]:9100",
        }
    )
    assert found.endpoint_url_rules.own == own | {("0.0.0.0", 80), ("::1", 9100)}  # noqa: S104 - compared
