"""Validates endpoint URLs, parsing them the same way as the sender."""

import re
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final
from urllib.parse import SplitResult, unquote, urlsplit

from fencepost.errors import InvalidInputError
from fencepost.subscriptions.egress import (
    HOST_NOT_PUBLIC_MESSAGE,
    EndpointEgressRules,
    parse_ip_address,
    reason_ip_blocked,
)
from fencepost.text import bracket_if_ipv6, mask_url_path

if TYPE_CHECKING:
    from urllib3.util import Url

MAX_URL_CHARACTERS: Final = 2048

_HOST_AND_PORT_PATTERN: Final = re.compile(
    r"(?P<host>\[[0-9A-Fa-f:.]+\]|[^\[\]:@%]+)(?::(?P<port>[0-9]+))?"
)
# Looser than RFC 1123, because Docker Compose and internal DNS names can contain underscores.
_DNS_LABEL_PATTERN: Final = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_NUMERIC_LABEL_PATTERN: Final = re.compile(r"[0-9]+|0x[0-9a-f]*")
_MASKED_URL_PART_PATTERN: Final = re.compile(r"[/?]\*\*\*")
_MASKABLE_PART_PATTERN: Final = re.compile(r"\A[^/]*//[^/?]*|/[^/?]*|\?.*")
"""Matches a URL's origin, each segment with its slash, and the query with its question mark."""
# A name in braces. JSON does not match, and a UUID is too long for one part of a name.
_PLACEHOLDER_PATTERN: Final = re.compile(
    r"\{ *[$.]*\w[\w-]{0,30}([.:\[|][^{}]{1,80})? *\}|<[\w.:-]{1,80}>"
)
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}

# Names such as localhost get fixed addresses without a DNS or hosts-file lookup (RFC 6761). They
# get both IPv4 and IPv6, because a local server may listen on either.
_LOOPBACK_ADDRESSES: Final = ("127.0.0.1", "::1")
_LOOPBACK_NAMES: Final = {
    "localhost": _LOOPBACK_ADDRESSES,
    "localhost.localdomain": _LOOPBACK_ADDRESSES,
    "ip6-localhost": ("::1",),
    "ip6-loopback": ("::1",),
}
_CLOUD_METADATA_HOSTS: Final = frozenset({"metadata.google.internal", "metadata.goog"})

# Ports that no endpoint may use: those that browsers block (fetch.spec.whatwg.org), then those of
# data stores and control planes that could act on an HTTP request. All are below 32768, where the
# ports that the system assigns to servers at random begin.
# fmt: off
_FORBIDDEN_PORTS: Final = frozenset({
    1, 7, 9, 11, 13, 15, 17, 19, 20, 21, 22, 23, 25, 37, 42, 43, 53, 69, 77, 79, 87, 95, 101, 102,
    103, 104, 109, 110, 111, 113, 115, 117, 119, 123, 135, 137, 139, 143, 161, 179, 389, 427, 465,
    512, 513, 514, 515, 526, 530, 531, 532, 540, 548, 554, 556, 563, 587, 601, 636, 989, 990, 993,
    995, 1719, 1720, 1723, 2049, 3659, 4045, 4190, 5060, 5061, 6000, 6566, 6665, 6666, 6667, 6668,
    6669, 6679, 6697, 10080,
    445, 1433, 1521, 2181, 2375, 2376, 2377, 2379, 2380, 3306, 3389, 4369, 5432, 5433, 5672, 5900,
    5984, 6379, 6380, 6432, 8500, 9042, 9092, 9200, 9300, 10250, 10255, 11211, 25672, 27017, 27018,
    27019,
})
# fmt: on


@dataclass(frozen=True, slots=True)
class ValidatedUrl:
    """A URL that has passed every check that needs no DNS lookup."""

    url: str = field(repr=False)
    """Normalized: scheme and host in lower case, path and query percent-encoded."""
    scheme: str
    host: str
    """A name or IP address, without brackets. A trailing dot disables search domains."""
    port: int
    origin: str
    """``scheme://host``, plus ``:port`` unless it is the default."""
    masked: str
    """The URL with possible tokens masked. Safe to display and log."""


def check_url(text: object, rules: EndpointEgressRules) -> ValidatedUrl:
    """Validate a URL, on saving and on sending. The InvalidInputError never includes the URL.

    ``urllib3``, ``urllib.parse`` and a strict pattern must all agree on the host, because parser
    differences are a common way to bypass SSRF checks.
    """
    if not isinstance(text, str) or not text:
        raise _invalid_url_error("enter the URL that receives the events")
    _check_url_characters(text)
    split, parsed = _parse_with_both_parsers(text)
    if max(len(text), len(parsed.url)) > MAX_URL_CHARACTERS:
        raise _invalid_url_error(f"longer than {MAX_URL_CHARACTERS} characters")
    scheme = split.scheme
    if scheme not in _DEFAULT_PORTS:
        raise _invalid_url_error("a URL must begin with https://")
    is_practice = (parsed.host, parsed.port) == rules.practice
    if scheme == "http" and not (rules.allow_http or is_practice):
        raise _invalid_url_error(_http_not_allowed_message(split.hostname or "", rules))
    host, port = _parse_host_and_port(split.netloc)
    _check_parsers_agree(host, split, parsed)
    if port is None:
        port = _DEFAULT_PORTS[scheme]
    _check_host(host, port, rules)
    if port in _FORBIDDEN_PORTS:
        raise _invalid_url_error(
            f"port {port} belongs to another service, not to a webhook receiver"
        )
    return _build_validated_url(parsed, scheme, host, port)


