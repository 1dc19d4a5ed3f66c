"""The options of a subscription, each declared once with its type, check and help.

``OPTIONS_BY_NAME`` generates the SQL column lists, the CLI flags, the dashboard's form, the file
format of ``apply``, the constraints in the API's schema and the reference docs. Rules across
options, and the secret fields, are in ``spec.py``.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeGuard, get_type_hints

from fencepost.errors import InvalidInputError
from fencepost.events import check_content_type, check_event_type_globs
from fencepost.subscriptions import metadata, signing, templates
from fencepost.subscriptions.conventions import RETRY_PRESET_NAMES
from fencepost.subscriptions.headers import HEADER_VALUE_PATTERN, is_valid_value
from fencepost.text import check_single_line_text

MAX_SUBSCRIPTION_NAME_LENGTH: Final = 120
MAX_TEXT_OPTION_LENGTH: Final = 200
MAX_PEM_LENGTH: Final = 32_768
MAX_ATTEMPTS_UPPER_BOUND: Final = 1000
MAX_EVENT_TYPE_PATTERNS: Final = 200
MAX_HTTP_STATUSES_PER_OPTION: Final = 100
MAX_IN_FLIGHT_REQUESTS: Final = 10_000
MAX_BACKOFF_SECONDS: Final = 7 * 86_400
MIN_ATTEMPT_DEADLINE_SECONDS: Final = 0.1
MAX_ATTEMPT_DEADLINE_SECONDS: Final = 300
HTTP_METHODS: Final = ("POST", "PUT", "PATCH")
BACKOFF_FIELDS: Final = ("max_attempts", "backoff_base_seconds", "backoff_cap_seconds")
SCHEDULE_FIELDS: Final = ("retry_preset", *BACKOFF_FIELDS)
"""The options that ``schedules.resolve`` decides together."""
APPLICATION_FIELDS: Final = ("metadata", "managed")
"""The options that no caller bound to a tenant may set."""
CUSTOMER_LIMIT_FIELDS: Final = ("customer_rate_limit_per_second", "customer_max_in_flight")
"""The options that belong to the customer. An operator changes them only by naming them."""
THREE_DAYS: Final = "three-days"


class OptionType(ABC):
    """The type of a subscription option, which validates its values.

    Attributes:
        written_as: the syntax in a file, form or CLI flag: text, texts, lines, number, numbers,
            flag, expression, document or map.
    """

    written_as: ClassVar[str] = "text"

    @property
    @abstractmethod
    def valid_values_text(self) -> str:
        """A description of the valid values, for error messages and the reference docs."""

    @property
    def constraints(self) -> dict[str, Any]:
        """The valid values for the API's schema, as arguments of ``msgspec.Meta``."""
        return {}

    def check(self, name: str, value: object) -> object:
        """Return a value in its stored form, or raise InvalidInputError. ``value`` is not None."""
        if not self.accepts(value):
            raise InvalidInputError(name, f"{name} must be {self.valid_values_text}")
        return value

    def accepts(self, value: object) -> bool:
        """Return whether a value is valid."""
        return isinstance(value, str)


@dataclass(frozen=True)
class TextType(OptionType):
    """One line of text. An empty string means that the option is unset."""

    is_ascii: bool = False

    @property
    def valid_values_text(self) -> str:
        return "printable ASCII" if self.is_ascii else "text"

    @property
    def constraints(self) -> dict[str, Any]:
        if self.is_ascii:
            return {"max_length": MAX_TEXT_OPTION_LENGTH, "pattern": HEADER_VALUE_PATTERN}
        return {"max_length": MAX_TEXT_OPTION_LENGTH, "extra_json_schema": {"format": "line"}}

    def accepts(self, value: object) -> bool:
        return not self.is_ascii or is_valid_value(value)

    def check(self, name: str, value: object) -> object:
        if value == "":
            return None
        return super().check(
            name, check_single_line_text(value, field=name, max_length=MAX_TEXT_OPTION_LENGTH)
        )


@dataclass(frozen=True)
class ChoiceType(OptionType):
    """One of a fixed set of strings."""

    values: tuple[str, ...]

    @property
    def valid_values_text(self) -> str:
        return f"one of {', '.join(self.values)}"

    @property
    def constraints(self) -> dict[str, Any]:
        return {"extra_json_schema": {"enum": list(self.values)}}

    def accepts(self, value: object) -> bool:
        return value in self.values


