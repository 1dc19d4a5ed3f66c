"""``fencepost subscription``: manage subscriptions and their signing secrets."""

import math
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli import health_words
from fencepost.cli.dlq import backfill
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import Session, open_session, open_snapshot_session
from fencepost.cli.subscription_fields import (
    expand_at_file_value,
    fields_from_options,
    filter_and_transform_options,
    signing_secret_options,
    subscription_field_options,
    warn_of_bad_types_or_filters,
)
from fencepost.cli.terminal import (
    combine_options,
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_table_with_tenant_column,
    print_to_stderr,
    require_typed_confirmation,
    tenant_option,
    yes_option,
)
from fencepost.cli.waiting import (
    ask_to_discard_backlog,
    print_resumed_message,
    send_or_discard_option,
)
from fencepost.errors import ConflictError, KeyUnavailableError, SettingsError, UndecryptableError
from fencepost.models import CERTIFICATE_WARNING_PERIOD, Subscription
from fencepost.store.configuration import subscriptions as store
from fencepost.store.configuration.secrets import (
    SubscriptionSecrets,
    list_public_keys,
    read_old_secrets_expiry,
    read_subscription_secrets,
    unseal_urls,
)
from fencepost.store.configuration.snapshot import read_all_subscriptions
from fencepost.store.configuration.tenant_names import read_tenant_name, read_tenant_names
from fencepost.store.configuration.typos import unknown_event_type_warnings
from fencepost.store.history.deliveries import count_deliveries_by_state
from fencepost.store.sending.bodies import DEFAULT_SAMPLE_EVENT_COUNT, MAX_SAMPLE_EVENT_COUNT
from fencepost.subscriptions import signing
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.options import THREE_DAYS, SubscriptionOptions
from fencepost.subscriptions.spec import WRITABLE_FIELDS
from fencepost.subscriptions.urls import url_warnings
from fencepost.text import format_count_with_noun, format_timestamp

_CLEARABLE_FIELDS: Final = [
    *(name for name in WRITABLE_FIELDS if name not in {"name", "url", "tenant"}),
    *(f"oauth2.{part}" for part in ("scope", "audience", "resource", "parameters", "client_auth")),
]
_SUBSCRIPTION_ARGUMENT = combine_options(
    click.argument("which", metavar="SUBSCRIPTION"),
    tenant_option("Look only among this tenant's subscriptions."),
)


@click.group("subscription", cls=GroupWithExamples)
def subscription_command() -> None:
    """Manage subscriptions: which URL receives which events.

    Commands that take a SUBSCRIPTION accept its name or its id.
    """


subscription_command.add_command(backfill)


@subscription_command.command(
    "add",
    common_options=("--tenant", "--event-type", "--header", "--if-missing", "--json"),
    examples=(
        "fencepost subscription add shop https://acme.example/hooks --tenant acme",
        "fencepost subscription add books https://books.example/in --event-type 'invoice.*'",
        "fencepost subscription add partner https://p.example/ --header @partner-headers.txt",
    ),
)
@click.argument("name")
@click.argument("url", callback=expand_at_file_value)
@tenant_option("Send this tenant's events, or all with '*'. Default: events without a tenant.")
@subscription_field_options
@signing_secret_options
@click.option(
    "--if-missing",
    is_flag=True,
    help="If one with this name and URL exists, leave it unchanged and succeed.",
)
@json_option
def add(*, if_missing: bool, as_json: bool, **options: object) -> None:
    """Add a subscription, and print its signing secret.

    URL receives the events that are published from now on. If it holds a secret, pass @FILE in its
    place. A second subscription with the same tenant, name and URL is rejected.
    """
    from fencepost.cli.new_tenants import refuse_name_as_id

    fields = fields_from_options(options)
    with open_session(require=("endpoint_keys",)) as db:
        refuse_name_as_id(db.conn, fields.get("tenant"))
        try:
            added, secret = ops.subscriptions.create_subscription(
                db,
                fields,
                if_exists="keep" if if_missing else "refuse",
                review=lambda terms, _: warn_of_bad_types_or_filters(db, [terms]),
            )
        except ops.subscriptions.DuplicateSubscriptionError as error:
            raise ConflictError(
                f"{error.existing.name!r} already exists with this URL; a second one would send"
                f" events twice. Change it with `fencepost subscription edit {error.existing.id}`,"
                " or pass --if-missing to keep it."
            ) from None
        json_object = _subscription_as_json(db, added) if as_json else {}
    if secret is None:
        _print_existing_subscription(added, json_object)
        return
    if as_json:
        print_json({**json_object, "secret": secret})
    else:
        label = "public key" if added.signature_scheme == "ed25519" else "secret"
        print_name_value_lines(
            {"id": added.id, "name": added.name, "tenant": added.tenant, label: secret}
        )
        print_to_stderr(f"Give the {label} to the receiver now.")
    _print_warnings(url_warnings(fields["url"]))
    _warn_certificate_expiry([added])