class ForbiddenBySettingsError(InvalidInputError):
    """Only our settings forbid a URL. ``explanation`` names the setting, for operators."""

    def __init__(self, message: str, explanation: str) -> None:
        super().__init__("url", message)
        self.explanation = explanation


def check_stored_url(text: str, rules: EndpointEgressRules) -> None:
    """Like ``check_url``, but raise ForbiddenBySettingsError if a setting would help."""
    try:
        check_url(text, rules)
    except InvalidInputError as error:
        networks = (*rules.allow_networks, ip_network("0.0.0.0/0"), ip_network("::/0"))
        if _find_fault(text, replace(rules, allow_http=True, allow_networks=networks)):
            raise
        raise ForbiddenBySettingsError(str(error), _find_fault(text, rules) or "") from None


def _find_fault(text: str, rules: EndpointEgressRules) -> str | None:
    try:
        check_url(text, replace(rules, is_discreet=False))
    except InvalidInputError as error:
        return str(error)
    return None


def _check_parsers_agree(host: str, split: SplitResult, parsed: Url) -> None:
    """Refuse a host that a parser reads differently, and credentials that any parser finds."""
    if host != (split.hostname or "") or host != (parsed.host or "").strip("[]").lower():
        raise _invalid_url_error("the host can be read in two ways")
    if split.username is not None or parsed.auth is not None:
        raise _invalid_url_error(
            "a user name or password does not belong here; use a custom header"
        )


def check_url_rejecting_masked(text: object, rules: EndpointEgressRules) -> ValidatedUrl:
    """Like ``check_url``, but refuse a URL that was copied or edited from its masked form."""
    endpoint = check_url(text, rules)
    if is_masked_url(endpoint.url):
        raise _invalid_url_error("*** stands for a hidden part of a URL; enter the whole URL")
    return endpoint


def is_masked_url(text: str) -> bool:
    """Return whether a part of a URL is hidden."""
    return _MASKED_URL_PART_PATTERN.search(text) is not None


def stands_for_url(text: object, url: str) -> bool:
    """Return whether a text is this URL, in which any segments or the query may be masked."""
    if not isinstance(text, str) or not is_masked_url(text):
        return text == url
    shown = _MASKABLE_PART_PATTERN.findall(text)
    whole = _MASKABLE_PART_PATTERN.findall(url)
    if len(shown) != len(whole) or shown[0] not in {whole[0], origin_of_url(url)}:
        return False
    pairs = zip(shown[1:], whole[1:], strict=True)
    return all(one in {part, f"{part[0]}***"} for one, part in pairs)


def origin_of_url(url: str) -> str:
    """Return the origin of a valid URL, which may be masked."""
    return parse_url_allowing_any_host(url).origin


def url_warnings(url: str | None) -> list[str]:
    """Return the warnings about a valid URL. They quote none of it, since it may hold a token."""
    if not _PLACEHOLDER_PATTERN.search(unquote(url or "")):
        return []
    return ["The URL is sent as typed: a placeholder such as {event.id} is not filled in."]


def parse_url_allowing_any_host(text: str) -> ValidatedUrl:
    """Parse an http or https URL that a developer gave for their own server. Any host will do."""
    parsed = _parse_with_urllib3(text)
    scheme = parsed.scheme or "http"
    host = (parsed.host or "").strip("[]")
    return _build_validated_url(parsed, scheme, host, parsed.port or _DEFAULT_PORTS[scheme])


def _build_validated_url(parsed: Url, scheme: str, host: str, port: int) -> ValidatedUrl:
    # Drop the host's trailing dot, because certificates and virtual hosts are named without it.
    origin_host = bracket_if_ipv6(host.removesuffix("."))
    origin = f"{scheme}://{origin_host}"
    if port != _DEFAULT_PORTS[scheme]:
        origin += f":{port}"
    masked = origin + mask_url_path(parsed.path or "")
    if parsed.query is not None:
        masked += "?***"
    return ValidatedUrl(parsed.url, scheme, host, port, origin, masked)


