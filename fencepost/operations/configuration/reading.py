"""Reads a configuration file into typed entries, and collects its problems by line."""

import difflib
import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn

from fencepost.catalogue.importing.parsing import (
    ParseError,
    ScalarWithLine,
    decode_utf_8_16_or_32,
    parse_with_line_numbers,
    strip_line_numbers,
)
from fencepost.errors import FencepostError, SettingsError
from fencepost.files import read_all_within_limit
from fencepost.settings import table
from fencepost.subscriptions.credentials import CREDENTIAL_MASK, MAX_CREDENTIAL_FILE_BYTES
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.subscriptions.spec import WRITABLE_FIELDS
from fencepost.text import escape_to_one_line

MAX_CONFIG_FILE_BYTES: Final = 64_000_000

# The kind of value in each field of a subscription. A "text" field is taken as written, so
# `tenant: 007` is not read as a number, nor `name: no` as a boolean.
_SUBSCRIPTION_FIELD_TYPES: Final[Mapping[str, Any]] = dict.fromkeys(WRITABLE_FIELDS, "text") | {
    "id": "text",
    "import_ids": "texts",
    "paused": "flag",
    "turned_off": "flag",
    **dict.fromkeys(("url", "secret"), "secret"),
    **{name: option.kind.written_as for name, option in OPTIONS_BY_NAME.items()},
    "header_templates": "texts",
    "headers": "headers",
    "oauth2": dict.fromkeys(("token_url", "client_secret"), "secret")
    | dict.fromkeys(("client_id", "scope", "audience", "resource", "client_auth"), "text")
    | {"parameters": "headers"},
    "client_certificate": {"certificate": "secret", "key": "secret"},
}
FIELD_TYPES_BY_SECTION: Final[Mapping[str, Mapping[str, Any]]] = {
    "subscriptions": _SUBSCRIPTION_FIELD_TYPES,
    "alerts": _SUBSCRIPTION_FIELD_TYPES,
    "event_types": dict.fromkeys(("name", "description", "group", "label", "validation"), "text")
    | {"example": "json", "schema": "json", "deprecated": "flag"}
    | {"internal": "flag", "feature": "text"},
    "tenants": {"id": "text", "max_in_flight": "number", "rate_limit_per_second": "number"}
    | {"name": "text", "contacts": "texts", "features": "texts", "paused": "flag"}
    | {"max_endpoints": "number"},
    "sources": {"name": "text", "url": "secret", "schema": "text", "keep_seconds": "number"}
    | {"paused": "flag"},
}

_FIELDS_ALLOWING_BLANK: Final = frozenset({"description", "group", "example"})
_BOOLEAN_BY_WORD: Final = {
    "true": True,
    "yes": True,
    "on": True,
    "false": False,
    "no": False,
    "off": False,
}
_ENV_VARIABLE_PATTERN: Final = re.compile(r"\$\$\{|\$\{(?:(\w+)(?::-([^{}]*))?\})?", re.ASCII)
_FILTER_OR_TRANSFORM_PATTERN: Final = re.compile(r"([ -]*)(filter|transform): +([^|>\s].*?)\s*$")
_UNQUOTED_GLOB_OR_ENV_PATTERN: Final = re.compile(
    r"""(?<!\S)\#.*|"[^"]*"|'[^']*'"""  # comments and quoted text, which stay unchanged
    r"""|(?P<value>(?<![^\s\[,])(?:\*(?:\.[\w.*-]*)?(?![\w-])|[^\s\[\]{},"']*\$\{[^{}]*\}[^\s\]},]*))"""
)
_ADVICE_BY_YAML_MISTAKE: Final = {
    r"^[ -]*\t": "YAML does not allow tabs here; indent with spaces",
    r"^[ -]*(\w+:)?\xa0": "this line has a no-break space; type an ordinary one",
    r"^```": "remove this line, which belongs to Markdown",
}
_MAX_YAML_QUOTING_FIXES: Final = 20
_MAX_PROBLEMS_SHOWN: Final = 100

NOT_IMPORTED_SECTION: Final = "x-left-out"
"""The section that lists what an import could not migrate. ``--prune`` keeps the listed objects."""
IMPORT_MARK: Final = "x-imported"
"""The key that is true in a file that ``fencepost import`` wrote."""


class _AlreadyReportedError(Exception):
    """Raised to skip an invalid value, whose problem has already been recorded."""


@dataclass(frozen=True, slots=True, eq=False)
class SectionEntry:
    """One list item in a section. ``lines`` has each key's line number, even for invalid values."""

    line: int
    fields: dict[str, Any] = field(repr=False)
    lines: Mapping[str, int]


