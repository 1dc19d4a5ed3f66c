"""Finds, adds and changes subscriptions, and rotates their signing secrets.

Every change needs a transaction and writes to the audit log in it. An unknown or removed id raises
NotFoundError. URLs, header values and secrets are sealed before they reach the database. Sealing
raises KeyUnavailableError if the workers have none of the keyring's keys.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, fields, replace
from datetime import timedelta
from functools import cache, partial
from typing import Any, Final, LiteralString, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.errors import CheckViolation
from psycopg.rows import kwargs_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import parse_uuid_or_none
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.encryption.keyring import Keyring
from fencepost.errors import (
    ConflictError,
    ForbiddenError,
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    UndecryptableError,
)
from fencepost.events import TENANT_WILDCARD, glob_to_sql_like
from fencepost.models import Subscription
from fencepost.store.configuration import secrets
from fencepost.store.configuration.tenant_ids import refuse_new_id_with_spaces
from fencepost.store.history.audit import (
    log_single_object_action,
    require_transaction,
    validate_action_reason,
)
from fencepost.store.lists import fetch_page
from fencepost.store.queries import fetch_all_with_raw_cursor, load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_column, fetch_one, fetch_value
from fencepost.store.sending import replay_changes
from fencepost.store.sending.workers import keyring_workers_can_decrypt
from fencepost.subscriptions import signing, templates
from fencepost.subscriptions.credentials import CREDENTIAL_MASK, OAuth2Client
from fencepost.subscriptions.options import (
    MAX_SUBSCRIPTION_NAME_LENGTH,
    SubscriptionOptions,
)
from fencepost.subscriptions.spec import (
    SubscriptionChange,
    SubscriptionSpec,
    parse_subscription_tenant,
)
from fencepost.subscriptions.states import (
    GONE_REASON,
    ChangeCause,
    StateChange,
    SubscriptionState,
    find_change,
)
from fencepost.text import MAX_AUDIT_REASON_LENGTH, check_single_line_text, format_timestamp

MANAGED_MESSAGE: Final = (
    "We manage this endpoint for you, so you cannot change it."
    " If an integration added it, disconnect it there. Otherwise, contact support."
)
_OPTION_FIELD_NAMES = [each.name for each in fields(SubscriptionOptions)]
_SQL = load_named_statements(
    "configuration/subscriptions.sql",
    option_columns=", ".join(f'"{name}"' for name in _OPTION_FIELD_NAMES),
)
_MAX_NAME_MATCHES_SHOWN = 5
_CONSTRAINTS_RAISED_AS_CONFLICT = frozenset(
    {"tenant_is_not_removed", "earlier_deliveries_keep_url"}
)


def add_subscription(
    conn: Connection[Any], endpoint_keyring: Keyring, spec: SubscriptionSpec, *, actor: str
) -> tuple[Subscription, str]:
    """Add a subscription, which gets future events. Return it and its secret or public key."""
    require_transaction(conn)
    refuse_new_id_with_spaces(conn, spec.terms.tenant)
    endpoint_keyring = keyring_workers_can_decrypt(conn, endpoint_keyring, "endpoints")
    ids = fetch_one(conn, as_dict, _SQL.generate_ids) or {}
    scheme = spec.terms.signature_scheme
    secret = spec.secret or signing.generate_secret(scheme)
    params = {
        **ids,
        **_options_as_sql_params(spec.terms),
        **secrets.seal_url(endpoint_keyring, ids["id"], spec.endpoint),
        **secrets.seal_headers(endpoint_keyring, ids["id"], spec.headers),
        **secrets.seal_oauth2(endpoint_keyring, ids["id"], spec.oauth2),
        **secrets.seal_client_certificate(endpoint_keyring, ids["id"], spec.client_certificate),
        "secret_sealed": secrets.seal_signing_secret(
            endpoint_keyring, ids["id"], ids["secret_id"], secret
        ),
        "public_key": signing.derive_public_key(secret) if scheme == "ed25519" else None,
    }
    statement = _with_written_options(_SQL.add_subscription, has_metadata=bool(spec.terms.metadata))
    added = _require_subscription(conn, statement, params)
    _audit_change(conn, "add", added, actor, name=added.name, url=added.endpoint_masked)
    return added, signing.derive_verification_key(secret, scheme)


def find_duplicate_subscription(
    conn: Connection[Any], endpoint_keyring: Keyring, spec: SubscriptionSpec
) -> Subscription | None:
    """Return the oldest subscription with this tenant, name and URL, or None.

    Locks the name until the transaction ends, so that concurrent callers add only one subscription.
    A URL that cannot be decrypted is compared by its masked form.
    """
    require_transaction(conn)
    tenant = spec.terms.tenant
    params = {"name": spec.terms.name, "endpoint_masked": spec.endpoint.masked, "tenant": tenant}
    conn.execute(_SQL.lock_subscription_name, params)
    tenant_condition = _SQL.has_no_tenant if tenant is None else _SQL.tenant_condition
    query = sql.SQL(_SQL.list_possible_duplicates).format(of_tenant=sql.SQL(tenant_condition))
    ids = [id_ for (id_,) in conn.execute(query, params)]
    urls = secrets.unseal_urls(conn, endpoint_keyring, ids)
    for id_ in ids:
        if id_ not in urls or urls[id_] == spec.endpoint.url:
            return get_subscription(conn, id_)
    return None


def list_ids_by_name(conn: Connection[Any], name: str, tenant: str | None) -> list[UUID]:
    """Return the ids of a tenant's subscriptions that have this name."""
    return fetch_column(conn, _SQL.list_ids_by_name, {"name": name, "tenant": tenant})


