"""Strict parsers for setting values. Their errors never include a secret."""

import ipaddress
import json
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from fencepost.encryption.generated import GENERATING_ADVICE, looks_random
from fencepost.encryption.keyring import ParsedKeySetting
from fencepost.errors import InvalidInputError, SettingsError
from fencepost.subscriptions import signing, templates
from fencepost.subscriptions.egress import IpNetwork
from fencepost.text import bracket_if_ipv6, check_email_address

_HOST_PATTERN: Final = re.compile(r"\.?[A-Za-z0-9]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9])?")
_NODE_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_SCHEMA_NAME_PATTERN: Final = re.compile(r"[a-z_][a-z0-9_]{0,62}")
_WHOLE_NUMBER_PATTERN: Final = re.compile(r"[0-9]{1,18}")
_DECIMAL_PATTERN: Final = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")
_URL_AUTHORITY_PATTERN: Final = r"([a-z0-9-]+(\.[a-z0-9-]+)*|\[::1\])(:[0-9]{1,5})?"
_LOOPBACK_HOST_PATTERN: Final = r"(localhost|127(\.[0-9]{1,3}){3}|\[::1\])(:[0-9]{1,5})?"
_TRUE_WORDS: Final = frozenset({"1", "true", "t", "yes", "y", "on"})
_FALSE_WORDS: Final = frozenset({"0", "false", "f", "no", "n", "off"})
# The roles are duplicated from fencepost.access.identities, which producers cannot import.
_USER_ROLES: Final = ("viewer", "operator", "admin")

IMAGE_MIME_TYPES: Final = {
    ".svg": "image/svg+xml",
    ".png": "image/png",
    ".jpg": "image/jpeg",
    ".jpeg": "image/jpeg",
    ".webp": "image/webp",
}
MIN_SECRET_KEY_LENGTH: Final = 32


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """A host and port to listen on."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{bracket_if_ipv6(self.host)}:{self.port}"


def parse_bool(text: str) -> bool:
    """Parse ``1``, ``true``, ``yes`` or ``on``, or their opposites, in any case."""
    if text.lower() not in _TRUE_WORDS | _FALSE_WORDS:
        raise ValueError(f"must be 0 or 1 (or true, false, yes, no, on, off), not {text!r}")
    return text.lower() in _TRUE_WORDS


def integer_parser(low: int, high: int) -> Callable[[str], int]:
    """Return a parser for an integer from ``low`` to ``high``."""

    def parse(text: str) -> int:
        if _WHOLE_NUMBER_PATTERN.fullmatch(text) is None or not low <= int(text) <= high:
            raise ValueError(f"must be a whole number from {low} to {high}, not {text!r}")
        return int(text)

    return parse


def seconds_parser(low: float, high: float) -> Callable[[str], float]:
    """Return a parser for a plain decimal number from ``low`` to ``high``."""

    def parse(text: str) -> float:
        if _DECIMAL_PATTERN.fullmatch(text) is None or not low <= float(text) <= high:
            raise ValueError(f"must be a number of seconds from {low:g} to {high:g}, not {text!r}")
        return float(text)

    return parse


def choice_parser(*allowed: str) -> Callable[[str], str]:
    """Return a parser that accepts only the given words, in any case."""
    choice_by_lower_case = {word.lower(): word for word in allowed}

    def parse(text: str) -> str:
        if text.lower() not in choice_by_lower_case:
            raise ValueError(f"must be one of {', '.join(allowed)}, not {text!r}")
        return choice_by_lower_case[text.lower()]

    return parse


def parse_proxy_url(text: str) -> str:
    """Validate the URL of an HTTP proxy, which may contain a password."""
    with suppress(ValueError):  # hide urlsplit's error, which can quote the password
        parts = urlsplit(text)
        is_bare = parts.path in {"", "/"} and not (parts.query or parts.fragment)
        is_plain = text.isascii() and text.isprintable() and " " not in text
        if parts.scheme == "http" and parts.hostname and parts.port and is_bare and is_plain:
            return text
    raise ValueError(
        "must be http://host:port or http://user:password@host:port; in a password write % as %25,"
        " / as %2F and # as %23"
    )


SEVERAL_INSTALLATIONS_MESSAGE: Final = (
    "This database has several installations of Fencepost; set FENCEPOST_SCHEMA to the schema of"
    " the one to use."
)


def parse_schema_name(text: str) -> str:
    """Check a schema name that needs no quoting and is not PostgreSQL's own."""
    if _SCHEMA_NAME_PATTERN.fullmatch(text) is None or text.startswith("pg_"):
        raise ValueError(
            "must be lower-case letters, digits and underscores, at most 63, not beginning "
            f"with a digit or pg_, not {text!r}"
        )
    return text


