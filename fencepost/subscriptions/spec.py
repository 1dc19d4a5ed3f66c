"""Validates the fields of new and updated subscriptions, including their custom headers."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import EllipsisType
from typing import Any, Final, cast

from fencepost.deliveries import retry
from fencepost.errors import InvalidInputError
from fencepost.events import APP_EVENT_TYPE_PREFIX, TENANT_WILDCARD, check_tenant_id, is_app_type
from fencepost.expressions.sandbox import ExpressionKind
from fencepost.expressions.saving import check_expression
from fencepost.models import Subscription
from fencepost.subscriptions import chat, defaults, signing, templates
from fencepost.subscriptions.conventions import (
    DEFAULT_CONVENTIONS,
    InstallationConventions,
    check_signature_and_templates,
)
from fencepost.subscriptions.credentials import (
    CREDENTIAL_MASK,
    ClientCertificate,
    OAuth2Client,
    check_token_origin,
    parse_client_certificate,
    parse_oauth2_client,
)
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.headers import check_custom_headers, is_valid_name
from fencepost.subscriptions.metadata import merge_metadata
from fencepost.subscriptions.options import (
    MAX_SUBSCRIPTION_NAME_LENGTH,
    MIN_ATTEMPT_DEADLINE_SECONDS,
    OPTIONS_BY_NAME,
    NumberType,
    SubscriptionOptions,
)
from fencepost.subscriptions.urls import (
    ValidatedUrl,
    check_url,
    check_url_rejecting_masked,
    origin_of_url,
)
from fencepost.text import check_single_line_text, escape_multiline_text

WRITABLE_FIELDS: Final = (
    "name",
    "url",
    "tenant",
    "headers",
    *OPTIONS_BY_NAME,
    "oauth2",
    "client_certificate",
)
"""The writable fields, by their API names. A new subscription also accepts ``secret``."""

MAX_CUSTOMER_ATTEMPT_SECONDS: Final = 30
"""The longest deadline that a tenant may set. A request holds a slot and delays worker restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionSpec:
    """A validated new subscription."""

    terms: SubscriptionOptions
    endpoint: ValidatedUrl
    headers: Mapping[str, str] = field(repr=False)
    secret: str | None = field(repr=False)
    """The signing secret that the caller supplied, or None to generate a secret."""
    oauth2: OAuth2Client | None = None
    client_certificate: ClientCertificate | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionChange:
    """A validated update. ``endpoint`` and ``headers`` are None if unchanged."""

    terms: SubscriptionOptions
    endpoint: ValidatedUrl | None
    headers: Mapping[str, str] | None = field(repr=False)
    """All custom headers after the update. ``CREDENTIAL_MASK`` keeps a stored value."""
    oauth2: OAuth2Client | EllipsisType | None = ...
    """``...`` if unchanged, None to remove the client. A masked field keeps its stored value."""
    client_certificate: ClientCertificate | EllipsisType | None = ...
    secret: str | None = field(default=None, repr=False)
    """The signing secret to use if the new scheme needs another kind, or None to generate it."""


def parse_subscription_spec(
    fields: object,
    rules: EndpointEgressRules,
    conventions: InstallationConventions = DEFAULT_CONVENTIONS,
) -> SubscriptionSpec:
    """Validate a new subscription. Raise InvalidInputError for the first invalid field."""
    values = defaults.fill(_check_field_names(fields, (*WRITABLE_FIELDS, "secret")), conventions)
    name = _parse_subscription_name(values.get("name"))
    tenant_rules = rules.for_subscription_tenant(parse_subscription_tenant(values.get("tenant")))
    endpoint = check_url_rejecting_masked(values.get("url"), tenant_rules)
    values = {**values, **_parse_signature_and_templates(values, None, conventions)}
    terms = _parse_options(values, SubscriptionOptions(name=name), rules)
    headers = _parse_custom_headers(values.get("headers"), terms)
    secret = values.get("secret")
    if secret is not None:
        if not isinstance(secret, str):
            raise InvalidInputError("secret", "secret must be text")
        secret = signing.parse_signing_secret(secret, terms.signature_scheme)
        templates.check_secret_fits_header(terms.header_templates, secret)
    oauth2 = parse_oauth2_client(values.get("oauth2"), tenant_rules)
    certificate = parse_client_certificate(values.get("client_certificate"))
    _check_credential_conflicts(
        [*headers, *_signature_and_template_headers(terms)],
        endpoint.origin,
        oauth2=oauth2,
        certificate=certificate,
    )
    return SubscriptionSpec(
        terms=terms,
        endpoint=endpoint,
        headers=headers,
        secret=secret,
        oauth2=oauth2,
        client_certificate=certificate,
    )


