"""The root command group: lazy loading, help with examples, and error reporting."""

import importlib
import logging
import sys
from collections.abc import Sequence
from typing import Any, Final, NoReturn, cast

import click
import psycopg

from fencepost import __version__
from fencepost.cli.blank_options import refuse_blank_options
from fencepost.cli.terminal import print_tenant_warnings
from fencepost.errors import FencepostError, InvalidInputError, SettingsError
from fencepost.settings import host
from fencepost.systemd import SystemdNotifier

HelpRow = tuple[str, str]

_NULL_LOG_HANDLER: Final = logging.NullHandler()

_COMMANDS_BY_HEADING: Final = {
    "Get started": {
        "demo": ("demo", "Run a demo with sample customers and traffic."),
        "up": ("up", "Run the database, the dashboard and a worker together."),
        "setup": ("setup", "Install and start Fencepost on a server, under systemd."),
        "doctor": ("doctor", "Check this installation, and say what to repair."),
    },
    "Send events": {
        "subscription": ("subscription", "Choose which URL receives which events."),
        "publish": ("publish", "Publish an event."),
        "tenant": ("tenant", "Manage your customers, and link to their portal."),
        "token": ("identities", "Manage API tokens."),
    },
    "Find and repair": {
        "search": ("delivery", "Find an event by an order number, an id or a key."),
        "delivery": ("delivery", "List deliveries, and show or replay one."),
        "incident": ("incident", "Explain an endpoint's trouble, and send what is missing."),
        "dlq": ("dlq", "List, replay and discard the dead letters."),
    },
    "More for incidents": {
        "hold": ("hold", "Stop sending some event types, or all, and release them."),
        "replay": ("replay", "List, pause, resume and cancel bulk replays."),
        "event": ("event", "Show an event, or erase its payload."),
        "stats": ("stats", "Show counts, latencies and retry rates."),
        "verify": ("verify", "Check that nothing was lost or written by a stale worker."),
    },
    "More configuration": {
        "user": ("identities", "Manage the people who log in to the dashboard."),
        "event-type": ("event_type", "Describe the types of your events."),
        "apply": ("configuration", "Make the configuration match a YAML file."),
        "export": ("configuration", "Print the configuration as a YAML file."),
        "mail": ("mail", "Test the mail server."),
        "keys": ("keys", "Generate, list and rotate encryption keys."),
        "compression": ("compression", "Choose whether payloads are stored compressed."),
    },
    "Develop": {
        "database-url": ("database_url", "Print the database's URL, to publish from any language."),
        "listen": ("listen", "Forward new events to a server on your own machine."),
    },
    "Run the parts yourself": {
        "migrate": ("migrate", "Create or upgrade the database schema."),
        "worker": ("run", "Run workers that send deliveries."),
        "dashboard": ("run", "Run the dashboard and the HTTP API."),
        "units": ("run", "Install the systemd units."),
        "environment": ("environment", "Say whether this database is the original or a copy."),
        "uninstall": ("uninstall", "Remove Fencepost from the database."),
    },
    "Rarely needed": {
        "import": ("switching", "Read another sender's endpoints into a file for apply."),
        "source": ("source", "Relay events from the outbox tables of other databases."),
        "bench": ("bench", "Measure delivery throughput and latency on this machine."),
    },
}
"""Each command's module and summary. The first three groups fit a terminal of 24 lines."""

MODULE_BY_COMMAND: Final = {
    name: module
    for commands in _COMMANDS_BY_HEADING.values()
    for name, (module, _) in commands.items()
}
"""The module defines its command as ``<name>_command``."""

_COMMANDS_WITH_OWN_DATABASE: Final = frozenset({"demo", "up", "bench", "setup"})
_COMMANDS_OF_OWNER: Final = frozenset(
    {"migrate", "uninstall", "keys", "environment", "compression"}
)

_SCHEMA_MISMATCH_ERRORS: Final = (
    psycopg.errors.UndefinedTable,
    psycopg.errors.UndefinedColumn,
    psycopg.errors.UndefinedFunction,
    psycopg.errors.InvalidSchemaName,
)

EXIT_CODE_FAILURE: Final = 1
EXIT_CODE_USAGE: Final = 2


