"""The options of a subscription."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

_SINCE: Final = {"oauth2.resource": "0073", "oauth2.parameters": "0073"}


def newer_options(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the options in use that 0.3.0 lacks, each with the revision that a worker needs."""
    client = values["oauth2"] or {}
    return {name: since for name, since in _SINCE.items() if client.get(name.partition(".")[2])}
