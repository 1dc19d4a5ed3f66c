"""Adding, changing and testing subscriptions, their signing secrets, and customers' limits."""

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from fencepost.errors import ConflictError, ForbiddenError, InvalidInputError, RateLimitedError
from fencepost.models import Subscription
from fencepost.operations import plans
from fencepost.operations.context import OperationContext
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.secrets import read_old_secrets_expiry, unseal_urls
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.sending import bodies
from fencepost.subscriptions import signing, templates
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.metadata import parse_metadata_filter
from fencepost.subscriptions.options import APPLICATION_FIELDS, OPTIONS_BY_NAME, SubscriptionOptions
from fencepost.subscriptions.spec import (
    WRITABLE_FIELDS,
    SubscriptionChange,
    SubscriptionSpec,
    check_expressions,
    parse_option,
    parse_subscription_change,
    parse_subscription_spec,
    parse_subscription_tenant,
)

MAX_TEST_EVENTS_PER_MINUTE: Final = 30
MAX_CUSTOMER_SECRET_OVERLAP: Final = timedelta(days=1)
MIN_CUSTOMER_SECRET_LENGTH: Final = 16
CUSTOMER_EDITABLE_FIELDS: Final = frozenset(
    name
    for name in (*WRITABLE_FIELDS, "secret")
    if name not in OPTIONS_BY_NAME or OPTIONS_BY_NAME[name].by_customers
)

BeforeSaveHook = Callable[[SubscriptionOptions, Subscription | None], object]
"""A hook called with the new options and the old subscription before saving. It may raise."""


class DuplicateSubscriptionError(ConflictError):
    """The tenant already has a subscription with the same name and URL."""

    def __init__(self, existing: Subscription) -> None:
        super().__init__("You already have this endpoint. To add it again, give it another name.")
        self.existing = existing


class AddSubscriptionResult(NamedTuple):
    """A subscription with its secret or public key. ``secret`` is None if nothing was added."""

    subscription: Subscription
    secret: str | None


def create_subscription(
    ctx: OperationContext,
    fields: Mapping[str, Any],
    *,
    if_exists: Literal["add", "keep", "refuse"] = "refuse",
    review: BeforeSaveHook | None = None,
) -> AddSubscriptionResult:
    """Validate and add a subscription.

    ``if_exists`` applies when the tenant already has a subscription with this name and URL.
    Customers can never add a duplicate.
    """
    given = {name: value for name, value in fields.items() if value is not None}
    _check_customer_fields(ctx, given)
    _check_application_fields(ctx, given)
    _check_signature_scheme_allowed(ctx, fields)
    tenant = ctx.caller.tenant_to_act_for(fields.get("tenant"))
    spec = parse_subscription_spec(
        {**fields, "tenant": tenant}, url_rules_for_caller(ctx), ctx.settings.conventions
    )
    with ctx.audited_transaction("subscription.add") as (conn, _):
        duplicate = None
        if if_exists != "add" or ctx.caller.is_customer:
            duplicate = subscriptions.find_duplicate_subscription(conn, ctx.endpoint_keyring, spec)
        if duplicate:
            if if_exists == "keep":
                return AddSubscriptionResult(duplicate, None)
            raise DuplicateSubscriptionError(duplicate)
        if review:
            review(spec.terms, None)
        return add_validated_subscription(ctx, spec)


def edit_subscription(
    ctx: OperationContext,
    id_: UUID,
    fields: Mapping[str, Any],
    *,
    merge: Callable[[dict[str, Any], Subscription], dict[str, Any]] | None = None,
    review: BeforeSaveHook | None = None,
) -> Subscription:
    """Validate and save changed fields. ``merge`` can fill them in from the stored subscription."""
    _check_customer_fields(ctx, fields)
    _check_application_fields(ctx, fields)
    ctx.release_connections()  # checking an expression can take seconds
    checked_fields = check_expressions(fields)
    with ctx.audited_transaction("subscription.update", id_) as (conn, _):
        old = subscriptions.lock_subscription(conn, id_)
        _check_signature_scheme_allowed(ctx, fields, old)
        merged_fields = merge(checked_fields, old) if merge else checked_fields
        change = parse_subscription_change(
            merged_fields, old, url_rules_for_caller(ctx), ctx.settings.conventions
        )
        if review:
            review(change.terms, old)
        return apply_validated_change(ctx, old, change)


def add_validated_subscription(
    ctx: OperationContext, spec: SubscriptionSpec
) -> AddSubscriptionResult:
    """Add a validated subscription. Call this in the transaction of an audited action."""
    plans.require_room_to_add(ctx)
    added, secret = subscriptions.add_subscription(
        ctx.conn, ctx.endpoint_keyring, spec, actor=ctx.caller.name
    )
    return AddSubscriptionResult(added, secret)


