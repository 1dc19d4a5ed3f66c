"""Lists a subscription's options for its Settings tab."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from fencepost.subscriptions.options import (
    APPLICATION_FIELDS,
    BACKOFF_FIELDS,
    CUSTOMER_LIMIT_FIELDS,
    OPTIONS_BY_NAME,
    SubscriptionOptions,
)
from fencepost.subscriptions.signing import SIGNATURE_OPTION_NAMES

_SHOWN_TOGETHER: Final = frozenset({
    "event_types", *APPLICATION_FIELDS,
    *SIGNATURE_OPTION_NAMES,
    "success_statuses", "success_text", "failure_text",
    "transform", "transform_content_type",
    "rate_limit_per_second", "max_in_flight", "ordered", *CUSTOMER_LIMIT_FIELDS,
    "retry_preset", "retry_statuses", "no_retry_statuses", *BACKOFF_FIELDS,
})  # fmt: skip
"""The options that the template puts into words, a line of them at a time."""


class OptionFact(NamedTuple):
    """An option's label and value."""

    name: str
    label: str
    text: str
    is_code: bool


def list_option_facts(options: SubscriptionOptions) -> Iterator[OptionFact]:
    """Yield every other option that is set."""
    for name, option in OPTIONS_BY_NAME.items():
        value = getattr(options, name)
        if value and name not in _SHOWN_TOGETHER:
            label = option.form and option.form.label
            written_as = option.kind.written_as
            yield OptionFact(
                name,
                label or name.replace("_", " ").capitalize(),
                _format_value(value, written_as),
                is_code=written_as in {"expression", "lines"},
            )


def _format_value(value: object, written_as: str) -> str:
    match value:
        case True:
            return "yes"
        case float():
            return f"{value:g}"
        case list() | tuple():
            return ("\n" if written_as == "lines" else ", ").join(map(str, value))
        case _:
            return "its own" if written_as == "document" else str(value)
