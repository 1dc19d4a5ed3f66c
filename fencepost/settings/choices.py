"""The settings that an installation remembers, so that a program which lacks one still follows it.

A setting belongs here if its default could delete more, protect less or send differently than a
chosen value. One that only permits, such as ``allow_networks``, does not: its default is the
strictest, and no row of the database may loosen a program's guards.

The database holds each choice as the text that the variable had.
"""

from collections.abc import Mapping
from typing import Final, Literal

from fencepost.subscriptions.signing import SIGNATURE_OPTION_NAMES

type Chooser = Literal["migrate", "worker", "dashboard"]
type Choices = Mapping[str, str]
"""Texts by the names of ``Settings``' fields."""

DEFAULT_WORD: Final = "default"
"""The value with which a remembered setting goes back to its default."""

IS_SET: Final = "set"
"""What the database holds in place of the value of a setting in ``WITHOUT_VALUE``."""

WITHOUT_VALUE: Final = frozenset({"outgoing_proxy", "outgoing_proxy_bypass", "smtp_url"})
"""These hold passwords, or decide where requests go. So each worker needs its own value."""

LIMITS_OF_ONE_WORKER: Final = ("dead_letter_retention_days", "audit_retention_days")
"""Not remembered, since a worker that lacks one deletes less. Workers only report them."""

ENFORCED_IN_SQL: Final = ("require_sealed", "max_payload_bytes")

# The view webhook_dashboard_settings keeps a dashboard's role from writing these.
_OF_WORKERS: Final = (
    *sorted(WITHOUT_VALUE),
    "retention_days", "keep_responses", "rebuild_indexes",
    "deadline_seconds", "connect_seconds", "max_in_flight_per_subscription",
    "alert_emails", "dashboard_url", "portal_name", "portal_page",
)  # fmt: skip
_OF_ALL: Final = (
    "header_prefix", "event_type_header", "user_agent",
    "retry_preset", "off_when_gone", "http_method", "header_templates",
    *SIGNATURE_OPTION_NAMES,
    "max_batch_bytes", "tenant_max_endpoints", "tenant_replays_per_hour", "oidc_role_claim",
)  # fmt: skip

REMEMBERED: Final = frozenset((*ENFORCED_IN_SQL, *_OF_WORKERS, *_OF_ALL))
_NAMES_BY_CHOOSER: Final[Mapping[Chooser, frozenset[str]]] = {
    "migrate": REMEMBERED,
    "worker": frozenset((*_OF_WORKERS, *_OF_ALL)),
    "dashboard": frozenset(_OF_ALL),
}

_DETAILS_BY_NAME: Final = {
    "signature_scheme": [name for name in SIGNATURE_OPTION_NAMES if name != "signature_scheme"],
    "outgoing_proxy": ["outgoing_proxy_bypass"],
}
"""Settings whose details mean nothing once they have another value."""


def as_choice(name: str, text: str) -> str:
    """Return what may be stored and shown of a setting's text."""
    if text.lower() == DEFAULT_WORD:
        return DEFAULT_WORD
    return IS_SET if name in WITHOUT_VALUE else text


def combine(stored: Choices, own: Choices) -> dict[str, str]:
    """Return the choices that hold for a program. Its own take precedence."""
    combined = {name: text for name, text in stored.items() if name in REMEMBERED}
    for name, details in _DETAILS_BY_NAME.items():
        if name in own and own[name].lower() != stored.get(name, own[name]).lower():
            combined |= {detail: DEFAULT_WORD for detail in details if detail in stored}
    return combined | dict(own)


def changes_by(chooser: Chooser, stored: Choices, own: Choices) -> dict[str, str]:
    """Return the choices that a program stores when it starts."""
    return {
        name: text
        for name, text in combine(stored, own).items()
        if name in _NAMES_BY_CHOOSER[chooser] and text != stored.get(name)
    }
