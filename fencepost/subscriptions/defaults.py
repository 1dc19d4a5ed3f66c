"""What a subscription gets for the options whose default is a setting of the installation.

``OptionDefinition.has_setting`` declares them. Adding, editing, the form, ``apply`` and ``export``
all ask this module. A signature's options depend on its scheme, so they go together, through
``InstallationConventions.fill_signature_defaults``.
"""

from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any, Final

from fencepost.events import TENANT_WILDCARD, is_own_type
from fencepost.subscriptions import chat, signing, templates
from fencepost.subscriptions.conventions import (
    DEFAULT_CONVENTIONS,
    DEFAULT_HEADER_PREFIX,
    DEFAULT_SIGNATURE_HEADER,
    InstallationConventions,
)
from fencepost.subscriptions.options import (
    BACKOFF_FIELDS,
    OPTIONS_BY_NAME,
    SubscriptionOptions,
    follows_endpoint_health,
)

_OPTIONS: Final = {
    name: option
    for name, option in OPTIONS_BY_NAME.items()
    if option.has_setting and name not in signing.SIGNATURE_OPTION_NAMES
}


def for_new(fields: Mapping[str, Any], conventions: InstallationConventions) -> dict[str, Any]:
    """Return the defaults of a subscription with these fields, which need not be valid yet."""
    is_service = _is_chat(fields) or _is_alert(fields)
    defaults = {}
    for name, option in _OPTIONS.items():
        is_exempt = any(map(fields.get, option.unless)) or (is_service and option.not_for_chat)
        defaults[name] = option.default if is_exempt else getattr(conventions, name)
    preset = fields.get("retry_preset", defaults["retry_preset"])
    statuses = defaults["retry_statuses"] if follows_endpoint_health(preset) else ()
    defaults["retry_statuses"] = tuple(each for each in statuses if not _names_status(fields, each))
    return defaults


def for_form(conventions: InstallationConventions) -> dict[str, Any]:
    """Return what an empty form shows. A default that other inputs can cancel stays blank."""
    defaults = for_new({}, conventions)
    shown = {name: value for name, value in defaults.items() if not _OPTIONS[name].unless}
    return {**conventions.signature, **shown}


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
        elif old and name == "retry_statuses":
            wants_default = _has_default_statuses(old, conventions)
        else:
            wants_default = old is None or (becomes_chat and option.not_for_chat)
        if wants_default:
            filled[name] = default
    return filled


def edit_warnings(fields: Mapping[str, Any], saved: SubscriptionOptions) -> list[str]:
    """Warn of what an edit of ``fields`` means for a retry preset that it does not name.

    ``ordered`` keeps it: dropping it would dead-letter events that have days of retries left.
    """
    if "retry_preset" in fields:
        return []
    if saved.retry_preset and fields.get("ordered"):
        warning = (
            f"The retry preset {saved.retry_preset} still applies, so one failing event can hold up"
            " all later ones for days. Clear the preset to dead-letter such an event sooner."
        )
        return [warning]
    if not saved.retry_preset and any(map(fields.get, BACKOFF_FIELDS)):
        warning = (
            "A subscription with its own attempts or delays has no retry preset. An event is now a"
            f" dead letter after attempt {saved.max_attempts}."
        )
        return [warning]
    return []


def keep_stored(
    fields: Mapping[str, Any], conventions: InstallationConventions, old: SubscriptionOptions
) -> tuple[dict[str, Any], InstallationConventions]:
    """Return the fields and conventions with which ``apply`` reads a stored subscription's entry.

    Settings are for new subscriptions. So where one is set, an omitted option keeps its value.
    """
    kept = {}
    for name, option in _OPTIONS.items():
        is_set = getattr(conventions, name) != getattr(DEFAULT_CONVENTIONS, name)
        is_exempt = any(map(fields.get, option.unless)) or (
            _is_chat(fields) and option.not_for_chat
        )
        # An entry that has dropped its own schedule gets the default preset.
        was_exempt = getattr(old, name) is None and any(
            getattr(old, other) != OPTIONS_BY_NAME[other].default for other in option.unless
        )
        if is_set and not is_exempt and not was_exempt:
            kept[name] = getattr(old, name)
    # Kept statuses stand in for the setting, so that they too yield to the entry's other options.
    statuses = kept.pop("retry_statuses", None)
    keeps_statuses = statuses is not None and "retry_statuses" not in fields
    if keeps_statuses and not _has_default_statuses(old, conventions):
        conventions = replace(conventions, retry_statuses=tuple(old.retry_statuses))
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
    if conventions is None:
        return _whole_signature(sub) | values
    here = for_new({**fields, **values}, conventions)
    built_in = for_new(fields, DEFAULT_CONVENTIONS)
    needed = {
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


def _has_default_statuses(sub: SubscriptionOptions, conventions: InstallationConventions) -> bool:
    """Return whether ``retry_statuses`` is the default, which follows changes of other options."""
    fields = {name: getattr(sub, name) for name in OPTIONS_BY_NAME}
    return set(sub.retry_statuses) == set(for_new(fields, conventions)["retry_statuses"])


def _names_status(fields: Mapping[str, Any], status: int) -> bool:
    lists = (fields.get("no_retry_statuses"), fields.get("success_statuses"))
    return any(isinstance(each, list | tuple) and status in each for each in lists)


def _is_chat(fields: Mapping[str, Any]) -> bool:
    return str(fields.get("transform")).strip().lower() in chat.BODY_TEMPLATES


def _is_alert(fields: Mapping[str, Any]) -> bool:
    types = fields.get("event_types")
    if fields.get("tenant") not in (None, TENANT_WILDCARD) or not isinstance(types, list | tuple):
        return False
    return all(is_own_type(str(each)) for each in types)
