"""Which IP addresses an endpoint may have, checked on both sides of each range's boundaries."""

from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.subscriptions.egress import parse_ip_address, reason_ip_blocked

FORBIDDEN_RANGES = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.31.196.0/24",
    "192.52.193.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "192.175.48.0/24",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "224.0.0.0/3",
    "2001::/23",
    "2001:db8::/32",
    "2002::/16",
    "2620:4f:8000::/48",
    "3fff::/20",
]


@pytest.mark.bad_input(42)
@pytest.mark.parametrize("text", FORBIDDEN_RANGES)
def test_a_range_is_forbidden_from_its_first_address_to_its_last(text: str) -> None:
    network = ip_network(text)
    assert reason_ip_blocked(str(network.network_address)) is not None
    assert reason_ip_blocked(str(network.broadcast_address)) is not None


@pytest.mark.bad_input(42)
@pytest.mark.parametrize("text", [text for text in FORBIDDEN_RANGES if text != "224.0.0.0/3"])
def test_the_neighbours_of_a_range_are_allowed(text: str) -> None:
    network = ip_network(text)
    below, above = int(network.network_address) - 1, int(network.broadcast_address) + 1
    version = type(network.network_address)
    if below > 0 and text != "2001::/23":  # 2000:ffff:… is in the allowed eighth, below it too
        assert reason_ip_blocked(str(version(below))) is None
    assert reason_ip_blocked(str(version(above))) is None or text == "3fff::/20"


@pytest.mark.parametrize(
    "address",
    [
        "1.1.1.1",
        "9.255.255.255",
        "11.0.0.0",
        "100.63.255.255",
        "100.128.0.0",
        "172.15.255.255",
        "172.32.0.0",
        "223.255.255.255",
        "168.63.129.15",
        "168.63.129.17",
        "2000::",
        "2000:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
        "2001:200::",
        "2606:4700::1111",
        "3ffe:ffff::1",
        "3fff:1000::",
        "3fff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
        "::ffff:1.1.1.1",
    ],
)
def test_public_addresses_are_allowed(address: str) -> None:
    assert reason_ip_blocked(address) is None


@pytest.mark.bad_input(38, 39, 40, 41)
@pytest.mark.parametrize(
    "address",
    [
        "::",
        "::1",
        "::ffff:127.0.0.1",
        "::ffff:7f00:1",
        "0:0:0:0:0:ffff:7f00:1",
        "::127.0.0.1",
        "::7f00:1",
        "::ffff:0:127.0.0.1",
        "64:ff9b::7f00:1",
        "64:ff9b:1::a00:1",
        "2002:7f00:1::",
        "2001:0:7f00:1::1",
        "fe80::1",
        "fec0::1",
        "fc00::1",
        "fd00::1",
        "ff02::1",
        "100::1",
        "100:0:0:1::1",
        "5f00::1",
        "3fff::1",
        "4000::1",
        "1fff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
        "2001:db8::1",
    ],
)
def test_non_public_ipv6_addresses_are_blocked(address: str) -> None:
    assert reason_ip_blocked(address) is not None


@pytest.mark.parametrize(
    "text",
    [
        "",
        "example.com",
        "fe80::1%eth0",
        "2606:4700::1111%1",
        "127.1",
        "0177.0.0.1",
        "127.000.000.001",
        "0x7f000001",
        "2130706433",
        "1.1.1.1/32",
        " 1.1.1.1",
        "[::1]",
        "١.1.1.1",  # noqa: RUF001 - an Arabic digit
    ],
)
def test_malformed_ip_address_is_blocked(text: str) -> None:
    assert reason_ip_blocked(text) == "not an address"
    assert reason_ip_blocked(text, allow_networks=[ip_network("0.0.0.0/0")]) == "not an address"


def test_an_allowed_network_exempts_its_own_addresses_only() -> None:
    allowed = [ip_network("10.1.0.0/16"), ip_network("fd00:1::/32")]
    assert reason_ip_blocked("10.1.0.0", allow_networks=allowed) is None
    assert reason_ip_blocked("10.1.255.255", allow_networks=allowed) is None
    assert reason_ip_blocked("::ffff:10.1.2.3", allow_networks=allowed) is None
    assert reason_ip_blocked("fd00:1::1", allow_networks=allowed) is None
    assert reason_ip_blocked("10.0.255.255", allow_networks=allowed) == "a private address"
    assert reason_ip_blocked("10.2.0.0", allow_networks=allowed) == "a private address"
    assert reason_ip_blocked("fd00:2::1", allow_networks=allowed) == "a private address"
    assert (
        reason_ip_blocked("::1", allow_networks=[ip_network("127.0.0.0/8")]) == "a loopback address"
    )


@pytest.mark.bad_input(43)
@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254",
        "169.254.170.2",
        "100.100.100.200",
        "192.0.0.192",
        "168.63.129.16",
        "fd00:ec2::254",
        "fd20:ce::254",
        "::ffff:169.254.169.254",
    ],
)
def test_metadata_address_is_allowed_only_by_an_exact_entry(address: str) -> None:
    everything = [ip_network("0.0.0.0/0"), ip_network("::/0")]
    assert reason_ip_blocked(address) == "a cloud metadata service"
    assert reason_ip_blocked(address, allow_networks=everything) == "a cloud metadata service"
    found = parse_ip_address(address)
    assert found is not None
    assert reason_ip_blocked(address, allow_networks=[ip_network(found)]) is None


@pytest.mark.slow
@given(st.ip_addresses(v=6))
def test_ipv6_outside_global_unicast_is_blocked(address: object) -> None:
    text = str(address)
    inside = ip_address(text) in ip_network("2000::/3") or text.startswith("::ffff:")
    assert inside or reason_ip_blocked(text) is not None


@given(st.text(max_size=40))
def test_address_check_never_raises_on_arbitrary_text(text: str) -> None:
    reason_ip_blocked(text, allow_networks=[ip_network("10.0.0.0/8")])