def serialize_tenant_limit_checks(conn: Connection[Any], tenant: str) -> None:
    """Serialize the checks of a tenant's endpoint and test limits, until this transaction ends."""
    require_transaction(conn)
    conn.execute(_SQL.serialize_tenant_limit_checks, {"tenant": tenant})


def read_endpoint_usage(conn: Connection[Any], tenant: str) -> tuple[int | None, int, int]:
    """Return a tenant's own ``max_endpoints``, how many count towards it, and how many are on."""
    ((maximum, endpoints, on),) = conn.execute(_SQL.read_endpoint_usage, {"tenant": tenant})
    return maximum, endpoints, on


def list_active_and_stopped_ids(
    conn: Connection[Any], tenant: str
) -> tuple[list[UUID], list[UUID]]:
    """Return the ids of a tenant's active subscriptions, and of all its others."""
    ((active, stopped),) = conn.execute(_SQL.list_active_and_stopped_ids, {"tenant": tenant})
    return active or [], stopped or []


def count_recent_test_events(conn: Connection[Any], tenant: str) -> int:
    """Count the test events that a tenant, rather than an operator, sent in the last minute."""
    return cast("int", fetch_value(conn, _SQL.count_recent_test_events, {"tenant": tenant}))


def get_subscription(
    conn: Connection[Any], subscription_id: UUID, *, with_removed: bool = False
) -> Subscription:
    """Return the subscription with this id."""
    sub = _require_subscription(conn, _SQL.get_subscription, {"id": subscription_id})
    if sub.removed_at is not None and not with_removed:
        raise NotFoundError(f"Subscription {subscription_id} was removed.")
    return sub