@dataclass(frozen=True)
class RegexTextType(OptionType):
    """Text that must match a pattern, and is stored unchanged."""

    pattern: str
    form: str

    @property
    def valid_values_text(self) -> str:
        return self.form

    @property
    def constraints(self) -> dict[str, Any]:
        return {"pattern": self.pattern}

    def accepts(self, value: object) -> bool:
        return isinstance(value, str) and re.fullmatch(self.pattern, value) is not None

    def check(self, name: str, value: object) -> object:
        return None if value == "" else super().check(name, value)


class MediaTypeOptionType(OptionType):
    """A media type for a UTF-8 body."""

    valid_values_text = (
        "a media type such as application/cloudevents+json, with no charset but UTF-8"
    )

    @property
    def constraints(self) -> dict[str, Any]:
        return {"extra_json_schema": {"format": "media-type"}}

    def check(self, name: str, value: object) -> object:
        return None if value == "" else super().check(name, value)

    def accepts(self, value: object) -> bool:
        with suppress(InvalidInputError):
            if isinstance(value, str):
                check_content_type(value, is_utf8=True)
                return not value.lower().startswith("multipart/")
        return False


@dataclass(frozen=True)
class NumberType(OptionType):
    """A number from ``lowest`` to ``highest``, inclusive, except that 0 is never valid."""

    written_as = "number"

    lowest: float
    highest: float
    is_whole: bool = False

    @property
    def valid_values_text(self) -> str:
        if not self.lowest:
            return f"a number above 0 and at most {self.highest}"
        noun = "whole number" if self.is_whole else "number"
        return f"a {noun} from {self.lowest} to {self.highest}"

    @property
    def constraints(self) -> dict[str, Any]:
        return {"ge" if self.lowest else "gt": self.lowest, "le": self.highest}

    def accepts(self, value: object) -> TypeGuard[float]:
        if isinstance(value, bool) or not isinstance(value, int | float):
            return False
        # This also rejects NaN, for which every comparison is false.
        is_in_range = value > 0 and self.lowest <= value <= self.highest
        return is_in_range and (isinstance(value, int) or not self.is_whole)

    def check(self, name: str, value: object) -> object:
        super().check(name, value)
        return float(value) if self.accepts(value) and not self.is_whole else value


class BooleanType(OptionType):
    """A boolean option."""

    written_as = "flag"
    valid_values_text = "true or false"

    def accepts(self, value: object) -> bool:
        return isinstance(value, bool)


@dataclass(frozen=True)
class HttpStatusSetType(OptionType):
    """A set of HTTP status codes."""

    written_as = "numbers"

    status: NumberType

    @property
    def valid_values_text(self) -> str:
        bounds = f"from {self.status.lowest} to {self.status.highest}"
        return f"a list of up to {MAX_HTTP_STATUSES_PER_OPTION} statuses {bounds}"

    @property
    def constraints(self) -> dict[str, Any]:
        return {"max_length": MAX_HTTP_STATUSES_PER_OPTION}

    def check(self, name: str, value: object) -> object:
        if (
            not isinstance(value, list | tuple)
            or len(value) > MAX_HTTP_STATUSES_PER_OPTION
            or not all(map(self.status.accepts, value))
        ):
            raise InvalidInputError(name, f"{name} must be {self.valid_values_text}")
        return tuple(sorted(set(value)))


class EventTypePatternsType(OptionType):
    """Event types, in which ``*`` stands for any text."""

    written_as = "texts"
    valid_values_text = "a non-empty list"

    @property
    def constraints(self) -> dict[str, Any]:
        return {"min_length": 1, "max_length": MAX_EVENT_TYPE_PATTERNS}

    def check(self, name: str, value: object) -> object:
        if not isinstance(value, list | tuple) or not value:
            raise InvalidInputError(name, f"{name} must be {self.valid_values_text}")
        return check_event_type_globs(value, field=name, maximum=MAX_EVENT_TYPE_PATTERNS)


class HeaderTemplatesType(OptionType):
    """Header templates, written one per line in a form."""

    written_as = "lines"
    valid_values_text = "a list of `NAME: VALUE`"

    def check(self, name: str, value: object) -> object:
        del name
        return templates.check_templates(value)


