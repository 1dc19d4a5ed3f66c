"""``fencepost subscription``: manage subscriptions and their signing secrets."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

import click

from fencepost.cli import diagnoses
from fencepost.cli.dlq import backfill
from fencepost.cli.root import Group
from fencepost.cli.routes import home_of
from fencepost.cli.session import Session, actor, session
from fencepost.cli.subscription_fields import (
    expression_options,
    field_options,
    read_fields,
    secret_options,
    text_or_file,
    warn_about,
)
from fencepost.cli.terminal import (
    combine,
    confirm,
    json_option,
    print_facts,
    print_json,
    print_table,
    print_with_tenants,
    say,
    tenant_option,
    yes_option,
)
from fencepost.deliveries.models import CERTIFICATE_WARNING, Subscription
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError, SettingsError
from fencepost.events import check_globs
from fencepost.publish import Producer
from fencepost.shapes.convert import new_secret_json, subscription_json
from fencepost.store import subscriptions as store
from fencepost.store.audit import log_action
from fencepost.store.bodies import MOST_TRIED, TRIED, try_expressions
from fencepost.store.configuration import all_subscriptions
from fencepost.store.deliveries import count_by_state
from fencepost.store.publishing import publish_test
from fencepost.store.subscriptions import open_urls, revoke_secret, rotate_secret
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import (
    FIELDS,
    MASK,
    MOST_EVENT_TYPES,
    read_change,
    read_expression,
    read_spec,
    read_tenant,
)
from fencepost.text import format_moment

_CLEARABLE: Final = [name for name in FIELDS if name not in {"name", "url", "tenant"}]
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
@click.argument("url", callback=text_or_file)
@tenant_option("Send this tenant's events, or all with '*'. Default: events without a tenant.")
@field_options
@secret_options
@click.option(
    "--if-missing",
    is_flag=True,
    help="If one with this name and URL exists, leave it unchanged and succeed.",
)
@json_option
def add(*, if_missing: bool, as_json: bool, **options: object) -> None:
    """Add a subscription.

    URL, or the one in @FILE, receives the events published from now on. Prints the signing secret.
    A second subscription with the same tenant, name and URL is rejected.
    """
    fields = read_fields(options)
    with session(require=("endpoint_keys",)) as db:
        spec = read_spec(fields, db.settings.endpoint_rules)
        keyring = db.endpoint_keyring
        if (existing := store.find_duplicate(db.conn, keyring, spec)) is not None:
            if not if_missing:
                raise ConflictError(
                    f"{existing.name!r} already exists with this URL; a second one would send"
                    f" events twice. Change it with `fencepost subscription edit {existing.id}`,"
                    " or pass --if-missing to keep it."
                )
            _print_existing(db, existing, as_json=as_json)
            return
        warn_about(db, [spec.terms])
        added, secret = store.add_subscription(db.conn, keyring, spec, actor=actor())
        diagnosis = diagnoses.of_subscriptions(db, [added]).get(added.id) if as_json else None
    if as_json:
        print_json(new_secret_json(added, secret, diagnosis=diagnosis))
    else:
        label = "public key" if added.signature_scheme == "ed25519" else "secret"
        print_facts({"id": added.id, "name": added.name, "tenant": added.tenant, label: secret})
        say(f"Give the {label} to the receiver now.")
    _warn_expiry([added])


@subscription_command.command(
    "edit",
    examples=(
        "fencepost subscription edit shop --filter 'payload.total > 100'",
        "fencepost subscription edit shop --clear filter --max-in-flight 4",
        "fencepost subscription edit shop --client-certificate renewed.pem",
    ),
)
@_WHICH
@click.option("--name", help="A new name.")
@click.option("--url", metavar="URL|@FILE", callback=text_or_file, help="A new URL.")
@click.option("--set-tenant", metavar="ID", help="Assign it to a tenant, if it has none.")
@field_options
@click.option("--remove-header", metavar="NAME", multiple=True, help="Stop sending this header.")
@click.option(
    "--clear",
    metavar="FIELD",
    multiple=True,
    help="Remove a field or restore its default, such as filter or oauth2. Repeatable.",
)
@json_option
def edit(
    which: str,
    tenant: str | None,
    *,
    set_tenant: str | None,
    remove_header: tuple[str, ...],
    clear: tuple[str, ...],
    as_json: bool,
    **options: object,
) -> None:
    """Change the given fields of a subscription, from its next request on.

    --event-type and the statuses replace their whole list. --header and the OAuth2 options keep
    the other headers and OAuth2 values.
    """
    fields = read_fields({**options, "tenant": set_tenant})
    for name in (each.replace("-", "_") for each in clear):
        if name not in _CLEARABLE:
            raise click.BadParameter(f"use {', '.join(_CLEARABLE)}", param_hint="--clear")
        if fields.setdefault(name, None) is not None:
            raise click.UsageError(f"{name} is both set and cleared; choose one")
    if not fields and not remove_header:
        raise click.UsageError("nothing to change; give an option such as --url")
    with session(require=("endpoint_keys",)) as db:
        old = store.lock_subscription(db.conn, store.find_subscription(db.conn, which, tenant).id)
        if fields.get("headers", remove_header):
            fields["headers"] = _merge_headers(old, fields.get("headers", {}), remove_header)
        if fields.get("oauth2") and old.oauth2:
            parameters = old.oauth2.get("parameters", {}) | fields["oauth2"].get("parameters", {})
            fields["oauth2"] = {**old.oauth2, **fields["oauth2"], "parameters": parameters}
        change = read_change(fields, old, db.settings.endpoint_rules)
        if fields.keys() & {"event_types", "filter", "transform"}:
            warn_about(db, [change.terms])
        sub = store.update_subscription(db.conn, db.endpoint_keyring, old.id, change, actor=actor())
        diagnosis = diagnoses.of_subscriptions(db, [sub]).get(sub.id) if as_json else None
    if as_json:
        print_json(subscription_json(sub, diagnosis=diagnosis))
    else:
        click.echo(f"{sub.name} is changed.")
    if (old.signature_scheme == "ed25519") != (sub.signature_scheme == "ed25519"):
        say("The receiver needs the new key: see `fencepost subscription reveal-secret`.")
    _warn_expiry([sub])


def _merge_headers(
    old: Subscription, given: Mapping[str, str], removed: tuple[str, ...]
) -> dict[str, str]:
    for name in removed:
        if name.lower() not in map(str.lower, old.header_names):
            message = f"its headers are: {', '.join(old.header_names) or 'none'}"
            raise click.BadParameter(message, param_hint="--remove-header")
    gone = {name.lower() for name in (*given, *removed)}
    return {name: MASK for name in old.header_names if name.lower() not in gone} | dict(given)


@subscription_command.command(
    "try",
    examples=(
        "fencepost subscription try shop",
        "fencepost subscription try --event-type 'invoice.*' --filter 'payload.total > 100'",
    ),
)
@click.argument("which", metavar="[SUBSCRIPTION]", required=False)
@tenant_option("Use this tenant's events, or all with '*'.")
@expression_options
@click.option(
    "--limit", type=click.IntRange(1, MOST_TRIED), default=TRIED, help="How many events to try."
)
@json_option
def try_(
    which: str | None, tenant: str | None, *, limit: int, as_json: bool, **options: object
) -> None:
    """Try a filter and a transformation on recent events. Nothing is saved or sent.

    Options replace those of SUBSCRIPTION. The results reveal payloads, so this is audited.
    """
    given = read_fields(options)
    with session(require=("keys",), route=home_of(tenant, which)) as db:
        sub = None if which is None else store.find_subscription(db.conn, which, tenant)
        if sub:
            given = {name: getattr(sub, name) for name in options} | given
        asked: dict[str, Any] = {
            "filter": read_expression("filter", given.get("filter")),
            "transform": read_expression("transform", given.get("transform")),
            "event_types": check_globs(
                given.get("event_types", ["*"]), field="event_types", most=MOST_EVENT_TYPES
            ),
            "tenant": sub.tenant if sub else read_tenant(tenant),
        }
        if not asked["filter"] and not asked["transform"]:
            raise click.UsageError("nothing to try; give --filter or --transform")
        trials = try_expressions(db.conn, db.payload_keyring, limit=limit, **asked)
        log_action(
            db.conn,
            actor=actor(),
            action="subscription.try",
            target=asked["tenant"] or "-",
            params={"event_ids": [str(trial.event_id) for trial in trials]},
            affected=0,
        )
    rows = [
        (each.event_id, each.event_type, each.outcome,
         each.body.data.decode(errors="replace") if each.body else each.message)
        for each in trials
    ]  # fmt: skip
    if as_json:
        names = ("event_id", "event_type", "outcome", "result")
        print_json(
            {"data": [dict(zip(names, (str(id_), *more), strict=True)) for id_, *more in rows]}
        )
    elif rows:
        print_table(("event", "type", "outcome", "body, condition or error"), rows)
    else:
        say("No recent event has these types and this tenant.")


def _warn_expiry(subs: Iterable[Subscription]) -> None:
    now = datetime.now(UTC)
    for sub in subs:
        at = sub.certificate_expires_at
        if at and not sub.removed_at and at < now + CERTIFICATE_WARNING:
            say(
                f"Warning: the client certificate of {sub.name!r} expire{'s' if at > now else 'd'}"
                f" at {format_moment(at)}. Replace it with `fencepost subscription edit`."
            )


def _print_existing(db: Session, existing: Subscription, *, as_json: bool) -> None:
    if as_json:
        diagnosis = diagnoses.of_subscriptions(db, [existing]).get(existing.id)
        print_json(subscription_json(existing, diagnosis=diagnosis))
    else:
        print_facts({"id": existing.id, "name": existing.name})
        say("It already exists and was not changed.")


@subscription_command.command(
    "list", examples=("fencepost subscription list", "fencepost subscription list --json")
)
@click.option("--removed", "with_removed", is_flag=True, help="Include removed subscriptions.")
@tenant_option("Only this tenant's subscriptions.")
@json_option
def list_(*, tenant: str | None, with_removed: bool, as_json: bool) -> None:
    """List subscriptions, newest first."""
    with session() as db:
        subs = all_subscriptions(db.conn, tenant=tenant, with_removed=with_removed)
        healths = diagnoses.of_subscriptions(db, subs)
    _warn_expiry(subs)
    if as_json:
        data = [subscription_json(sub, diagnosis=healths.get(sub.id)) for sub in subs]
        print_json({"data": data, "next": None, "prev": None})
        return
    words = {sub.id: diagnoses.word(sub, healths.get(sub.id)) for sub in subs}
    print_with_tenants(
        ("name", "health", "event types", "url", "id", "uses"),
        [
            (sub.name, words[sub.id], sub.event_types, sub.endpoint_masked, sub.id, _uses(sub))
            for sub in subs
        ],
        [sub.tenant for sub in subs],
    )


def _uses(sub: Subscription) -> list[str]:
    features = {
        "filter": sub.filter,
        "transform": sub.transform,
        "oauth2": sub.oauth2,
        "certificate": sub.certificate_expires_at,
        "ed25519": sub.signature_scheme == "ed25519",
    }
    return [name for name, value in features.items() if value]


@subscription_command.command("show", examples=("fencepost subscription show shop",))
@_WHICH
@json_option
def show(which: str, tenant: str | None, *, as_json: bool) -> None:
    """Show a subscription and its delivery counts.

    The URL is masked unless FENCEPOST_ENDPOINT_KEYS can decrypt it.
    """
    with session(is_snapshot=True) as db:
        sub = store.find_subscription(db.conn, which, tenant)
        counts = _count_deliveries(db, sub.id)
        url = _unmasked_url(db, sub.id)
        public_keys = [key for key, _ in store.list_public_keys(db.conn, sub.id)]
        diagnosis = diagnoses.of_subscriptions(db, [sub]).get(sub.id)
    _warn_expiry([sub])
    shown = subscription_json(sub, url=url, diagnosis=diagnosis)
    if as_json:
        deliveries = {state.value: count for state, count in counts.items()}
        more = {"deliveries": deliveries, "public_keys": public_keys}
        print_json({**shown, **more})
        return
    facts = diagnoses.in_words(shown, diagnosis) | {
        "headers": sub.header_names or None,
        "created_at": sub.created_at,
        "removed_at": sub.removed_at,
        "oauth2": [f"{name}={value}" for name, value in (sub.oauth2 or {}).items() if value]
        or None,
        "client_certificate": sub.certificate_subject,
        "certificate_expires_at": sub.certificate_expires_at,
        "public_key": public_keys or None,
    }
    if sub.retry_preset:
        for name in ("backoff_base_seconds", "backoff_cap_seconds"):
            facts[name] = f"{getattr(sub, name):g} (ignored: the preset has its own delays)"
    print_facts({name.replace("_", " "): value for name, value in facts.items()})
    states = (f"{count} {state}" for state, count in counts.items() if count)
    click.echo(f"deliveries: {', '.join(states) or 'none'}")


def _count_deliveries(db: Session, subscription_id: UUID) -> Counter[State]:
    counts: Counter[State] = Counter()
    with db.everywhere() as each:
        for part in each(lambda conn: count_by_state(conn, subscription_id)):
            counts.update(part)
    return counts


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
        diagnosis = diagnoses.of_subscriptions(db, [sub]).get(sub.id) if as_json else None
    if as_json:
        print_json(new_secret_json(rotated, secret, diagnosis=diagnosis))
    else:
        click.echo(secret)


@subscription_command.command(
    "reveal-secret", examples=("fencepost subscription reveal-secret shop",)
)
@_WHICH
def reveal(which: str, tenant: str | None) -> None:
    """Print the signing secret, or the public key for ed25519. This is audited."""
    with session(require=("endpoint_keys",)) as db:
        sub = store.find_subscription(db.conn, which, tenant)
        _, secret = store.reveal_secret(db.conn, db.endpoint_keyring, sub.id, actor=actor())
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
    with session(require=("keys",), route=home_of(tenant, which, is_quiet=True)) as db:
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