def get_subscription_by_id_or_name(
    conn: Connection[Any], text: str, *tenants: str | None
) -> Subscription:
    """Return a subscription by id or name, among those of ``tenants`` if any is given.

    Raises:
        ConflictError: the name is ambiguous.
    """
    tenant_ids = [parse_subscription_tenant(tenant) for tenant in tenants if tenant is not None]
    subscription_id = parse_uuid_or_none(text)
    if subscription_id is not None:
        sub = get_subscription(conn, subscription_id)
        if tenant_ids and sub.tenant not in tenant_ids:
            raise NotFoundError(f"This tenant has no subscription {subscription_id}.")
        return sub
    try:
        name = check_single_line_text(
            text, field="subscription", max_length=MAX_SUBSCRIPTION_NAME_LENGTH
        )
    except InvalidInputError as error:
        raise NotFoundError(f"There is no subscription named {text!r}.") from error
    params = {
        "name": name,
        "tenants": tenant_ids or None,
        "maximum": _MAX_NAME_MATCHES_SHOWN + 1,
    }
    matches = fetch_all(conn, _subscription_from_row, _SQL.find_by_name, params)
    if not matches:
        raise NotFoundError(f"There is no subscription named {text!r}.")
    # Prefer the operator's own subscriptions, so that a customer cannot make a name ambiguous.
    if not tenant_ids:
        matches = [match for match in matches if match.tenant in (None, TENANT_WILDCARD)] or matches
    if len(matches) > 1:
        raise _ambiguous_name_error(text, matches)
    return matches[0]


def _ambiguous_name_error(name: str, matches: Sequence[Subscription]) -> ConflictError:
    match_list = ", ".join(
        f"{sub.id} (tenant {sub.tenant})" if sub.tenant else f"{sub.id} (no tenant)"
        for sub in matches[:_MAX_NAME_MATCHES_SHOWN]
    )
    more = " and others" if matches[_MAX_NAME_MATCHES_SHOWN:] else ""
    hint = ", or its tenant" if len({sub.tenant for sub in matches}) > 1 else ""
    return ConflictError(
        f"Several subscriptions are named {name!r}: {match_list}{more}. Give the id of one{hint}."
    )


def list_subscriptions(
    conn: Connection[Any],
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
    with_removed: bool = False,
    tenant: str | None = None,
    metadata: Mapping[str, str] | None = None,
) -> Page[Subscription]:
    """List subscriptions, newest first. ``tenant="*"`` lists only those for every tenant."""
    tenant_condition = _SQL.no_condition if tenant is None else _SQL.tenant_condition
    metadata_condition = _SQL.metadata_condition if metadata else _SQL.no_condition
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_subscriptions),
        {
            "with_removed": with_removed,
            "tenant": parse_subscription_tenant(tenant),
            "metadata": Jsonb(metadata),
        },
        row_factory=kwargs_row(_subscription_from_row),
        position=lambda row: KeysetPosition(row.id),
        limit=limit,
        after=after,
        before=before,
        parts={
            "of_tenant": sql.SQL(tenant_condition),
            "of_metadata": sql.SQL(metadata_condition),
        },
    )


def lock_subscription(
    conn: Connection[Any], subscription_id: UUID, *, is_test: bool = False
) -> Subscription:
    """Lock and return a subscription. Do this before ``parse_subscription_change``.

    Every change begins here, so this is what keeps a tenant from changing a managed subscription.
    """
    require_transaction(conn)
    sub = _require_subscription(conn, _SQL.lock_subscription, {"id": subscription_id})
    if not is_test:
        refuse_managed_to_tenant(conn, sub)
    return sub


def refuse_managed_to_tenant(conn: Connection[Any], sub: Subscription) -> None:
    """Raise ForbiddenError if the subscription is managed, and the caller is bound to a tenant."""
    if sub.managed and fetch_value(conn, _SQL.is_confined_to_tenant):
        raise ForbiddenError(MANAGED_MESSAGE)


