"""The mutations of `make mutants` still apply to the current code."""

import builtins
import re
from symtable import symtable

import pytest

from mutants import faults, guards
from mutants.tree import FAILED
from support import ROOT


def test_every_mutant_changes_its_file() -> None:
    found = [*faults.mutants(ROOT), *guards.of_statements(ROOT), *guards.of_moves(ROOT)]
    assert len({mutant.name for mutant in found}) == len(found)
    for mutant in found:
        assert mutant.text != (ROOT / mutant.file).read_text(encoding="utf-8"), mutant.name


def test_every_test_path_of_a_mutant_exists() -> None:
    # Read the source, because listing the schema's mutants needs a database.
    source = "".join(path.read_text("utf-8") for path in ROOT.glob("tests/mutants/*.py"))
    paths = re.findall(r'"(tests/[^"]+)"', source)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def used_globals(scope):
    used = {each.get_name() for each in scope.get_symbols() if each.is_global()}
    return used.union(*map(used_globals, scope.get_children()))


def test_no_python_mutant_uses_an_undefined_name() -> None:
    """A NameError would kill the mutant, even if no test notices its fault."""
    from_python = {*dir(builtins), "__file__", "__conditional_annotations__"}
    for mutant in faults.mutants(ROOT):
        if mutant.file.endswith(".py"):
            module = symtable(mutant.text, mutant.file, "exec")
            defined = {each.get_name() for each in module.get_symbols() if each.is_local()}
            assert used_globals(module) - defined <= from_python, mutant.name


def test_every_guard_comment_in_sql_yields_one_mutant() -> None:
    marked = sum(
        path.read_text(encoding="utf-8").count("-- guard:")
        for path in (ROOT / "fencepost/store").rglob("*.sql")
    )
    assert len(list(guards.of_statements(ROOT))) == marked > 20


@pytest.mark.parametrize(
    ("condition", "left"),
    [
        ("((a = 1) OR (b = 2) OR ((c = 3) AND (d = 4)))", 3),
        ("((a >= 1) AND (a <= 9))", 2),
        ("(a = ANY (ARRAY['x'::text]))", 1),
    ],
)
def test_condition_is_split_only_at_top_level_operators(condition: str, left: int) -> None:
    assert len(list(guards.without_each(condition))) == left


@pytest.mark.parametrize("name", ["test_a", "test_a[b-1]", "test_a[count = count - 1]"])
@pytest.mark.parametrize("why", ["", " - assert [] == [1]"])
def test_failed_test_name_is_parsed_from_pytest_output(name: str, why: str) -> None:
    found = FAILED.search(f"..F\nFAILED tests/test_x.py::{name}{why}\n1 failed in 0.1s\n")
    assert found is not None
    assert found[1] == f"tests/test_x.py::{name}"