def parse_subscription_change(
    fields: object,
    current: Subscription,
    rules: EndpointEgressRules,
    conventions: InstallationConventions = DEFAULT_CONVENTIONS,
) -> SubscriptionChange:
    """Validate a PATCH. Raise InvalidInputError for the first invalid field.

    Omitted fields, masked URLs and masked header values are kept, and null restores the default.
    A URL with another origin keeps no credentials: each must be given again or cleared.
    ``headers`` replaces all headers, but ``metadata`` changes only the keys that it names.
    """
    values = _check_field_names(fields, WRITABLE_FIELDS)
    values = defaults.fill(values, conventions, current.options)
    name = _parse_subscription_name(values["name"]) if "name" in values else current.name
    tenant = _parse_tenant_change(values.get("tenant", current.tenant), current.tenant)
    tenant_rules = rules.for_subscription_tenant(tenant)
    has_new_tenant = tenant not in (current.tenant, TENANT_WILDCARD)
    endpoint = None
    if values.get("url", current.endpoint_masked) != current.endpoint_masked:
        endpoint = check_url_rejecting_masked(values["url"], tenant_rules)
    elif has_new_tenant:
        check_url(current.endpoint_origin, tenant_rules)
    values = {**values, **_parse_signature_and_templates(values, current, conventions)}
    if values.get("metadata") is not None:
        values["metadata"] = merge_metadata(current.metadata, values["metadata"])
    terms = _parse_options(values, replace(current.options, name=name), rules)
    headers = None
    masked_headers = dict.fromkeys(current.header_names, CREDENTIAL_MASK)
    if values.get("headers", masked_headers) != masked_headers:
        headers = _parse_custom_headers(values["headers"], terms, stored=current.header_names)
    elif clashing_names := {*map(str.lower, terms.signature_format.header_names)} & {
        *map(str.lower, masked_headers)
    }:
        raise InvalidInputError(
            "signature_header",
            f"signature_header: {min(clashing_names)} is a custom header already",
        )
    else:
        templates.check_no_header_conflicts(
            terms.header_templates, scheme=terms.signature_scheme, taken=masked_headers
        )
    oauth2: OAuth2Client | EllipsisType | None = ...
    if values.get("oauth2", current.oauth2) != current.oauth2:
        oauth2 = parse_oauth2_client(values["oauth2"], tenant_rules, current.oauth2)
    client = oauth2.as_masked_json if isinstance(oauth2, OAuth2Client) else current.oauth2
    if has_new_tenant and client and oauth2 is not None:
        check_token_origin(client["token_url"], tenant_rules)
    certificate: ClientCertificate | EllipsisType | None = ...
    if "client_certificate" in values and not _is_echoed_certificate_summary(
        values["client_certificate"], current
    ):
        certificate = parse_client_certificate(values["client_certificate"])
    custom_headers = masked_headers if headers is None else headers
    _check_credential_conflicts(
        [*custom_headers, *_signature_and_template_headers(terms)],
        endpoint.origin if endpoint else current.endpoint_origin,
        oauth2=current.oauth2 if oauth2 is ... else oauth2,
        certificate=current.certificate_expires_at if certificate is ... else certificate,
    )
    refuse_stored_credentials_elsewhere(
        current,
        endpoint.origin if endpoint else current.endpoint_origin,
        client["token_url"] if client and oauth2 is not None else None,
        kept_headers=[name for name, text in custom_headers.items() if text == CREDENTIAL_MASK],
        keeps_oauth2=oauth2 is ... or (oauth2 is not None and oauth2.has_masked_values),
        keeps_certificate=certificate is ...,
    )
    return SubscriptionChange(
        terms=terms,
        endpoint=endpoint,
        headers=headers,
        oauth2=oauth2,
        client_certificate=certificate,
    )


