"""How much a caller is told about why the service is unavailable.

Error messages from the database driver and AWS KMS name hosts, logins and files. Logged-in
operators see them. Everyone else gets a generic reason, and the message goes to the log.
"""

import logging
import time
from functools import lru_cache
from typing import Final

from flask import has_app_context

from fencepost.dashboard.db.database import DATABASE_DOWN_MESSAGE, is_operator_request
from fencepost.dashboard.runtime import process_services
from fencepost.errors import (
    DatabaseUnavailableError,
    KeyUnavailableError,
    SchemaError,
    SettingsError,
)

log = logging.getLogger(__name__)

UNTRUSTED_HOST_MESSAGE: Final = (
    "This server does not answer to that host name. It is not among its trusted hosts."
)
_GENERIC_MESSAGE_BY_ERROR: Final[dict[type[Exception], str]] = {
    DatabaseUnavailableError: DATABASE_DOWN_MESSAGE,
    SchemaError: "The database's schema does not fit this version.",
    KeyUnavailableError: "An encryption key is missing right now.",
    SettingsError: "The server is not set up correctly. Its log says why.",
}
"""What non-operators are told, by exact error type. Other types have messages safe to show."""


def disclosable_error_message(error: Exception) -> str:
    """Return the error message that the current caller is allowed to see."""
    generic_message = _GENERIC_MESSAGE_BY_ERROR.get(type(error))
    if generic_message is None or is_operator_request():
        return str(error)
    _log_once_a_minute(str(error), int(time.monotonic() / 60))
    has_own_name = (
        has_app_context() and process_services().settings.conventions.has_custom_header_prefix
    )
    if isinstance(error, SchemaError) and not has_own_name:
        return f"{generic_message} See `fencepost migrate`."
    return generic_message


@lru_cache(maxsize=16)
def _log_once_a_minute(message: str, _minute: int) -> None:
    log.warning("web.unavailable error=%s", message)
