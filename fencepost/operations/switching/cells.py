"""Parses table cells that hold lists or mappings, as databases and ORMs write them."""

import re
from contextlib import suppress
from typing import Final

from fencepost.catalogue.importing.parsing import (
    ScalarWithLine,
    parse_json,
    parse_with_line_numbers,
)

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
_RUBY_CLASS_TAG_PATTERN: Final = re.compile(r"^--- !(ruby/(hash|array)|map|seq)(:[\w:]+)?(?=\s)")
_NAME_TWICE_MESSAGE: Final = "its headers or event types have a name twice"


class AmbiguousCellError(ValueError):
    """A cell is ambiguous. The message quotes no secret."""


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
        case dict(switches):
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
        case dict(headers) if all(isinstance(value, str) for value in headers.values()):
            return headers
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
    flags = {
        name: parse_boolean(str(value)) if isinstance(value, str | int) else None
        for name, value in switches.items()
    }
    if None in flags.values():
        raise AmbiguousCellError("not each of its event types has true or false")
    if flags and not any(flags.values()):
        raise AmbiguousCellError("all of its event types are turned off")
    return [name for name, is_on in flags.items() if is_on]


def _parse_list_item(text: str) -> str | None:
    return None if text in _SERIALIZED_NULL_SPELLINGS else text.removeprefix(":").strip("\"'")


def _parse_structured_cell(text: str) -> object:
    """Parse a cell as JSON, hstore, an array or YAML. If none fits, return the text unchanged."""
    if _KEY_VALUE_LIST_PATTERN.fullmatch(text):
        pairs = re.findall(_KEY_VALUE_PATTERN, text)
        return _mapping_of([(name, value.strip('"')) for name, value in pairs])
    match parsed := _parse_array_or_document(text):
        case dict():
            return _mapping_of(list(parsed.items()))
        case list():
            return list(map(_text_or_null, parsed))
        case _:
            return _text_or_null(parsed)


def _parse_array_or_document(text: str) -> object:
    with suppress(ValueError):
        return parse_json(text)
    if _BRACKETED_LIST_PATTERN.fullmatch(text) and not re.search(r": |=>|[\"']:", text):
        return list(map(_parse_list_item, re.findall(_LIST_ITEM_PATTERN, text[1:-1])))
    if not text.startswith(("---", "{")):
        return text
    duplicates: list[int] = []
    try:
        untagged = _RUBY_CLASS_TAG_PATTERN.sub("---", text)
        document = parse_with_line_numbers(untagged, lambda line, _: duplicates.append(line))
    except ValueError:
        return text
    if duplicates:
        raise AmbiguousCellError(_NAME_TWICE_MESSAGE)
    return document


def _mapping_of(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Return a mapping whose names have lost the colon of a Ruby symbol."""
    mapping = {str(name).removeprefix(":"): _text_or_null(value) for name, value in pairs}
    if len(mapping) < len(pairs):
        raise AmbiguousCellError(_NAME_TWICE_MESSAGE)
    if any(_text_or_null(name) is None for name, _ in pairs):
        raise AmbiguousCellError("its headers or event types have a name that is null")
    return mapping


def _text_or_null(value: object) -> object:
    """Read a YAML scalar as text, unless it is null. Any other value stays as it is."""
    if isinstance(value, str) and re.search("[\ud800-\udfff]", value):
        raise AmbiguousCellError("its headers or event types have an unpaired surrogate")
    if not isinstance(value, ScalarWithLine):
        return value
    return None if value.is_plain and value in _SERIALIZED_NULL_SPELLINGS else str(value)
