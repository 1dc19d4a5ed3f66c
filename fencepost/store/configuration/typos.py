"""Finds likely typos in a subscription's event types."""

from __future__ import annotations

import fnmatch
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any, Final

from psycopg import Connection

from fencepost.store.configuration.event_types import list_entries

_MAX_SUGGESTIONS: Final = 3  # each compares a pattern with the whole catalogue


def unknown_type_warnings(conn: Connection[Any], patterns: Iterable[str]) -> dict[str, str]:
    """Return a warning for each valid pattern that matches no type, unless none is described."""
    wanted = [each for each in patterns if each != "*" and not each.startswith("fencepost.")]
    known = list_entries(conn) if wanted else []  # tenants get only the described ones
    if not any(each.described for each in known):
        return {}
    names = [each.name for each in known]
    unknown = [each for each in wanted if not fnmatch.filter(names, each)]
    warnings = {each: f"{each} matches no known event type." for each in unknown}
    for each in unknown[:_MAX_SUGGESTIONS]:
        warnings[each] += _suggest_nearest_type(each, names)
    return warnings


def _suggest_nearest_type(pattern: str, names: list[str]) -> str:
    """Suggest the nearest type or family of types. For a wildcard, only a family."""
    families = list({f"{name.rpartition('.')[0]}.*" for name in names if "." in name})
    nearest = get_close_matches(pattern, families if "*" in pattern else names + families, n=1)
    return f" Did you mean {nearest[0]}?" if nearest else ""