def parse_folder(text: str) -> Path:
    """Parse a path, relative to the current directory."""
    if not text.isprintable():
        raise ValueError("contains a control character, or bytes that are not UTF-8")
    return Path(text).absolute()


def parse_secret_key(text: str) -> str:
    """Parse a secret that is long enough to sign with."""
    if len(text) < MIN_SECRET_KEY_LENGTH or not text.isascii() or not text.isprintable():
        raise ValueError(f"must be at least {MIN_SECRET_KEY_LENGTH} visible ASCII characters")
    return text


def parse_given_token(text: str) -> str:
    """Validate a generated secret that is to become an API token."""
    if re.match(r"fp_[0-9a-f]{32}_", text):
        raise ValueError(f"must be a new secret, not a token of Fencepost: {GENERATING_ADVICE}")
    if not looks_random(text):
        raise ValueError(f"must be a long random secret: {GENERATING_ADVICE}")
    return text


def parse_listen_address(text: str) -> ListenAddress:
    """Parse ``host:port``, with IPv6 addresses in brackets."""
    host, separator, port = text.rpartition(":")
    if not separator or not _is_valid_host(host):
        raise ValueError(f"must be host:port, such as 127.0.0.1:8080 or [::1]:8080, not {text!r}")
    return ListenAddress(host.removeprefix("[").removesuffix("]"), integer_parser(0, 65535)(port))


def parse_listen_address_or_off(text: str) -> ListenAddress | None:
    """Parse ``host:port``, or ``off``."""
    return None if text.lower() in _FALSE_WORDS else parse_listen_address(text)


def parse_host_names(text: str) -> tuple[str, ...]:
    """Parse comma-separated host names. A leading dot matches all subdomains."""
    names = tuple(name.strip() for name in text.split(",")) if text else ()
    for name in names:
        if not _is_valid_host(name):
            raise ValueError(f"{name!r} is not a host name (a port does not belong here)")
    return names


def parse_networks(text: str) -> tuple[IpNetwork, ...]:
    """Parse comma-separated CIDR networks."""
    return tuple(_parse_ip_network(part.strip()) for part in text.split(",")) if text else ()


def parse_node_name(text: str) -> str:
    """Validate a name for use in worker ids and log lines."""
    if _NODE_NAME_PATTERN.fullmatch(text) is None:
        raise ValueError(
            f"must be at most 100 letters, digits, dots, dashes and underscores, not {text!r}"
        )
    return text


def parse_display_label(text: str) -> str:
    """Validate a short label for display."""
    limit = 40
    if len(text) > limit or not text.isprintable():
        raise ValueError(f"must be at most {limit} printable characters")
    return text


class TextWithLink(NamedTuple):
    """A line of text, and the link at its end if it has one."""

    text: str
    label: str = ""
    url: str = ""


def parse_text_with_link(text: str) -> TextWithLink:
    """Parse a line of text that may end in a link, written ``[label](https://...)``."""
    limit = 300
    if len(text) > limit or not text.isprintable():
        raise ValueError(f"must be at most {limit} printable characters")
    match = re.fullmatch(r"(.*?) *\[([^][]+)\]\((https?://\S+)\)", text)
    return TextWithLink(*match.groups()) if match else TextWithLink(text)


def parse_base_url(text: str) -> str:
    """Validate a URL to which paths are appended."""
    if text and not _fullmatch_ignoring_case(
        rf"https?://{_URL_AUTHORITY_PATTERN}(/[\w.~:@+=/-]*)?", text
    ):
        raise ValueError("must be a URL such as https://webhooks.example.com, without a query")
    return text.rstrip("/")


def is_https_or_loopback(text: str) -> bool:
    """Return whether a URL uses HTTPS or stays on this machine."""
    return _fullmatch_ignoring_case(
        rf"(https://{_URL_AUTHORITY_PATTERN}|http://{_LOOPBACK_HOST_PATTERN})([/?][!-~]*)?", text
    )