class ConfigFile:
    """A configuration file. Call ``raise_if_problems`` before relying on its ``sections``.

    References to other files are relative to ``folder``.
    """

    def __init__(self, data: bytes, name: str, folder: Path, unseal: Callable[[str], str]) -> None:
        self.sections: dict[str, list[SectionEntry]] = {}
        # The name or id, and the tenant, of each object that an import from another system could
        # not convert. The file lists them in the section x-left-out.
        self.not_imported: set[tuple[str, str | None]] = set()
        # The name, tenant and import_ids of the endpoints among them.
        self.left_out_endpoints: list[tuple[str, str | None, list[str]]] = []
        self.is_import = False
        self._name = name
        self._folder = folder
        self._unseal = unseal
        self._problems: set[tuple[int, str]] = set()
        self._lines: list[str] = []
        self._read_sections(self._parse_yaml(data))

    @property
    def subscriptions(self) -> list[SectionEntry]:
        """The entries of the sections ``subscriptions`` and ``alerts``."""
        return [*self.sections.get("subscriptions", ()), *self.sections.get("alerts", ())]

    def record_problem(self, line: int, problem: object) -> None:
        """Record a problem on a line of the file, to be raised later with all other problems."""
        self._problems.add((line, escape_to_one_line(str(problem))))

    def raise_if_problems(self) -> None:
        """Raise a SettingsError with every problem so far, if there is any."""
        if self._problems:
            raise self._problems_as_error()

    def _problems_as_error(self) -> SettingsError:
        count = len(self._problems)
        shown = sorted(self._problems)[:_MAX_PROBLEMS_SHOWN]
        lines = [f"{self._name}:{line}: {problem}" for line, problem in shown]
        noun = "problems" if count > 1 else "problem"
        summary = f"{count} {noun}; nothing was changed"
        return SettingsError("\n".join([*lines, summary]))

    def _raise_fatal_problem(self, line: int, problem: str) -> NoReturn:
        self.record_problem(line, problem)
        raise self._problems_as_error() from None

    def _report_invalid_value(self, line: int, problem: object) -> _AlreadyReportedError:
        self.record_problem(line, problem)
        return _AlreadyReportedError()

    def _parse_yaml(self, data: bytes) -> object:
        """Parse the file, reporting and repairing common mistakes so as to find later errors."""
        if len(data) > MAX_CONFIG_FILE_BYTES:
            self._raise_fatal_problem(1, "the file is larger than 64 MB; split it into several")
        try:
            self._lines = re.split(r"\r\n?|\n", decode_utf_8_16_or_32(data))
        except ParseError as error:
            self._raise_fatal_problem(error.line, error.problem)
        repairs: dict[int, str] = {}
        while True:
            try:
                document = parse_with_line_numbers("\n".join(self._lines), self.record_problem)
            except ParseError as error:
                line = min(error.line, len(self._lines))
                is_hopeless = line in repairs or len(repairs) == _MAX_YAML_QUOTING_FIXES
                advice = None if is_hopeless else self._add_missing_quotes(line)
                if not advice:
                    repairs.pop(line, None)  # repairing this line did not help
                    self._problems.update(repairs.items())
                    self._raise_fatal_problem(*self._explain_yaml_error(line, error.problem))
                repairs[line] = escape_to_one_line(advice)
            else:
                self._problems.update(repairs.items())
                return document

    def _add_missing_quotes(self, line: int) -> str | None:
        """Add the quotes that YAML needs on a line, and return advice for the user, or None."""
        text = self._lines[line - 1]
        match = _FILTER_OR_TRANSFORM_PATTERN.match(text)
        if match and not re.fullmatch(r"'.*'( +#.*)?", match[3]):
            indent, name, expression = match.groups()
            opening_brackets = sum(map(expression.count, "{[("))
            closing_brackets = sum(map(expression.count, ")]}"))
            if opening_brackets > closing_brackets:
                self._raise_fatal_problem(
                    line, f"write `{name}: |`, and indent the expression below it"
                )
            fixed = "{}: '{}'".format(name, expression.replace("'", "''"))
            self._lines[line - 1] = indent + fixed
            return f"YAML needs quotes around this expression; write {fixed}"
        self._lines[line - 1] = _UNQUOTED_GLOB_OR_ENV_PATTERN.sub(
            lambda m: f"'{m[0]}'" if m["value"] else m[0], text
        )
        if self._lines[line - 1] == text:
            return None
        return "put quotes around the value with * or ${…}, as in '*' or '${URL}'"

    def _explain_yaml_error(self, line: int, problem: str) -> tuple[int, str]:
        if not problem.startswith("invalid YAML"):
            return line, problem
        for number in (line, max(1, line - 1)):  # the parser may report a mistake a line late
            for pattern, advice in _ADVICE_BY_YAML_MISTAKE.items():
                if re.search(pattern, self._lines[number - 1]):
                    return number, advice
        return line, f"{problem}; check the indentation, colons and quotes here and just above"

    def _read_sections(self, document: object) -> None:
        if not isinstance(document, dict):
            example = "subscriptions: [{name: billing, url: https://example.com/hooks}]"
            self.record_problem(1, f"expected sections such as {example}")
            return
        self.is_import = strip_line_numbers(document.get(IMPORT_MARK)) is True
        for key, items in document.items():
            if key == NOT_IMPORTED_SECTION and isinstance(items, list):
                self._read_left_out(item for item in items if isinstance(item, dict))
            if key.startswith("x-"):  # x- sections are ignored, so they can hold YAML anchors
                continue
            if key not in FIELD_TYPES_BY_SECTION:
                self.record_problem(
                    key.line, _unknown_key_message("section", key, FIELD_TYPES_BY_SECTION)
                )
            elif not isinstance(items, list):
                self.record_problem(
                    key.line, f"{key} must be a list: begin each item with -, or write []"
                )
            else:
                entries = (self._parse_entry(key, item) for item in items)
                self.sections[str(key)] = [entry for entry in entries if entry]

    def _read_left_out(self, items: Iterable[Mapping[str, object]]) -> None:
        for item in items:
            name = _unescape(item.get("name", item.get("id")))
            tenant = _unescape(item.get("tenant", "")) or None
            self.not_imported.add((name, tenant))
            if isinstance(ids := item.get("import_ids"), list):
                self.left_out_endpoints.append((name, tenant, list(map(_unescape, ids))))

    def _parse_entry(self, section: ScalarWithLine, item: object) -> SectionEntry | None:
        kinds = FIELD_TYPES_BY_SECTION[section]
        identifying_field = next(iter(kinds))
        if not isinstance(item, dict) or not item:
            line = getattr(item, "line", section.line)
            self.record_problem(
                line, f"each item of {section} needs fields, such as `{identifying_field}: …`"
            )
            return None
        lines = {str(key): key.line for key in item}
        line = lines.get(identifying_field, max(lines.values()))
        return SectionEntry(line, self._parse_fields(item, kinds), lines)

    def _parse_fields(
        self, raw_fields: Mapping[ScalarWithLine, object], kinds: Mapping[str, Any]
    ) -> dict[str, Any]:
        fields = {}
        for key, value in raw_fields.items():
            try:
                if key not in kinds:
                    self.record_problem(key.line, _unknown_key_message("field", key, kinds))
                elif _is_left_blank(key, self._expand_env_if_scalar(value, kinds[key]), kinds[key]):
                    self.record_problem(
                        key.line, f"{key} is blank; give it a value, or remove the field"
                    )
                else:
                    fields[str(key)] = self._parse_field_value(key, value, kinds[key])
            except _AlreadyReportedError:
                continue
        return fields

    def _expand_env_if_scalar(self, value: object, kind: object) -> object:
        if kind == "json" or not isinstance(value, ScalarWithLine):
            return value
        return ScalarWithLine(
            self._expand_env_variables(value), value.line, is_plain=value.is_plain
        )

    def _parse_field_value(
        self, key: ScalarWithLine, value: object, kind: str | Mapping[str, str]
    ) -> object:
        if kind == "json" or (
            isinstance(value, ScalarWithLine) and strip_line_numbers(value) is None
        ):
            return strip_line_numbers(value)
        if kind in ("headers", "map") or not isinstance(kind, str):
            return self._parse_mapping_field(key, value, kind)
        if kind in {"texts", "numbers"}:
            items = value if isinstance(value, list) else [value]
            return [self._parse_field_value(key, item, kind.removesuffix("s")) for item in items]
        if reference := _parse_secret_or_file_ref(value, kind):
            return self._read_from_env_or_file(*reference)
        if not isinstance(value, ScalarWithLine):
            raise self._not_scalar_error(key, kind)
        text = self._expand_env_variables(value)
        if kind == "number":
            return strip_line_numbers(ScalarWithLine(text, value.line, is_plain=True))
        return _BOOLEAN_BY_WORD.get(text.lower(), text or None) if kind == "flag" else text

    def _parse_mapping_field(
        self, key: ScalarWithLine, value: object, kind: str | Mapping[str, str]
    ) -> object:
        if key == "client_certificate" and value == CREDENTIAL_MASK:
            return CREDENTIAL_MASK
        if not isinstance(value, dict):
            names = "names and values" if isinstance(kind, str) else ", ".join(kind)
            raise self._report_invalid_value(key.line, f"{key} must be a mapping of {names}")
        value_kind = "text" if kind == "map" else "secret"
        kinds = dict.fromkeys(value, value_kind) if isinstance(kind, str) else kind
        fields = self._parse_fields(value, kinds)
        if len(fields) < len(value):
            raise _AlreadyReportedError
        return fields

    def _not_scalar_error(self, key: ScalarWithLine, kind: str) -> _AlreadyReportedError:
        if kind == "secret":
            forms = "text, {file: PATH}, {env: VARIABLE} or {sealed: …}"
            return self._report_invalid_value(key.line, f"{key} must be {forms}")
        if kind != "expression":
            return self._report_invalid_value(
                key.line, f"{key}: expected a single value, not a list or mapping"
            )
        advice = None
        if _FILTER_OR_TRANSFORM_PATTERN.match(self._lines[key.line - 1]):
            advice = self._add_missing_quotes(key.line)
        return self._report_invalid_value(
            key.line, advice or f"{key} must be text: put it in single quotes"
        )

    def _expand_env_variables(self, text: ScalarWithLine) -> str:
        def expand_match(match: re.Match[str]) -> str:
            name, default = match.groups()
            if match[0] == "$${":
                return "${"
            if name is None:
                forms = "${NAME} or ${NAME:-default}, or $${ for the characters themselves"
                raise self._report_invalid_value(text.line, f"write a variable as {forms}")
            if default is not None:
                return os.environ.get(name) or default
            return self._read_env_variable(name, text.line, f", or give a default: ${{{name}:-…}}")

        return _ENV_VARIABLE_PATTERN.sub(expand_match, str(text))

    def _read_env_variable(self, name: str, line: int, advice: str = "") -> str:
        if value := os.environ.get(name):
            return value
        state = "empty" if name in os.environ else "not set"  # CI turns a missing secret into ""
        raise self._report_invalid_value(line, f"the variable {name} is {state}; set it{advice}")

    def _read_from_env_or_file(self, source: str, value: ScalarWithLine) -> str:
        if source == "env":
            if not re.fullmatch(r"[A-Za-z_]\w*", value):
                raise self._report_invalid_value(
                    value.line, "env takes a variable's name, without $ or braces"
                )
            return self._read_env_variable(value, value.line).strip()
        text = self._expand_env_variables(value)
        try:
            return (
                self._unseal(text)
                if source == "sealed"
                else read_referenced_file(self._folder / text)
            )
        except (ValueError, FencepostError) as error:
            raise self._report_invalid_value(value.line, error) from None