def refuse_stored_credentials_elsewhere(
    current: Subscription,
    origin: str,
    token_url: str | None,
    *,
    kept_headers: Sequence[str],
    keeps_oauth2: bool,
    keeps_certificate: bool,
) -> None:
    """Raise InvalidInputError if a change would send a credential that it keeps to another origin.

    Whoever makes the change may be unable to read the credential, and may own the other server.
    """
    has_moved = origin != current.endpoint_origin
    known_origins = {current.endpoint_origin}
    if current.oauth2:
        known_origins.add(origin_of_url(current.oauth2["token_url"]))
    # The token server gets the client's secrets, and the certificate too.
    has_new_token_server = token_url is not None and origin_of_url(token_url) not in known_origins
    misdirected: dict[str, str] = {}
    if has_moved and kept_headers:
        noun = "header" if len(kept_headers) == 1 else "headers"
        misdirected["headers"] = f"the {noun} {', '.join(kept_headers)}"
    if has_moved or has_new_token_server:
        if keeps_oauth2 and current.oauth2:
            misdirected["oauth2"] = "the OAuth2 client"
        if keeps_certificate and current.certificate_expires_at:
            misdirected["client_certificate"] = "the client certificate"
    if misdirected:
        name = next(iter(misdirected))
        raise InvalidInputError(
            name,
            f"{name}: Saved credentials are not sent to another server."
            f" Give these again, or remove them: {'; '.join(misdirected.values())}.",
            part="client_secret" if name == "oauth2" else None,
        )


def _is_echoed_certificate_summary(certificate: object, current: Subscription) -> bool:
    """Return whether a value merely echoes the API's summary of the current certificate."""
    if current.certificate_expires_at is None:
        return certificate is None
    return isinstance(certificate, Mapping) and certificate.keys() == {"subject", "expires_at"}


def _check_credential_conflicts(
    header_names: Iterable[str], origin: str, *, oauth2: object, certificate: object
) -> None:
    if oauth2 and "authorization" in map(str.lower, header_names):
        raise InvalidInputError(
            "oauth2", "oauth2 sets the Authorization header; remove the other use of it"
        )
    if certificate and not origin.startswith("https:"):
        raise InvalidInputError("client_certificate", "client_certificate needs an https URL")


def parse_tenant_limits(fields: object) -> dict[str, float | None]:
    """Validate a tenant's limits, which have the same ranges as a subscription's."""
    values = _check_field_names(fields, ("max_in_flight", "rate_limit_per_second"))
    return {
        name: OPTIONS_BY_NAME[name].validate_or_default_if_none(value)
        for name, value in values.items()
    }


def _check_field_names(fields: object, allowed_names: Iterable[str]) -> Mapping[str, Any]:
    if not isinstance(fields, Mapping):
        raise InvalidInputError("body", "expected an object with the subscription's fields")
    for name in fields:
        if name not in allowed_names:
            raise InvalidInputError(str(name), f"there is no field {str(name)[:40]!r} to set here")
    return fields


def _parse_subscription_name(value: object) -> str:
    return check_single_line_text(value, field="name", max_length=MAX_SUBSCRIPTION_NAME_LENGTH)


