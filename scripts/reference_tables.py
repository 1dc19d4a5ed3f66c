"""The reference's tables of commands, codes, events and limits, made from the code's own values."""

# A constant may be private to its module and still be documented. A row has one line.
# ruff: noqa: SLF001, E501

import inspect
import re
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Final, cast

import click
from markdown_tables import table

from fencepost import events, models, ndjson, shapes, text
from fencepost.access import identities
from fencepost.catalogue import entries, importing, json_schemas, schema_checker, schema_repairs
from fencepost.cli import publish as publish_command
from fencepost.cli.root import CommandWithExamples, cli
from fencepost.client import Fencepost
from fencepost.dashboard.api import errors, requests
from fencepost.dashboard.ui import export, unsent
from fencepost.deliveries import explanation, filters, retry
from fencepost.expressions import sandbox, saving
from fencepost.health import account, alerts, notices
from fencepost.health.alerts import AlertKind
from fencepost.operations import subscriptions
from fencepost.operations.configuration import reading
from fencepost.operations.switching import table as csv
from fencepost.operations.tokens import MAX_TOKENS_PER_TENANT
from fencepost.settings import Settings
from fencepost.store.history import deliveries, event_log
from fencepost.subscriptions import (
    credentials,
    headers,
    metadata,
    options,
    signing,
    spec,
    templates,
    urls,
)
from fencepost.worker.transport import call, head

# Commands


def commands() -> str:
    """Return a section for each command."""
    root = click.Context(cli, info_name="fencepost", **cli.context_settings)
    return "\n\n".join(_subcommands(root))


def _subcommands(parent: click.Context) -> Iterator[str]:
    group = parent.command
    for name in group.list_commands(parent) if isinstance(group, click.Group) else ():
        command = group.get_command(parent, name)  # type: ignore[attr-defined]
        if not command.hidden:
            context = click.Context(command, parent, name)
            yield from _command(context)
            yield from _subcommands(context)


def _command(context: click.Context) -> Iterator[str]:
    command, path = context.command, context.command_path
    yield f"{'#' * len(path.split())} {path.removeprefix('fencepost ')}"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if paragraph.startswith("\b"):
            yield f"```\n{paragraph[2:]}\n```"
        else:
            yield re.sub(r"docs/([\w/-]+\.md)", r"[the guide](../\1)", _escape_markdown(paragraph))
    if isinstance(command, click.Group):
        return
    usage = " ".join([path, *command.collect_usage_pieces(context)])
    examples = (f"$ {example}" for example in getattr(command, "examples", ()))
    yield "\n".join(["```console", f"Usage: {usage}", *examples, "```"])
    common, rest = cast("CommandWithExamples", command).split_options(context)
    rows = [(f"`{flags}`", _escape_markdown(words)) for flags, words in common + rest]
    if rows := [row for row in rows if "--help" not in row[0]]:
        yield table(("Option", "Meaning"), rows)


def _escape_markdown(words: str) -> str:
    """Escape what Markdown would take for emphasis, a link or HTML, except in code."""
    escapes = {"*": r"\*", "[": r"\[", "<": "&lt;"}
    return re.sub(r"`[^`]*`|[*<\[]", lambda found: escapes.get(found[0], found[0]), words)


# The Python client


def client_methods() -> str:
    """Return the methods of the client and of each of its resources."""
    with Fencepost("https://hooks.example.com", "fp_unused") as client:
        resources = {
            f"client.{name}": each for name, each in vars(client).items() if name[0] != "_"
        }
    rows = [
        (f"`{path}`", ", ".join(f"`{name}`" for name in dir(type(owner)) if name[0] != "_"))
        for path, owner in [("client", client), *sorted(resources.items())]
    ]
    return table(("On", "Methods"), rows)


# Errors