class MetadataType(OptionType):
    """Texts by key. ``spec`` merges a change into the stored ones."""

    written_as = "map"
    valid_values_text = (
        f"up to {metadata.MAX_METADATA_KEYS} keys,"
        f" each with a text of up to {metadata.MAX_METADATA_VALUE_LENGTH} characters"
    )

    def check(self, name: str, value: object) -> object:
        del name
        return metadata.merge_metadata({}, value)


class CelExpressionType(OptionType):
    """A CEL expression. ``spec.parse_expression`` validates it, because that needs the sandbox."""

    written_as = "expression"
    valid_values_text = "an expression, as text"


class CaCertificatesType(OptionType):
    """Certificates in PEM. Text around them is dropped."""

    written_as = "document"
    valid_values_text = f"certificates in PEM, up to {MAX_PEM_LENGTH} characters"

    @property
    def constraints(self) -> dict[str, Any]:
        return {"max_length": MAX_PEM_LENGTH}

    def check(self, name: str, value: object) -> object:
        if value == "":
            return None
        if isinstance(value, str) and "PRIVATE KEY" in value:
            raise InvalidInputError(name, f"{name} has a private key; give only the certificate")
        if isinstance(value, str) and len(value) <= MAX_PEM_LENGTH:
            from cryptography import x509
            from cryptography.hazmat.primitives.serialization import Encoding

            with suppress(ValueError, x509.InvalidVersion):
                certificates = x509.load_pem_x509_certificates(value.encode("ascii", "ignore"))
                return (
                    b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)
                    .decode()
                    .strip()
                )
        raise InvalidInputError(name, f"{name} must be {self.valid_values_text}")


class FormFieldLayout(NamedTuple):
    """An option's input in the subscription form. Without ``group``, the template places it."""

    group: str = ""
    label: str = ""
    placeholder: str = ""


@dataclass(frozen=True)
class OptionDefinition:
    """A subscription option. Its name and default come from the dataclass field it annotates.

    Attributes:
        flag: the command-line flag, if it differs from the name.
        by_customers: the portal and customers' tokens may set it.
        has_setting: the installation's setting of the same name is its default. See ``defaults``.
        not_for_chat: that setting does not apply to chat services and the operator's alerts, whose
            receivers were not built for this installation.
    """

    kind: OptionType
    help: str
    form: FormFieldLayout | None = None
    _: KW_ONLY
    flag: str = ""
    by_customers: bool = False
    has_setting: bool = False
    not_for_chat: bool = False
    name: str = ""
    default: Any = None

    def asks_for_default(self, value: object) -> bool:
        """Return whether a value is null, unless the option can be unset: null then unsets it."""
        return value is None and self.default is not None

    def validate_or_default_if_none(self, value: object) -> Any:  # noqa: ANN401 - the field's type
        """Return a validated value in its stored form, or the option's default for None."""
        return self.default if value is None else self.kind.check(self.name, value)


SUCCESS_STATUS: Final = NumberType(200, 599, is_whole=True)
FAILURE_STATUS: Final = NumberType(300, 599, is_whole=True)
_BACKOFF_SECONDS_TYPE: Final = NumberType(0, MAX_BACKOFF_SECONDS)


