"""The settings of a producer, which runs inside somebody else's program.

A producer may share its environment and settings file with workers of any version, so settings
that it does not use are neither read nor checked.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from fencepost.errors import SettingsError
from fencepost.settings import SETTING_DEFINITIONS, Settings
from fencepost.settings.table import CONFIG_FILE_ENV_VAR, ENV_PREFIX, gather_setting_texts

PRODUCER_SETTING_NAMES: Final = frozenset(
    ENV_PREFIX + name
    for name in (
        "KEYS",
        "SCHEMA",
        "OUTBOX",
        "OUTBOX_COMPRESSION",
        "NODE_NAME",
        "MAX_PAYLOAD_BYTES",
        "HOME",
    )
)

# A producer never connects to this URL. It only checks whether the variable is set.
_DATABASE_URL_ENV_VAR: Final = ENV_PREFIX + "DATABASE_URL"
_SETTING_NAME_PATTERN: Final = re.compile(rf"{ENV_PREFIX}\w+")
_HIGHEST_BATCH_LIMIT_ENV: Final = {
    # MAX_PAYLOAD_BYTES must not exceed MAX_BATCH_BYTES, so give the latter its highest value.
    ENV_PREFIX + "MAX_BATCH_BYTES": str(2**30),
}

_overrides: dict[str, str] = {}


def override_producer_settings(**values: object) -> None:
    """Use these values in place of the environment's, or raise SettingsError."""
    global _overrides  # noqa: PLW0603 - replaced whole, so that no thread sees half of them
    texts = {
        ENV_PREFIX + name.upper(): text
        for name, value in values.items()
        if value is not None and (text := str(value).strip())
    }
    Settings.load(texts | _HIGHEST_BATCH_LIMIT_ENV)
    _overrides = texts


def load_producer_settings(environ: Mapping[str, str] = os.environ) -> Settings:
    """Return the settings that a producer uses, and defaults for the rest. Raises SettingsError."""
    names = {entry.name for entry in SETTING_DEFINITIONS}
    gathered = gather_setting_texts(
        environ,
        names=names,
        secrets=[entry.name for entry in SETTING_DEFINITIONS if entry.is_secret],
        unused=(names - PRODUCER_SETTING_NAMES - {_DATABASE_URL_ENV_VAR}) | set(_overrides),
    )
    if errors := [error for error in gathered.errors if _error_concerns_producer(error)]:
        raise SettingsError("\n".join(errors))
    texts = {name: text for name, text in gathered.texts.items() if name in PRODUCER_SETTING_NAMES}
    return replace(
        Settings.load(texts | _overrides | _HIGHEST_BATCH_LIMIT_ENV),
        is_embedded=_DATABASE_URL_ENV_VAR not in gathered.texts,
    )


def _error_concerns_producer(error: str) -> bool:
    match = _SETTING_NAME_PATTERN.search(error)
    if match is None:
        return True
    return match[0].removesuffix("_FILE") in {*PRODUCER_SETTING_NAMES, CONFIG_FILE_ENV_VAR}
