"""What a subscription may be made of, and changed to: every field judged, unknown ones refused."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost.deliveries import retry
from fencepost.deliveries.models import Subscription
from fencepost.errors import InvalidInputError
from fencepost.events import check_globs
from fencepost.subscriptions import signing
from fencepost.subscriptions.egress import EndpointRules
from fencepost.subscriptions.urls import Endpoint, check_url
from fencepost.text import check_line

FIELDS: Final = (
    "name", "url", "event_types", "signature_scheme", "signature_header", "headers",
    "max_attempts", "backoff_base_seconds", "backoff_cap_seconds", "retry_preset",
    "retry_statuses", "no_retry_statuses", "max_in_flight", "rate_limit_per_second", "ordered",
)  # fmt: skip
"""What can be set, by the names of the API; a new subscription takes ``secret`` too."""

MASK: Final = "••••"
"""Shown in place of a header's value: no header can have it, so it is never saved by mistake."""

LONGEST_NAME: Final = 120

_BACKOFF: Final = ("max_attempts", "backoff_base_seconds", "backoff_cap_seconds")


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """The part of a subscription that is no secret; the back-off's defaults go without a preset."""

    name: str
    event_types: tuple[str, ...] = ("*",)
    signature_scheme: str = "standard"
    signature_header: str | None = None
    max_attempts: int = retry.DEFAULT_MAX_ATTEMPTS
    backoff_base_seconds: float = retry.DEFAULT_BASE.total_seconds()
    backoff_cap_seconds: float = retry.DEFAULT_CAP.total_seconds()
    retry_preset: str | None = None
    retry_statuses: tuple[int, ...] = ()
    no_retry_statuses: tuple[int, ...] = ()
    max_in_flight: int | None = None
    rate_limit_per_second: float | None = None
    ordered: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionSpec:
    """A subscription that is about to be made."""

    terms: Terms
    endpoint: Endpoint
    headers: Mapping[str, str] = field(repr=False)
    secret: str | None = field(repr=False)
    """Brought along by who moves here with receivers in place; None: a fresh one is made."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionChange:
    """What a subscription becomes; None for a URL or headers that stay as they are."""

    terms: Terms
    endpoint: Endpoint | None
    headers: Mapping[str, str] | None = field(repr=False)
    """All that it will have; where the value is ``MASK``, the stored one stays."""


def read_spec(fields: object, rules: EndpointRules) -> SubscriptionSpec:
    """Judge the fields of a new subscription.

    It gets the preset ``three-days`` unless ``retry_preset``, a field of the back-off or
    ``ordered`` is given: events that have to wait for one another would wait for days.

    Args:
        fields: an object: ``name`` and ``url``, and as many of ``FIELDS`` and ``secret`` as are
            not to have their defaults.
        rules: for its URL, of ``Settings.endpoint_rules``.

    Raises:
        InvalidInputError: names the first field that cannot be accepted.
    """
    given = _check_names(fields, (*FIELDS, "secret"))
    name = _name(given.get("name"))
    endpoint = check_url(given.get("url"), rules)
    if "retry_preset" not in given and not any(map(given.get, (*_BACKOFF, "ordered"))):
        given = {**given, "retry_preset": retry.DEFAULT_PRESET}
    terms = _terms(given, Terms(name=name))
    headers = _headers(given.get("headers"), terms)
    secret = given.get("secret")
    if secret is not None:
        if not isinstance(secret, str):
            raise InvalidInputError("secret", "secret must be text")
        signing.check_secret(secret, terms.signature_scheme)
    return SubscriptionSpec(terms=terms, endpoint=endpoint, headers=headers, secret=secret)


def read_change(fields: object, current: Subscription, rules: EndpointRules) -> SubscriptionChange:
    """Judge the fields of a PATCH: what is left out stays, what is null gets its default.

    A URL or a header's value that comes back masked, as it is shown, stays as well. Changing a
    field of the back-off ends a preset.

    Args:
        fields: an object with some of ``FIELDS``; ``headers`` replaces all of them.
        current: the subscription as it is.
        rules: for its URL, of ``Settings.endpoint_rules``.

    Raises:
        InvalidInputError: names the first field that cannot be accepted.
    """
    given = _check_names(fields, FIELDS)
    name = _name(given["name"]) if "name" in given else current.name
    endpoint = None
    if given.get("url", current.endpoint_masked) != current.endpoint_masked:
        endpoint = check_url(given["url"], rules)
    terms = _terms(
        given,
        Terms(
            name=name,
            event_types=current.event_types,
            signature_scheme=current.signature_scheme,
            signature_header=current.signature_header,
            max_attempts=current.max_attempts,
            backoff_base_seconds=current.backoff_base_seconds,
            backoff_cap_seconds=current.backoff_cap_seconds,
            retry_preset=current.retry_preset,
            retry_statuses=current.retry_statuses,
            no_retry_statuses=current.no_retry_statuses,
            max_in_flight=current.max_in_flight,
            rate_limit_per_second=current.rate_limit_per_second,
            ordered=current.ordered,
        ),
    )
    shown = dict.fromkeys(current.header_names, MASK)
    if given.get("headers", shown) != shown:
        headers = _headers(given["headers"], terms, stored=current.header_names)
        return SubscriptionChange(terms=terms, endpoint=endpoint, headers=headers)
    taken = signing.header_name(terms.signature_scheme, terms.signature_header).lower()
    if taken in map(str.lower, current.header_names):
        raise InvalidInputError(
            "signature_header", f"signature_header: {taken} is a custom header already"
        )
    return SubscriptionChange(terms=terms, endpoint=endpoint, headers=None)


def _check_names(fields: object, known: Iterable[str]) -> Mapping[str, Any]:
    if not isinstance(fields, Mapping):
        raise InvalidInputError("body", "give an object with the subscription's fields")
    for name in fields:
        if name not in known:
            raise InvalidInputError(str(name), f"there is no field {str(name)[:40]!r} to set here")
    return fields


def _name(value: object) -> str:
    return check_line(value, field="name", longest=LONGEST_NAME)


def _terms(given: Mapping[str, Any], was: Terms) -> Terms:
    fresh = Terms(name=was.name)

    def wanted(name: str) -> Any:  # noqa: ANN401 - a field of any type
        """What the field is to be: as given, its default for null, or as it was."""
        value = given.get(name)
        return value if value is not None else getattr(fresh if name in given else was, name)

    scheme = wanted("signature_scheme")
    if scheme not in signing.SCHEMES:
        choices = ", ".join(signing.SCHEMES)
        raise InvalidInputError("signature_scheme", f"signature_scheme must be one of {choices}")
    preset = read_preset(given.get("retry_preset", was.retry_preset))
    if "retry_preset" not in given and any(
        given.get(field) not in (None, getattr(was, field)) for field in _BACKOFF
    ):
        preset = None
    base = seconds("backoff_base_seconds", wanted("backoff_base_seconds"))
    cap = seconds("backoff_cap_seconds", wanted("backoff_cap_seconds"))
    if cap < base:
        raise InvalidInputError(
            "backoff_cap_seconds", "backoff_cap_seconds must not be less than backoff_base_seconds"
        )
    retried = statuses("retry_statuses", wanted("retry_statuses"))
    final = statuses("no_retry_statuses", wanted("no_retry_statuses"))
    if both := set(retried) & set(final):
        raise InvalidInputError(
            "no_retry_statuses", f"no_retry_statuses: {min(both)} is in retry_statuses too"
        )
    return Terms(
        name=was.name,
        event_types=event_types(wanted("event_types")),
        signature_scheme=scheme,
        signature_header=_signature_header(given, was, scheme),
        max_attempts=_attempts(given, was, preset),
        backoff_base_seconds=base,
        backoff_cap_seconds=cap,
        retry_preset=preset,
        retry_statuses=retried,
        no_retry_statuses=final,
        max_in_flight=in_flight(given.get("max_in_flight", was.max_in_flight)),
        rate_limit_per_second=rate(given.get("rate_limit_per_second", was.rate_limit_per_second)),
        ordered=flag("ordered", wanted("ordered")),
    )


def _signature_header(given: Mapping[str, Any], was: Terms, scheme: str) -> str | None:
    chosen = given.get("signature_header", was.signature_header)
    if scheme == "standard":
        if given.get("signature_header") is not None:
            raise InvalidInputError(
                "signature_header", "signature_header: the scheme 'standard' has no choice of it"
            )
        return None
    if chosen is None:
        return None
    check_signature_header(chosen)
    return str(chosen)


def _headers(value: object, terms: Terms, stored: Iterable[str] = ()) -> Mapping[str, str]:
    header = signing.header_name(terms.signature_scheme, terms.signature_header)
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise InvalidInputError("headers", "headers must be an object of names and values")
    known = {name.lower() for name in stored}
    unmasked = {
        name: "" if text == MASK and str(name).lower() in known else text
        for name, text in value.items()
    }
    check_headers(unmasked, signature_header=header)
    return dict(value)


def _attempts(given: Mapping[str, Any], was: Terms, preset: str | None) -> int:
    value = given.get("max_attempts")
    if value is None:
        if preset is not None:
            return retry.PRESETS[preset].max_attempts
        stays = "max_attempts" not in given and was.retry_preset is None
        return was.max_attempts if stays else retry.DEFAULT_MAX_ATTEMPTS
    found = attempts(value)
    if preset is not None and found != retry.PRESETS[preset].max_attempts:
        raise InvalidInputError(
            "max_attempts",
            f"max_attempts: {preset} makes {retry.PRESETS[preset].max_attempts} attempts;"
            " leave it out, or set retry_preset to null",
        )
    return found


# The values of a subscription's fields, each judged by itself.

MOST_ATTEMPTS: Final = 1000

MOST_EVENT_TYPES: Final = 200
MOST_STATUSES: Final = 100
LONGEST_WAIT: Final = 7 * 86_400.0

MOST_IN_FLIGHT: Final = 10_000
LOWEST_RATE: Final = 0.001
HIGHEST_RATE: Final = 10_000


def event_types(value: object) -> tuple[str, ...]:
    """Accept a list of globs over event types."""
    if not isinstance(value, list | tuple) or not value:
        raise InvalidInputError("event_types", "event_types must be a list of at least one")
    return check_globs(value, field="event_types", most=MOST_EVENT_TYPES)


def read_preset(value: object) -> str | None:
    """Accept the name of a retry preset, or none."""
    if value is None:
        return None
    if not isinstance(value, str) or value not in retry.PRESETS:
        choices = ", ".join(retry.PRESETS)
        raise InvalidInputError("retry_preset", f"retry_preset must be null or one of {choices}")
    return value


def seconds(name: str, value: object) -> float:
    """Accept a time of at most a week."""
    if (
        isinstance(value, bool)
        or not isinstance(value, int | float)
        or not math.isfinite(value)
        or not 0 < value <= LONGEST_WAIT
    ):
        raise InvalidInputError(
            name, f"{name} must be a number above 0 and at most {LONGEST_WAIT:.0f}"
        )
    return float(value)


def statuses(name: str, value: object) -> tuple[int, ...]:
    """Accept a list of status codes, and give it sorted."""
    if not isinstance(value, list | tuple) or len(value) > MOST_STATUSES:
        raise InvalidInputError(name, f"{name} must be a list of at most {MOST_STATUSES} numbers")
    for status in value:
        # A 2xx is delivered and a 1xx is no answer: no list makes them anything else.
        if isinstance(status, bool) or not isinstance(status, int) or not 300 <= status <= 599:  # noqa: PLR2004
            raise InvalidInputError(name, f"{name}: each must be a status code from 300 to 599")
    return tuple(sorted(set(value)))


def attempts(value: object) -> int:
    """Accept a number of attempts."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= MOST_ATTEMPTS:
        raise InvalidInputError(
            "max_attempts", f"max_attempts must be a whole number from 1 to {MOST_ATTEMPTS}"
        )
    return value


