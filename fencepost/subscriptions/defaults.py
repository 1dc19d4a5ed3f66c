"""What a subscription gets for the options whose default is a setting of the installation.

``OptionDefinition.has_setting`` declares them. Adding, editing, the form, ``apply`` and ``export``
all ask this module. A signature's options depend on its scheme, so they go together, through
``InstallationConventions.fill_signature_defaults``. So do those of retries, through ``schedules``.
"""

from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any, Final

from fencepost.events import TENANT_WILDCARD, is_reserved_type
from fencepost.subscriptions import chat, schedules, signing, templates
from fencepost.subscriptions.conventions import (
    DEFAULT_CONVENTIONS,
    DEFAULT_HEADER_PREFIX,
    DEFAULT_SIGNATURE_HEADER,
    InstallationConventions,
)
from fencepost.subscriptions.options import (
    APPLICATION_FIELDS,
    CUSTOMER_LIMIT_FIELDS,
    OPTIONS_BY_NAME,
    SCHEDULE_FIELDS,
    SubscriptionOptions,
)

KEPT_IF_OMITTED: Final = (*APPLICATION_FIELDS, *CUSTOMER_LIMIT_FIELDS)
"""What the application or the customer sets, and ``apply`` changes only if its file names it."""

_OPTIONS: Final = {
    name: option
    for name, option in OPTIONS_BY_NAME.items()
    if option.has_setting and name not in {*signing.SIGNATURE_OPTION_NAMES, *SCHEDULE_FIELDS}
}


def for_new(fields: Mapping[str, Any], conventions: InstallationConventions) -> dict[str, Any]:
    """Return the defaults of a subscription with these fields, which need not be valid yet."""
    is_service = _is_chat(fields) or _is_alert(fields)
    return {
        name: option.default if is_service and option.not_for_chat else getattr(conventions, name)
        for name, option in _OPTIONS.items()
    }


def for_form(conventions: InstallationConventions) -> dict[str, Any]:
    """Return what an empty form shows. The preset stays blank, because attempts replace it."""
    return {**conventions.signature, **for_new({}, conventions)}


def fill(
    fields: Mapping[str, Any],
    conventions: InstallationConventions,
    old: SubscriptionOptions | None = None,
) -> dict[str, Any]:
    """Put in the defaults for null, and for what a new subscription leaves out."""
    stored = asdict(old) if old else {}
    becomes_chat = _is_chat(fields) and not _is_chat(stored)
    filled = dict(fields)
    for name, default in for_new({**stored, **fields}, conventions).items():
        option = _OPTIONS[name]
        if name in fields:
            wants_default = option.asks_for_default(fields[name])
        else:
            wants_default = old is None or (becomes_chat and option.not_for_chat)
        if wants_default:
            filled[name] = default
    return filled | schedules.resolve(fields, conventions.retry_preset, old)


def keep_stored(
    fields: Mapping[str, Any], conventions: InstallationConventions, old: SubscriptionOptions
) -> tuple[dict[str, Any], InstallationConventions]:
    """Return the fields and conventions with which ``apply`` reads a stored subscription's entry.

    Settings are for new subscriptions. So where one is set, an omitted option keeps its value.
    Those in ``KEPT_IF_OMITTED`` always do.
    """
    kept = {name: getattr(old, name) for name in KEPT_IF_OMITTED}
    for name, option in _OPTIONS.items():
        is_set = getattr(conventions, name) != getattr(DEFAULT_CONVENTIONS, name)
        if is_set and not (option.not_for_chat and _is_chat(fields)):
            kept[name] = getattr(old, name)
    is_preset_set = conventions.retry_preset != DEFAULT_CONVENTIONS.retry_preset
    had_only_preset = schedules.asked_for(old).keys() == {"retry_preset"}
    if is_preset_set and had_only_preset and fields.keys().isdisjoint(SCHEDULE_FIELDS):
        kept["retry_preset"] = old.retry_preset
    if _keeps_signature(fields, conventions, old):
        signature = {
            name: getattr(old, name) for name in _signature_to_keep(fields, conventions, old)
        }
        conventions = replace(conventions, signature=signature)
        if old.signature_format.header == DEFAULT_SIGNATURE_HEADER:
            conventions = replace(conventions, header_prefix=DEFAULT_HEADER_PREFIX)
        if not old.signature_format.header:  # its templates are its signature
            kept[templates.TEMPLATES_OPTION_NAME] = old.header_templates
    return {**kept, **fields}, conventions


def _keeps_signature(
    fields: Mapping[str, Any], conventions: InstallationConventions, old: SubscriptionOptions
) -> bool:
    is_set = conventions.default_signature_scheme != DEFAULT_CONVENTIONS.default_signature_scheme
    if "signature_scheme" not in fields:
        return is_set
    is_same_scheme: bool = fields["signature_scheme"] == old.signature_scheme
    return is_same_scheme and (is_set or conventions.has_custom_header_prefix)


def _signature_to_keep(
    fields: Mapping[str, Any], conventions: InstallationConventions, old: SubscriptionOptions
) -> Collection[str]:
    """Return the options that settings decide, or all if the default scheme has changed."""
    if fields.get("signature_scheme", conventions.default_signature_scheme) != old.signature_scheme:
        return signing.SIGNATURE_OPTION_NAMES
    names = {"signature_scheme", *conventions.signature}
    return names | {"signature_header"} if conventions.has_custom_header_prefix else names


def to_spell_out(
    sub: SubscriptionOptions, fields: Mapping[str, Any], conventions: InstallationConventions | None
) -> dict[str, Any]:
    """Return what an exported entry needs besides ``fields``, so that no default changes it.

    ``conventions`` is None for another installation, whose settings are not known.
    """
    values = {name: getattr(sub, name) for name in _OPTIONS}
    schedule = schedules.asked_for(sub)
    if conventions is None:
        return _whole_signature(sub) | schedule | values
    if sub.retry_preset == conventions.retry_preset == DEFAULT_CONVENTIONS.retry_preset:
        schedule.pop("retry_preset", None)
    here = for_new({**fields, **values}, conventions)
    built_in = for_new(fields, DEFAULT_CONVENTIONS)
    needed = schedule | {
        name: value for name, value in values.items() if not value == here[name] == built_in[name]
    }
    for signature in ({}, {"signature_scheme": sub.signature_scheme}):
        implied = conventions.fill_signature_defaults({**fields, **signature})
        if signing.signature_format_from_fields(implied) == sub.signature_format:
            return signature | needed
    return _whole_signature(sub) | needed


def _whole_signature(sub: SubscriptionOptions) -> dict[str, Any]:
    fields = {
        name: getattr(sub, name)
        for name in signing.SIGNATURE_OPTION_NAMES
        if signing.option_applies_to_scheme(name, sub.signature_scheme)
    }
    if sub.signature_format.header == DEFAULT_SIGNATURE_HEADER:  # or a prefix would rename it
        fields["signature_header"] = DEFAULT_SIGNATURE_HEADER
    return fields


def _is_chat(fields: Mapping[str, Any]) -> bool:
    return str(fields.get("transform")).strip().lower() in chat.BODY_TEMPLATES


def _is_alert(fields: Mapping[str, Any]) -> bool:
    types = fields.get("event_types")
    if fields.get("tenant") not in (None, TENANT_WILDCARD) or not isinstance(types, list | tuple):
        return False
    return all(is_reserved_type(str(each)) for each in types)
