"""Parses table cells that hold lists or mappings, as databases and ORMs write them."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any, Final

import yaml

_BOOLEAN_BY_WORD: Final = {
    **dict.fromkeys(("1", "t", "true", "y", "yes"), True),
    **dict.fromkeys(("0", "f", "false", "n", "no"), False),
}
_LIST_ITEM_PATTERN: Final = r""" *(:?"[^"\\]*"|'[^'\\]*'|[^][{}"',\s]+) *"""
_BRACKETED_LIST_PATTERN: Final = re.compile(
    rf"\[(?:{_LIST_ITEM_PATTERN},)*{_LIST_ITEM_PATTERN}\]|\{{(?:{_LIST_ITEM_PATTERN},)*{_LIST_ITEM_PATTERN}\}}"
)
_KEY_VALUE_PATTERN: Final = r' *"([^"\\]*)" *=> *("[^"\\]*"|true|false) *'
# Matches a PostgreSQL hstore or a Ruby hash.
_KEY_VALUE_LIST_PATTERN: Final = re.compile(
    rf"\{{?(?:{_KEY_VALUE_PATTERN},)*{_KEY_VALUE_PATTERN}\}}?"
)
_LIST_OR_MAP_SYNTAX_PATTERN: Final = re.compile(r"""[][{}"'=]|^---""")
_SERIALIZED_NULL_SPELLINGS: Final = frozenset({"", "~", "null", "NULL", "nil", "None"})
_MAX_YAML_CELL_LENGTH: Final = 100_000


class AmbiguousCellError(ValueError):
    """A cell is ambiguous. The message quotes no secret."""


class _StringOnlyYamlLoader(yaml.BaseLoader):
    """A YAML loader that reads every scalar as a string, except null."""

    def construct_scalar(self, node: yaml.ScalarNode) -> Any:  # noqa: ANN401
        is_null = not node.style and node.value in _SERIALIZED_NULL_SPELLINGS
        return None if is_null else super().construct_scalar(node)


def parse_boolean(text: str) -> bool | None:
    """Parse a boolean cell, or return None if it is neither true nor false."""
    return _BOOLEAN_BY_WORD.get(text.lower())


def parse_event_types(text: str) -> list[str]:
    """Return the event types in a list, an array, or a mapping of types to true or false."""
    if not _LIST_OR_MAP_SYNTAX_PATTERN.search(text):
        return _split_delimited_text(text)
    match _parse_structured_cell(text):
        case list(items) if all(item is None for item in items):
            return []  # aggregating an outer join without a match gives [null]
        case list(items) if all(isinstance(item, str) for item in items):
            return [item.removeprefix(":") for item in items]
        case dict(switches) if None not in switches:
            return _event_types_set_to_true(switches)
        case _:
            raise AmbiguousCellError("its event types are no list, nor names with true or false")


def parse_headers(text: str) -> dict[str, str]:
    """Return the headers in a mapping of names to values."""
    if not text:
        return {}
    match _parse_structured_cell(text):
        case [] | None:
            return {}
        case dict(headers) if None not in headers and all(
            isinstance(value, str) for value in headers.values()
        ):
            return {name.removeprefix(":"): value for name, value in headers.items()}
        case _:
            raise AmbiguousCellError(
                'its headers are not names with text, such as {"X-Api-Key": "…"}'
            )


def _split_delimited_text(text: str) -> list[str]:
    items = [item.strip() for item in re.split(r"[,;|\r\n]", text) if item.strip()]
    words = text.split()
    if len(items) > 1 or len(words) <= 1:
        return items
    if not all(re.search(r"[._/:*]", word) for word in words):
        raise AmbiguousCellError(
            f"{text[:60]!r} may be one event type or several; put commas between"
        )
    return words


def _event_types_set_to_true(switches: dict[str, object]) -> list[str]:
    flags = {name.removeprefix(":"): parse_boolean(str(value)) for name, value in switches.items()}
    if None in flags.values():
        raise AmbiguousCellError("not each of its event types has true or false")
    if flags and not any(flags.values()):
        raise AmbiguousCellError("all of its event types are turned off")
    return [name for name, is_on in flags.items() if is_on]


def _parse_list_item(text: str) -> str | None:
    return None if text in _SERIALIZED_NULL_SPELLINGS else text.removeprefix(":").strip("\"'")


def _parse_structured_cell(text: str) -> object:
    """Parse a cell as JSON, hstore, an array or YAML. If none fits, return the text unchanged."""
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    if _KEY_VALUE_LIST_PATTERN.fullmatch(text):
        return {name: value.strip('"') for name, value in re.findall(_KEY_VALUE_PATTERN, text)}
    if _BRACKETED_LIST_PATTERN.fullmatch(text) and not re.search(r": |=>|[\"']:", text):
        return list(map(_parse_list_item, re.findall(_LIST_ITEM_PATTERN, text[1:-1])))
    if text.startswith(("---", "{")) and len(text) <= _MAX_YAML_CELL_LENGTH:
        with suppress(yaml.YAMLError, RecursionError):
            return yaml.load(text, _StringOnlyYamlLoader)  # noqa: S506 - this loader builds no objects
    return text
