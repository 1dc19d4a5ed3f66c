"""An import-linter contract: the given packages may read through the store, but not write.

A module of the store has both kinds of function, so this looks at names instead of modules. A name
writes if it leads, within the store, to SQL that changes rows or the schema.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import cast

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output

from fencepost.store.queries import load_named_statements

ROOT = Path(__file__).resolve().parents[1]
STORAGE = ("fencepost.store", "fencepost.publish", "fencepost.demo")
OTHER_WRITERS = {"sqlalchemy.insert", "sqlalchemy.update", "sqlalchemy.delete"}
WRITING_METHOD = re.compile(r"\.(audited_transaction|session\.(?:add|add_all|delete|merge))\(")
WRITE = re.compile(
    r"\b(INSERT INTO|DELETE FROM|MERGE INTO|TRUNCATE|UPDATE \S+(?: AS)?(?: \w+)?\s+SET)\b"
    r"|^(UPDATE|CREATE|ALTER|DROP|GRANT|REVOKE|REINDEX)\b"
)
FUNCTION = re.compile(r"^CREATE FUNCTION (\w+)\(.*?AS (\$\w*\$)(.*?)\2", re.MULTILINE | re.DOTALL)
RUNS_SQL = re.compile(r"execute|send_query|grant_or_revoke")
"""The calls whose texts count. Other SQL in the store's Python is only advice or a pattern."""
SQL_FILE = re.compile(r"[\w/]+\.sql")
WRITES = "(writes)"
"""The node that all writing names lead to."""

Graph = dict[str, set[str]]
"""What each Python name or SQL function refers to."""


class NoWrites(Contract):
    """Forbids the store's writing names and ``audited_transaction`` in ``source_modules``."""

    source_modules = fields.SetField(subfield=fields.StringField())
    allowed = fields.SetField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool, **_: object) -> ContractCheck:  # noqa: ARG002, FBT001
        """Report each write, and each exemption that is no longer needed."""
        writers = find_writers()
        found = {
            f"{name} -> {write.rpartition('.')[2]}"
            for package in cast("set[str]", self.source_modules)
            for name, source in read_modules(package)
            for write in find_writes(name, source, writers)
        }
        allowed = cast("set[str]", self.allowed)
        faults = [f"{write}: move this into fencepost/operations" for write in found - allowed]
        faults += [f"{write} is allowed, but no longer there" for write in allowed - found]
        return ContractCheck(kept=not faults, metadata={"faults": sorted(faults)})

    def render_broken_contract(self, check: ContractCheck) -> None:
        """List the writes."""
        for fault in check.metadata["faults"]:
            output.print_error(fault)


def find_writes(name: str, source: str, writers: set[str]) -> set[str]:
    """Return the writing names that a module uses."""
    module = Module(name, source)
    names = module.find_names(module.tree)
    writes = names & writers
    own = module.build_graph()
    statements = {name for name in names & own.keys() if "._SQL." in name}
    sql = find_inline_sql_references(module.tree).union(*(own[name] for name in statements))
    if sql & writers:
        writes.add("SQL")
    return writes | set(WRITING_METHOD.findall(source))


def find_writers() -> set[str]:
    """Return the store's functions, classes and constants that write."""
    graph: Graph = {}
    for path in (ROOT / "migrations/schema").glob("*.sql"):
        for name, _, body in FUNCTION.findall(path.read_text(encoding="utf-8")):
            graph.setdefault(name, set()).update(find_sql_references(body))
    for package in STORAGE:
        for name, source in read_modules(package):
            graph |= Module(name, source).build_graph()
    writers = {WRITES, *OTHER_WRITERS}
    while more := {name for name, uses in graph.items() if uses & writers} - writers:
        writers |= more
    return writers


def find_sql_references(text: str) -> set[str]:
    """Return the functions that SQL calls, and ``WRITES`` if it writes by itself."""
    text = re.sub(r"--.*", "", text).strip()
    calls = set(re.findall(r"\b((?:webhook|fencepost)_\w+)\(", text))
    return calls | {WRITES} if WRITE.search(text) else calls


def find_inline_sql_references(code: ast.AST) -> set[str]:
    """Return ``find_sql_references`` of the texts in some code."""
    texts = [str(node.value) for node in ast.walk(code) if isinstance(node, ast.Constant)]
    return {name for text in texts for name in find_sql_references(text)}


def read_modules(package: str) -> Iterator[tuple[str, str]]:
    """Yield the name and source of each module in a package."""
    folder = ROOT / package.replace(".", "/")
    for path in folder.rglob("*.py") if folder.is_dir() else [folder.with_suffix(".py")]:
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        yield name.removesuffix(".__init__"), path.read_text(encoding="utf-8")


class Module:
    """Resolves the names in one module's source."""

    def __init__(self, name: str, source: str) -> None:
        self.name = name
        self.tree = ast.parse(source)
        self.imports: dict[str, str] = {}
        for node in ast.walk(self.tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                self.imports |= {one.asname or one.name: prefix + one.name for one in node.names}

    def find_names(self, code: ast.AST) -> set[str]:
        """Return the full names of all that the code mentions."""
        names = set()
        for node in ast.walk(code):
            if isinstance(node, ast.Name | ast.Attribute):
                first, dot, rest = ast.unparse(node).partition(".")
                names.add(self.imports.get(first, f"{self.name}.{first}") + dot + rest)
        return names

    def build_graph(self) -> Graph:
        """Return what each import, top-level definition and loaded statement refers to."""
        graph = {f"{self.name}.{alias}": {name} for alias, name in self.imports.items()}
        for node in self.tree.body:
            match node:
                case (
                    ast.FunctionDef(name=short)
                    | ast.ClassDef(name=short)
                    | ast.Assign(targets=[ast.Name(id=short)])
                    | ast.AnnAssign(target=ast.Name(id=short))
                ):
                    graph |= self._describe(f"{self.name}.{short}", node)
                case _:
                    pass
        return graph

    def _describe(self, name: str, definition: ast.AST) -> Graph:
        graph = {name: self.find_names(definition)}
        parameters = {
            f"{self.name}.{node.arg}" for node in ast.walk(definition) if isinstance(node, ast.arg)
        }
        for node in ast.walk(definition):
            match node:
                case ast.Call(args=[ast.Constant(str(file))]) if SQL_FILE.fullmatch(file):
                    for statement, text in load_named_statements(file):
                        graph[f"{name}.{statement}"] = find_sql_references(text)
                        graph.setdefault(f"{name}.*", set()).add(f"{name}.{statement}")
                case ast.Call(ast.Name("getattr"), [_, key]) if self.find_names(key) & parameters:
                    graph[name].add(f"{self.name}._SQL.*")  # the caller chooses the statement
                case ast.Call() if RUNS_SQL.search(ast.unparse(node.func)):
                    graph[name] |= find_inline_sql_references(node)
                case ast.Constant(str(text)):  # it may be a statement's name
                    graph[name].add(f"{self.name}._SQL.{text}")
                case _:
                    pass
        return graph