_CODES: Final = {
    "bad_request": "The request cannot be understood",
    "broken_body": "The body ended early, or its encoding is damaged",
    "empty_body": "There is no payload",
    "invalid_json": "The body, or the batch's `line`, is not JSON",
    "unauthenticated": "The token is missing, revoked or expired",
    "forbidden": "The token's role, scopes or tenant do not allow this",
    "loop": "The request is one of Fencepost's own deliveries",
    "not_found": "It does not exist, or belongs to another tenant",
    "method_not_allowed": "See the header `Allow`",
    "request_timeout": "The body did not arrive in time",
    "conflict": "The object's present state does not allow this, so nothing was changed",
    "idempotency_key_reused": "The key was used for another request",
    "answer_lost": "The first call with this key took effect, but its answer was not kept",
    "too_large": "The body is beyond [a limit](limits.md)",
    "unsupported_media_type": "See the operation's content types",
    "invalid": "The value of `field` is not allowed",
    "schema_mismatch": "The payload does not match its type's schema",
    "too_many_requests": "A tenant is beyond [a limit](limits.md)",
    "defect": "A bug in Fencepost; the server's log has more",
    "unavailable": "The server cannot answer now",
    "busy": "Another transaction holds the same rows; nothing was changed",
    "database_unavailable": "PostgreSQL cannot be reached, or is read-only",
    "key_unavailable": "An encryption key is missing",
    "overloaded": "Too many such requests are in progress",
    "schema_unknown": "Run `fencepost migrate`, or upgrade this dashboard",
    "too_slow": "The query took too long; narrow its filters",
}  # fmt: skip
_CODE_IN_SOURCE: Final = re.compile(
    r'(?:code ?= ?|_service_unavailable_problem\(\s*|Problem\(\d+, )"([a-z_]+)"'
)


def codes() -> str:
    """Return the API's error codes. Raise ValueError unless exactly those of the source are listed."""
    statuses = {code: status for status, code in errors.ERROR_CODES_BY_STATUS.items()}
    statuses |= {code: status for _, status, code in errors._STATUS_BY_ERROR}
    source = "".join(path.read_text("utf-8") for path in Path(errors.__file__).parent.glob("*.py"))
    if differing := {*statuses, *_CODE_IN_SOURCE.findall(source)} ^ _CODES.keys():
        raise ValueError(f"_CODES and the source differ in {differing}")
    statuses |= {"broken_body": 400, "empty_body": 400, "loop": 403, "answer_lost": 409}
    statuses |= {"defect": 500, "busy": 503}
    rows = ((statuses[code], f"`{code}`", meaning) for code, meaning in _CODES.items())
    return table(("Status", "Code", "Meaning"), rows)


def dead_reasons() -> str:
    """Return the reasons for which a delivery is a dead letter."""
    rows = ((f"`{reason}`", words) for reason, words in explanation._DLQ_REASON_PHRASES.items())
    return table(("Reason", "Meaning"), rows)


# Our own events

_ALERTS: Final = {
    AlertKind.DLQ_GROWING: "{least:g} dead letters from the last hour remain",
    AlertKind.RETRIES_HIGH: "{least:.0%} of all attempts are retries, and there were at least {among} attempts",
    AlertKind.QUEUE_OLD: "A delivery is {time} overdue, and no pause, hold, replay, customer's own limit or"
    " [outage on your side](health.md#our-own-outages) explains that",
    AlertKind.SUBSCRIPTION_FAILING: "A subscription [keeps failing](health.md#incidents)",
    AlertKind.SUBSCRIPTION_PAUSED: "An endpoint answered 410, failed for five days or was paused by hand",
    AlertKind.SUBSCRIPTION_OFF: "A 410 [turned a subscription off](subscriptions.md#states). This alert is one event, whose state is `closed`",
    AlertKind.SENDING_ON_HOLD: "A hold has stood for {time}",
    AlertKind.TENANT_PAUSED: "A paused tenant has kept a delivery waiting for {time}",
    AlertKind.DELIVERIES_BLOCKED: "[A reason on your side](health.md#reasons) blocks deliveries. Each reason has its own alert",
    AlertKind.WORKERS_GONE: "No worker ran for {time}. This alert is one event, which is sent once a worker is back",
    AlertKind.TRANSACTION_OLD: "A transaction is over {time} old",
    AlertKind.JOB_FAILING: "A worker's background job has failed three times in a row",
    AlertKind.CLOCK_WRONG: "The clocks of a worker and the database differ by {time}",
    AlertKind.TOKEN_EXPIRING: "An operator's API token that was used in the last week [expires soon](../guides/access.md#create-a-token)",
    AlertKind.SOURCE_FAILING: "A source cannot be read, or its rows cannot be written",
    AlertKind.SOURCE_BEHIND: "A source's lag is {time}, or an hour if it is paused",
    AlertKind.SOURCE_REFUSED: "A source has refused rows that nobody has retried or discarded",
}  # fmt: skip


def is_of_sources(name: str) -> bool:
    """Return whether an alert or a metric is about sources, which have a page of their own."""
    return name.startswith(("fencepost.source.", "fencepost_source_"))