def update_subscription(
    conn: Connection[Any],
    endpoint_keyring: Keyring,
    subscription_id: UUID,
    change: SubscriptionChange,
    *,
    actor: str,
) -> Subscription:
    """Apply a parsed change. It affects every request built from now on.

    Changing the scheme to or from ``ed25519`` rotates the secret. The old secret stays valid for
    the usual overlap only if its scheme was ``standard``, whose header can hold both signatures.

    Raises:
        InvalidInputError: an active secret does not fit the new scheme, or the headers are too
            long.
        KeyUnavailableError: the stored headers cannot be decrypted.
    """
    previous = lock_subscription(conn, subscription_id)
    refuse_new_id_with_spaces(conn, change.terms.tenant)
    headers = change.headers
    oauth2 = change.oauth2
    certificate = change.client_certificate
    changes_sealed_value = (change.endpoint, headers, oauth2, certificate) != (None, None, ..., ...)
    if changes_sealed_value:
        endpoint_keyring = keyring_workers_can_decrypt(conn, endpoint_keyring, "endpoints")
    old_scheme = previous.signature_scheme
    scheme = change.terms.signature_scheme
    needs_new_secret = scheme != old_scheme and "ed25519" in (scheme, old_scheme)
    if scheme != old_scheme and not needs_new_secret:
        _check_secrets_fit_scheme(
            secrets.unseal_signing_secrets(conn, endpoint_keyring, previous.id), previous, scheme
        )
    _check_secrets_valid_in_headers(conn, endpoint_keyring, previous.id, change.terms)
    if headers and CREDENTIAL_MASK in headers.values():
        headers = secrets.restore_masked_headers(conn, endpoint_keyring, subscription_id, headers)
    if isinstance(oauth2, OAuth2Client) and oauth2.has_masked_values:
        oauth2 = secrets.restore_masked_oauth2(conn, endpoint_keyring, subscription_id, oauth2)
    new = replace(change, headers=headers, oauth2=oauth2)
    if changes_sealed_value:
        new = secrets.without_unchanged_values(conn, endpoint_keyring, subscription_id, new)
    params = {
        "id": subscription_id,
        "former_signatures": _updated_former_signatures(previous, scheme),
        **_options_as_sql_params(change.terms),
        **secrets.seal_url(endpoint_keyring, subscription_id, new.endpoint),
        **secrets.seal_headers(endpoint_keyring, subscription_id, new.headers),
        **secrets.seal_oauth2(endpoint_keyring, subscription_id, new.oauth2),
        **secrets.seal_client_certificate(
            endpoint_keyring, subscription_id, new.client_certificate
        ),
    }
    has_new_metadata = change.terms.metadata != previous.metadata
    statement = _with_written_options(_SQL.update_subscription, has_metadata=has_new_metadata)
    updated = _require_subscription(conn, statement, params)
    _audit_change(
        conn, "update", updated, actor, **_changed_fields_for_audit(previous, updated, change)
    )
    if needs_new_secret:
        overlap = signing.DEFAULT_ROTATION_OVERLAP if old_scheme == "standard" else timedelta(0)
        rotate_signing_secret(
            conn,
            endpoint_keyring,
            subscription_id,
            overlap=overlap,
            actor=actor,
            secret=change.secret,
        )
    return updated


def _changed_fields_for_audit(
    previous: Subscription, updated: Subscription, change: SubscriptionChange
) -> dict[str, Any]:
    """Return the new value of each field that has changed, without secrets."""
    before = asdict(previous)
    after = asdict(updated)
    changed = {name: after[name] for name in after if after[name] != before[name]}
    changed.pop("former_signatures", None)
    changed.pop("version", None)
    if "metadata" in changed:
        changed["metadata"] = "changed"  # the log outlives a tenant, whose removal erases this
    if change.headers is not None:
        changed["headers"] = "replaced"
    if changed.get("certificate_expires_at"):
        changed["certificate_expires_at"] = format_timestamp(after["certificate_expires_at"])
    if change.oauth2 is not ...:
        changed["oauth2"] = updated.oauth2 and secrets.oauth2_in_clear(updated.oauth2)
    return changed


def _updated_former_signatures(previous: Subscription, scheme: str) -> Jsonb | None:
    former = dict(previous.former_signatures or {})
    if scheme != previous.signature_scheme:
        former[previous.signature_scheme] = {
            name: getattr(previous, name) for name in signing.SIGNATURE_OPTION_NAMES
        }
    return Jsonb(former) if former else None


# Changes of state. Each is a row of ``states.CHANGES``, and does nothing in any other state.