def apply_validated_change(
    ctx: OperationContext, old: Subscription, change: SubscriptionChange
) -> Subscription:
    """Apply a validated change. Call this in the transaction of an audited action."""
    return subscriptions.update_subscription(
        ctx.conn, ctx.endpoint_keyring, old.id, change, actor=ctx.caller.name
    )


def url_rules_for_caller(ctx: OperationContext) -> EndpointEgressRules:
    """Return the rules for endpoint URLs, with error messages worded for the caller."""
    return ctx.settings.endpoint_url_rules.with_safe_errors_if_bound(ctx.caller.tenant)


def host_of_url(url: str) -> str:
    """Return the host of a URL that may yet turn out to be invalid."""
    host = re.search(r"://([a-z0-9._-]{1,110})", url.lower())
    return host[1] if host else "endpoint"


def default_endpoint_name(ctx: OperationContext, url: str, *, own_id: UUID | None = None) -> str:
    """Name an endpoint after its host, adding a number if another endpoint has that name."""
    name = host_of_url(url)
    numbers = itertools.count(2)
    while True:
        namesake_ids = set(subscriptions.list_ids_by_name(ctx.conn, name, ctx.caller.tenant)) - {
            own_id
        }
        urls = unseal_urls(ctx.conn, ctx.endpoint_keyring, namesake_ids).values()
        # If a new endpoint has the URL of one with this name, keep the name, so that the new
        # endpoint is refused as a duplicate.
        if not namesake_ids or (own_id is None and url in urls):
            return name
        name = f"{host_of_url(url)} ({next(numbers)})"


def _check_customer_fields(ctx: OperationContext, fields: Mapping[str, Any]) -> None:
    if not ctx.caller.is_customer:
        return
    for name in fields:
        if name not in CUSTOMER_EDITABLE_FIELDS:
            raise ForbiddenError(
                f"Customers cannot set {name!r}; leave it out, or contact support."
            )
    secret = fields.get("secret")
    if isinstance(secret, str) and len(secret) < MIN_CUSTOMER_SECRET_LENGTH:
        why = f"secret must have at least {MIN_CUSTOMER_SECRET_LENGTH} characters"
        raise InvalidInputError("secret", why)


def _check_application_fields(ctx: OperationContext, fields: Mapping[str, Any]) -> None:
    """Refuse them to a caller bound to a tenant, except as it reads them, which changes nothing."""
    for name in APPLICATION_FIELDS:
        default = OPTIONS_BY_NAME[name].default
        if ctx.caller.tenant is not None and fields.get(name, default) != default:
            raise ForbiddenError(f"A token that is bound to a tenant cannot set {name!r}.")


def read_metadata_filter(ctx: OperationContext, pairs: Sequence[str]) -> dict[str, str]:
    """Validate a list's filter by metadata, which a caller bound to a tenant may not use."""
    if pairs and ctx.caller.tenant is not None:
        raise ForbiddenError("A token that is bound to a tenant cannot filter by 'metadata'.")
    return parse_metadata_filter(pairs)


def customer_signature_schemes(
    ctx: OperationContext, current: Subscription | None = None
) -> list[str]:
    """Return the signature schemes open to a customer, including the endpoint's past ones."""
    conventions = ctx.settings.conventions
    allowed_schemes = {*signing.STANDARD_WEBHOOKS_SCHEMES, conventions.default_signature_scheme}
    if current:
        allowed_schemes |= {current.signature_scheme, *(current.former_signatures or ())}
    if templates.needs_signing_secret((current or conventions).header_templates):
        allowed_schemes.discard("ed25519")
    return [each for each in signing.SIGNATURE_SCHEMES if each in allowed_schemes]


def _check_signature_scheme_allowed(
    ctx: OperationContext, fields: Mapping[str, Any], current: Subscription | None = None
) -> None:
    schemes = customer_signature_schemes(ctx, current)
    if ctx.caller.is_customer and fields.get("signature_scheme") not in (None, *schemes):
        raise ForbiddenError(f"Customers sign with {' or '.join(schemes)}.")