def _is_left_blank(key: str, value: object, kind: object) -> bool:
    """Return whether a value is missing, as when a template's variable was unset.

    Using the default instead would send too much: other tenants' events, all types, or unfiltered.
    """
    if not isinstance(value, ScalarWithLine) or value.strip() or key in _FIELDS_ALLOWING_BLANK:
        return False
    return value.is_plain or kind in ("expression", "number", "flag")


def read_referenced_file(path: Path) -> str:
    """Read a secret or an expression from a file in any supported encoding, or raise ValueError."""
    try:
        with path.open("rb") as file:
            data = read_all_within_limit(file, MAX_CREDENTIAL_FILE_BYTES)
        if not (text := table.decode_text_file(data).strip()):
            raise ValueError("it is empty")  # noqa: TRY301
    except (OSError, ValueError) as error:
        why = f"{error.strerror}; check the path" if isinstance(error, OSError) else error
        raise ValueError(f"cannot read {path}: {why}") from None
    return text


def _unescape(text: object) -> str:
    return str(text).replace("$${", "${")


def _unknown_key_message(noun: str, key: str, known_keys: Iterable[str]) -> str:
    close_matches = difflib.get_close_matches(key.lower(), list(known_keys), n=1)
    fix = f"did you mean {close_matches[0]}?" if close_matches else f"use {', '.join(known_keys)}"
    return f"there is no {noun} {key[:40]!r}; {fix}"


def _parse_secret_or_file_ref(value: object, kind: str) -> tuple[str, ScalarWithLine] | None:
    """Return the key and value of a reference such as ``{file: PATH}``, if ``kind`` allows one."""
    if kind not in {"secret", "expression", "document"} or not isinstance(value, dict):
        return None
    allowed_sources = ("file", "env", "sealed") if kind == "secret" else ("file",)
    for source in allowed_sources:
        if value.keys() == {source} and isinstance(value[source], ScalarWithLine):
            return source, value[source]
    return None
