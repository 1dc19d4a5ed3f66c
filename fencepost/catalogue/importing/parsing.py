"""Parses JSON, and YAML as JSON's data model.

OpenAPI and AsyncAPI use YAML 1.2. PyYAML's loaders follow 1.1, where ``no`` is a boolean and
``2026-01-31`` a date, and they accept duplicate keys and any nesting. So only its parser is used.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Self

import yaml

from fencepost.catalogue import written_json

_MAX_NESTING_DEPTH: Final = 100
_TOO_DEEP_MESSAGE: Final = f"nested more than {_MAX_NESTING_DEPTH} levels deep"
_MAX_ALIAS_EXPANSION_CHARS: Final = 5_000_000  # how much YAML aliases may add to a document
_EXPANSION_CHARS_PER_NODE: Final = 10
_YAML_CORE_TAG_PREFIX: Final = "tag:yaml.org,2002:"
_NULL_AND_BOOL_LITERALS: Final = {
    spelling: value
    for word, value in {"": None, "~": None, "null": None, "true": True, "false": False}.items()
    for spelling in (word, word.title(), word.upper())
}
# A number with a leading zero, such as the postcode 01234, is read as text.
_INTEGER_PATTERN: Final = re.compile(
    r"[-+]?(0|[1-9][0-9]{0,999})|0x[0-9a-fA-F]{1,99}|0o[0-7]{1,99}"
)
_FLOAT_PATTERN: Final = re.compile(r"[-+]?((0|[1-9][0-9]*)(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?")
_INF_OR_NAN_PATTERN: Final = re.compile(r"[-+]?\.(inf|nan)", re.IGNORECASE)
_CONTROL_CHAR_PATTERN: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")


class _DuplicateKeyError(ValueError):
    pass


class ParseError(ValueError):
    """A problem at a line of a file."""

    def __init__(self, line: int, problem: str, column: int | None = None) -> None:
        place = f"line {line}, column {column}" if column else f"line {line}"
        super().__init__(f"{place}: {problem}")
        self.line = line
        self.problem = problem


class ScalarWithLine(str):
    """A YAML key or value as written, with its line number. ``is_plain`` means unquoted."""

    __slots__ = ("is_plain", "line")
    line: int
    is_plain: bool

    def __new__(cls, text: str, line: int, *, is_plain: bool) -> Self:
        """Create a scalar from its text and line number."""
        scalar = super().__new__(cls, text)
        scalar.line = line
        scalar.is_plain = is_plain
        return scalar


def decode_utf_8_16_or_32(data: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, with or without a byte order mark, or raise ValueError."""
    try:
        return data.decode(json.detect_encoding(data)).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ParseError(line, "this is not UTF-8; save the file as UTF-8") from None


def parse_json_or_yaml(text: str) -> object:
    """Parse one document, or raise a ValueError that says where it is wrong."""
    with _raise_as_parse_errors(text):
        if text.lstrip()[:1] in {"{", "["}:
            return parse_json(text)
        return _YamlValueBuilder(text).build_document()


def parse_with_line_numbers(text: str, report: Callable[[int, str], None]) -> object:
    """Parse YAML into scalars that know their line numbers. Duplicate keys go to ``report``."""
    with _raise_as_parse_errors(text):
        return _YamlValueBuilder(text, report).build_document()


def strip_line_numbers(value: object) -> object:
    """Convert a result of ``parse_with_line_numbers`` to ordinary JSON values."""
    if isinstance(value, dict):
        return {str(key): strip_line_numbers(each) for key, each in value.items()}
    if isinstance(value, list):
        return [strip_line_numbers(each) for each in value]
    if isinstance(value, ScalarWithLine) and value.is_plain:
        return _parse_scalar(str(value))
    return str(value)


@contextmanager
def _raise_as_parse_errors(text: str) -> Iterator[None]:
    if control := _CONTROL_CHAR_PATTERN.search(text):
        line = text.count("\n", 0, control.start()) + 1
        raise ParseError(line, f"remove the control character U+{ord(control[0]):04X}")
    try:
        yield
    except yaml.MarkedYAMLError as error:
        problem = f"invalid YAML: {error.problem} {error.context or ''}".strip()
        raise _parse_error_at_yaml_mark(error.problem_mark, problem) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, max(0, text.find(chr(max(0, error.character))))) + 1
        raise ParseError(line, f"invalid YAML: {error.reason}") from None


def parse_json(text: str) -> object:
    """Parse JSON without duplicate keys, or raise a ValueError that says what is wrong."""
    try:
        return json.loads(
            text, object_pairs_hook=_dict_with_unique_keys, parse_float=written_json.parse_float
        )
    except json.JSONDecodeError as error:
        place = f"line {error.lineno}, column {error.colno}"
        raise ValueError(f"{place}: invalid JSON: {error.msg}") from None
    except RecursionError:
        raise ValueError(_TOO_DEEP_MESSAGE) from None
    except _DuplicateKeyError:
        with suppress(yaml.YAMLError):
            _YamlValueBuilder(text).build_document()  # YAML's parser can name the duplicate's line
        raise
    except ValueError:
        raise ValueError("a number has thousands of digits; put it in quotes") from None