def rotate_signing_secret(
    ctx: OperationContext,
    id_: UUID,
    overlap: timedelta = signing.DEFAULT_ROTATION_OVERLAP,
    *,
    secret: str | None = None,
) -> tuple[Subscription, str]:
    """Replace the signing secret, by default with a new one. The old one stays for ``overlap``."""
    _check_customer_fields(ctx, {"secret": secret})
    if ctx.caller.is_customer and overlap > MAX_CUSTOMER_SECRET_OVERLAP:
        longest = MAX_CUSTOMER_SECRET_OVERLAP.total_seconds()
        raise ForbiddenError(f"An old secret can stay valid for {longest:.0f} s at most.")
    with ctx.audited_transaction("subscription.rotate_secret", id_) as (conn, actor):
        return subscriptions.rotate_signing_secret(
            conn, ctx.endpoint_keyring, id_, overlap=overlap, actor=actor, secret=secret
        )


def reveal_secret(ctx: OperationContext, id_: UUID) -> tuple[Subscription, str, datetime | None]:
    """Return the subscription, its secret or public key, and when its old secrets expire."""
    with ctx.audited_transaction("subscription.reveal_secret", id_) as (conn, actor):
        keyring = ctx.endpoint_keyring
        sub, secret = subscriptions.reveal_verification_key(conn, keyring, id_, actor=actor)
        return sub, secret, read_old_secrets_expiry(conn, id_)


def revoke_old_secrets(ctx: OperationContext, id_: UUID) -> tuple[Subscription, int]:
    """End a rotation's overlap. Return the subscription, and how many secrets were revoked."""
    with ctx.audited_transaction("subscription.revoke_secret", id_) as (conn, actor):
        revoked = subscriptions.revoke_old_secrets(conn, id_, actor=actor)
        return subscriptions.get_subscription(conn, id_), revoked


def send_test_event(ctx: OperationContext, id_: UUID, event_type: str | None = None) -> UUID:
    """Publish a test event, and return its id. Tenants are rate limited."""
    with ctx.audited_transaction("subscription.test", id_) as (conn, actor):
        if ctx.caller.tenant is not None:
            subscriptions.lock_subscription(conn, id_, is_test=True)  # first, as a resume does
            subscriptions.serialize_tenant_limit_checks(conn, ctx.caller.tenant)
            recent_tests = subscriptions.count_recent_test_events(conn, ctx.caller.tenant)
            if recent_tests >= MAX_TEST_EVENTS_PER_MINUTE:
                limit = MAX_TEST_EVENTS_PER_MINUTE
                why = f"You can send {limit} tests a minute. Wait, then try again."
                raise RateLimitedError(why, retry_after=60)
        return publish_test_event(
            conn,
            id_,
            producer=ctx.producer(),
            actor=actor,
            event_type=event_type,
            conventions=ctx.settings.conventions,
        )


def preview_filter_and_transform(
    ctx: OperationContext, fields: Mapping[str, Any]
) -> list[bodies.ExpressionTrialResult]:
    """Try the filter and transform of a ``shapes.TrialRequest`` on past events, and audit that.

    The audit log omits the expressions, which may quote a payload or hold a receiver's key.
    """
    if ctx.caller.scopes is not None and "deliveries" not in ctx.caller.scopes:
        raise ForbiddenError(
            "A trial reveals payloads, so the token needs the scope deliveries too."
        )
    tenant = ctx.caller.tenant_to_act_for(parse_subscription_tenant(fields.get("tenant")))
    event_types = parse_option("event_types", fields.get("event_types") or None)
    ctx.release_connections()  # free the connection, because checking expressions can take seconds
    names = ("filter", "transform", "transform_content_type")
    expressions = {name: parse_option(name, fields.get(name)) for name in names}
    terms = SubscriptionOptions(name="", tenant=tenant, event_types=event_types, **expressions)
    limit = fields.get("limit", bodies.DEFAULT_SAMPLE_EVENT_COUNT)
    trials = try_expressions_on_events(ctx, terms, min(limit, bodies.MAX_SAMPLE_EVENT_COUNT))
    with ctx.audited_transaction("subscription.try") as (conn, actor):
        write_audit_entry(
            conn,
            actor=actor,
            action="subscription.try",
            target=tenant or "-",
            params={"event_ids": [str(trial.event_id) for trial in trials]},
            affected=0,
        )
    return trials


def try_expressions_on_events(
    ctx: OperationContext,
    terms: SubscriptionOptions,
    limit: int = bodies.DEFAULT_SAMPLE_EVENT_COUNT,
) -> list[bodies.ExpressionTrialResult]:
    """Try a filter and transform on the newest events of their types. Results reveal payloads."""
    samples = bodies.read_recent_events_of_types(
        ctx.conn, ctx.keyring, event_types=terms.event_types, tenant=terms.tenant, limit=limit
    )
    ctx.release_connections()
    return bodies.try_expressions_on_samples(samples, terms, owner=terms.tenant or "")
