"""Why a form was refused, in the form's own words.

A view catches ``REFUSALS``, and renders its form again with what was sent and ``faults_of``.
"""

import re
from typing import Final

from fencepost.dashboard.runtime import is_portal_request, reword_for_portal
from fencepost.errors import ConflictError, FencepostError, InvalidInputError
from fencepost.subscriptions.options import CUSTOMER_LIMIT_FIELDS, OPTIONS_BY_NAME
from fencepost.text import capitalize_first

REFUSALS: Final = (InvalidInputError, ConflictError)
WHOLE_FORM: Final = "form"
"""The key of a fault that belongs to no input. The macro ``ui.refusal`` shows it."""

_FIELDS_WITH_EXPRESSIONS: Final = frozenset({"filter", "transform"})
_SUBJECT_BY_FIELD: Final = {"url": "The URL", "life": "The number of days"}
_WORDS_BY_API_NAME: Final = {
    **{name: f"the {name.replace('_', ' ')}" for name in OPTIONS_BY_NAME if "_" in name},
    "client_auth": "the client auth",
    "client_certificate": "a client certificate",
    "client_id": "the client id",
    "client_secret": "the client secret",
    **dict.fromkeys(CUSTOMER_LIMIT_FIELDS, "this limit"),
    "deadline_seconds": "the deadline",
    "event_type": "the event type",
    "failure_text": "this text",
    "max_attempts": "the number of attempts",
    "max_in_flight": "this limit",
    "rate_limit_per_second": "this limit",
    "rate_per_second": "the rate",
    "signature_content": "this",
    "signature_prefix": "the prefix",
    "success_statuses": "this",
    "success_text": "this text",
    "token_url": "the token URL",
    "transform_content_type": "the content type",
    "user_agent": "the User-Agent",
    "oauth2": "OAuth2",
    "set retry_preset to null": 'choose "no preset"',
}
_API_NAME_PATTERN: Final = re.compile("|".join(rf"(?<!\S){name}\b" for name in _WORDS_BY_API_NAME))


def faults_of(error: FencepostError, *, otherwise: str = WHOLE_FORM) -> dict[str, str]:
    """Return an error's message by the input at fault, or by ``otherwise`` if it names none."""
    field = error.field if isinstance(error, InvalidInputError) else otherwise
    return {field: reword_for_portal(str(error)) if is_portal_request() else str(error)}


def word_fault(field: str, message: str) -> str:
    """Reword a message that was written for the API, to stand beside the input ``field``."""
    if advice := re.fullmatch(rf"{field} is required: (.+)", message):
        return f"{capitalize_first(advice[1])}."
    message = message.removeprefix(f"{field}: ")
    if field in _FIELDS_WITH_EXPRESSIONS:  # the message quotes the user's expression
        return message
    message = _API_NAME_PATTERN.sub(_word_api_name, message)
    if message.startswith(f"{field} "):
        subject = _SUBJECT_BY_FIELD.get(field) or capitalize_first(field)
        return subject + message.removeprefix(field)
    return message


def _word_api_name(match: re.Match[str]) -> str:
    words = _WORDS_BY_API_NAME[match[0]]
    return words if match.start() else capitalize_first(words)
