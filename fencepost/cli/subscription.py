"""``fencepost subscription``: manage subscriptions and their signing secrets."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, BinaryIO
from uuid import UUID

import click

from fencepost.cli.dlq import backfill
from fencepost.cli.root import Group
from fencepost.cli.session import Session, actor, session
from fencepost.cli.terminal import (
    combine,
    confirm,
    json_option,
    print_facts,
    print_json,
    print_with_tenants,
    say,
    tenant_option,
    yes_option,
)
from fencepost.deliveries import retry
from fencepost.deliveries.models import Subscription
from fencepost.errors import ConflictError, SettingsError
from fencepost.publish import Producer
from fencepost.settings.table import decode
from fencepost.shapes.convert import new_secret_json, subscription_json
from fencepost.store import subscriptions as store
from fencepost.store.deliveries import count_by_state
from fencepost.store.patterns import warn_unknown
from fencepost.store.publishing import publish_test
from fencepost.store.subscriptions import open_urls, revoke_secret, rotate_secret
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import read_spec

_WHICH = combine(
    click.argument("which", metavar="SUBSCRIPTION"),
    tenant_option("Look only among this tenant's subscriptions."),
)


@click.group("subscription", cls=Group)
def subscription_command() -> None:
    """Manage subscriptions: which URL receives which events.

    Commands that take a SUBSCRIPTION accept its name or its id.
    """


subscription_command.add_command(backfill)


@subscription_command.command(
    "add",
    examples=(
        "fencepost subscription add shop https://shop.example/hooks --event-type 'invoice.*'",
        "fencepost subscription add old https://old.example/in --signature-scheme stripe",
        "fencepost subscription add partner https://p.example/ --header @partner-headers.txt",
    ),
)
@click.argument("name")
@click.argument("url")
@tenant_option("Send this tenant's events, or all with '*'. Default: events without a tenant.")
@click.option(
    "--event-type",
    "event_types",
    multiple=True,
    metavar="GLOB",
    help="Event types to send, such as 'invoice.*'. Repeatable. Default: all.",
)
@click.option(
    "--signature-scheme",
    type=click.Choice(signing.SCHEMES),
    help="How requests are signed. Default: Standard Webhooks.",
)
@click.option("--signature-header", metavar="NAME", help="Header name, if the scheme allows one.")
@click.option(
    "--header",
    "headers",
    multiple=True,
    metavar="'NAME: VALUE'|@FILE",
    help="Header to send with every request. Repeatable. Put secrets in a file, one per line.",
)
@click.option("--secret-file", type=click.File("rb"), help="Use the signing secret in this file.")
@click.option("--max-attempts", type=int, help="Attempts before a delivery goes to the DLQ.")
@click.option("--backoff-base-seconds", type=float, help="Delay after the first failure.")
@click.option("--backoff-cap-seconds", type=float, help="Maximum delay between attempts.")
@click.option(
    "--retry-preset",
    type=click.Choice(list(retry.PRESETS)),
    help="Named retry schedule. Default: three-days, unless you set attempts or delays.",
)
@click.option(
    "--retry-status", "retry_statuses", type=int, multiple=True, help="Extra HTTP status to retry."
)
@click.option(
    "--no-retry-status",
    "no_retry_statuses",
    type=int,
    multiple=True,
    help="HTTP status not to retry.",
)
@click.option(
    "--if-missing",
    is_flag=True,
    help="If one with this name and URL exists, leave it unchanged and succeed.",
)
@json_option
def add(
    *,
    headers: tuple[str, ...],
    secret_file: BinaryIO | None,
    if_missing: bool,
    as_json: bool,
    **options: Any,  # noqa: ANN401 - options
) -> None:
    """Add a subscription.

    URL receives the events published from now on. The signing secret is printed only once. A second
    subscription with the same tenant, name and URL is rejected.

    --retry-status and --no-retry-status are repeatable.
    """
    fields = {name: value for name, value in options.items() if value not in (None, ())}
    fields |= {name: list(value) for name, value in fields.items() if isinstance(value, tuple)}
    if headers:
        fields["headers"] = _headers(headers)
    if secret_file is not None:
        fields["secret"] = _decode(secret_file.read(), "--secret-file").strip()
    with session(require=("endpoint_keys",)) as db:
        spec = read_spec(fields, db.settings.endpoint_rules)
        keyring = db.endpoint_keyring
        if (existing := store.find_duplicate(db.conn, keyring, spec)) is not None:
            if not if_missing:
                raise ConflictError(
                    f"{existing.name!r} already exists with this URL; a second one would send"
                    " events twice. Change it on the dashboard or with"
                    f" PATCH /api/v1/subscriptions/{existing.id}, or pass --if-missing to keep it."
                )
            _print_existing(existing, as_json=as_json)
            return
        for warning in warn_unknown(db.conn, spec.terms.event_types).values():
            say(f"Warning: {warning}")
        added, secret = store.add_subscription(db.conn, keyring, spec, actor=actor())
    if as_json:
        print_json(new_secret_json(added, secret))
    else:
        print_facts({"id": added.id, "name": added.name, "tenant": added.tenant, "secret": secret})
        say("The secret is not shown again here: give it to the receiver now.")


def _print_existing(existing: Subscription, *, as_json: bool) -> None:
    if as_json:
        print_json(subscription_json(existing))
    else:
        print_facts({"id": existing.id, "name": existing.name})
        say("It already exists and was not changed.")


def _decode(data: bytes, option: str) -> str:
    try:
        return decode(data)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from None


def _headers(options: tuple[str, ...]) -> Mapping[str, str]:
    lines: list[str] = []
    for text in options:
        if text.startswith("@"):
            try:
                content = _decode(Path(text[1:]).read_bytes(), "--header")
            except (OSError, ValueError) as error:
                message = f"cannot read {text[1:]}"
                raise click.BadParameter(message, param_hint="--header") from error
            lines += [line for line in content.split("\n") if line.strip()]
        else:
            lines.append(text)
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon or name in headers:
            message = "each must be one NAME: VALUE, each name once"
            raise click.BadParameter(message, param_hint="--header")
        headers[name] = value.strip()
    return headers


@subscription_command.command(
    "list", examples=("fencepost subscription list", "fencepost subscription list --json")
)
@click.option("--removed", "with_removed", is_flag=True, help="Include removed subscriptions.")
@tenant_option("Only this tenant's subscriptions.")
@json_option
def list_(*, tenant: str | None, with_removed: bool, as_json: bool) -> None:
    """List subscriptions, newest first."""
    with session() as db:
        subs = _all(db, tenant, with_removed=with_removed)
    if as_json:
        print_json({"data": [subscription_json(sub) for sub in subs], "next": None, "prev": None})
        return
    print_with_tenants(
        ("name", "state", "event types", "url", "id"),
        [(sub.name, _state(sub), sub.event_types, sub.endpoint_masked, sub.id) for sub in subs],
        [sub.tenant for sub in subs],
    )


def _all(db: Session, tenant: str | None, *, with_removed: bool) -> list[Subscription]:
    page = store.list_subscriptions(db.conn, limit=200, tenant=tenant, with_removed=with_removed)
    subs = list(page.rows)
    while page.next is not None:
        page = store.list_subscriptions(
            db.conn, limit=200, after=page.next, tenant=tenant, with_removed=with_removed
        )
        subs += page.rows
    return subs


def _state(sub: Subscription) -> str:
    return "removed" if sub.removed_at is not None else sub.state


@subscription_command.command("show", examples=("fencepost subscription show shop",))
@_WHICH
@json_option
def show(which: str, tenant: str | None, *, as_json: bool) -> None:
    """Show a subscription and its delivery counts.

    The URL is masked unless FENCEPOST_ENDPOINT_KEYS can decrypt it.
    """
    with session(is_snapshot=True) as db:
        sub = store.find_subscription(db.conn, which, tenant)
        counts = count_by_state(db.conn, sub.id)
        url = _unmasked_url(db, sub.id)
    if as_json:
        deliveries = {state.value: count for state, count in counts.items()}
        print_json({**subscription_json(sub, url=url), "deliveries": deliveries})
        return
    facts = subscription_json(sub, url=url) | {
        "headers": sub.header_names or None,
        "created_at": sub.created_at,
        "removed_at": sub.removed_at,
    }
    print_facts({name.replace("_", " "): value for name, value in facts.items()})
    states = (f"{count} {state}" for state, count in counts.items() if count)
    click.echo(f"deliveries: {', '.join(states) or 'none'}")


def _unmasked_url(db: Session, subscription_id: UUID) -> str | None:
    try:
        keyring = db.endpoint_keyring
    except SettingsError:
        return None
    return open_urls(db.conn, keyring, [subscription_id]).get(subscription_id)


@subscription_command.command(
    "pause", examples=("fencepost subscription pause shop --reason maintenance",)
)
@_WHICH
@click.option("--reason", metavar="TEXT", help="Reason for the pause, hidden from its tenant.")
def pause(which: str, tenant: str | None, reason: str | None) -> None:
    """Hold a subscription's deliveries until it is resumed."""
    with session() as db:
        sub = store.find_subscription(db.conn, which, tenant)
        paused = store.pause_subscription(db.conn, sub.id, reason=reason, actor=actor())
    click.echo(f"{paused.name} is paused: {paused.paused_reason}. Its deliveries are held.")


