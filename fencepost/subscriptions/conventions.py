"""An installation's header and event type names, and its defaults for new subscriptions."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, NamedTuple

from fencepost import __version__, events, traces
from fencepost.subscriptions import signing, templates
from fencepost.subscriptions.headers import check_name

DEFAULT_HEADER_PREFIX: Final = "Fencepost-"
DEFAULT_SIGNATURE_HEADER: Final = f"{DEFAULT_HEADER_PREFIX}Signature"
RETRY_PRESET_NAMES: Final = ("standard-webhooks", "three-days")

FENCEPOST_EVENT_PREFIX_PATTERN: Final = re.compile(r"^fencepost(?=[.](test|endpoint[.]))")
WHITE_LABEL_EVENT_PREFIX: Final = "webhook"
"""Replaces "fencepost" in the event types that customers see. The pattern also runs in SQL."""


class DeliveryHeaderNames(NamedTuple):
    """The names of the headers that identify a request's delivery."""

    delivery: str
    attempt: str
    token: str
    event_type: str
    test: str
    tenant: str


@dataclass(frozen=True)
class InstallationConventions:
    """An installation's naming and default settings. Each field mirrors the setting of its name.

    ``signature`` holds the ``signing.SIGNATURE_OPTION_NAMES`` that are set.
    """

    header_prefix: str = DEFAULT_HEADER_PREFIX
    event_type_header: str | None = None
    user_agent: str = f"Fencepost/{__version__}"
    signature: Mapping[str, Any] = field(default_factory=dict)
    retry_preset: str = "three-days"
    header_templates: tuple[str, ...] = ()
    off_when_gone: bool = False
    http_method: str = "POST"

    @property
    def has_custom_header_prefix(self) -> bool:
        """Whether a custom header prefix is set, which hides the name Fencepost from customers."""
        return self.header_prefix != DEFAULT_HEADER_PREFIX

    @property
    def notice_type_prefix(self) -> str:
        """How the types of notices begin, as customers see and choose them."""
        return self.white_label_event_type("fencepost.endpoint.")

    @property
    def portal_cookie_prefix(self) -> str:
        """How the names of the portal's cookies begin."""
        return "webhook_portal_" if self.has_custom_header_prefix else "fencepost_portal_"

    @cached_property
    def header_names(self) -> DeliveryHeaderNames:
        """The names of the headers that identify a delivery, with the installation's prefix."""
        suffixes = (name.replace("_", "-").title() for name in DeliveryHeaderNames._fields)
        names = DeliveryHeaderNames(*(self.header_prefix + word for word in suffixes))
        return names._replace(event_type=self.event_type_header or names.event_type)

    @property
    def default_signature_scheme(self) -> str:
        """The default signature scheme."""
        return str(self.signature.get("signature_scheme") or "standard")

    def validate(self) -> None:
        """Raise InvalidInputError for a reserved or duplicate header name or a bad signature."""
        if self.has_custom_header_prefix:
            for name in self.header_names:
                if name != self.event_type_header:
                    check_name("header_prefix", name)
        if self.event_type_header:
            other_headers = list(self.header_names._replace(event_type=traces.TRACEPARENT_HEADER))
            check_name("event_type_header", self.event_type_header, taken=other_headers)
        check_signature_and_templates(
            self.fill_signature_defaults({}), self.header_templates, taken=self.header_names
        )

    def white_label_event_type(self, event_type: str) -> str:
        """Return an event type as customers see it. Only Fencepost's own types can differ."""
        if not self.has_custom_header_prefix:
            return event_type
        return FENCEPOST_EVENT_PREFIX_PATTERN.sub(WHITE_LABEL_EVENT_PREFIX, event_type)

    def event_type_as_sent(self, event_type: str, *, to_tenant: bool) -> str:
        """Return the event type to send in a request. Alerts to the operator are not renamed."""
        test_event_type = events.type_test_event_is_sent_as(event_type)
        if test_event_type or to_tenant:
            return self.white_label_event_type(test_event_type or event_type)
        return event_type

    def fill_signature_defaults(self, requested_fields: Mapping[str, Any]) -> dict[str, Any]:
        """Fill in the signature fields of a subscription that is new or changes its scheme.

        The installation's signature settings apply if the subscription names no scheme, or names
        the installation's scheme without customizing it.
        """
        fields = {
            name: requested_fields[name]
            for name in signing.SIGNATURE_OPTION_NAMES
            if name in requested_fields
        }
        requested_scheme = fields.pop("signature_scheme", None)
        is_customized = any(
            fields.get(name) for name in ("signature_header", *signing.CUSTOM_SCHEME_OPTION_NAMES)
        )
        if requested_scheme is None or (
            requested_scheme == self.default_signature_scheme and not is_customized
        ):
            fields = {**self.signature, **fields}
        elif self.signature.get("standard_signature") and requested_scheme not in {
            "standard",
            "ed25519",
        }:
            fields.setdefault("standard_signature", True)
        fields["signature_scheme"] = requested_scheme or self.default_signature_scheme
        uses_fencepost_header = (
            signing.signature_format_from_fields(fields).header == DEFAULT_SIGNATURE_HEADER
        )
        if (
            self.has_custom_header_prefix
            and uses_fencepost_header
            and not fields.get("signature_header")
        ):
            fields["signature_header"] = f"{self.header_prefix}Signature"
        return fields


def check_signature_and_templates(
    fields: Mapping[str, Any], header_templates: Sequence[str], *, taken: Sequence[str] = ()
) -> signing.SignatureFormat:
    """Raise InvalidInputError unless the signature's fields and the header templates agree."""
    has_signing_template = templates.needs_signing_secret(header_templates)
    signature = signing.validate_signature_format(
        fields, taken=taken, has_signing_template=has_signing_template
    )
    templates.check_no_header_conflicts(
        header_templates, scheme=signature.scheme, taken=signature.header_names
    )
    return signature


DEFAULT_CONVENTIONS: Final = InstallationConventions()