# fmt: off
@dataclass(frozen=True, slots=True, kw_only=True)
class SendingOptions:
    """The options that a worker reads to make a request and to judge its response."""

    signature_scheme: Annotated[str, OptionDefinition(
        ChoiceType(signing.SIGNATURE_SCHEMES),
        "How requests are signed.", FormFieldLayout(), by_customers=True, has_setting=True,
    )] = "standard"
    signature_header: Annotated[str | None, OptionDefinition(
        TextType(), "The signature's header, if the scheme allows a choice.", FormFieldLayout(),
        has_setting=True,
    )] = None
    signature_algorithm: Annotated[str | None, OptionDefinition(
        ChoiceType(signing.HMAC_ALGORITHMS), "The hash of a custom signature; sha256 if unset.",
        FormFieldLayout("custom", "Algorithm", "default: sha256"), has_setting=True,
    )] = None
    signature_encoding: Annotated[str | None, OptionDefinition(
        ChoiceType(signing.SIGNATURE_ENCODINGS), "How a custom signature is written; hex if unset.",
        FormFieldLayout("custom", "Encoding", "default: hex"), has_setting=True,
    )] = None
    signature_prefix: Annotated[str | None, OptionDefinition(
        RegexTextType(signing.SIGNATURE_PREFIX_PATTERN, "up to 32 ASCII characters"),
        "Text in front of a custom signature, such as 'sha256='.",
        FormFieldLayout("custom", "Prefix", "none"), has_setting=True,
    )] = None
    signature_content: Annotated[str | None, OptionDefinition(
        RegexTextType(
            signing.SIGNED_CONTENT_OPTION_PATTERN,
            "body, or timestamp, a separator and body, as in timestamp.body",
        ),
        "What a custom signature covers; the body if unset.",
        FormFieldLayout("custom", "What is signed", "body, or timestamp.body"), has_setting=True,
    )] = None
    signature_timestamp_header: Annotated[str | None, OptionDefinition(
        TextType(), "The header for the timestamp of a custom signature.",
        FormFieldLayout("custom", "Timestamp's header", "none"), has_setting=True,
    )] = None
    standard_signature: Annotated[bool, OptionDefinition(
        BooleanType(),
        "Send the signature of Standard Webhooks too, so that the receiver can move to it.",
        FormFieldLayout(), by_customers=True, has_setting=True,
    )] = False
    retry_preset: Annotated[str | None, OptionDefinition(
        ChoiceType(RETRY_PRESET_NAMES),
        "A named retry schedule, in place of any attempts and delays that it had.",
        FormFieldLayout(), has_setting=True,
    )] = None
    max_attempts: Annotated[int, OptionDefinition(
        NumberType(1, MAX_ATTEMPTS_UPPER_BOUND, is_whole=True),
        "Give up after this many attempts, instead of after three days.",
        FormFieldLayout("limits", "Attempts", "for three days"),
    )] = 5
    backoff_base_seconds: Annotated[float, OptionDefinition(
        _BACKOFF_SECONDS_TYPE, "The delay after the first failure.",
    )] = 15.0
    backoff_cap_seconds: Annotated[float, OptionDefinition(
        _BACKOFF_SECONDS_TYPE, "The longest delay between attempts.",
    )] = 3600.0
    retry_statuses: Annotated[Sequence[int], OptionDefinition(
        HttpStatusSetType(FAILURE_STATUS), "Further HTTP statuses to retry.", flag="--retry-status",
    )] = ()
    no_retry_statuses: Annotated[Sequence[int], OptionDefinition(
        HttpStatusSetType(FAILURE_STATUS), "HTTP statuses not to retry.", flag="--no-retry-status",
    )] = ()
    filter: Annotated[str | None, OptionDefinition(
        CelExpressionType(),
        "Send only events for which this is true, such as 'payload.total > 100'.",
        FormFieldLayout(), by_customers=True,
    )] = None
    transform: Annotated[str | None, OptionDefinition(
        CelExpressionType(),
        "Send this instead of the payload: an expression, slack, teams or discord.",
        FormFieldLayout(), by_customers=True,
    )] = None
    transform_content_type: Annotated[str | None, OptionDefinition(
        MediaTypeOptionType(),
        "The Content-Type of a transformed body. A form's type sends a map as a form.",
        FormFieldLayout(), by_customers=True,
    )] = None
    user_agent: Annotated[str | None, OptionDefinition(
        TextType(is_ascii=True), "The User-Agent header.",
        FormFieldLayout("request", "User-Agent", "default"), by_customers=True,
    )] = None
    deadline_seconds: Annotated[float | None, OptionDefinition(
        NumberType(MIN_ATTEMPT_DEADLINE_SECONDS, MAX_ATTEMPT_DEADLINE_SECONDS),
        "How long one attempt may take.",
        FormFieldLayout("request", "Deadline (seconds)"), by_customers=True,
    )] = None
    success_statuses: Annotated[Sequence[int], OptionDefinition(
        HttpStatusSetType(SUCCESS_STATUS),
        "The HTTP statuses that count as success, instead of any 2xx.",
        FormFieldLayout(), flag="--success-status", by_customers=True,
    )] = ()
    success_text: Annotated[str | None, OptionDefinition(
        TextType(), "Text that a successful answer must contain.",
        FormFieldLayout("success", "The body must contain"), by_customers=True,
    )] = None
    failure_text: Annotated[str | None, OptionDefinition(
        TextType(), "Text that makes an answer a failure.",
        FormFieldLayout("success", "The body must not contain"), by_customers=True,
    )] = None
    certificate_authority: Annotated[str | None, OptionDefinition(
        CaCertificatesType(), "Trust these for this endpoint, in place of the public authorities.",
        FormFieldLayout(), by_customers=True,
    )] = None
    header_templates: Annotated[Sequence[str], OptionDefinition(
        HeaderTemplatesType(), "Headers whose values have parts, such as 'X-Event: {event.type}'.",
        FormFieldLayout(), flag="--header-template", has_setting=True,
    )] = ()
    http_method: Annotated[str, OptionDefinition(
        ChoiceType(HTTP_METHODS), "The method of its requests.",
        FormFieldLayout("request", "Method"), by_customers=True,
        has_setting=True, not_for_chat=True,
    )] = "POST"

    @property
    def signs_with_one_secret(self) -> bool:
        """Whether requests have room for one signature only, made with the oldest valid secret."""
        signature = self.signature_format
        is_single = signature.fits_one_signature_only and bool(signature.header)
        return is_single or templates.any_uses_only_one_secret(self.header_templates)

    @property
    def signature_format(self) -> signing.SignatureFormat:
        """How the subscription's requests are signed."""
        fields = {name: getattr(self, name) for name in signing.SIGNATURE_OPTION_NAMES}
        return signing.signature_format_from_fields(fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionOptions(SendingOptions):
    """A subscription's non-secret settings. The options declared here are enforced in SQL."""

    name: str
    tenant: str | None = None  # "*" receives the events of every tenant
    event_types: Annotated[tuple[str, ...], OptionDefinition(
        EventTypePatternsType(), "The event types to send, such as 'invoice.*'.",
        FormFieldLayout(), flag="--event-type", by_customers=True,
    )] = ("*",)
    rate_limit_per_second: Annotated[float | None, OptionDefinition(
        NumberType(0.001, 10_000),
        "Requests per second, over all workers.",
        FormFieldLayout("limits", "Requests per second", "no limit"),
    )] = None
    # This counts leases. Once a frozen worker's have expired, other workers send again, even if the
    # receiver is still working on its requests.
    max_in_flight: Annotated[int | None, OptionDefinition(
        NumberType(1, MAX_IN_FLIGHT_REQUESTS, is_whole=True),
        "Concurrent requests, over all workers.",
        FormFieldLayout("limits", "Max. in flight", "no limit"),
    )] = None
    customer_rate_limit_per_second: Annotated[float | None, OptionDefinition(
        NumberType(0.001, 10_000),
        "The customer's own limit on requests per second. The lower of the two applies.",
        FormFieldLayout("pace", "Requests per second", "no limit"), by_customers=True,
    )] = None
    customer_max_in_flight: Annotated[int | None, OptionDefinition(
        NumberType(1, MAX_IN_FLIGHT_REQUESTS, is_whole=True),
        "The customer's own limit on concurrent requests. The lower of the two applies.",
        FormFieldLayout("pace", "Requests at a time", "no limit"), by_customers=True,
    )] = None
    ordered: Annotated[bool, OptionDefinition(
        BooleanType(), "Send one event at a time, in publishing order.", FormFieldLayout(),
    )] = False
    off_when_gone: Annotated[bool, OptionDefinition(
        BooleanType(), "Let a 410 turn it off, instead of pausing it.",
        FormFieldLayout("success", "A 410 turns it off"), has_setting=True,
    )] = False
    metadata: Annotated[Mapping[str, str], OptionDefinition(
        MetadataType(), "Your application's own ids, which customers never see.",
    )] = field(default_factory=dict, hash=False)
    managed: Annotated[bool, OptionDefinition(
        BooleanType(),
        "Your application manages it: the customer cannot change it, and a 410 removes it.",
    )] = False
# fmt: on


def _collect_declared_options() -> dict[str, OptionDefinition]:
    hints = get_type_hints(SubscriptionOptions, include_extras=True)
    blank = SubscriptionOptions(name="")
    declared = {
        each.name: replace(
            option,
            name=each.name,
            default=getattr(blank, each.name),
            flag=option.flag or f"--{each.name.replace('_', '-')}",
        )
        for each in fields(SubscriptionOptions)
        for option in getattr(hints[each.name], "__metadata__", ())
    }
    return {"event_types": declared["event_types"], **declared}


OPTIONS_BY_NAME: Final[Mapping[str, OptionDefinition]] = _collect_declared_options()


def follows_endpoint_health(retry_preset: object) -> bool:
    """Return whether retries follow the endpoint's state. ``conditions.sql`` has the same rule."""
    return retry_preset == THREE_DAYS
