"""Converts between a subscription's form and the fields that the API takes."""

import re
from collections.abc import Mapping
from typing import Any, Final

from flask import request

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import picker, stale_forms
from fencepost.dashboard.ui.refusals import faults_of
from fencepost.dashboard.ui.revealing import endpoint_url_if_admin
from fencepost.dashboard.ui.tenant_field import read_tenant_field
from fencepost.dashboard.ui.typed_numbers import parse_typed_number
from fencepost.errors import FencepostError, InvalidInputError
from fencepost.models import Subscription
from fencepost.store.configuration.secrets import read_secret_fingerprints
from fencepost.subscriptions.chat import BODY_TEMPLATES
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.defaults import for_form
from fencepost.subscriptions.options import (
    BACKOFF_FIELDS,
    CUSTOMER_LIMIT_FIELDS,
    OPTIONS_BY_NAME,
    OptionDefinition,
)

_OPTIONS_SHOWN_IN_FORM: Final = {
    name: option for name, option in OPTIONS_BY_NAME.items() if option.form
}
_OPERATOR_ONLY_FIELDS: Final = tuple(
    name for name, option in _OPTIONS_SHOWN_IN_FORM.items() if not option.by_customers
)
"""The fields that the portal neither shows nor reads."""
_CUSTOMER_EDITABLE_FIELDS: Final = (
    "url",
    "headers",
    *(name for name in _OPTIONS_SHOWN_IN_FORM if name not in _OPERATOR_ONLY_FIELDS),
)
_OAUTH2_FIELDS: Final = (
    "token_url", "client_id", "client_secret", "scope", "audience", "resource", "parameters",
)  # fmt: skip
_INPUT_NAME_BY_ERROR_FIELD: Final = {"oauth2": "token_url", "client_certificate": "certificate"}


def inputs_with_inline_errors() -> tuple[str, ...]:
    """Return the names of the inputs whose errors are shown next to them."""
    operator_inputs = () if is_portal_request() else ("tenant", *_OPERATOR_ONLY_FIELDS)
    return (
        "name",
        *_CUSTOMER_EDITABLE_FIELDS,
        *_OAUTH2_FIELDS,
        "certificate",
        "key",
        *operator_inputs,
    )


def options_in_form_section(group: str) -> list[OptionDefinition]:
    """Return the options that the form shows in a group."""
    return [
        option
        for option in _OPTIONS_SHOWN_IN_FORM.values()
        if option.form
        and option.form.group == group
        and (option.by_customers or not is_portal_request())
    ]


def saved_form_values(subscription: Subscription) -> dict[str, str]:
    """Return a subscription's form values. Secrets are masked, as is the URL outside the portal."""
    full_url = endpoint_url_if_admin(subscription.id) if is_portal_request() else None
    url = full_url or subscription.endpoint_masked
    values = {
        name: getattr(subscription, name, None)
        for name in (*_CUSTOMER_EDITABLE_FIELDS, *_OPERATOR_ONLY_FIELDS)
    }
    values |= subscription.oauth2 or {}
    values |= {
        "name": ""
        if is_portal_request() and _is_named_after_url_host(subscription.name, url)
        else subscription.name,
        "url": url,
        "headers": "\n".join(f"{name}: {CREDENTIAL_MASK}" for name in subscription.header_names),
        "client_secret": None,
        "parameters": "\n".join(map("=".join, (values.get("parameters") or {}).items())),
    }
    if subscription.transform in BODY_TEMPLATES:
        values |= {"transform_kind": subscription.transform, "transform": None}
    elif subscription.transform:
        values["transform_kind"] = "expression"
    return {name: _format_field_value(name, value) for name, value in values.items()}


def default_form_values() -> dict[str, str]:
    """Return a new subscription's form values, from the installation's default settings."""
    values = for_form(ctx.settings.conventions)
    return {name: _format_field_value(name, value) for name, value in values.items()}