@subscription_command.command("resume", examples=("fencepost subscription resume shop",))
@_WHICH
def resume(which: str, tenant: str | None) -> None:
    """Resume a subscription and send its held deliveries."""
    with session() as db:
        sub = store.find_subscription(db.conn, which, tenant)
        resumed = store.resume_subscription(db.conn, sub.id, actor=actor())
    click.echo(f"{resumed.name} is active.")


@subscription_command.command(
    "rotate-secret",
    examples=(
        "fencepost subscription rotate-secret shop",
        "fencepost subscription rotate-secret shop --overlap-hours 1",
    ),
)
@_WHICH
@click.option(
    "--overlap-hours",
    type=click.FloatRange(0, 720),
    default=signing.OVERLAP.total_seconds() / 3600,
    help="How long the old secret stays valid.",
)
@json_option
def rotate(which: str, tenant: str | None, overlap_hours: float, *, as_json: bool) -> None:
    """Create a new signing secret and print it once.

    During the overlap, requests are signed with both the old and the new secret.
    """
    with session(require=("endpoint_keys",)) as db:
        sub = store.find_subscription(db.conn, which, tenant)
        keyring, overlap = db.endpoint_keyring, timedelta(hours=overlap_hours)
        rotated, secret = rotate_secret(db.conn, keyring, sub.id, overlap=overlap, actor=actor())
    if as_json:
        print_json(new_secret_json(rotated, secret))
    else:
        click.echo(secret)