def _parse_options(
    values: Mapping[str, Any], old: SubscriptionOptions, rules: EndpointEgressRules
) -> SubscriptionOptions:
    """Validate each given option, then the rules that involve several options."""
    deadline = values.get("deadline_seconds")
    if rules.is_discreet and deadline not in (None, old.deadline_seconds):
        NumberType(MIN_ATTEMPT_DEADLINE_SECONDS, MAX_CUSTOMER_ATTEMPT_SECONDS).check(
            "deadline_seconds", deadline
        )
    new = replace(
        old,
        **{name: parse_option(name, values[name]) for name in OPTIONS_BY_NAME if name in values},
    )
    if new.backoff_cap_seconds < new.backoff_base_seconds:
        raise InvalidInputError(
            "backoff_cap_seconds", "backoff_cap_seconds must not be less than backoff_base_seconds"
        )
    if overlap := set(new.retry_statuses) & set(new.no_retry_statuses):
        raise InvalidInputError(
            "no_retry_statuses", f"no_retry_statuses: {min(overlap)} is in retry_statuses too"
        )
    if overlap := set(new.success_statuses) & {*new.retry_statuses, *new.no_retry_statuses}:
        raise InvalidInputError(
            "success_statuses", f"success_statuses: {min(overlap)} is listed as a failure too"
        )
    tenant = _parse_tenant_change(values.get("tenant", old.tenant), old.tenant)
    if tenant not in (None, TENANT_WILDCARD) and any(map(is_app_type, new.event_types)):
        why = f"event_types: a customer's endpoint cannot get {APP_EVENT_TYPE_PREFIX}* events"
        advice = "" if rules.is_discreet else "; subscribe to them without a tenant"
        raise InvalidInputError("event_types", why + advice)
    return replace(
        new,
        transform_content_type=_content_type_of_transform(values, new),
        retry_statuses=_further_retry_statuses(new),
        tenant=tenant,
    )


def parse_option(name: str, value: object) -> Any:  # noqa: ANN401 - the option's type
    """Return one option's value in its stored form, or its default for None."""
    if OPTIONS_BY_NAME[name].kind.written_as == "expression":
        return parse_expression(cast("ExpressionKind", name), value)
    return OPTIONS_BY_NAME[name].validate_or_default_if_none(value)


class _ValidatedExpression(str):
    """A filter or transformation that is already validated, so that later checks skip it."""

    __slots__ = ()


