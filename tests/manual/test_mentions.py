"""The commands and settings that the documents mention exist."""

import re
import shlex
from pathlib import Path

import click
import pytest

from fencepost.cli.root import cli
from fencepost.health.alerts import AlertKind
from fencepost.models import ErrorClass
from fencepost.settings import Settings
from support import ROOT
from support.manual import runbooks

DOCUMENTS = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SETTINGS = {f"FENCEPOST_{name.upper()}" for name in Settings.__dataclass_fields__}


def commands(text: str) -> list[str]:
    """Return every ``fencepost`` command in a shell block or in inline code."""
    shell = re.findall(
        r"^(?:\$ )?(?:\w+=\S+ )*(fencepost [a-z](?:'[^']*'|\\\n|.)*)$", text, re.MULTILINE
    )
    shell = [each.replace("\\\n", "") for each in shell]
    return shell + re.findall(r"`(fencepost [a-z][^`]*)`", text)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_every_command_and_option_exists(document: Path) -> None:
    for line in commands(document.read_text(encoding="utf-8")):
        _, *words = shlex.split(line, comments=True)
        command: click.Command = cli
        context = click.Context(cli, **cli.context_settings)
        while isinstance(command, click.Group) and words and words[0] != "--help":
            found = command.get_command(context, words.pop(0))
            assert found is not None, line
            command = found
        known = {"--help"} | {name for one in command.get_params(context) for name in one.opts}
        given = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert given <= known, line


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_every_setting_exists(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    named = {name.removesuffix("_FILE") for name in re.findall(r"FENCEPOST_[A-Z_]*[A-Z]", text)}
    clients = {"FENCEPOST_URL", "FENCEPOST_TOKEN"}  # used by the API examples
    assert named <= SETTINGS | clients | {"FENCEPOST_CONFIG"}


def test_the_reference_explains_every_error() -> None:
    text = (ROOT / "docs/reference/errors.md").read_text(encoding="utf-8")
    errors = re.search(r"^## Errors$(.*?)^## ", text, re.MULTILINE | re.DOTALL)
    assert errors is not None
    rows = [line.split("|")[1] for line in errors[1].splitlines() if line.startswith("| `")]
    assert sorted(re.findall(r"`(\w+)`", "".join(rows))) == sorted(ErrorClass)


@pytest.mark.parametrize("kind", AlertKind)
def test_every_alert_has_a_runbook(kind: AlertKind) -> None:
    assert f"| `{kind.event_type}` |" in runbooks()