class CommandWithExamples(click.Command):
    """A command whose help has example command lines.

    Args:
        common_options: The flags that most people need. The help lists the rest after the examples.
    """

    def __init__(
        self,
        *args: Any,  # noqa: ANN401 - click's
        examples: Sequence[str] = (),
        common_options: Sequence[str] = (),
        **options: Any,  # noqa: ANN401 - click's
    ) -> None:
        super().__init__(*args, **options)
        self.examples = examples
        self.common_options = common_options

    def invoke(self, ctx: click.Context) -> Any:  # noqa: ANN401 - click's
        """Run the command, unless an option is blank."""
        refuse_blank_options(ctx)
        print_tenant_warnings(ctx.params.get("tenant"), ctx.params.get("set_tenant"))
        return super().invoke(ctx)

    def split_options(self, ctx: click.Context) -> tuple[list[HelpRow], list[HelpRow]]:
        """Return the help's rows for the options that most people need, and those for the rest."""
        rows = {
            option.opts[0]: row
            for option in self.get_params(ctx)
            if isinstance(option, click.Option) and (row := option.get_help_record(ctx))
        }
        common = [rows.pop(flag) for flag in self.common_options or tuple(rows)]
        return common, list(rows.values())

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the common options, any subcommands, the examples, and the other options."""
        common, rest = self.split_options(ctx)
        _write_rows(formatter, "Options", common)
        if isinstance(self, click.Group):
            self.format_commands(ctx, formatter)
        if self.examples:
            with formatter.section("Examples"):
                for example in self.examples:
                    formatter.write(f"{'':>{formatter.current_indent}}{example}\n")
        _write_rows(formatter, "More options", rest)


def _write_rows(formatter: click.HelpFormatter, heading: str, rows: Sequence[HelpRow]) -> None:
    if rows:
        with formatter.section(heading):
            formatter.write_dl(rows)


class GroupWithExamples(CommandWithExamples, click.Group):
    """A group whose subcommands are ``CommandWithExamples``."""

    command_class = CommandWithExamples


class RootGroup(GroupWithExamples):
    """Imports commands on demand, and turns errors into a message and an exit status."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order a new user needs them."""
        del ctx
        return list(MODULE_BY_COMMAND)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command's module and return the command, or None for an unknown name."""
        del ctx
        if cmd_name not in MODULE_BY_COMMAND:
            return None
        module = importlib.import_module(f"fencepost.cli.{MODULE_BY_COMMAND[cmd_name]}")
        return cast("click.Command", getattr(module, f"{cmd_name.replace('-', '_')}_command"))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the groups of commands, without importing their modules, and then the options."""
        width = max(map(len, MODULE_BY_COMMAND))
        for heading, commands in _COMMANDS_BY_HEADING.items():
            rows = [(name.ljust(width), summary) for name, (_, summary) in commands.items()]
            _write_rows(formatter, heading, rows)
        _write_rows(formatter, "Options", self.split_options(ctx)[0])

    def main(self, *args: Any, **options: Any) -> NoReturn:  # noqa: ANN401 - click's
        """Run a command and exit with 0, ``EXIT_CODE_FAILURE`` or ``EXIT_CODE_USAGE``."""
        options["standalone_mode"] = False
        # Silence psycopg's log. After Ctrl-C it warns of a failed rollback, which is harmless: the
        # server rolls back when the connection closes.
        logging.getLogger("psycopg").addHandler(_NULL_LOG_HANDLER)
        try:
            sys.exit(super().main(*args, **options) or 0)
        except click.exceptions.NoArgsIsHelpError as error:
            error.show()
            sys.exit(EXIT_CODE_USAGE)
        except click.UsageError as error:
            where = f" (see: {error.ctx.command_path} --help)" if error.ctx else ""
            _exit_with_error(" ".join(error.format_message().split()) + where, EXIT_CODE_USAGE)
        except click.ClickException as error:
            _exit_with_error(error.format_message(), error.exit_code)
        except click.Abort:
            _exit_with_error("interrupted; completed steps were not undone", EXIT_CODE_FAILURE)
        except SettingsError as error:  # keep the line breaks: each invalid setting has a line
            _exit_with_error(str(error), EXIT_CODE_USAGE)
        except InvalidInputError as error:
            _exit_with_error(_error_as_one_line(error), EXIT_CODE_USAGE)
        except FencepostError as error:
            _exit_with_error(_error_as_one_line(error), EXIT_CODE_FAILURE)
        except psycopg.Error as error:
            _exit_with_error(_describe_database_error(error), EXIT_CODE_FAILURE)


def _exit_with_error(message: str, status: int) -> NoReturn:
    SystemdNotifier().report_fatal_error(
        "\n".join(f"fencepost: {line}" for line in message.rstrip("\n").split("\n"))
    )
    sys.exit(status)


def _error_as_one_line(error: Exception) -> str:
    """Join an error's lines. Other spaces stay, since they may be in a name that advice quotes."""
    return " ".join(filter(None, map(str.strip, str(error).split("\n"))))


def _describe_database_error(error: psycopg.Error) -> str:
    message = " ".join((error.diag.message_primary or str(error)).split())
    if isinstance(error, _SCHEMA_MISMATCH_ERRORS):
        return (
            f"the schema is not the one this version needs ({message}); check any FENCEPOST_SCHEMA,"
            " or run: fencepost migrate"
        )
    if isinstance(error, psycopg.errors.InsufficientPrivilege) and not error.diag.message_hint:
        return f"the database refused: {message}; after a restore, run: fencepost migrate"
    return f"the database refused: {message}"


@click.group(
    cls=RootGroup,
    epilog="""Every command has options and examples, as in `fencepost dlq replay --help`.

    Settings come from environment variables such as FENCEPOST_DATABASE_URL, or from the file named
    by FENCEPOST_CONFIG. Without them, root uses the installation in /etc/fencepost. See
    docs/reference/settings.md for the full list.

    Exit status: 0 on success, 1 on failure or if not found, 2 for invalid usage or settings.""",
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
)
@click.version_option(__version__, prog_name="fencepost", message="%(prog)s %(version)s")
@click.pass_context
def cli(ctx: click.Context) -> None:
    """Send webhooks reliably from PostgreSQL, with a timeline for every delivery."""
    if ctx.invoked_subcommand not in _COMMANDS_WITH_OWN_DATABASE:
        host.use_unless_another_is_chosen(as_owner=ctx.invoked_subcommand in _COMMANDS_OF_OWNER)
