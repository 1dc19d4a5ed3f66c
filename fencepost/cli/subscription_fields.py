"""The options that set a subscription's fields, and warnings about their values."""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from fencepost import operations as ops
from fencepost.cli.session import Session
from fencepost.cli.terminal import combine_options, print_to_stderr
from fencepost.errors import SettingsError
from fencepost.files import read_all_within_limit
from fencepost.settings.table import decode_text_file
from fencepost.store.configuration.typos import unknown_event_type_warnings
from fencepost.subscriptions import signing
from fencepost.subscriptions.credentials import (
    MAX_CREDENTIAL_FILE_BYTES,
    OAUTH2_CLIENT_AUTH_METHODS,
)
from fencepost.subscriptions.options import (
    OPTIONS_BY_NAME,
    BooleanType,
    CaCertificatesType,
    CelExpressionType,
    ChoiceType,
    EventTypePatternsType,
    HeaderTemplatesType,
    HttpStatusSetType,
    MetadataType,
    NumberType,
    OptionDefinition,
    SubscriptionOptions,
)

_BINARY_FILE_OPTION_TYPE: Final = click.File("rb")
# A command tests the expressions of at most this many subscriptions: each test scans recent events.
_MAX_SUBSCRIPTIONS_TO_DRY_RUN: Final = 20


def expand_at_file_value(
    _ctx: click.Context, option: click.Parameter, text: str | None
) -> str | None:
    """Replace a value of the form ``@FILE`` with the file's text."""
    if text is None or not text.startswith("@"):
        return text
    hint = option.opts[0]
    try:
        with Path(text[1:]).open("rb") as file:
            return _read_nonempty_file(file, hint)
    except OSError as error:
        message = f"cannot read {text[1:]}: {error.strerror}"
        raise click.BadParameter(message, param_hint=hint) from None


def read_file_named_by_option(
    ctx: click.Context, option: click.Parameter, file: BinaryIO | None
) -> str | None:
    """Return the text of the file that an option names. This is a click callback."""
    try:
        return None if file is None else _read_nonempty_file(file, option.opts[0])
    except click.BadParameter:
        ctx.close()  # close the opened file: click does so only if the command gets to run
        raise


def _strip_option_whitespace(text: str, option: str) -> str:
    if option.startswith("--secret") and text.strip() not in {"", text.strip("\r\n")}:
        print_to_stderr(
            f"Warning: {option} drops the spaces around a secret. `apply` and the API keep them."
        )
    return text.strip()


def _read_env_var_named_by_option(
    _ctx: click.Context, option: click.Parameter, name: str | None
) -> str | None:
    if name is not None and not os.environ.get(name, "").strip():
        raise click.BadParameter("give the name of a variable that is set, without $")
    return name and _strip_option_whitespace(os.environ[name], option.opts[0])


def _read_nonempty_file(file: BinaryIO, option: str) -> str:
    try:
        text = _strip_option_whitespace(
            decode_text_file(read_all_within_limit(file, MAX_CREDENTIAL_FILE_BYTES)), option
        )
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from None
    if not text:
        raise click.BadParameter("the file is empty", param_hint=option)
    return text


def _parse_header_options(
    ctx: click.Context, option: click.Parameter, values: Sequence[str]
) -> object:
    headers: dict[str, str] = {}
    for text in values:
        lines = (
            str(expand_at_file_value(ctx, option, text)).split("\n") if text[:1] == "@" else [text]
        )
        if len(lines) > 1:
            lines = [line for line in lines if line.strip()]
        for line in lines:
            name, colon, value = line.partition(":")
            if not colon or name in headers:
                raise click.BadParameter("each must be one NAME: VALUE, each name once")
            headers[name] = value.strip()
    return headers or None


def _parse_name_value_pairs(
    _ctx: click.Context, _option: click.Parameter, pairs: Sequence[str]
) -> object:
    parameters = dict(text.split("=", 1) for text in pairs if "=" in text)
    if len(parameters) < len(pairs):
        raise click.BadParameter("each must be one NAME=VALUE, each name once")
    return parameters or None


def _make_file_and_env_options[CallableT: Callable[..., Any]](
    flag: str, description: str
) -> Callable[[CallableT], CallableT]:
    return combine_options(
        click.option(
            f"{flag}-file",
            type=_BINARY_FILE_OPTION_TYPE,
            callback=read_file_named_by_option,
            help=f"File with {description}.",
        ),
        click.option(
            f"{flag}-env",
            metavar="NAME",
            callback=_read_env_var_named_by_option,
            help=f"Variable with {description}.",
        ),
    )


def _make_field_option[CallableT: Callable[..., Any]](
    option: OptionDefinition,
) -> Callable[[CallableT], CallableT]:
    kind = option.kind
    flag = option.flag
    match kind:
        case BooleanType():
            flag = f"{flag}/--no-{flag[2:]}"
            settings = dict[str, Any](default=None)
        case ChoiceType():
            settings = {"type": click.Choice(kind.values)}
        case NumberType():
            settings = {"type": int if kind.is_whole else float}
        case HttpStatusSetType():
            settings = {"type": int, "multiple": True}
        case EventTypePatternsType():
            settings = {"metavar": "GLOB", "multiple": True}
        case HeaderTemplatesType():
            settings = {"metavar": "'NAME: VALUE'", "multiple": True}
        case MetadataType():
            settings = {
                "metavar": "KEY=VALUE",
                "multiple": True,
                "callback": _parse_name_value_pairs,
            }
        case CelExpressionType():
            settings = {"metavar": "CEL|@FILE", "callback": expand_at_file_value}
        case CaCertificatesType():
            settings = {"metavar": "@FILE", "callback": expand_at_file_value}
        case _:
            settings = {}
    text = f"{option.help} Repeatable." if "multiple" in settings else option.help
    return click.option(flag, option.name, help=text, **settings)