def parse_oidc_issuer(text: str) -> str:
    """Validate an OpenID provider's URL. Its discovery document's URL works too."""
    if text and (not is_https_or_loopback(text) or {"?", "#"} & set(text)):
        raise ValueError("must be an HTTPS URL such as https://example.okta.com, without a query")
    return text.removesuffix("/.well-known/openid-configuration")


def parse_printable_line(text: str) -> str:
    """Validate one line of text, which may be a secret."""
    if not text.isprintable():
        raise ValueError("must be one line, without control characters")
    return text


def parse_header_name_prefix(text: str) -> str:
    """Parse the prefix of header names, such as ``X-Acme-``. The final dash is optional."""
    if not _fullmatch_ignoring_case(r"[A-Za-z][A-Za-z0-9_-]{0,39}", text):
        raise ValueError("expected up to 40 letters, digits and dashes, such as X-Acme-")
    return text.rstrip("-") + "-"


def parse_header_value(text: str) -> str:
    """Validate the value of a header."""
    if not _fullmatch_ignoring_case(r"[ -~]{1,200}", text):
        raise ValueError("expected up to 200 printable ASCII characters")
    return text


def parse_signature_prefix(text: str) -> str:
    """Parse a signature prefix. Settings are stripped, so a trailing space must be escaped."""
    text = re.sub(r"\\s$", " ", text)
    if not re.fullmatch(signing.SIGNATURE_PREFIX_PATTERN, text):
        raise ValueError("expected up to 32 ASCII characters, such as sha256=")
    return text


def parse_signed_content_format(text: str) -> str:
    """Parse the description of what a custom signature signs, such as ``timestamp.body``."""
    if not re.fullmatch(signing.SIGNED_CONTENT_OPTION_PATTERN, text):
        raise ValueError("expected body, or timestamp, a separator and body, as in timestamp.body")
    return text


def parse_header_templates(text: str) -> tuple[str, ...]:
    """Parse header templates, separated by newlines or by a semicolon before a header name."""
    lines = re.split(r"\n|;(?= *[\w-]+ *:)|; *$", text)
    try:
        return templates.check_templates([line for line in lines if line.strip()])
    except InvalidInputError as error:
        raise ValueError(str(error).removeprefix(f"{error.field}: ")) from None


def parse_oauth_scopes(text: str) -> tuple[str, ...]:
    """Parse OAuth scopes, separated by spaces or commas, and add ``openid``."""
    return tuple(dict.fromkeys(["openid", *parse_printable_line(text).replace(",", " ").split()]))


parse_user_role: Final = choice_parser(*_USER_ROLES)


def parse_sso_role_mapping(text: str) -> tuple[tuple[str, str], ...]:
    """Parse comma-separated ``value=role`` pairs, or a JSON object for values with commas."""
    if text.startswith("{"):
        try:
            pairs = json.loads(text, object_pairs_hook=list)
        except ValueError as error:
            raise ValueError(f"begins like JSON, but is not: {error}") from None
    else:
        parts = (part.rpartition("=") for part in text.split(",") if part.strip())
        pairs = [(value.strip(), name.strip()) for value, _, name in parts]
    for value, name in pairs:
        if not value or str(name).lower() not in _USER_ROLES:
            pair_text = f"{value}={name}".removeprefix("=")
            raise ValueError(
                f"{pair_text!r} is not value=role with one of {', '.join(_USER_ROLES)}; write"
                ' sre=admin,support=viewer or, for values with commas, {"cn=sre,ou=it": "admin"}'
            )
    return tuple((value, name.lower()) for value, name in pairs)


def parse_csp_origins(text: str) -> tuple[str, ...]:
    """Parse origins for a content security policy. ``*.`` matches all subdomains."""
    names = tuple(name.removesuffix("/") for name in text.replace(",", " ").split())
    for name in names:
        if not _fullmatch_ignoring_case(rf"https?://(\*\.)?{_URL_AUTHORITY_PATTERN}", name):
            raise ValueError(f"{name!r} is not an origin such as https://app.example.com")
    return names


def is_url_in_origins(url: str, origins: Collection[str]) -> bool:
    """Return whether a URL's origin is among the listed origins, which may have wildcards."""
    match = re.fullmatch(
        rf"(https?://{_URL_AUTHORITY_PATTERN})([/?#][!-~]{{0,2000}})?",
        url,
        re.IGNORECASE | re.ASCII,
    )

    def normalize_origin(origin: str) -> str:
        origin = origin.lower()
        default_port = ":443" if origin.startswith("https") else ":80"
        return origin.removesuffix(default_port)

    patterns = (re.escape(normalize_origin(each)).replace(r"\*", "[^/]+") for each in origins)
    return match is not None and any(
        re.fullmatch(each, normalize_origin(match[1])) for each in patterns
    )