def _format_field_value(name: str, value: object) -> str:
    match value:
        case float():
            return f"{value:g}"
        case tuple():
            separator = "\n" if OPTIONS_BY_NAME[name].kind.written_as == "lines" else " "
            return separator.join(map(str, value))
        case _:
            return "1" if value is True else str(value or "")


def values_for_stale_check(
    subscription: Subscription, form_values: Mapping[str, str]
) -> dict[str, str]:
    """Return the values, including masked secrets, whose change makes an open form stale."""
    defaults = dict.fromkeys(_OAUTH2_FIELDS, "") | {"client_auth": "basic", "transform_kind": ""}
    values = (
        defaults | dict(form_values) | {"event_types": " ".join(sorted(subscription.event_types))}
    )
    fingerprints = read_secret_fingerprints(ctx.conn, subscription.id)
    values |= {
        name + stale_forms.WRITE_ONLY_FIELD_SUFFIX: fingerprint
        for name, fingerprint in fingerprints.items()
    }
    hidden = _OPERATOR_ONLY_FIELDS if is_portal_request() else CUSTOMER_LIMIT_FIELDS
    return {name: text for name, text in values.items() if name not in hidden}


def refuse_if_stale(current: Subscription) -> None:
    """Raise InvalidInputError if the subscription has changed since its form was opened."""
    saved = values_for_stale_check(current, saved_form_values(current))
    patterns = " ".join(sorted(set(picker.read_submitted_patterns().split())))
    stale_forms.refuse_stale_form(saved, event_types=patterns, picked="")


def read_submitted_form_values() -> dict[str, str]:
    """Return the submitted text of each field. Browsers send line breaks as CRLF."""
    return {name: text.replace("\r\n", "\n") for name, text in request.form.items()}


def read_changed_fields(current: Subscription | None = None) -> dict[str, Any]:
    """Return the submitted fields that differ from ``current``. Cleared ones reset to defaults."""
    initial = saved_form_values(current) if current else default_form_values()
    if current:
        refuse_if_stale(current)
    submitted = {
        name: text.strip() for name, text in {**initial, **read_submitted_form_values()}.items()
    }
    submitted["signature_prefix"] = request.form.get(
        "signature_prefix", initial.get("signature_prefix", "")
    ).lstrip()
    submitted["event_types"] = picker.read_submitted_patterns(initial.get("event_types", ""))
    for name, option in _OPTIONS_SHOWN_IN_FORM.items():
        if option.kind.written_as == "flag":  # browsers leave out a box that is not checked
            submitted[name] = request.form.get(name, "")
    submitted["transform"] = read_chosen_transform(submitted)
    initial["transform"] = read_chosen_transform(initial)
    fields: dict[str, Any] = {"name": submitted.get("name", "")}
    if is_portal_request() and not fields["name"]:
        fields["name"] = _default_endpoint_name(submitted.get("url", ""), current)
    operator_fields = () if is_portal_request() else _OPERATOR_ONLY_FIELDS
    for name in (*_CUSTOMER_EDITABLE_FIELDS, *operator_fields):
        if submitted.get(name, "") != initial.get(name, ""):
            fields[name] = field_text_to_api_value(name, submitted[name])
    if "signature_scheme" in fields and not submitted["standard_signature"]:
        # Set False explicitly for the unchecked box, or the installation's default would apply.
        fields["standard_signature"] = False
    _check_retry_preset(fields)
    if fields.get("retry_preset", "") is None:
        fields |= _read_schedule_without_preset(submitted["max_attempts"], current)
    if tenant := read_tenant_field():
        fields["tenant"] = tenant
    return fields | _read_oauth2_and_client_cert(submitted, initial)


def _read_schedule_without_preset(attempts: str, current: Subscription | None) -> dict[str, Any]:
    """Return the attempts that the form shows. It has no field for the cap, so that stays."""
    fields = {"max_attempts": field_text_to_api_value("max_attempts", attempts)}
    if current and fields["max_attempts"]:
        fields["backoff_cap_seconds"] = current.backoff_cap_seconds
    return fields


