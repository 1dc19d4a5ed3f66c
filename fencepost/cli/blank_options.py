"""Refuses blank option values, so that ``--from "$UNSET"`` cannot silently drop a list filter."""

from typing import Final

import click
from click.core import ParameterSource

from fencepost.subscriptions.options import OPTIONS_BY_NAME, TextType

OPTIONS_ALLOWING_BLANK: Final = frozenset(
    {"data", "description", "group", "reason", "oauth2_scope", "oauth2_audience"}
    | {
        name
        for name, each in OPTIONS_BY_NAME.items()
        if isinstance(each.kind, TextType) and not name.endswith("_header")
    }
)
"""The options for which an empty string is a meaningful value."""


def refuse_blank_options(ctx: click.Context) -> None:
    """Raise a usage error if an option on the command line has blank text as a value."""
    for option in ctx.command.params:
        name = option.name or ""
        is_given = ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if not is_given or not isinstance(option, click.Option) or name in OPTIONS_ALLOWING_BLANK:
            continue
        given = ctx.params.get(name)
        values = given if isinstance(given, tuple) else (given,)
        if any(isinstance(value, str) and not value.strip(" \t\r\n") for value in values):
            message = "it is blank; is a variable unset? Give a value, or leave the option out"
            if any(other.name == "clear" for other in ctx.command.params):
                message += ". To remove a field, use --clear FIELD"
            raise click.BadParameter(message, ctx, option)