def in_flight(value: object) -> int | None:
    """Accept how many requests may be open at once, over all workers; None: no limit."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= MOST_IN_FLIGHT:
        raise InvalidInputError(
            "max_in_flight", f"max_in_flight must be null or from 1 to {MOST_IN_FLIGHT}"
        )
    return value


def rate(value: object) -> float | None:
    """Accept how many requests may begin in a second, over all workers; None: no limit."""
    if value is None:
        return None
    if (
        isinstance(value, bool)
        or not isinstance(value, int | float)
        or not math.isfinite(value)
        or not LOWEST_RATE <= value <= HIGHEST_RATE
    ):
        raise InvalidInputError(
            "rate_limit_per_second",
            f"rate_limit_per_second must be null or from {LOWEST_RATE} to {HIGHEST_RATE}",
        )
    return float(value)


def flag(name: str, value: object) -> bool:
    """Accept true or false."""
    if not isinstance(value, bool):
        raise InvalidInputError(name, f"{name} must be true or false")
    return value


# Which headers a subscription may add to its requests.

MAX_HEADERS: Final = 20
MAX_HEADER_BYTES: Final = 4096
MAX_NAME_CHARACTERS: Final = 64

NAME: Final = r"^[!#$%&'*+.^_`|~0-9A-Za-z-]+$"  # RFC 9110, section 5.6.2
VALUE: Final = r"^([!-~]([ -~]*[!-~])?)?$"

_NAME: Final = re.compile(NAME)
_VALUE: Final = re.compile(VALUE)

# Ours, those that frame the message, and those that speak about the connection (hop-by-hop):
# a second Host or Transfer-Encoding makes two servers see two different requests.
_RESERVED: Final = frozenset(
    {
        "accept-encoding",
        "connection",
        "cookie",
        "date",
        "expect",
        "forwarded",
        "host",
        "http2-settings",
        "keep-alive",
        "te",
        "trailer",
        "trailers",
        "transfer-encoding",
        "upgrade",
        "user-agent",
    }
)
_RESERVED_PREFIXES: Final = ("content-", "fencepost-", "proxy-", "webhook-", "x-forwarded-")


def check_headers(headers: Mapping[str, str], *, signature_header: str | None = None) -> None:
    """Judge a subscription's custom headers when they are written, and when they are sent.

    Args:
        headers: name to value.
        signature_header: the name that the subscription chose for its signature, which no
            custom header may take.

    Raises:
        InvalidInputError: field ``headers``; the message names the header, never its value.
    """
    if not isinstance(headers, Mapping):
        raise _invalid("give an object of names and values")
    if len(headers) > MAX_HEADERS:
        raise _invalid(f"more than {MAX_HEADERS} headers")
    taken = {signature_header.lower()} if signature_header else set()
    size = 0
    for name, value in headers.items():
        shown = _check_name(name)
        lowered = name.lower()
        if is_reserved(name) or (signature_header and lowered == signature_header.lower()):
            raise _invalid(f"{shown} is set by Fencepost")
        if lowered in taken:
            raise _invalid(f"{shown} is there twice")
        taken.add(lowered)
        if not is_value(value):
            raise _invalid(
                f"the value of {shown} may hold printable ASCII only, without a space at its ends"
            )
        size += len(name) + len(value) + len(": \r\n")
    if size > MAX_HEADER_BYTES:
        raise _invalid(f"together longer than {MAX_HEADER_BYTES} bytes")


def check_signature_header(name: object) -> None:
    """Judge the header name that a subscription chooses for its signature.

    Raises:
        InvalidInputError: field ``signature_header``.
    """
    if not is_name(name) or len(str(name)) > MAX_NAME_CHARACTERS:
        raise InvalidInputError(
            "signature_header", f"not a header name of at most {MAX_NAME_CHARACTERS} characters"
        )
    if is_reserved(str(name)) and str(name).lower() != "fencepost-signature":
        raise InvalidInputError("signature_header", f"{name} has another meaning")


def is_reserved(name: str) -> bool:
    """Say whether Fencepost or HTTP itself sets this header, in any case of its letters."""
    lowered = name.lower()
    return lowered in _RESERVED or lowered.startswith(_RESERVED_PREFIXES)


def is_name(name: object) -> bool:
    """Say whether it is a header name: an RFC 9110 token."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def is_value(value: object) -> bool:
    """Say whether it can be sent as it is: printable ASCII, no space at its ends."""
    return isinstance(value, str) and _VALUE.fullmatch(value) is not None


def _check_name(name: object) -> str:
    if not is_name(name):
        raise _invalid("a name may hold letters, digits and !#$%&'*+-.^_`|~ only")
    if len(str(name)) > MAX_NAME_CHARACTERS:
        raise _invalid(f"a name is longer than {MAX_NAME_CHARACTERS} characters")
    return str(name)


def _invalid(message: str) -> InvalidInputError:
    return InvalidInputError("headers", message)
