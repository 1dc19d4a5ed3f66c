"""SSRF protection: which IP addresses webhooks may be sent to."""

import socket
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from fencepost.events import TENANT_WILDCARD

IpAddress = IPv4Address | IPv6Address
IpNetwork = IPv4Network | IPv6Network

HOST_NOT_PUBLIC_MESSAGE: Final = "{host} is not allowed; use a server with a public address"

# ``ipaddress.is_global`` is not used: its result for NAT64, 6to4, site-local and multicast
# addresses differs between patch releases of Python, and is the unsafe one in older ones.
_FORBIDDEN_V4_NETWORKS: Final = tuple(
    (IPv4Network(network), why)
    for network, why in (
        ("0.0.0.0/8", "a this-network address"),
        ("10.0.0.0/8", "a private address"),
        ("100.64.0.0/10", "a carrier-grade NAT address"),
        ("127.0.0.0/8", "a loopback address"),
        ("169.254.0.0/16", "a link-local address"),
        ("172.16.0.0/12", "a private address"),
        ("192.0.0.0/24", "a protocol assignment"),
        ("192.0.2.0/24", "a documentation address"),
        ("192.31.196.0/24", "an AS112 address"),
        ("192.52.193.0/24", "an AMT address"),
        ("192.88.99.0/24", "a 6to4 relay address"),
        ("192.168.0.0/16", "a private address"),
        ("192.175.48.0/24", "an AS112 address"),
        ("198.18.0.0/15", "a benchmarking address"),
        ("198.51.100.0/24", "a documentation address"),
        ("203.0.113.0/24", "a documentation address"),
        ("224.0.0.0/4", "a multicast address"),
        ("240.0.0.0/4", "a reserved address"),
    )
)

# For IPv6, only IANA's global unicast range is allowed. That rule alone excludes NAT64,
# IPv4-compatible, unique-local, link-local, site-local, SRv6, discard-only and multicast.
_ALLOWED_V6_NETWORK: Final = IPv6Network("2000::/3")
_FORBIDDEN_V6_NETWORKS: Final = tuple(
    (IPv6Network(network), why)
    for network, why in (
        ("2001::/23", "a protocol assignment"),  # includes Teredo tunnels
        ("2001:db8::/32", "a documentation address"),
        ("2002::/16", "a 6to4 address"),
        ("2620:4f:8000::/48", "an AS112 address"),
        ("3fff::/20", "a documentation address"),
    )
)
_NON_GLOBAL_V6_REASONS: Final = (
    (IPv6Network("::1/128"), "a loopback address"),
    (IPv6Network("::/128"), "the unspecified address"),
    (IPv6Network("fc00::/7"), "a private address"),
    (IPv6Network("fe80::/10"), "a link-local address"),
    (IPv6Network("ff00::/8"), "a multicast address"),
)

_CLOUD_METADATA_ADDRESSES: Final = frozenset(
    ip_address(text)
    for text in (
        "169.254.169.254",  # the metadata service of nearly every cloud
        "169.254.170.2",  # Amazon ECS
        "169.254.170.23",  # Amazon EKS
        "100.100.100.200",  # Alibaba Cloud
        "192.0.0.192",  # Oracle Cloud
        "168.63.129.16",  # Azure: a public address that only Azure's machines can reach
        "fd00:ec2::254",
        "fd00:ec2::23",
        "fd20:ce::254",
    )
)
_OVERRIDABLE_BLOCK_REASONS: Final = frozenset(
    {"a loopback address", "a private address", "a carrier-grade NAT address"}
)
_LISTEN_ON_ALL_HOSTS: Final = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - only compared, never bound


def parse_ip_address(text: str) -> IpAddress | None:
    """Parse an IP address, unwrapping IPv4-mapped IPv6.

    Return None for names, zones (``fe80::1%eth0``), and the short, octal or hexadecimal forms that
    ``getaddrinfo`` would accept.
    """
    if "%" in text:
        return None
    try:
        address = ip_address(text)
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def reason_ip_blocked(address: str, *, allow_networks: Iterable[IpNetwork] = ()) -> str | None:
    """Return why an IP address is blocked, such as ``a private address``, or None if it is not.

    ``allow_networks`` are exempt. A cloud metadata service must be listed exactly (/32 or /128), so
    that allowing ``169.254.0.0/16`` or ``0.0.0.0/0`` does not expose credentials.
    """
    ip = parse_ip_address(address)
    if ip is None:
        return "not an address"
    networks = tuple(allow_networks)
    if ip in _CLOUD_METADATA_ADDRESSES:
        return None if _is_exact_ip_allowed(networks, address) else "a cloud metadata service"
    if any(ip in network for network in networks):
        return None
    if isinstance(ip, IPv4Address):
        return next((why for network, why in _FORBIDDEN_V4_NETWORKS if ip in network), None)
    if ip not in _ALLOWED_V6_NETWORK:
        return next(
            (why for network, why in _NON_GLOBAL_V6_REASONS if ip in network), "a reserved address"
        )
    return next((why for network, why in _FORBIDDEN_V6_NETWORKS if ip in network), None)


