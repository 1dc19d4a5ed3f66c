"""Whatever is written to a configuration file is read back as it was."""

import json
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fencepost.operations.configuration.reading import (
    FIELD_TYPES_BY_SECTION,
    NOT_IMPORTED_SECTION,
    ConfigFile,
)
from fencepost.operations.configuration.writing import iter_config_file_chunks

AWKWARD = [
    *"${}[]:,#&*!|>'\"%@`?-\\ \t\n\r\0\x85\xa0\u2028\ufeff",
    *("${", "$${", "${PATH}", "${UNSET:-x}", "\n\n", ": ", " #", "---", "...", "<<", "~", "="),
    *("null", "no", "1e3", "0o7", "schema", "example", "env", "file", "sealed"),
]
TEXT = st.lists(st.sampled_from(AWKWARD) | st.characters(codec="utf-8"), max_size=5).map("".join)
JSON = st.recursive(
    TEXT | st.none() | st.booleans() | st.integers() | st.floats(-1e300, 1e300),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=6,
)
TEXTS = st.lists(TEXT, max_size=3)
VALUES_BY_KIND = {
    "text": TEXT,
    "secret": TEXT,
    "document": TEXT,
    "expression": TEXT.filter(str.strip),
    "texts": TEXTS | TEXTS.map(tuple),
    "headers": st.dictionaries(TEXT, TEXT, max_size=3),
    "map": st.dictionaries(TEXT, TEXT, max_size=3),
    "json": JSON,
    "flag": st.booleans(),
    "number": st.integers(),
    "numbers": st.lists(st.integers(), max_size=2).map(tuple),
}


def values_of(kind):
    if isinstance(kind, str):
        return VALUES_BY_KIND[kind]
    return st.fixed_dictionaries({}, optional={k: values_of(v) for k, v in kind.items()})


def written_and_read(sections):
    file = ConfigFile(b"".join(iter_config_file_chunks(sections)), "file", Path(), str)
    file.raise_if_problems()
    return file


def assert_read_back(sections):
    read = written_and_read(sections).sections
    fields = {name: [entry.fields for entry in entries] for name, entries in read.items()}
    assert json.dumps(fields) == json.dumps(sections)  # as JSON, since True == 1


@pytest.mark.slow
@pytest.mark.parametrize("section", FIELD_TYPES_BY_SECTION)
@settings(max_examples=30)
@given(data=st.data())
def test_every_field_is_read_back(section, data):
    entry = data.draw(values_of(FIELD_TYPES_BY_SECTION[section]).filter(bool))
    assert_read_back({section: [entry, entry]})


@given(TEXT)
@example("${PATH}")
@example("$${")
@example("a\n\n")
@example("\n")
def test_any_text_is_read_back_from_nested_fields_and_keys(text):
    by_name = dict.fromkeys((text, "schema", "example"), text)
    subscription = {"header_templates": (text,), "oauth2": {"parameters": by_name}}
    assert_read_back(
        {
            "subscriptions": [subscription | {"headers": by_name}],
            "event_types": [{"example": [by_name], "schema": text, "description": text}],
            "alerts": [],
            "sources": [{"schema": text}],
            "tenants": [{"contacts": [text]}],
        }
    )


def test_a_long_section_is_read_back():
    assert_read_back({"tenants": [{"id": f"${{{number}}}\n\n"} for number in range(450)]})


@given(TEXT.filter(bool))
def test_name_and_tenant_of_a_not_imported_entry_are_read_back(text):
    file = written_and_read({NOT_IMPORTED_SECTION: [{"name": text, "tenant": text}]})
    assert file.not_imported == {(text, text)}