def alert_events(*, of_sources: bool = False) -> str:
    """Return the alerts with their thresholds: either those about sources, or the others."""
    rows = [
        (
            f"`{kind.event_type}`",
            _ALERTS[kind].format(least=rule.least, among=rule.among, time=_time(rule.least)),
            _time(rule.opens_after),
            _time(rule.closes_after),
        )
        for kind, rule in alerts.RULE_BY_ALERT_KIND.items()
        if is_of_sources(kind.event_type) == of_sources
    ]
    return table(("Event", "When", "Opens after", "Closes after"), rows)


def notice_events() -> str:
    """Return what tenants are told about their endpoints."""
    rows = (
        (f"`fencepost.endpoint.{kind}`", f"`{reason}`", words)
        for (kind, reason), words in notices.NOTICES_SENT_AS_EVENTS.items()
    )
    return table(("Event", "`reason`", "Your endpoint…"), rows)


# Limits


def _time(span: float | timedelta) -> str:
    seconds = span.total_seconds() if isinstance(span, timedelta) else span
    for unit, size in (("day", 86_400), ("hour", 3600), ("minute", 60), ("second", 1)):
        if seconds >= size:
            return f"{seconds / size:,g} {unit}{'' if seconds == size else 's'}"
    return f"{seconds * 1000:g} ms" if seconds else "no delay"


def _size(count: int) -> str:
    units = (("MiB", 1 << 20), ("MB", 10**6), ("KiB", 1 << 10), ("kB", 1000), ("bytes", 1))
    return next(f"{count // size:,} {unit}" for unit, size in units if count % size == 0)


