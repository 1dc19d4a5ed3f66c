"""Python and the .sql files name the same statements. A typo would show only when it runs."""

import ast
import re

import pytest

from fencepost.models import WORKER_HEARTBEAT_TIMEOUT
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
    "outcomes.sql": ("order_by_",),
    "verify.sql": ("delivery_", "event_", "whole_"),
}
LOADED = re.compile(r'^(\w+)(?:: Final)? = (?:queries\.)?load\w*\(\s*"([\w/.]+)"', re.MULTILINE)
SQL_BY_FILE = {
    str(path.relative_to(STORE)): path.read_text("utf-8") for path in STORE.rglob("*.sql")
}
SHARED = dict(load_named_statements("conditions.sql"))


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


def test_each_sql_statement_is_referenced():
    words = set(re.findall(r"\w+", " ".join(SOURCES.values())))
    words |= set(re.findall(r"\{(\w+)", " ".join(SQL_BY_FILE.values())))
    unused = [
        f"{path.name}: {name}"
        for path in STORE.rglob("*.sql")
        for name, _ in load_named_statements(str(path.relative_to(STORE)))
        if name not in words and not name.startswith(BY_PREFIX.get(path.name, ()))
    ]
    assert unused == []


def test_holes_are_filled_from_the_file_the_conditions_and_constants(tmp_path):
    file = tmp_path / "example.sql"
    file.write_text(
        "-- name: find\nSELECT '{}' WHERE {differs({column}, e.b)} AND {left} LIMIT {most}\n"
        "-- name: differs(a, b)\n-- Why.\n{a} <> {b} AND {is_reserved_type({b})}\n"
        "-- name: column\ne.a\n"
        "-- name: wrong\n{differs(e.a)}\n"
    )
    statements = load_named_statements(str(file), most=7)
    assert statements.find == (
        "SELECT '{}' WHERE e.a <> e.b AND e.b LIKE 'fencepost.%%' AND {left} LIMIT 7"
    )
    with pytest.raises(ValueError, match="shorter"):
        _ = statements.wrong


def test_no_file_hides_a_shared_condition():
    for file in SQL_BY_FILE.keys() - {"conditions.sql"}:
        assert SHARED.keys().isdisjoint(dict(load_named_statements(file))), file


def test_no_caller_fills_a_hole_that_the_loader_has_filled():
    """The caller's value would be ignored without an error."""
    for path, text in SOURCES.items():
        if files := [file for variable, file in LOADED.findall(text) if variable == "_SQL"]:
            given = {
                keyword.arg
                for node in ast.walk(ast.parse(text))
                if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "format"
                for keyword in node.keywords
            }
            assert given.isdisjoint(SHARED | dict(load_named_statements(files[0]))), path


@pytest.mark.parametrize(
    "rule", [r"LIKE 'fencepost\.", r"beat_at >=? fencepost_now", r"n\.paused_reason IS NOT NULL"]
)
def test_shared_rule_is_spelled_out_only_once(rule):
    assert [file for file, text in SQL_BY_FILE.items() if re.search(rule, text)] == [
        "conditions.sql"
    ]


def test_sql_and_python_agree_on_when_a_worker_is_silent():
    assert f"'{WORKER_HEARTBEAT_TIMEOUT.seconds} seconds'" in SHARED["has_recent_heartbeat"]