def pause_subscription(
    conn: Connection[Any],
    subscription_id: UUID,
    *,
    reason: str | None = None,
    actor: str,
    cause: ChangeCause = ChangeCause.OPERATOR,
) -> Subscription:
    """Hold a subscription's deliveries, and new ones too, until it is resumed."""
    change = find_change(SubscriptionState.PAUSED, cause)
    why = validate_action_reason(reason) or f"paused by {actor}"
    return _stop_subscription(conn, subscription_id, change, why, actor)


def turn_off_subscription(
    conn: Connection[Any],
    subscription_id: UUID,
    *,
    reason: str | None = None,
    actor: str,
    cause: ChangeCause = ChangeCause.OPERATOR,
) -> Subscription:
    """Give a subscription no new events until it is resumed, and hold its waiting deliveries."""
    change = find_change(SubscriptionState.OFF, cause)
    why = validate_action_reason(reason) or f"turned off by {actor}"
    return _stop_subscription(conn, subscription_id, change, why, actor)


def _stop_subscription(
    conn: Connection[Any], subscription_id: UUID, change: StateChange, reason: str, actor: str
) -> Subscription:
    previous = lock_subscription(conn, subscription_id)
    why = check_single_line_text(reason, field="reason", max_length=MAX_AUDIT_REASON_LENGTH)
    stopped = _change_state(conn, _SQL.stop_subscription, subscription_id, change, reason=why)
    if stopped is None:
        return previous
    # Turning off is audited as a pause, because that entry decides who may read the reason.
    is_off = {"off": True} if change.target is SubscriptionState.OFF else {}
    _audit_change(conn, "pause", stopped, actor, reason=why, **is_off)
    # A tenant may read a pause's reason only once it is in the audit log. The row was fetched
    # before that, so put the reason back.
    return replace(stopped, paused_reason=why)


def resume_subscription(
    conn: Connection[Any],
    subscription_id: UUID,
    *,
    actor: str,
    cause: ChangeCause = ChangeCause.OPERATOR,
    check: Callable[[Subscription], None] | None = None,
) -> Subscription:
    """Turn a subscription on, and release its held deliveries. ``check`` first gets it, locked."""
    replay_changes.end_waits(conn, subscription_id)
    previous = lock_subscription(conn, subscription_id)
    if check:
        check(previous)
    change = find_change(SubscriptionState.ACTIVE, cause)
    resumed = _change_state(conn, _SQL.resume_subscription, subscription_id, change)
    if resumed is not None:
        _audit_change(conn, "resume", resumed, actor)
    return resumed or previous


def remove_subscription(
    conn: Connection[Any],
    subscription_id: UUID,
    *,
    actor: str,
    cause: ChangeCause = ChangeCause.OPERATOR,
    if_config_version: int | None = None,
) -> Subscription:
    """Remove a subscription but keep its history. Workers dead-letter its pending deliveries."""
    replay_changes.end_own_pauses(conn, subscription_id)
    lock_subscription(conn, subscription_id)
    change = find_change(SubscriptionState.REMOVED, cause)
    removed = _change_state(
        conn, _SQL.remove_subscription, subscription_id, change, config_version=if_config_version
    )
    if removed is None:
        raise NotFoundError(f"There is no subscription {subscription_id}.")
    why = {"reason": GONE_REASON} if cause is ChangeCause.GONE else {}
    _audit_change(conn, "remove", removed, actor, name=removed.name, **why)
    return removed


def _change_state(
    conn: Connection[Any], statement: str, id_: UUID, change: StateChange, **params: object
) -> Subscription | None:
    row = {"sources": list(map(str, change.sources)), "target": change.target}
    return _fetch_subscription(conn, statement, {"id": id_, "cause": change.cause, **row, **params})


def with_automatic_stop(statement: LiteralString, cause: ChangeCause) -> LiteralString:
    """Put the CTEs with which a worker stops subscriptions into one of its statements."""
    sources = list(map(str, find_change(SubscriptionState.PAUSED, cause).sources))
    stop = sql.SQL(_SQL.automatic_stop_ctes).format(sources=sources, cause=str(cause))
    composed = sql.SQL(statement).format(stop_ctes=stop, gone_reason=GONE_REASON)
    return composed.as_string()