def parse_portal_page_url(text: str) -> str:
    """Validate the URL of a page, in which ``{tenant}`` stands for a tenant's id."""
    if text and not _fullmatch_ignoring_case(
        rf"https?://{_URL_AUTHORITY_PATTERN}([/?#][!-~]*)?", text
    ):
        raise ValueError("must be a URL such as https://app.example.com/{tenant}/webhooks")
    return text


def parse_smtp_url(text: str) -> str:
    """Validate the URL of a mail server, which may contain a password."""
    with suppress(ValueError):  # hide urlsplit's error, which can quote the password
        parts = urlsplit(text)
        is_local = (
            _fullmatch_ignoring_case(_LOOPBACK_HOST_PATTERN, parts.netloc)
            and parts.scheme == "smtp"
        )
        if parts.query == "tls=off" and not is_local:
            raise SettingsError(
                "FENCEPOST_SMTP_URL: tls=off is only for smtp:// on this machine, without a login"
            )
        is_bare = parts.path in {"", "/"} and parts.query in {"", "tls=off"} and not parts.fragment
        is_plain = text.isascii() and text.isprintable() and " " not in text and parts.port != 0
        if parts.scheme in {"smtp", "smtps"} and parts.hostname and is_bare and is_plain:
            return text
    raise ValueError(
        "must be smtp://user:password@host:587 for STARTTLS, or smtps://…:465; in a user or"
        " password write @ as %40, % as %25, / as %2F, # as %23 and ü as %C3%BC"
    )


def parse_mail_addresses(text: str) -> tuple[str, ...]:
    """Parse e-mail addresses, separated by commas."""
    return tuple(parse_mail_address(each) for each in text.replace(",", " ").split())


def parse_mail_address(text: str) -> str:
    """Validate a bare e-mail address, without a display name."""
    try:
        return text and check_email_address(text, field="address")
    except InvalidInputError:
        raise ValueError(f"{text!r} is not a bare address such as ops@example.com") from None


def parse_colour(text: str) -> str:
    """Parse a hex colour into ``#rrggbb``."""
    if text and not _fullmatch_ignoring_case(r"#?([0-9a-f]{3}){1,2}", text):
        raise ValueError(f"must be a colour such as #635bff, not {text!r}")
    digits = re.sub(r"^(.)(.)(.)$", r"\1\1\2\2\3\3", text.removeprefix("#"))
    return digits and f"#{digits.lower()}"


def parse_image_url_or_path(text: str) -> str:
    """Validate an image's URL or path. Only the dashboard needs the file to exist."""
    is_file = "://" not in text and Path(text).suffix.lower() in IMAGE_MIME_TYPES
    if (
        text
        and not is_file
        and not _fullmatch_ignoring_case(rf"https://{_URL_AUTHORITY_PATTERN}/[!-~]*", text)
    ):
        raise ValueError(f"must be an HTTPS URL or a file ending in {', '.join(IMAGE_MIME_TYPES)}")
    return text


def _fullmatch_ignoring_case(pattern: str, text: str) -> bool:
    return re.fullmatch(pattern, text, re.ASCII | re.IGNORECASE) is not None


def _parse_ip_network(text: str) -> IpNetwork:
    with suppress(ValueError):
        return ipaddress.ip_network(text)
    try:
        suggestion = ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise ValueError(f"{text!r} is not a network such as 10.0.0.0/8 or fd00::/8") from None
    raise ValueError(f"{text!r} has bits set beyond its prefix; did you mean {suggestion}?")


def _is_valid_host(text: str) -> bool:
    if not (text.startswith("[") and text.endswith("]")):
        return _HOST_PATTERN.fullmatch(text) is not None
    try:
        ipaddress.IPv6Address(text[1:-1])
    except ValueError:
        return False
    return True


def encryption_keys_parser(name: str) -> Callable[[str], str]:
    """Return a parser that validates the key setting ``name`` and keeps its text."""

    def parse(text: str) -> str:
        ParsedKeySetting.parse(text, name=name)
        return text

    return parse