@subscription_command.command(
    "revoke-secret", examples=("fencepost subscription revoke-secret shop",)
)
@_WHICH
def revoke(which: str, tenant: str | None) -> None:
    """Immediately revoke all signing secrets but the newest."""
    with session() as db:
        sub = store.find_subscription(db.conn, which, tenant)
        ended = revoke_secret(db.conn, sub.id, actor=actor())
    click.echo(f"Revoked {ended} older secret{'' if ended == 1 else 's'} of {sub.name}.")


@subscription_command.command("test", examples=("fencepost subscription test shop",))
@_WHICH
@click.option(
    "--event-type",
    metavar="TYPE",
    help="Send this type's example from the catalogue. Default: fencepost.test.",
)
@json_option
def test(which: str, tenant: str | None, event_type: str | None, *, as_json: bool) -> None:
    """Send a test event to one subscription.

    Prints the event's id. See the result with `fencepost event show`.
    """
    with session(require=("keys",)) as db:
        sub = store.find_subscription(db.conn, which, tenant)
        producer = Producer.of(db.settings)
        event_id = publish_test(
            db.conn, sub.id, producer=producer, actor=actor(), event_type=event_type
        )
    if as_json:
        print_json({"id": str(event_id)})
    else:
        click.echo(event_id)


@subscription_command.command("remove", examples=("fencepost subscription remove shop --yes",))
@_WHICH
@yes_option
def remove(which: str, tenant: str | None, *, yes: bool) -> None:
    """Remove a subscription.

    Its pending deliveries go to the DLQ, and its history is kept.
    """
    with session() as db:
        sub = store.find_subscription(db.conn, which, tenant)
        confirm(f"remove it ({sub.endpoint_masked})", sub.name, yes=yes)
        removed = store.remove_subscription(db.conn, sub.id, actor=actor())
    click.echo(f"{removed.name} is removed.")