def _is_exact_ip_allowed(networks: Iterable[IpNetwork], address: str) -> bool:
    ip = parse_ip_address(address)
    return ip is not None and any(net.num_addresses == 1 and ip in net for net in networks)


@dataclass(frozen=True, slots=True)
class EndpointEgressRules:
    """The rules for endpoints, applied when a subscription is saved and on every connection.

    ``own`` holds the hosts and ports of Fencepost and its database. They stay blocked unless
    ``allow_networks`` lists the exact address.
    """

    allow_http: bool = False
    allow_networks: tuple[IpNetwork, ...] = ()
    own: frozenset[tuple[str, int]] = frozenset()
    tenant_networks: tuple[IpNetwork, ...] = ()
    setting: str = "FENCEPOST_ALLOW_NETWORKS"
    """The name of the setting that ``allow_networks`` comes from, for error messages."""
    is_discreet: bool = False
    """Whether errors about a blocked endpoint omit settings' names and resolved IP addresses."""
    practice: tuple[str, int] | None = None
    """The address and port of the practice receiver, which may use plain HTTP."""

    def for_subscription_tenant(self, tenant: str | None) -> EndpointEgressRules:
        """Return the rules for a subscription's tenant. None and ``*`` get the operator's rules."""
        return self if tenant in (None, TENANT_WILDCARD) else self.with_tenant_allowlist()

    def with_tenant_allowlist(self) -> EndpointEgressRules:
        """Return the rules for tenants' endpoints, which get none of the operator's exemptions."""
        setting = "FENCEPOST_TENANT_ALLOW_NETWORKS"
        return replace(self, allow_networks=self.tenant_networks, setting=setting, practice=None)

    def with_safe_errors_if_bound(self, tenant: str | None) -> EndpointEgressRules:
        """Return the rules for a user or token that is bound to ``tenant``, or for an operator."""
        return self if tenant is None else self.with_customer_safe_errors()

    def with_customer_safe_errors(self) -> EndpointEgressRules:
        """Return the rules for tenants' endpoints, with error messages that tenants may see."""
        return replace(self.with_tenant_allowlist(), is_discreet=True)

    def reason_ip_and_port_blocked(self, address: str, port: int) -> str | None:
        """Return why an address and port are blocked, or None. Fencepost's own are blocked too."""
        is_practice = (address, port) == self.practice
        reason = (
            None if is_practice else reason_ip_blocked(address, allow_networks=self.allow_networks)
        )
        if reason is not None or _is_exact_ip_allowed(self.allow_networks, address):
            return reason
        own_hosts = (host for host, own_port in self.own if own_port == port)
        if any(_address_reaches_listener(host, address) for host in own_hosts):
            return "Fencepost's own"
        return None

    def setting_to_allow_address(self, address: str) -> str | None:
        """Return the ``NAME=value`` that allows a blocked loopback, private or NAT address."""
        reason = reason_ip_blocked(address, allow_networks=self.allow_networks)
        if reason not in _OVERRIDABLE_BLOCK_REASONS:
            return None
        networks = (*self.allow_networks, ip_network(address))
        return f"{self.setting}={','.join(map(str, networks))}"


def _address_reaches_listener(host: str, address: str) -> bool:
    """Return whether ``address`` reaches a server that listens on ``host``."""
    ip = parse_ip_address(address)
    if ip is None:
        return False
    if host in _LISTEN_ON_ALL_HOSTS:
        return _is_address_of_this_host(str(ip))
    return str(ip) in _resolve_host_to_ips(host)


@cache
def _is_address_of_this_host(address: str) -> bool:
    """Return whether an address belongs to this machine, by trying to bind to it."""
    family = socket.AF_INET if isinstance(ip_address(address), IPv4Address) else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


@cache
def _resolve_host_to_ips(host: str) -> frozenset[str]:
    """Return the IP addresses of a host of Fencepost or its database; none if the lookup fails."""
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return frozenset()
    return frozenset(str(address_info[4][0]) for address_info in results)
