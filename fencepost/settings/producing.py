"""The settings of a producer, which runs inside somebody else's program.

A producer may share its environment and settings file with workers of any version, so settings
that it does not use are neither read nor checked.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from fencepost.errors import SettingsError
from fencepost.settings import SETTINGS, Settings
from fencepost.settings.table import CONFIG, PREFIX, gather

USED: Final = frozenset(
    PREFIX + name for name in ("KEYS", "SCHEMA", "OUTBOX", "NODE_NAME", "MAX_PAYLOAD_BYTES", "HOME")
)

_URL: Final = PREFIX + "DATABASE_URL"  # a producer only checks whether it is set
_NAME: Final = re.compile(rf"{PREFIX}\w+")
_HARMLESS: Final = {
    PREFIX + "MAX_BATCH_BYTES": str(2**30),  # allows any payload limit
}


def load_for_producer(environ: Mapping[str, str] = os.environ) -> Settings:
    """Return the ``USED`` settings, and defaults for the others. Raises SettingsError."""
    names = {entry.name for entry in SETTINGS}
    gathered = gather(
        environ,
        names=names,
        secrets=[entry.name for entry in SETTINGS if entry.is_secret],
        unused=names - USED - {_URL},
    )
    if errors := [error for error in gathered.errors if _concerns_producer(error)]:
        raise SettingsError("\n".join(errors))
    texts = {name: text for name, text in gathered.texts.items() if name in USED}
    return replace(Settings.load(texts | _HARMLESS), is_embedded=_URL not in gathered.texts)


def _concerns_producer(error: str) -> bool:
    named = _NAME.search(error)
    return named is None or named[0].removesuffix("_FILE") in {*USED, CONFIG}
