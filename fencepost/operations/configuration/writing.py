"""Writes the file that ``apply`` reads. Callers pass texts as they are: all escaping is here."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import yaml

from fencepost.catalogue.importing.parsing import ScalarWithLine, strip_line_numbers
from fencepost.catalogue.written_json import WrittenNumber
from fencepost.operations.configuration.reading import FIELD_TYPES_BY_SECTION

_ENTRIES_PER_YAML_DUMP: Final = 200  # write YAML in batches: PyYAML holds a whole dump in memory


def iter_config_file_chunks(sections: Mapping[str, Sequence[Mapping[str, Any]]]) -> Iterator[bytes]:
    """Yield a configuration file in UTF-8, from which ``ConfigFile`` reads the same values."""
    for section, entries in sections.items():
        if not entries:
            yield _dump_yaml({section: []})
        # The entries of x-left-out are meant to be moved to their sections, and only event types
        # have JSON fields.
        kinds = FIELD_TYPES_BY_SECTION.get(section, FIELD_TYPES_BY_SECTION["event_types"])
        for start in range(0, len(entries), _ENTRIES_PER_YAML_DUMP):
            batch = entries[start : start + _ENTRIES_PER_YAML_DUMP]
            chunk = _dump_yaml({section: [_escape_entry(entry, kinds) for entry in batch]})
            yield chunk if start == 0 else chunk.partition(b"\n")[2]  # name the section only once


def _escape_entry(entry: Mapping[str, Any], kinds: Mapping[str, Any]) -> dict[str, object]:
    """Escape what the reader expands: every value at any depth, but no key and no JSON field."""
    return {
        name: value if kinds.get(name) == "json" else _escape_variables(value)
        for name, value in entry.items()
    }


def _escape_variables(value: object) -> object:
    match value:
        case str():
            return value.replace("${", "$${")
        case Mapping():
            return {key: _escape_variables(each) for key, each in value.items()}
        case list() | tuple():
            return type(value)(map(_escape_variables, value))
        case _:
            return value


class _YamlDumper(yaml.SafeDumper):
    """Indents lists, and quotes strings that YAML 1.1 or 1.2 would read as another type."""

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:  # noqa: FBT001, FBT002
        del indentless
        super().increase_indent(flow, indentless=False)

    def ignore_aliases(self, data: object) -> bool:
        del data
        return True

    def represent_styled_string(self, text: str) -> yaml.Node:
        style = None
        # After a block that ends in a blank line, PyYAML ends the document, and so the file.
        ends_in_blank_line = text == "\n" or text.endswith("\n\n")
        if ends_in_blank_line or not text.replace("\n", "").isprintable():
            style = '"'
        elif "\n" in text:
            style = "|"
        elif strip_line_numbers(ScalarWithLine(text, 0, is_plain=True)) != text:
            style = "'"
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)

    def represent_written_number(self, number: WrittenNumber) -> yaml.Node:
        return self.represent_scalar("tag:yaml.org,2002:float", number.text)

    def represent_inline_list(self, items: tuple[object, ...]) -> yaml.Node:
        return self.represent_sequence("tag:yaml.org,2002:seq", items, flow_style=True)


_YamlDumper.add_representer(str, _YamlDumper.represent_styled_string)
_YamlDumper.add_representer(WrittenNumber, _YamlDumper.represent_written_number)
_YamlDumper.add_representer(tuple, _YamlDumper.represent_inline_list)


def _dump_yaml(document: object) -> bytes:
    return yaml.dump(
        document, Dumper=_YamlDumper, sort_keys=False, allow_unicode=True, width=sys.maxsize
    ).encode()