@cache
def _with_written_options(statement: LiteralString, *, has_metadata: bool) -> str:
    """Fill in the options to write. A tenant's view masks ``metadata``, and so cannot write it."""
    names = [name for name in _OPTION_FIELD_NAMES if has_metadata or name != "metadata"]
    columns = sql.SQL(", ").join(map(sql.Identifier, names))
    values = sql.SQL(", ").join(map(sql.Placeholder, names))
    return sql.SQL(statement).format(written_columns=columns, written_values=values).as_string()


def _options_as_sql_params(terms: SubscriptionOptions) -> dict[str, Any]:
    values = {name: list(v) if isinstance(v, tuple) else v for name, v in asdict(terms).items()}
    patterns = [glob_to_sql_like(glob) for glob in terms.event_types]
    return values | {"event_type_patterns": patterns, "metadata": Jsonb(terms.metadata)}


def _subscription_from_row(**columns: Any) -> Subscription:  # noqa: ANN401 - a row
    if columns["oauth2"]:
        columns["oauth2"] = secrets.oauth2_with_masks(columns["oauth2"])
    columns |= {name: tuple(value) for name, value in columns.items() if isinstance(value, list)}
    columns["metadata"] = dict(sorted(columns["metadata"].items()))
    return Subscription(**columns)


def _fetch_subscription(
    conn: Connection[Any], query: str, params: Mapping[str, Any]
) -> Subscription | None:
    try:
        rows = fetch_all_with_raw_cursor(conn, query, params, kwargs_row(_subscription_from_row))
    except CheckViolation as error:
        if error.diag.constraint_name in _CONSTRAINTS_RAISED_AS_CONFLICT:
            raise ConflictError(error.diag.message_primary) from None
        raise
    return rows[0] if rows else None


def _require_subscription(
    conn: Connection[Any], query: str, params: Mapping[str, Any]
) -> Subscription:
    sub = _fetch_subscription(conn, query, params)
    if sub is None:
        raise NotFoundError(f"There is no subscription {params['id']}.")
    return sub


def _audit_change(
    conn: Connection[Any], verb: str, sub: Subscription, actor: str, /, **params: object
) -> None:
    log_single_object_action(conn, actor, f"subscription.{verb}", sub.id, params)


def _check_secrets_valid_in_headers(
    conn: Connection[Any], keyring: Keyring, id_: UUID, terms: SubscriptionOptions
) -> None:
    if templates.sends_plain_secret(terms.header_templates):
        for secret in secrets.unseal_signing_secrets(conn, keyring, id_):
            templates.check_secret_fits_header(terms.header_templates, secret)


def _check_secrets_fit_scheme(valid: Iterable[str], sub: Subscription, scheme: str) -> None:
    """Raise InvalidInputError if a new scheme would sign with a key that the receiver lacks.

    Secrets are never rewritten, so that going back to the old scheme restores its signature.
    """
    uses_text_key = not replace(sub.signature_format, scheme=scheme).has_key_in_base64
    receiver_has_key = sub.standard_signature or sub.signature_format.has_key_in_base64
    if uses_text_key or receiver_has_key:
        return
    if all(
        secret == signing.to_standard_webhooks_secret(secret)
        and not signing.has_nonstandard_key_size(secret, scheme)
        for secret in valid
    ):
        return
    raise InvalidInputError(
        "signature_scheme",
        f"signature_scheme: the current secret cannot sign as {scheme!r};"
        " first send the standard signature too, or rotate it and revoke the old one",
    )


# Secret rotation