@subscription_command.command(
    "edit",
    common_options=("--tenant", "--url", "--event-type", "--header", "--clear", "--json"),
    examples=(
        "fencepost subscription edit shop --filter 'payload.total > 100'",
        "fencepost subscription edit shop --clear filter --max-in-flight 4",
        "fencepost subscription edit shop --client-certificate renewed.pem",
    ),
)
@_SUBSCRIPTION_ARGUMENT
@click.option("--name", help="A new name.")
@click.option("--url", metavar="URL|@FILE", callback=expand_at_file_value, help="A new URL.")
@click.option("--set-tenant", metavar="ID", help="Assign it to a tenant, if it has none.")
@subscription_field_options
@click.option("--remove-header", metavar="NAME", multiple=True, help="Stop sending this header.")
@click.option(
    "--clear",
    metavar="FIELD",
    multiple=True,
    help="Remove a field or restore its default, such as filter or oauth2.scope. Repeatable.",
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
    the other headers and OAuth2 values. --metadata keeps the other keys, and KEY= removes one.
    """
    fields = fields_from_options({**options, "tenant": set_tenant})
    cleared = {name.replace("-", "_").replace("oauth2_", "oauth2.") for name in clear}
    for name in sorted(cleared):
        # Skip a subfield, such as oauth2.scope, if its parent field is cleared too.
        if name not in _CLEARABLE_FIELDS or name.rpartition(".")[0] not in cleared:
            _apply_clear_option(fields, name)
    if not fields and not remove_header:
        raise click.UsageError("nothing to change; give an option such as --url")

    def warn_of_bad_new_expressions(terms: SubscriptionOptions, _old: Subscription | None) -> None:
        if fields.keys() & {"event_types", "filter", "transform"}:
            warn_of_bad_types_or_filters(db, [terms])

    with open_session(require=("endpoint_keys",)) as db:
        old = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        before = old, _read_secrets(db, old)
        merge = partial(_merge_headers_and_oauth2, removed_headers=remove_header)
        sub = ops.subscriptions.edit_subscription(
            db, old.id, fields, merge=merge, review=warn_of_bad_new_expressions
        )
        is_same = all(before) and before == (sub, _read_secrets(db, sub))
        json_object = _subscription_as_json(db, sub) if as_json else {}
    if as_json:
        print_json(json_object)
    else:
        click.echo(f"{sub.name} is {'unchanged: it had these values' if is_same else 'changed'}.")
    if (old.signature_scheme == "ed25519") != (sub.signature_scheme == "ed25519"):
        print_to_stderr(
            "The receiver needs the new key: see `fencepost subscription reveal-secret`."
        )
    _print_warnings(url_warnings(fields.get("url")))
    _warn_certificate_expiry([sub])


def _apply_clear_option(fields: dict[str, Any], name: str) -> None:
    if name not in _CLEARABLE_FIELDS:
        raise click.BadParameter(f"use {', '.join(_CLEARABLE_FIELDS)}", param_hint="--clear")
    parent_field, _, part = name.rpartition(".")
    values = fields.setdefault(parent_field, {}) if parent_field else fields
    if values.setdefault(part, None) is not None:
        raise click.UsageError(f"{name} is both set and cleared; choose one")


def _read_secrets(db: Session, sub: Subscription) -> SubscriptionSecrets | None:
    try:
        return read_subscription_secrets(db.conn, db.endpoint_keyring, sub.id)
    except KeyUnavailableError, UndecryptableError:  # an edit may replace just these
        return None


def _merge_headers_and_oauth2(
    fields: dict[str, Any], old: Subscription, *, removed_headers: tuple[str, ...]
) -> dict[str, Any]:
    """Merge the given headers and OAuth2 values into the stored ones."""
    if fields.get("headers", removed_headers):
        fields["headers"] = _apply_header_changes(old, fields.get("headers", {}), removed_headers)
    if fields.get("oauth2") and old.oauth2:
        new_parameters = fields["oauth2"].get("parameters", {})
        parameters = (
            None if new_parameters is None else old.oauth2.get("parameters", {}) | new_parameters
        )
        fields["oauth2"] = {**old.oauth2, **fields["oauth2"], "parameters": parameters}
    elif "oauth2" in fields and not any((fields["oauth2"] or {}).values()):
        # --clear named subfields such as oauth2.scope, but the subscription has no OAuth2 settings.
        fields["oauth2"] = None
    return fields


def _apply_header_changes(
    old: Subscription, new_headers: Mapping[str, str], removed: tuple[str, ...]
) -> dict[str, str]:
    for name in removed:
        if name.lower() not in map(str.lower, old.header_names):
            message = f"its headers are: {', '.join(old.header_names) or 'none'}"
            raise click.BadParameter(message, param_hint="--remove-header")
    dropped_names = {name.lower() for name in (*new_headers, *removed)}
    return {
        name: CREDENTIAL_MASK for name in old.header_names if name.lower() not in dropped_names
    } | dict(new_headers)


@subscription_command.command(
    "try",
    examples=(
        "fencepost subscription try shop",
        "fencepost subscription try --event-type 'invoice.*' --filter 'payload.total > 100'",
    ),
)
@click.argument("which", metavar="[SUBSCRIPTION]", required=False)
@tenant_option("Use this tenant's events, or all with '*'.")
@filter_and_transform_options
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_SAMPLE_EVENT_COUNT),
    default=DEFAULT_SAMPLE_EVENT_COUNT,
    help="How many events to try.",
)
@json_option
def try_(
    which: str | None, tenant: str | None, *, limit: int, as_json: bool, **options: object
) -> None:
    """Try a filter and a transformation on recent events. Nothing is saved or sent.

    Options replace those of SUBSCRIPTION. The results reveal payloads, so this is audited.
    """
    fields = fields_from_options(options)
    with open_session(require=("keys",)) as db:
        if which is not None:
            sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
            fields = {name: getattr(sub, name) for name in options} | fields
            tenant = sub.tenant
        if not any((fields.get(name) or "").strip() for name in ("filter", "transform")):
            raise click.UsageError("nothing to try; give --filter or --transform")
        trials = ops.subscriptions.preview_filter_and_transform(
            db, fields | {"tenant": tenant, "limit": limit}
        )
    rows = []
    for trial in trials:
        result = trial.body.data.decode(errors="replace") if trial.body else trial.message
        rows.append((trial.event_id, trial.event_type, trial.outcome, result))
    if as_json:
        from fencepost.shapes.convert import expression_trial_json

        data = [
            {**expression_trial_json(each), "result": row[-1]}
            for each, row in zip(trials, rows, strict=True)
        ]
        print_json({"data": data})
    elif rows:
        print_table(("event", "type", "outcome", "body, condition or error"), rows)
    else:
        print_to_stderr("No recent event has these types and this tenant.")


def _print_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        print_to_stderr(f"Warning: {warning}")


def _warn_certificate_expiry(subs: Iterable[Subscription]) -> None:
    now = datetime.now(UTC)
    for sub in subs:
        at = sub.certificate_expires_at
        if at and not sub.removed_at and at < now + CERTIFICATE_WARNING_PERIOD:
            verb = "expires" if at > now else "expired"
            print_to_stderr(
                f"Warning: the client certificate of {sub.name!r} {verb}"
                f" at {format_timestamp(at)}. Replace it with `fencepost subscription edit`."
            )


def _subscription_as_json(db: Session, sub: Subscription) -> Mapping[str, object]:
    """Return the subscription as the API shows it, with its URL masked since scripts log output."""
    from fencepost.shapes.convert import subscription_json

    diagnosis = ops.health.read_health_ignoring_db_errors(db, [sub]).get(sub.id)
    typos = unknown_event_type_warnings(db.conn, sub.event_types).values()
    warnings = [*typos, *url_warnings(_unmasked_url(db, sub.id))]
    return {**subscription_json(sub, diagnosis=diagnosis), "warnings": warnings}


def _print_existing_subscription(existing: Subscription, json_object: Mapping[str, object]) -> None:
    if json_object:
        print_json(json_object)
    else:
        print_name_value_lines({"id": existing.id, "name": existing.name})
        print_to_stderr("It already exists and was not changed.")


@subscription_command.command(
    "list", examples=("fencepost subscription list", "fencepost subscription list --json")
)
@click.option("--removed", "with_removed", is_flag=True, help="Include removed subscriptions.")
@tenant_option("Only this tenant's subscriptions.")
@click.option(
    "--metadata", metavar="KEY=VALUE", multiple=True, help="Only those that have this. Repeatable."
)
@json_option
def list_(
    *, tenant: str | None, metadata: tuple[str, ...], with_removed: bool, as_json: bool
) -> None:
    """List subscriptions, newest first."""
    with open_session() as db:
        wanted = ops.subscriptions.read_metadata_filter(db, metadata)
        subs = read_all_subscriptions(
            db.conn, tenant=tenant, with_removed=with_removed, metadata=wanted
        )
        tenant_names = read_tenant_names(db.conn, (sub.tenant for sub in subs))
        healths = ops.health.read_health_ignoring_db_errors(db, subs)
    _warn_certificate_expiry(subs)
    if as_json:
        from fencepost.shapes.convert import subscription_json

        data = [subscription_json(sub, diagnosis=healths.get(sub.id)) for sub in subs]
        print_json({"data": data, "next": None, "prev": None})
        return
    health_labels = {
        sub.id: health_words.health_as_one_word(sub, healths.get(sub.id)) for sub in subs
    }
    print_table_with_tenant_column(
        ("name", "health", "event types", "url", "id", "uses"),
        [
            (
                sub.name,
                health_labels[sub.id],
                sub.event_types,
                sub.endpoint_masked,
                sub.id,
                _names_of_options_in_use(sub),
            )
            for sub in subs
        ],
        [sub.tenant for sub in subs],
        tenant_names,
    )


def _names_of_options_in_use(sub: Subscription) -> list[str]:
    features = {
        "filter": sub.filter,
        "transform": sub.transform,
        "oauth2": sub.oauth2,
        "managed": sub.managed,
        "certificate": sub.certificate_expires_at,
        sub.signature_scheme: sub.signature_scheme != "standard",
    }
    return [name for name, value in features.items() if value]


@subscription_command.command("show", examples=("fencepost subscription show shop",))
@_SUBSCRIPTION_ARGUMENT
@json_option
def show(which: str, tenant: str | None, *, as_json: bool) -> None:
    """Show a subscription and its delivery counts.

    The URL is masked unless FENCEPOST_ENDPOINT_KEYS can decrypt it.
    """
    from fencepost.shapes.convert import subscription_json

    with open_snapshot_session() as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        counts = count_deliveries_by_state(db.conn, sub.id)
        url = _unmasked_url(db, sub.id)
        public_keys = [key for key, _ in list_public_keys(db.conn, sub.id)]
        tenant_name = read_tenant_name(db.conn, sub.tenant)
        diagnosis = ops.health.read_health_ignoring_db_errors(db, [sub]).get(sub.id)
    _warn_certificate_expiry([sub])
    _print_warnings(url_warnings(url))
    json_object = subscription_json(sub, url=url, diagnosis=diagnosis)
    if as_json:
        deliveries = {state.value: count for state, count in counts.items()}
        more = {"deliveries": deliveries, "public_keys": public_keys}
        print_json({**json_object, **more})
        return
    facts = health_words.with_health_and_problems(
        json_object, diagnosis
    ) | _fields_as_shown_in_terminal(sub, public_keys)
    facts["tenant_name"] = tenant_name
    print_name_value_lines({name.replace("_", " "): value for name, value in facts.items()})
    states = (f"{count} {state}" for state, count in counts.items() if count)
    click.echo(f"deliveries: {', '.join(states) or 'none'}")


def _fields_as_shown_in_terminal(sub: Subscription, public_keys: list[str]) -> dict[str, object]:
    """Return the fields that the terminal shows differently from the JSON."""
    oauth2 = [f"{name}={value}" for name, value in (sub.oauth2 or {}).items() if value]
    facts: dict[str, object] = {
        "headers": sub.header_names or None,
        "header_templates": "; ".join(sub.header_templates) or None,
        "created_at": sub.created_at,
        "removed_at": sub.removed_at,
        "oauth2": oauth2 or None,
        "metadata": [f"{key}={value}" for key, value in sub.metadata.items()] or None,
        "client_certificate": sub.certificate_subject,
        "certificate_expires_at": sub.certificate_expires_at,
        "public_key": public_keys or None,
    }
    if sub.retry_preset not in (None, THREE_DAYS):
        for name in ("backoff_base_seconds", "backoff_cap_seconds"):
            facts[name] = f"{getattr(sub, name):g} (ignored: the preset has its own delays)"
    return facts


def _unmasked_url(db: Session, subscription_id: UUID) -> str | None:
    try:
        keyring = db.endpoint_keyring
    except SettingsError:
        return None
    return unseal_urls(db.conn, keyring, [subscription_id]).get(subscription_id)


@subscription_command.command(
    "pause", examples=("fencepost subscription pause shop --reason maintenance",)
)
@_SUBSCRIPTION_ARGUMENT
@click.option("--reason", metavar="TEXT", help="Reason for the pause, hidden from its tenant.")
def pause(which: str, tenant: str | None, reason: str | None) -> None:
    """Hold a subscription's deliveries until it is resumed."""
    with open_session() as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        paused = ops.pauses.stop_subscription(db, sub.id, reason=reason)
    click.echo(f"{paused.name} is paused: {paused.paused_reason}. Its deliveries are held.")


@subscription_command.command(
    "turn-off", examples=("fencepost subscription turn-off shop --reason 'contract ended'",)
)
@_SUBSCRIPTION_ARGUMENT
@click.option("--reason", metavar="TEXT", help="The reason, hidden from its tenant.")
def turn_off(which: str, tenant: str | None, reason: str | None) -> None:
    """Give a subscription no events until it is resumed. None wait for it meanwhile."""
    with open_session() as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        off = ops.pauses.stop_subscription(db, sub.id, off=True, reason=reason)
    click.echo(f"{off.name} is off: {off.paused_reason}. It gets no events.")


@subscription_command.command(
    "resume",
    examples=(
        "fencepost subscription resume shop",
        "fencepost subscription resume shop --waiting discard",
    ),
)
@_SUBSCRIPTION_ARGUMENT
@send_or_discard_option
def resume(which: str, tenant: str | None, waiting: str | None) -> None:
    """Resume a subscription that is paused or off."""
    with open_session() as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        count = partial(ops.pauses.count_paused_by_subscription, db, sub)
        to_discard = ask_to_discard_backlog(db, count, waiting) if sub.is_stopped else None
        resumed = ops.pauses.resume_subscription(
            db, sub.id, discard=bool(to_discard), shown=to_discard, patience=math.inf
        )
    print_resumed_message(resumed.name, has_discarded=bool(to_discard))
    if sub.off_at:
        backfill_command = (
            f"fencepost subscription backfill {sub.id} --from {sub.off_at.isoformat()}"
        )
        print_to_stderr(f"To send the events that it missed while it was off: {backfill_command}")


@subscription_command.command(
    "rotate-secret",
    examples=(
        "fencepost subscription rotate-secret shop",
        "fencepost subscription rotate-secret shop --overlap-hours 1",
    ),
)
@_SUBSCRIPTION_ARGUMENT
@click.option(
    "--overlap-hours",
    type=click.FloatRange(0, signing.MAX_ROTATION_OVERLAP // timedelta(hours=1)),
    default=signing.DEFAULT_ROTATION_OVERLAP.total_seconds() / 3600,
    help="How long the old secret stays valid.",
)
@signing_secret_options
@json_option
def rotate(
    which: str, tenant: str | None, overlap_hours: float, *, as_json: bool, **options: str | None
) -> None:
    """Create a new signing secret, or set the given one, and print it once.

    During the overlap, both secrets sign. The headers of github, shopify and custom hold one
    signature, so there the old secret signs until the overlap ends, and going back to it cancels
    the rotation. Giving the current secret again starts no new overlap.
    """
    with open_session(require=("endpoint_keys",)) as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        sub, secret = ops.subscriptions.rotate_signing_secret(
            db,
            sub.id,
            timedelta(hours=overlap_hours),
            secret=fields_from_options(options).get("secret"),
        )
        stops_at = read_old_secrets_expiry(db.conn, sub.id)
        json_object = _subscription_as_json(db, sub) if as_json else {}
    if as_json:
        print_json({**json_object, "secret": secret})
    else:
        click.echo(secret)
    if sub.signs_with_one_secret and stops_at:
        print_to_stderr(
            f"The old secret signs until {format_timestamp(stops_at)}, then this one. Let the"
            " receiver accept both; `fencepost subscription revoke-secret` switches at once."
        )


@subscription_command.command(
    "reveal-secret", examples=("fencepost subscription reveal-secret shop",)
)
@_SUBSCRIPTION_ARGUMENT
def reveal(which: str, tenant: str | None) -> None:
    """Print the signing secret, or the public key for ed25519. This is audited."""
    with open_session(require=("endpoint_keys",)) as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        _, secret, stops_at = ops.subscriptions.reveal_secret(db, sub.id)
    click.echo(secret)
    if stops_at and sub.signs_with_one_secret:
        print_to_stderr(
            f"The old secret signs until {format_timestamp(stops_at)}. Let the receiver accept"
            " both."
        )
    if sub.standard_signature and secret != signing.to_standard_webhooks_secret(secret):
        print_to_stderr(
            "For the standard signature, use whsec_ followed by the base64 of this text."
        )


@subscription_command.command(
    "revoke-secret", examples=("fencepost subscription revoke-secret shop",)
)
@_SUBSCRIPTION_ARGUMENT
def revoke(which: str, tenant: str | None) -> None:
    """Immediately revoke all signing secrets but the newest."""
    with open_session() as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        _, revoked_count = ops.subscriptions.revoke_old_secrets(db, sub.id)
    click.echo(f"Revoked {format_count_with_noun(revoked_count, 'older secret')} of {sub.name}.")


@subscription_command.command("test", examples=("fencepost subscription test shop",))
@_SUBSCRIPTION_ARGUMENT
@click.option(
    "--event-type",
    metavar="TYPE",
    help="Send this type's example from the catalogue. Default: fencepost.test.",
)
@json_option
def test(which: str, tenant: str | None, event_type: str | None, *, as_json: bool) -> None:
    """Send a test event to one subscription.

    It has one attempt, and is sent even if the subscription is paused or off. Prints the event's
    id. See the result with `fencepost event show`.
    """
    with open_session(require=("keys",)) as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        event_id = ops.subscriptions.send_test_event(db, sub.id, event_type)
    if as_json:
        print_json({"id": str(event_id), "duplicate": False})
    else:
        click.echo(event_id)


@subscription_command.command("remove", examples=("fencepost subscription remove shop --yes",))
@_SUBSCRIPTION_ARGUMENT
@yes_option
def remove(which: str, tenant: str | None, *, yes: bool) -> None:
    """Remove a subscription.

    Says how many waiting deliveries and dead letters this gives up. Its history is kept.
    """
    with open_session() as db:
        sub = store.get_subscription_by_id_or_name(db.conn, which, tenant)
        print_to_stderr(ops.losses.describe_removal(db, [sub]))
        require_typed_confirmation(f"remove it ({sub.endpoint_masked})", sub.name, yes=yes)
        removed = ops.pauses.remove_subscription(db, sub.id)
    click.echo(f"{removed.name} is removed.")
