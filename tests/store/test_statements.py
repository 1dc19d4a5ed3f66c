"""Python and the .sql files name the same statements. A typo would show only when it runs."""

import re

from fencepost.store.queries import load_named_statements
from support import ROOT

STORE = ROOT / "fencepost/store"
SOURCES = {
    path: path.read_text(encoding="utf-8")
    for package in ("fencepost", "worker", "dashboard")
    for path in (ROOT / package).rglob("*.py")
}
BY_PREFIX = {
    "demo.sql": ("copy_",),
    "lists.sql": ("is_counted_as_", "duration_"),
    "old_records.sql": ("delete_old_",),
    "verify.sql": ("delivery_", "event_", "whole_"),
}
LOADED = re.compile(r'^(\w+)(?:: Final)? = (?:queries\.)?load\w*\("([\w/.]+)"\)$', re.MULTILINE)


def test_each_statement_that_is_used_exists():
    used = {
        (file, name)
        for text in SOURCES.values()
        for variable, file in LOADED.findall(text)
        for name in re.findall(rf"\b{variable}\.(\w+)", text)
    }
    assert len(used) > 500
    assert [
        (file, name) for file, name in used if not hasattr(load_named_statements(file), name)
    ] == []


def test_each_sql_statement_is_referenced_from_python():
    words = set(re.findall(r"\w+", " ".join(SOURCES.values())))
    unused = [
        f"{path.name}: {name}"
        for path in STORE.rglob("*.sql")
        for name, _ in load_named_statements(str(path.relative_to(STORE)))
        if name not in words and not name.startswith(BY_PREFIX.get(path.name, ()))
    ]
    assert unused == []