def check_expressions(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the expressions in advance, which is slow, and mark them to skip later checks."""
    checked = dict(fields)
    for purpose in ("filter", "transform"):
        if text := parse_expression(purpose, fields.get(purpose)):
            checked[purpose] = _ValidatedExpression(text)
    return checked


def parse_expression(purpose: ExpressionKind, value: object) -> str | None:
    """Validate a filter or transformation. Empty text means no expression."""
    if value is None:
        return None
    if isinstance(value, _ValidatedExpression):
        return str(value)
    if not isinstance(value, str):
        raise InvalidInputError(purpose, f"{purpose} must be an expression, as text")
    text = value.replace("\r\n", "\n").strip()
    if escape_multiline_text(text) != text:
        raise InvalidInputError(purpose, f"{purpose} must not contain control characters")
    if purpose == "transform" and text.isalpha() and text not in {"payload", "event"}:
        if text.lower() not in chat.BODY_TEMPLATES:
            names = ", ".join(chat.BODY_TEMPLATES)
            raise InvalidInputError(purpose, f"transform must be an expression or one of {names}")
        return text.lower()
    if text:
        check_expression(purpose, text)
    return text or None


def parse_subscription_tenant(value: object) -> str | None:
    """Validate the tenant of a subscription, which may also be ``*`` or None."""
    if value is None:
        return None
    return TENANT_WILDCARD if value == TENANT_WILDCARD else check_tenant_id(value)


def _parse_tenant_change(value: object, old: str | None) -> str | None:
    if old is not None and value != old:
        raise InvalidInputError(
            "tenant", "tenant cannot be changed once it is set; add another subscription"
        )
    return parse_subscription_tenant(value)


def _parse_signature_and_templates(
    values: Mapping[str, Any], old: Subscription | None, conventions: InstallationConventions
) -> dict[str, Any]:
    """Return all ``SIGNATURE_OPTION_NAMES``, and the header templates, which may sign too."""
    lines = old.header_templates if old else ()
    if templates.TEMPLATES_OPTION_NAME in values:
        lines = templates.check_templates(values[templates.TEMPLATES_OPTION_NAME])
    fields = _parse_signature_fields(values, old, conventions)
    if old is None or fields != _stored_signature_fields(old) or lines != old.header_templates:
        check_signature_and_templates(fields, lines)
    return (
        dict.fromkeys(signing.SIGNATURE_OPTION_NAMES)
        | fields
        | {templates.TEMPLATES_OPTION_NAME: lines}
    )


def _stored_signature_fields(terms: SubscriptionOptions) -> dict[str, Any]:
    return {name: getattr(terms, name) for name in signing.SIGNATURE_OPTION_NAMES}


def _parse_signature_fields(
    values: Mapping[str, Any], old: Subscription | None, conventions: InstallationConventions
) -> dict[str, Any]:
    """Return the signature fields after a change.

    Returning to an earlier scheme restores its settings. A new scheme keeps the current settings
    that also apply to it.
    """
    requested_fields = {
        name: OPTIONS_BY_NAME[name].validate_or_default_if_none(values[name])
        for name in signing.SIGNATURE_OPTION_NAMES
        if name in values and not OPTIONS_BY_NAME[name].asks_for_default(values[name])
    }
    if old is None:
        return conventions.fill_signature_defaults(requested_fields)
    stored = _stored_signature_fields(old)
    scheme = requested_fields.get("signature_scheme", conventions.default_signature_scheme)
    if "signature_scheme" not in values or scheme == old.signature_scheme:
        # A field that is cleared gets what it would in a new subscription with this scheme.
        as_new = conventions.fill_signature_defaults(
            requested_fields | {"signature_scheme": old.signature_scheme}
        )
        changed = [name for name in stored if values.get(name, stored[name]) != stored[name]]
        return stored | {name: as_new.get(name, OPTIONS_BY_NAME[name].default) for name in changed}
    if former_fields := (old.former_signatures or {}).get(scheme):
        return dict(former_fields) | requested_fields
    inherited_names = ["standard_signature"]
    # When the signature scheme changes, the signature header keeps its name only if the new scheme
    # is stripe or prefixed.
    if scheme in {"stripe", "prefixed"}:
        inherited_names.append("signature_header")
    inherited_fields = {
        name: stored[name]
        for name in inherited_names
        if stored.get(name) and signing.option_applies_to_scheme(name, scheme)
    }
    return conventions.fill_signature_defaults(inherited_fields | requested_fields)


def _signature_and_template_headers(terms: SubscriptionOptions) -> list[str]:
    """Return the names of the headers that the signature and the header templates set."""
    return [
        *terms.signature_format.header_names,
        *templates.templated_header_names(terms.header_templates),
    ]


def _content_type_of_transform(values: Mapping[str, Any], new: SubscriptionOptions) -> str | None:
    """Return ``transform_content_type``, or None if the transform is not an expression."""
    if new.transform and new.transform not in chat.BODY_TEMPLATES:
        return new.transform_content_type
    name = "transform_content_type"
    if values.get(name):
        raise InvalidInputError(name, f"{name} needs an expression as the transform")
    return None


def _parse_custom_headers(
    value: object, terms: SubscriptionOptions, stored: Iterable[str] = ()
) -> Mapping[str, str]:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise InvalidInputError("headers", "headers must be an object of names and values")
    stored_names = {name.lower() for name in stored}
    for name, text in value.items():
        if text == CREDENTIAL_MASK and is_valid_name(name) and name.lower() not in stored_names:
            message = f"{name} has no saved value to keep; give it one, or leave it out"
            raise InvalidInputError("headers", message)
    unmasked = {name: "" if text == CREDENTIAL_MASK else text for name, text in value.items()}
    check_custom_headers(unmasked, reserved_names=_signature_and_template_headers(terms))
    return dict(value)


def _further_retry_statuses(options: SubscriptionOptions) -> Sequence[int]:
    """Drop the endpoint's statuses if all are listed, which would be in the way of opting out."""
    listed = {*options.retry_statuses, *options.no_retry_statuses, *options.success_statuses}
    if not listed.issuperset(retry.ENDPOINT_STATUSES):
        return options.retry_statuses
    return tuple(each for each in options.retry_statuses if each not in retry.ENDPOINT_STATUSES)