def resolve_ip_or_loopback_name(host: str, rules: EndpointEgressRules) -> tuple[str, ...]:
    """Return the addresses of a host that needs no lookup: an IP address or a loopback name.

    For a loopback name, return only the allowed addresses, or all of them if none is allowed.
    """
    address = parse_ip_address(host)
    if address is not None:
        return (str(address),)
    name = host.removesuffix(".")
    loopback = _LOOPBACK_ADDRESSES if name.endswith(".localhost") else _LOOPBACK_NAMES.get(name, ())
    allowed = (
        ip for ip in loopback if reason_ip_blocked(ip, allow_networks=rules.allow_networks) is None
    )
    return tuple(allowed) or loopback


def _check_url_characters(text: str) -> None:
    if any(letter <= " " or letter == "\x7f" for letter in text):
        raise _invalid_url_error("a space or control character must be percent-encoded")
    if not text.isascii():
        raise _invalid_url_error(_non_ascii_error_message(text))
    if "\\" in text:
        raise _invalid_url_error("a backslash is not allowed")
    if "#" in text:
        raise _invalid_url_error("a fragment (#…) is never sent; leave it out")


def _non_ascii_error_message(text: str) -> str:
    import idna

    try:
        host = urlsplit(text).hostname or ""
        if not host.isascii():
            return f"write the host in its ASCII form, {idna.encode(host).decode('ascii')}"
    except ValueError, UnicodeError:
        return "the host is not a valid DNS name"
    return "percent-encode non-ASCII characters"


def _parse_with_urllib3(text: str) -> Url:
    from urllib3.util import parse_url

    return parse_url(text)


def _parse_with_both_parsers(text: str) -> tuple[SplitResult, Url]:
    try:
        split = urlsplit(text)
        parsed = _parse_with_urllib3(text)
    except ValueError:  # urllib3's LocationParseError is a ValueError too
        raise _invalid_url_error("this is not a URL such as https://example.com/webhooks") from None
    if not split.netloc:
        raise _invalid_url_error("it needs a scheme and a host: https://example.com/webhooks")
    return split, parsed


def _parse_host_and_port(netloc: str) -> tuple[str, int | None]:
    if "@" in netloc:
        raise _invalid_url_error(
            "a user name or password does not belong here; use a custom header"
        )
    match = _HOST_AND_PORT_PATTERN.fullmatch(netloc)
    if match is None:
        raise _invalid_url_error("the part between // and the path is not a host, or host:port")
    port = match["port"]
    if port is not None and (port.startswith("0") or len(port) > 5 or int(port) > 65535):  # noqa: PLR2004
        raise _invalid_url_error("the port is not a number from 1 to 65535")
    host = match["host"].strip("[]").lower()
    port_number = None if port is None else int(port)
    return host, port_number


def _check_host(host: str, port: int, rules: EndpointEgressRules) -> None:
    addresses = resolve_ip_or_loopback_name(host, rules)
    for address in addresses:
        reason = rules.reason_ip_and_port_blocked(address, port)
        if reason is not None:
            hint = _hint_to_set_env_vars(rules.setting_to_allow_address(address))
            detailed_message = f"{host} is {reason}{hint}"
            if rules.is_discreet:
                raise _invalid_url_error(HOST_NOT_PUBLIC_MESSAGE.format(host=host))
            raise _invalid_url_error(detailed_message)
    if addresses:
        return
    name = host.removesuffix(".")
    labels = name.split(".")
    if ":" in name or _NUMERIC_LABEL_PATTERN.fullmatch(labels[-1]):
        raise _invalid_url_error("write a numeric host in full, as in 192.0.2.1")
    if len(name) > 253 or not all(map(_DNS_LABEL_PATTERN.fullmatch, labels)):  # noqa: PLR2004 - RFC 1035
        raise _invalid_url_error("the host is not a valid DNS name")
    encoded_labels = (label[4:] for label in labels if label.startswith("xn--"))
    if not all(map(_is_punycode, encoded_labels)):
        raise _invalid_url_error("the host is not a valid internationalised name")
    if name in _CLOUD_METADATA_HOSTS:
        raise _invalid_url_error(f"{name} is a cloud metadata service")


def _http_not_allowed_message(host: str, rules: EndpointEgressRules) -> str:
    message = "use https (plain http is not accepted)"
    if rules.is_discreet:
        return message
    host_settings = map(
        rules.setting_to_allow_address, resolve_ip_or_loopback_name(host, rules)[:1]
    )
    return message + _hint_to_set_env_vars("FENCEPOST_ALLOW_HTTP=1", *host_settings)


def _hint_to_set_env_vars(*settings: str | None) -> str:
    needed = " ".join(filter(None, settings))
    if not needed:
        return ""
    return (
        f"; to allow it, `export {needed}` for all of Fencepost's commands, and restart"
        " `fencepost up`, or the dashboard and the workers"
    )


def _is_punycode(text: str) -> bool:
    """Return whether a label is Punycode for a non-ASCII name. Unlike IDNA 2008, allow emoji."""
    try:
        name = text.encode().decode("punycode")
    except UnicodeError:
        return False
    return name.encode("punycode").decode() == text and any(letter > "\xa0" for letter in name)


def _invalid_url_error(message: str) -> InvalidInputError:
    return InvalidInputError("url", message)
