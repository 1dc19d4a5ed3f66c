"""Finds likely typos in patterns of event types."""

import fnmatch
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any, Final

from psycopg import Connection

from fencepost.events import is_reserved_type
from fencepost.store.configuration.event_types import list_entries_counted_up_to
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column
from fencepost.subscriptions.conventions import WHITE_LABEL_EVENT_PREFIX

_SQL: Final = load_named_statements("configuration/typos.sql")
_RENAMED_NOTICES: Final = f"{WHITE_LABEL_EVENT_PREFIX}.endpoint."

# Limit the "Did you mean" hints, because each compares a pattern with every known event type.
_MAX_TYPOS_WITH_SUGGESTION: Final = 3


def unknown_event_type_warnings(conn: Connection[Any], patterns: Iterable[str]) -> dict[str, str]:
    """Return a warning for each valid pattern that matches no event type in the catalogue.

    There are no warnings if the catalogue has no described event type.
    """
    checked_patterns = [
        pattern
        for pattern in patterns
        if pattern != "*"
        and not is_reserved_type(pattern)
        and not pattern.startswith(_RENAMED_NOTICES)
    ]
    # A connection that is bound to a tenant sees only the event types that were added to the
    # catalogue, not those that were merely published.
    entries = list_entries_counted_up_to(conn, 0) if checked_patterns else []
    if not any(entry.described for entry in entries):
        return {}
    return find_typos(checked_patterns, [entry.name for entry in entries])


def list_known_types(conn: Connection[Any]) -> list[str]:
    """List the catalogue's types and those of the newest events, which it may not have yet."""
    names = [entry.name for entry in list_entries_counted_up_to(conn, 0)]
    return names + fetch_column(conn, _SQL.list_recent_event_types)


def find_typos(patterns: Iterable[str], names: list[str]) -> dict[str, str]:
    """Return a warning for each pattern that matches none of these event types."""
    unknown = [pattern for pattern in patterns if not fnmatch.filter(names, pattern)]
    warnings = {pattern: f"{pattern} matches no known event type." for pattern in unknown}
    for pattern in unknown[:_MAX_TYPOS_WITH_SUGGESTION]:
        warnings[pattern] += _suggest_similar_event_type(pattern, names)
    return warnings


def _suggest_similar_event_type(pattern: str, names: list[str]) -> str:
    """Suggest the nearest type or family of types. For a wildcard, only a family."""
    families = list({f"{name.rpartition('.')[0]}.*" for name in names if "." in name})
    candidates = families if "*" in pattern else names + families
    nearest = get_close_matches(pattern, candidates, n=1)
    return f" Did you mean {nearest[0]}?" if nearest else ""