def _check_retry_preset(fields: Mapping[str, Any]) -> None:
    """Refuse a backoff change while a retry preset is selected, as it would clear the preset."""
    preset = request.form.get("retry_preset")
    if not preset or "retry_preset" in fields:
        return
    for name in BACKOFF_FIELDS:
        if fields.get(name) is not None:
            raise InvalidInputError(name, f'{preset} sets this. Choose "no preset" to change it.')


def read_chosen_transform(values: Mapping[str, str]) -> str:
    """Return the name of the chosen ready-made transformation, the expression, or ""."""
    kind = values.get("transform_kind", "")
    if kind != "expression":
        return kind
    if not (text := values.get("transform", "").strip()):
        raise InvalidInputError("transform", "Write an expression, or choose None above.")
    return text


def _read_oauth2_and_client_cert(
    submitted: Mapping[str, str], initial: Mapping[str, str]
) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if submitted.get("remove_oauth2") or not any(map(submitted.get, _OAUTH2_FIELDS)):
        fields["oauth2"] = None
    elif any(
        submitted.get(name, "") != initial.get(name, "")
        for name in (*_OAUTH2_FIELDS, "client_auth")
    ):
        fields["oauth2"] = {name: submitted.get(name) for name in (*_OAUTH2_FIELDS, "client_auth")}
        fields["oauth2"]["parameters"] = _read_oauth2_parameters(submitted.get("parameters", ""))
    if submitted.get("certificate") or submitted.get("key"):
        fields["client_certificate"] = {
            name: submitted.get(name) for name in ("certificate", "key")
        }
    elif submitted.get("remove_certificate"):
        fields["client_certificate"] = None
    return fields


def _read_oauth2_parameters(text: str) -> dict[str, str]:
    lines = [line.partition("=") for line in text.split("\n") if line.strip()]
    parameters = {name.strip(): value for name, equals, value in lines if equals}
    if len(parameters) < len(lines):
        raise InvalidInputError("parameters", "Write each line as name=value, and each name once.")
    return parameters


def _is_named_after_url_host(name: str, url: str) -> bool:
    return re.sub(r" \(\d+\)$", "", name) == ops.subscriptions.host_of_url(url)


def _default_endpoint_name(url: str, current: Subscription | None) -> str:
    if current and _is_named_after_url_host(current.name, url):
        return current.name
    return ops.subscriptions.default_endpoint_name(ctx, url, own_id=current.id if current else None)


def field_text_to_api_value(name: str, text: str) -> object:
    """Convert a form field to the type that the API takes."""
    written_as = OPTIONS_BY_NAME[name].kind.written_as if name in OPTIONS_BY_NAME else name
    if written_as == "flag":
        return bool(text)
    if written_as == "lines":
        return [line for line in text.split("\n") if line.strip()]
    if not text:
        return None
    if written_as == "headers":
        return _parse_header_lines(text)
    if written_as in {"texts", "numbers"}:
        words = text.replace(",", " ").split()
        return words if written_as == "texts" else list(map(parse_typed_number, words))
    return parse_typed_number(text) if written_as == "number" else text


def _parse_header_lines(text: str) -> dict[str, str]:
    headers: dict[str, str] = {}
    for number, line in enumerate(text.split("\n"), 1):
        name, colon, value = (part.strip() for part in line.partition(":"))
        if name in headers:
            raise InvalidInputError("headers", f"Line {number} repeats a name. Remove one of them.")
        if colon:
            headers[name] = value
        elif name:
            raise InvalidInputError("headers", f"Write line {number} as Name: value.")
    return headers


def error_message_by_input(error: FencepostError) -> dict[str, str]:
    """Return an error's message, keyed by the form input at which to show it."""
    ((field, message),) = faults_of(error).items()
    part = error.part if isinstance(error, InvalidInputError) else None
    return {
        part or _INPUT_NAME_BY_ERROR_FIELD.get(field, field): message.removeprefix(f"{field}: ")
    }