def limits() -> str:
    """Return every limit that a user can meet."""
    defaults = Settings.load({"FENCEPOST_DATABASE_URL": "postgresql://db/app"}, program="command")

    def setting(name: str) -> str:
        value = getattr(defaults, name)
        shown = _size(value) if name.endswith("bytes") else value
        return f"{shown}, or `FENCEPOST_{name.upper()}`"

    groups: dict[str, dict[str, object]] = {
        "Event": {
            "Payload": setting("max_payload_bytes"),
            "Levels of nesting in JSON": events.MAX_JSON_DEPTH,
            "Characters in its type": events.MAX_EVENT_TYPE_LENGTH,
            "Characters in a tenant's id": events.MAX_TENANT_LENGTH,
            "Characters in an idempotency key": re.findall(r"\d+", events.IDEMPOTENCY_KEY_PATTERN)[
                -1
            ],
            "References": events.MAX_REFS_PER_EVENT,
            "Characters in a reference": events.MAX_REF_VALUE_LENGTH,
        },
        "Subscription": {
            "Characters in its name": options.MAX_SUBSCRIPTION_NAME_LENGTH,
            "Characters in its URL": urls.MAX_URL_CHARACTERS,
            "Event types": options.MAX_EVENT_TYPE_PATTERNS,
            "Custom headers": headers.MAX_CUSTOM_HEADERS,
            "Size of custom headers": _size(headers.MAX_TOTAL_HEADER_BYTES),
            "Keys of metadata": metadata.MAX_METADATA_KEYS,
            "Characters in a key of metadata": metadata.MAX_METADATA_KEY_LENGTH,
            "Characters in a value of metadata": metadata.MAX_METADATA_VALUE_LENGTH,
            "Header templates": headers.MAX_CUSTOM_HEADERS,
            "Characters in a header template": templates.MAX_TEMPLATE_LENGTH,
            "Characters in a secret": signing.MAX_SECRET_LENGTH,
            "Overlap of two secrets": _time(signing.MAX_ROTATION_OVERLAP),
            "A certificate or key": _size(options.MAX_PEM_LENGTH),
            "OAuth2 parameters": credentials.MAX_OAUTH2_PARAMETERS,
            "Attempts": options.MAX_ATTEMPTS_UPPER_BOUND,
            "Wait between attempts": _time(options.MAX_BACKOFF_SECONDS),
            "Requests in flight": options.MAX_IN_FLIGHT_REQUESTS,
            "Deadline": _time(options.MAX_ATTEMPT_DEADLINE_SECONDS),
        },
        "Response": {
            "Body that is read, besides twice the size of the request": _size(
                call.MAX_RESPONSE_BODY_READ_BYTES
            ),
            "Headers": str(head.MAX_RESPONSE_HEADERS),
            "One header": _size(head.MAX_HEAD_LINE_BYTES),
            "Body that is kept": _size(models.MAX_STORED_RESPONSE_BYTES),
            "`Retry-After` that is obeyed": _time(retry.MAX_RETRY_AFTER),
        },
        "Expression": {
            "Characters": saving.MAX_EXPRESSION_LENGTH,
            "Processor time for one event": _time(sandbox.MAX_CPU_SECONDS_PER_JOB),
            "Memory, enforced on Linux": _size(sandbox.MAX_EVALUATOR_MEMORY_BYTES),
            "Transformed body": _size(sandbox.MAX_RESULT_BYTES),
        },
        "Tenant": {
            "Contacts": models.MAX_TENANT_CONTACTS,
            "Portal contacts": models.MAX_PORTAL_CONTACTS,
            "Features": models.MAX_TENANT_FEATURES,
            "Life of a portal link": _time(identities.MAX_PORTAL_LINK_TTL_SECONDS),
        },
        "Customer": {
            "Endpoints, unless [its plan](portal.md#plans) says otherwise": setting(
                "tenant_max_endpoints"
            ),
            "Replays and backfills an hour": setting("tenant_replays_per_hour"),
            "Test events a minute": subscriptions.MAX_TEST_EVENTS_PER_MINUTE,
            "API tokens": MAX_TOKENS_PER_TENANT,
            "Deadline": _time(spec.MAX_CUSTOMER_ATTEMPT_SECONDS),
            "Overlap of two secrets": _time(subscriptions.MAX_CUSTOMER_SECRET_OVERLAP),
        },
        "API": {
            "Lines in a batch": ndjson.MAX_LINES_PER_BATCH,
            "Size of a batch": setting("max_batch_bytes"),
            "Other bodies, apart from event types": _size(requests.MAX_BODY_BYTES),
            "Items on a page": shapes.MAX_LIMIT,
            "Deliveries on a page": shapes.MAX_DELIVERY_LIMIT,
            "Values of one filter": filters.MAX_VALUES_PER_FILTER,
            "Characters in a reason": text.MAX_AUDIT_REASON_LENGTH,
            "Life of a token, if it has one": _time(timedelta(identities.MAX_TOKEN_LIFETIME_DAYS)),
        },
        "Event type": {
            "Characters in a description": entries.MAX_DESCRIPTION_LENGTH,
            "A schema or example": _size(entries._MAX_SCHEMA_OR_EXAMPLE_BYTES),
            "Types in an import": importing._MAX_IMPORTED_EVENT_TYPES,
            "Files of an import": _size(importing.MAX_IMPORT_FILE_BYTES),
        },
        "Schema check": {
            "Processor time for one payload": (
                f"{_time(json_schemas.BASE_CHECK_SECONDS)}, plus 1 second for each"
                f" {_size(json_schemas.PAYLOAD_BYTES_PER_CHECK_SECOND)},"
                f" up to {_time(json_schemas.MAX_CHECK_SECONDS)}"
            ),
            "Memory, enforced on Linux": (
                f"{_size(schema_checker.MAX_MEMORY_BYTES)},"
                f" plus {schema_checker.MEMORY_PER_PAYLOAD_BYTE} times the payload"
            ),
            "Processor time to compile a schema": _time(schema_checker.MAX_COMPILE_SECONDS),
            "Time to try its patterns on saving": _time(schema_repairs.MAX_PATTERN_COMPILE_SECONDS),
        },
        "Commands": {
            "File of `apply`": _size(reading.MAX_CONFIG_FILE_BYTES),
            "File of `import csv`": _size(csv.MAX_FILE_BYTES),
            "Characters in a cell that it reads": csv.MAX_CELL_LENGTH,
            "Lines of `publish --ndjson`, within the size of a batch": publish_command._MAX_NDJSON_LINES,
        },
        "Dashboard": {
            "Events that the command `search` and the API's search return": deliveries.MAX_SEARCH_HITS,
            "Rows in a CSV export": export.MAX_EXPORT_ROWS,
            "Events searched for a part of a key or type": deliveries.MAX_EVENTS_SEARCHED,
            "Events searched at a time for a type, or under Not sent": event_log.TYPE_FILTER_SCAN_LIMIT,
            "The same, for one page of deliveries": unsent.SCAN_LIMIT_AMONG_DELIVERIES,
            "Events in each count of an incident": account.MAX_COUNTED,
        },
    }
    rows = (
        (
            f"**{group}**" if number == 0 else "",
            what,
            f"{maximum:,}" if isinstance(maximum, int) else maximum,
        )
        for group, members in groups.items()
        for number, (what, maximum) in enumerate(members.items())
    )
    return table(("Of", "What", "At most"), rows)
