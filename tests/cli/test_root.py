"""What holds for every command: help with examples, errors of one line, exit statuses."""

import json
import subprocess
import sys
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from fencepost import __version__
from fencepost.cli.root import MODULE_BY_COMMAND, cli
from support.commands import Commands, Environ

NAMED = (
    "demo up migrate worker dashboard publish subscription delivery dlq event user token doctor"
    " keys stats verify bench units tenant search event-type apply export listen"
    " import database-url replay environment uninstall incident mail setup source hold compression"
)


def commands() -> Iterator[tuple[str, click.Command]]:
    context = click.Context(cli, **cli.context_settings)
    for name in MODULE_BY_COMMAND:
        found = cli.get_command(context, name)
        assert found is not None
        yield name, found
        if isinstance(found, click.Group):
            yield from (
                (f"{name} {sub}", one) for sub, one in found.commands.items() if not one.hidden
            )


def test_top_level_commands_match_the_expected_list() -> None:
    assert sorted(MODULE_BY_COMMAND) == sorted(NAMED.split())


def first_screen(*words):
    return CliRunner().invoke(cli, [*words, "--help"], terminal_width=80).stdout.splitlines()[:23]


def test_the_first_screen_of_help_has_the_commands_of_a_first_week():
    listed = [line.split()[0] for line in first_screen()[3:] if line.startswith("  ")]
    first_week = (
        "demo up setup doctor subscription publish tenant token search delivery incident dlq"
    )
    assert listed == first_week.split()


def test_help_of_subscription_add_begins_with_the_common_options_and_an_example():
    screen = first_screen("subscription", "add")
    flags = [line.split()[0] for line in screen if line.startswith("  --")]
    assert flags == ["--tenant", "--event-type", "--header", "--if-missing", "--json"]
    assert "Examples:" in screen


@pytest.mark.parametrize(
    ("noun", "verbs"),
    {
        "subscription": "add edit remove",
        "tenant": "add edit remove",
        "user": "add edit remove",
        "event-type": "add edit remove",
        "source": "add edit remove",
        "token": "add remove",
    }.items(),
)
def test_every_noun_takes_the_same_verbs(noun, verbs):
    for verb in verbs.split():
        assert CliRunner().invoke(cli, [noun, verb, "--help"]).exit_code == 0
    listed = {name.partition(" ")[2] for name, _ in commands() if name.startswith(f"{noun} ")}
    assert not listed & {"create", "update", "delete", "revoke"}


@pytest.mark.parametrize("name", [name for name, _ in commands()])
def test_every_command_has_help_and_examples(name: str) -> None:
    result = CliRunner().invoke(cli, [*name.split(), "--help"])
    assert result.exit_code == 0
    found = dict(commands())[name]
    assert found.help
    if not isinstance(found, click.Group):
        assert f"fencepost {name}" in result.stdout.partition("Examples:")[2]
    for option in found.params:
        if isinstance(option, click.Option):
            assert option.help
            assert option.hidden or option.opts[0] in result.stdout


@pytest.mark.parametrize("name", [name for name, one in commands() if isinstance(one, click.Group)])
def test_group_without_a_subcommand_prints_usage_and_exits_with_2(name: str) -> None:
    result = CliRunner().invoke(cli, [name])
    assert result.exit_code == 2
    assert f"Usage: cli {name}" in result.stderr


def test_list_and_show_commands_have_a_json_option() -> None:
    for name, one in commands():
        if name.rpartition(" ")[2] in {"list", "show", "stats", "verify", "doctor"}:
            assert "as_json" in {option.name for option in one.params}, name


def test_version_is_printed_and_unknown_commands_are_usage_errors(fencepost: Commands) -> None:
    assert fencepost.run("--version").stdout == f"fencepost {__version__}\n"
    assert "No such command 'nope'" in fencepost.run("nope", status=2).stderr
    assert "fencepost delivery --help" in fencepost.run(
        "delivery", "nope", status=2
    ).stderr.replace("cli ", "fencepost ")


def test_missing_server_extra_prints_the_install_command() -> None:
    code = (
        "import sys; sys.modules['click'] = None\n"
        "from fencepost.cli import main\nsys.argv = ['fencepost', 'up']\nmain()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stdout == ""
    assert done.stderr.count("\n") == 1
    assert "pip install 'fencepost[server]'" in done.stderr


def test_help_needs_no_database_and_none_of_the_heavy_packages() -> None:
    code = (
        "import sys; from fencepost.cli import main\nsys.argv = ['fencepost', '--help']\n"
        "try: main()\nexcept SystemExit: pass\n"
        "assert not {'sqlalchemy', 'alembic', 'flask', 'rich'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True)


@pytest.mark.slow
def test_closed_stdout_pipe_is_not_an_error(fencepost: Commands) -> None:
    env = fencepost.environ(fencepost.db_url)
    line = f"{sys.executable} -m fencepost subscription list --json | true"
    done = subprocess.run(["sh", "-c", line], env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_a_terminal_that_lacks_a_character_shows_its_escape(
    fencepost: Commands, environ: Environ, db_url: str
) -> None:
    name = "Käse 👩\u200d🚀"
    fencepost.run("subscription", "add", name, "http://127.0.0.1:8999/")
    assert name in fencepost.run("subscription", "list").stdout

    def run(encoding: str, *options: str) -> str:
        argv = [sys.executable, "-m", "fencepost", "subscription", "list", *options]
        env = {**environ(db_url), "PYTHONIOENCODING": encoding}
        done = subprocess.run(argv, env=env, capture_output=True, check=True)
        return done.stdout.decode(encoding)

    assert r"Käse \U0001f469\u200d\U0001f680" in run("latin-1")
    assert json.loads(run("latin-1", "--json"))["data"][0]["name"] == name


def test_edit_and_remove_act_on_what_add_has_added(fencepost):
    fencepost.run("event-type", "add", "a.b", "--description", "Paid")
    changed = fencepost.json("event-type", "edit", "a.b", "--group", "Bills")
    assert (changed["description"], changed["group"]) == ("Paid", "Bills")
    assert fencepost.run("event-type", "add", "a.b", status=1).stderr.count("\n") == 1
    fencepost.run("token", "add", "ci", "--role", "viewer")
    assert fencepost.run("token", "remove", "ci").stdout == "Revoked 1 token of ci.\n"