def rotate_signing_secret(
    conn: Connection[Any],
    endpoint_keyring: Keyring,
    subscription_id: UUID,
    *,
    overlap: timedelta = signing.DEFAULT_ROTATION_OVERLAP,
    actor: str,
    secret: str | None = None,
) -> tuple[Subscription, str]:
    """Replace the signing secret. Return the subscription, and the new secret or its public key.

    Without ``secret``, one is generated. The old secret stays valid for ``overlap`` (0 to 30 days).
    At most three secrets are valid at a time; older secrets expire immediately.

    Giving the current secret changes nothing, except that no overlap revokes the old ones.
    """
    if not timedelta(0) <= overlap <= signing.MAX_ROTATION_OVERLAP:
        max_seconds = int(signing.MAX_ROTATION_OVERLAP.total_seconds())
        raise InvalidInputError(
            "overlap_seconds", f"overlap_seconds must be from 0 to {max_seconds}"
        )
    endpoint_keyring = keyring_workers_can_decrypt(conn, endpoint_keyring, "endpoints")
    sub = lock_subscription(conn, subscription_id)
    ((_, secret_id),) = conn.execute(_SQL.generate_ids)
    scheme = sub.signature_scheme
    valid = {} if secret is None else secrets.read_valid_secrets(conn, endpoint_keyring, sub)
    secret = signing.generate_secret(scheme) if secret is None else secret
    secret = signing.parse_signing_secret(secret, scheme)
    templates.check_secret_fits_header(sub.header_templates, secret)
    replaced = _secrets_replaced_by(secret, valid, sub)
    if len(replaced) == 1 and next(iter(valid.values())) == secret:
        if not overlap and len(valid) > 1:
            revoke_old_secrets(conn, sub.id, actor=actor)
            sub = get_subscription(conn, sub.id)
        return sub, signing.derive_verification_key(secret, scheme)
    params = {
        "id": subscription_id,
        "secret_id": secret_id,
        "secret_sealed": secrets.seal_signing_secret(
            endpoint_keyring, subscription_id, secret_id, secret
        ),
        "public_key": signing.derive_public_key(secret) if scheme == "ed25519" else None,
        "overlap": overlap,
        "replaced": replaced,
    }
    ((version,),) = conn.execute(_SQL.rotate_signing_secret, params)
    sub = replace(sub, version=version)
    _audit_change(conn, "rotate_secret", sub, actor, overlap_seconds=overlap.total_seconds())
    return sub, signing.derive_verification_key(secret, scheme)


def _secrets_replaced_by(
    secret: str, valid: Mapping[UUID, str | None], sub: Subscription
) -> list[UUID]:
    """Return the valid secrets that get no overlap when ``secret`` becomes the current one.

    These are its own copies. Where only the oldest signs, they are also all that came after it:
    one of those would take over when its old copy ends.
    """
    key_of = partial(signing.derive_verification_key, scheme=sub.signature_scheme)
    copies = [id_ for id_, text in valid.items() if text and key_of(text) == key_of(secret)]
    if not copies or not sub.signs_with_one_secret:
        return copies
    ids = list(valid)
    return ids[: ids.index(copies[-1]) + 1]


def reveal_verification_key(
    conn: Connection[Any], endpoint_keyring: Keyring, subscription_id: UUID, *, actor: str
) -> tuple[Subscription, str]:
    """Return a subscription and its current secret. Raise ConflictError if decryption fails."""
    sub = lock_subscription(conn, subscription_id)
    try:
        secret = secrets.get_current_secret(conn, endpoint_keyring, sub.id)
    except (KeyUnavailableError, UndecryptableError) as error:
        raise ConflictError("The secret cannot be decrypted. Try later, or rotate it.") from error
    log_single_object_action(conn, actor, "subscription.reveal_secret", sub.id, {})
    return sub, signing.derive_verification_key(secret, sub.signature_scheme)


def revoke_old_secrets(conn: Connection[Any], subscription_id: UUID, *, actor: str) -> int:
    """Expire all secrets except the current one, and return how many there were."""
    sub = lock_subscription(conn, subscription_id)
    revoked_count = cast("int", fetch_value(conn, _SQL.revoke_old_secrets, {"id": sub.id}))
    _audit_change(conn, "revoke_secret", sub, actor, ended=revoked_count)
    return revoked_count
