"""Lists what programs may rely on, one name to a line; see docs/reference/compatibility.md.

`make docs` writes the list to a file, so that a review shows each line that goes. Such a line needs
a step in the changelog.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any, Final, get_type_hints, is_typeddict

import click

from fencepost.cli.root import cli
from fencepost.client import Fencepost
from fencepost.settings import SETTING_DEFINITIONS

ROOT: Final = Path(__file__).resolve().parent.parent
SNAPSHOT: Final = ROOT / "tests/public_interface.txt"
MODULES: Final = ("", ".alembic", ".client", ".producer", ".receiver", ".shapes", ".testing")


def render(openapi: Mapping[str, Any]) -> str:
    """Return the snapshot of today's code."""
    root = click.Context(cli, info_name="fencepost")
    settings = (f"setting {each.name}" for each in SETTING_DEFINITIONS)
    lines = {*_python(), *_commands(root), *_routes(openapi), *settings}
    return "".join(f"{line}\n" for line in sorted(lines))


def _python() -> Iterator[str]:
    for suffix in MODULES:
        module = import_module(f"fencepost{suffix}")
        for name in module.__all__:
            yield from _describe(f"python {module.__name__}.{name}", getattr(module, name))
    with closing(Fencepost("http://127.0.0.1:1", "fp_unused")) as client:
        for name, resource in vars(client).items():
            if not name.startswith("_"):
                yield from _methods(f"python fencepost.client.Fencepost.{name}", type(resource))


def _describe(path: str, thing: object) -> Iterator[str]:
    yield path
    if is_typeddict(thing):
        yield from (f"{path}[{field}]" for field in get_type_hints(thing))
    elif inspect.isfunction(thing):
        yield from _parameters(path, thing)
    elif inspect.isclass(thing) and issubclass(thing, BaseException):
        yield from (f"{path} is caught as {base.__name__}" for base in thing.__mro__[1:-2])
    elif inspect.isclass(thing):
        yield from _parameters(path, thing)
        yield from _methods(path, thing)


def _methods(path: str, owner: type) -> Iterator[str]:
    for name, method in inspect.getmembers(owner, inspect.isfunction):
        if not name.startswith("_"):
            yield from _describe(f"{path}.{name}", method)


def _parameters(path: str, function: Callable[..., object]) -> Iterator[str]:
    """Yield each parameter with its position, and one line that a new required one would change."""
    parameters = [
        each for each in inspect.signature(function).parameters.values() if each.name != "self"
    ]
    required = []
    for position, each in enumerate(parameters, 1):
        is_positional = each.kind in {each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD}
        yield f"{path}({each.name}) at {position}" if is_positional else f"{path}({each.name})"
        if each.default is each.empty and each.kind not in {each.VAR_KEYWORD, each.VAR_POSITIONAL}:
            required.append(each.name)
    yield f"{path} requires ({', '.join(required)})"


def _commands(context: click.Context) -> Iterator[str]:
    command = context.command
    path = f"command {context.command_path}"
    yield path
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            yield from (f"{path} {flag}" for flag in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            if child := command.get_command(context, name):
                yield from _commands(click.Context(child, context, name))


def _routes(openapi: Mapping[str, Any]) -> Iterator[str]:
    for path, operations in openapi["paths"].items():
        for method, operation in operations.items():
            route = f"http {method.upper()} {path}"
            yield route
            for parameter in operation.get("parameters", ()):
                if parameter["in"] != "path":
                    yield f"{route} {parameter['in']} {parameter['name']}"