def _dict_with_unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members: dict[str, object] = {}
    for key, value in pairs:
        if key in members:
            raise _DuplicateKeyError(f"the key {key[:60]!r} appears twice")
        members[key] = value
    return members


def _parse_error_at_yaml_mark(mark: Any, problem: str) -> ParseError:  # noqa: ANN401 - each parser has its own class
    return ParseError(mark.line + 1, problem, mark.column + 1)


class _YamlValueBuilder:
    """Builds values from the YAML parser's events. Given ``report``, scalars keep line numbers."""

    def __init__(self, text: str, report: Callable[[int, str], None] | None = None) -> None:
        self._report = report
        self._parser: Any = getattr(yaml, "CBaseLoader", yaml.BaseLoader)(text)
        self._anchors: dict[str, tuple[object, int]] = {}
        self._expanded_chars = (
            0  # characters parsed so far, counting each alias at its expanded size
        )
        self._alias_chars = 0

    def build_document(self) -> object:
        document = None
        while event := self._parser.get_event():
            if not isinstance(event, yaml.DocumentStartEvent):
                continue
            value = self._read_value(0)
            if value in (None, ""):
                continue
            if document is not None:
                raise _parse_error_at_yaml_mark(
                    event.start_mark, "a second document; keep one in each file"
                )
            document = value
        return document

    def _read_value(self, depth: int, *, is_key: bool = False) -> object:
        event = self._parser.get_event()
        size_before = self._expanded_chars
        if isinstance(event, yaml.AliasEvent):
            return self._resolve_alias(event)
        if depth > _MAX_NESTING_DEPTH:
            raise _parse_error_at_yaml_mark(event.start_mark, _TOO_DEEP_MESSAGE)
        tag = (event.tag or "").removeprefix(_YAML_CORE_TAG_PREFIX)
        if tag not in {"", "!", "str", "timestamp", "int", "float", "bool", "null", "seq", "map"}:
            raise _parse_error_at_yaml_mark(
                event.start_mark, f"the tag {tag[:60]!r} is not supported"
            )
        # YAML reads the leading ! of an unquoted filter expression as a tag, and drops the !.
        if tag == "!" and self._report:
            raise _parse_error_at_yaml_mark(
                event.start_mark, "put quotes around a value that begins with !"
            )
        self._expanded_chars += _EXPANSION_CHARS_PER_NODE
        value: object
        if isinstance(event, yaml.ScalarEvent):
            self._expanded_chars += len(event.value)
            is_text = tag in {"!", "str"} if tag else event.style
            if self._report:
                start: Any = event.start_mark
                value = ScalarWithLine(event.value, start.line + 1, is_plain=not is_text)
            else:
                value = event.value if is_key or is_text else _parse_scalar(event.value)
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self._read_value(depth + 1) for _ in iter(self._collection_has_more, False)]
        else:
            value = self._read_mapping(depth + 1)
        if event.anchor:
            self._anchors[event.anchor] = value, self._expanded_chars - size_before
        return value

    def _collection_has_more(self) -> bool:
        if isinstance(self._parser.peek_event(), yaml.CollectionEndEvent):
            self._parser.get_event()
            return False
        return True

    def _resolve_alias(self, event: yaml.AliasEvent) -> object:
        if event.anchor not in self._anchors:
            raise _parse_error_at_yaml_mark(
                event.start_mark, "this alias has no complete anchor before it"
            )
        value, size = self._anchors[event.anchor]
        self._expanded_chars += size
        self._alias_chars += size
        if self._alias_chars > _MAX_ALIAS_EXPANSION_CHARS:
            fix = "use fewer or smaller ones" if self._report else "use $ref instead"
            raise _parse_error_at_yaml_mark(event.start_mark, f"aliases repeat too much; {fix}")
        return value

    def _read_mapping(self, depth: int) -> dict[str, object]:
        members: dict[str, object] = {}
        merged: dict[str, object] = {}
        while self._collection_has_more():
            event = self._parser.peek_event()
            key = self._read_value(depth, is_key=True)
            value = self._read_value(depth)
            if not isinstance(key, str):
                raise _parse_error_at_yaml_mark(event.start_mark, "a key must be text")
            if key in members:
                problem = f"the key {key[:60]!r} appears twice"
                error = _parse_error_at_yaml_mark(event.start_mark, problem)
                if not self._report:
                    raise error
                self._report(error.line, f"{problem}; remove one")
                continue
            if key != "<<" or getattr(event, "style", None):
                members[key] = value
                continue
            mappings = value if isinstance(value, list) else [value]
            for mapping in reversed(mappings):
                if not isinstance(mapping, dict):
                    raise _parse_error_at_yaml_mark(event.start_mark, "<< merges only mappings")
                merged |= mapping
        if self._report:
            for name in members.keys() & merged.keys():
                del merged[name]  # keep the overriding key's line number, not the merged key's
        return merged | members


def _parse_scalar(text: str) -> object:
    if text in _NULL_AND_BOOL_LITERALS:
        return _NULL_AND_BOOL_LITERALS[text]
    if _INTEGER_PATTERN.fullmatch(text):
        return int(text, 0)
    if _FLOAT_PATTERN.fullmatch(text):
        return written_json.parse_float(text)
    return float(text.replace(".", "")) if _INF_OR_NAN_PATTERN.fullmatch(text) else text