signing_secret_options = _make_file_and_env_options("--secret", "the signing secret to use")
filter_and_transform_options = combine_options(
    *(
        _make_field_option(OPTIONS_BY_NAME[name])
        for name in ("event_types", "filter", "transform", "transform_content_type")
    )
)
signing_and_request_options = combine_options(
    *(
        _make_field_option(OPTIONS_BY_NAME[name])
        for name in (
            *signing.SIGNATURE_OPTION_NAMES,
            "header_templates",
            "http_method",
            "retry_preset",
        )
    )
)
subscription_field_options = combine_options(
    *map(_make_field_option, OPTIONS_BY_NAME.values()),
    click.option(
        "--header",
        "headers",
        multiple=True,
        callback=_parse_header_options,
        metavar="'NAME: VALUE'|@FILE",
        help="Header to send with every request. Repeatable. Put secrets in a file, one per line.",
    ),
    click.option(
        "--oauth2-token-url",
        metavar="URL|@FILE",
        callback=expand_at_file_value,
        help="Get a bearer token here, with client credentials.",
    ),
    click.option("--oauth2-client-id", help="The OAuth2 client's id."),
    _make_file_and_env_options("--oauth2-client-secret", "the OAuth2 client's secret"),
    click.option("--oauth2-scope", help="Scopes to ask for, separated by spaces."),
    click.option("--oauth2-audience", help="The audience to ask for."),
    click.option("--oauth2-resource", help="The resource to ask for, as for AD FS."),
    click.option(
        "--oauth2-parameter",
        "oauth2_parameters",
        metavar="NAME=VALUE",
        multiple=True,
        callback=_parse_name_value_pairs,
        help="Another parameter of the token request. Repeatable; NAME= removes it.",
    ),
    click.option(
        "--oauth2-client-auth",
        type=click.Choice(OAUTH2_CLIENT_AUTH_METHODS),
        help="Where the id and secret are sent. Default: basic.",
    ),
    click.option(
        "--client-certificate",
        type=_BINARY_FILE_OPTION_TYPE,
        callback=read_file_named_by_option,
        help="PEM file with a TLS client certificate, and perhaps its key.",
    ),
    _make_file_and_env_options("--client-key", "the certificate's key, as PEM"),
)


def fields_from_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Turn the options that were given into fields, as the API names them."""
    fields: dict[str, Any] = {}
    for option, value in options.items():
        if value in (None, ()):
            continue
        name = option.removesuffix("_file").removesuffix("_env")
        if name in fields:
            flag = name.replace("_", "-")
            raise click.UsageError(f"give --{flag}-file or --{flag}-env, not both")
        fields[name] = list(value) if isinstance(value, tuple) else value
    key = fields.pop("client_key", None)
    if "client_certificate" in fields:
        fields["client_certificate"] = {"certificate": fields["client_certificate"], "key": key}
    elif key:
        raise click.UsageError("a client key needs its --client-certificate")
    if names := [name for name in fields if name.startswith("oauth2_")]:
        fields["oauth2"] = {name.removeprefix("oauth2_"): fields.pop(name) for name in names}
    return fields


def warn_of_bad_types_or_filters(db: Session, all_terms: Iterable[SubscriptionOptions]) -> None:
    """Warn about unknown event types, and about expressions that fail on recent events.

    Only counts are shown, so this reveals no payload.
    """
    all_terms = list(all_terms)
    patterns = dict.fromkeys(each for terms in all_terms for each in terms.event_types)
    for warning in unknown_event_type_warnings(db.conn, patterns).values():
        print_to_stderr(f"Warning: {warning}")
    to_try = [terms for terms in all_terms if terms.filter or terms.transform]
    if not to_try:
        return
    for terms in to_try[:_MAX_SUBSCRIPTIONS_TO_DRY_RUN]:
        try:
            trials = ops.subscriptions.try_expressions_on_events(db, terms)
        except SettingsError:
            print_to_stderr(
                "Warning: without FENCEPOST_KEYS, expressions are not tried on recent events."
            )
            return
        outcomes = Counter(trial.outcome for trial in trials)
        for purpose in ("filter", "transform"):
            if failed := outcomes[f"{purpose}_failed"]:
                print_to_stderr(
                    f"Warning: the {purpose} of {terms.name!r} fails on {failed} of {len(trials)}"
                    " recent events; such events go to the DLQ. See why with"
                    " `fencepost subscription try`."
                )
    if len(to_try) > _MAX_SUBSCRIPTIONS_TO_DRY_RUN:
        print_to_stderr(
            f"Only the first {_MAX_SUBSCRIPTIONS_TO_DRY_RUN} subscriptions' expressions were tried"
            " on recent events."
        )
