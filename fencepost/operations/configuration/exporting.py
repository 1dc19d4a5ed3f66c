"""Collects the database's configuration as the sections of a file that ``apply`` reads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from fencepost.catalogue.entries import EventType
from fencepost.encryption.transfer import RecipientPublicKey
from fencepost.models import Subscription
from fencepost.operations.configuration.applying import (
    ALERT_EVENT_TYPE_GLOB,
    DEFAULT_TENANT_SETTINGS,
    section_for_subscription,
)
from fencepost.operations.configuration.reading import FIELD_TYPES_BY_SECTION
from fencepost.operations.context import OperationContext
from fencepost.relay.sources import Source
from fencepost.store.configuration import snapshot
from fencepost.store.configuration.subscriptions import (
    SubscriptionSecrets,
    read_subscription_secrets,
)
from fencepost.store.history.audit import log_single_object_action
from fencepost.store.relay import sources
from fencepost.subscriptions import signing
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS, InstallationConventions
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.options import OPTIONS_BY_NAME, SubscriptionOptions


def export_sections(
    ctx: OperationContext, tenant: str | None, recipient: RecipientPublicKey | None
) -> dict[str, list[dict[str, Any]]]:
    """Return the file's sections, without default values. Only a ``recipient`` gets secrets."""
    sections: dict[str, list[dict[str, Any]]] = {name: [] for name in FIELD_TYPES_BY_SECTION}
    for section, fields in _export_subscriptions(ctx, tenant, recipient):
        sections[section].append(fields)
    for id_, limits in snapshot.read_all_tenant_settings(ctx.conn).items():
        if tenant in (None, id_):
            sections["tenants"].append(
                _drop_defaults({"id": id_, **limits}, DEFAULT_TENANT_SETTINGS)
            )
    if tenant is not None:
        return {name: items for name, items in sections.items() if items or name == "subscriptions"}
    # Write the section `sources` only if there are sources, because older versions reject it.
    del sections["sources"]
    if stored := sources.list_sources(ctx.conn):
        sections["sources"] = [_export_source(ctx, source, recipient) for source in stored]
    type_defaults = asdict(EventType(""))
    for event_type in snapshot.read_all_event_types(ctx.conn):
        sections["event_types"].append(
            _drop_defaults(asdict(event_type) | {"updated_at": None}, type_defaults)
        )
    return sections


def _export_subscriptions(
    ctx: OperationContext, tenant: str | None, recipient: RecipientPublicKey | None
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each subscription's section and fields, with an id only if its name is not unique."""
    keyring = ctx.endpoint_keyring if recipient else None
    subs = snapshot.read_all_subscriptions(ctx.conn, tenant=tenant)
    name_counts = Counter((sub.tenant, sub.name) for sub in subs)
    for sub in sorted(subs, key=lambda sub: (sub.tenant or "", sub.name, sub.id)):
        fields = _export_subscription(sub, ctx.settings.conventions, is_moving=bool(recipient))
        if name_counts[sub.tenant, sub.name] > 1:
            fields = {"name": sub.name, "id": str(sub.id), **fields}
        if recipient and keyring:
            secrets = read_subscription_secrets(ctx.conn, keyring, sub.id).formatted_for_scheme(
                sub.signature_scheme
            )
            _seal_secret_fields(fields, secrets, recipient.seal)
            log_single_object_action(
                ctx.conn, ctx.caller.name, "subscription.export", sub.id, {"for": str(recipient)}
            )
        yield section_for_subscription(sub.event_types), fields


def _export_source(
    ctx: OperationContext, source: Source, recipient: RecipientPublicKey | None
) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "name": source.name,
        "url": CREDENTIAL_MASK,
        "schema": source.schema,
        "keep_seconds": source.keep_seconds,
    }
    if recipient:
        url = sources.read_source_settings(ctx.conn, ctx.endpoint_keyring, source).url
        # Export the source as paused: two installations that relay one table would split its rows.
        fields |= {"url": {"sealed": recipient.seal(url)}, "paused": True}
        params = {"for": str(recipient)}
        sources.audit_source_action(ctx.conn, ctx.caller.name, "export", source, params=params)
    return _drop_defaults(fields, {"schema": "public", "keep_seconds": 0})


def _export_subscription(
    sub: Subscription, conventions: InstallationConventions, *, is_moving: bool
) -> dict[str, Any]:
    defaults = asdict(SubscriptionOptions(name=""))
    if section_for_subscription(sub.event_types) == "alerts":
        defaults["event_types"] = (ALERT_EVENT_TYPE_GLOB,)
    if sub.retry_preset:
        defaults["max_attempts"] = sub.max_attempts
    terms = {name: getattr(sub, name) for name in OPTIONS_BY_NAME} | {"retry_preset": None}
    leading_fields = {"name": sub.name, "tenant": sub.tenant, "url": sub.endpoint_masked}
    fields = _drop_defaults(leading_fields | terms, defaults)
    # parse_subscription_spec applies the default retry preset unless one of these fields is given.
    own_retry_fields = fields.keys() & {
        "max_attempts",
        "backoff_base_seconds",
        "backoff_cap_seconds",
        "ordered",
    }
    implied_presets: set[str | None]
    if own_retry_fields:
        implied_presets = {None}
    else:
        implied_presets = {DEFAULT_CONVENTIONS.retry_preset, conventions.retry_preset}
    if {sub.retry_preset} != implied_presets:
        fields["retry_preset"] = sub.retry_preset
    fields |= _fields_overriding_defaults(sub, fields, conventions, is_moving=is_moving)
    if is_moving and sub.state == "paused":
        flag = "turned_off" if sub.off_at else "paused"
        fields[flag] = True
    if sub.header_names:
        fields["headers"] = dict.fromkeys(sub.header_names, CREDENTIAL_MASK)
    if sub.oauth2:
        client = {
            name: sub.oauth2.get(name) for name in FIELD_TYPES_BY_SECTION["subscriptions"]["oauth2"]
        }
        client["parameters"] = _drop_defaults(client["parameters"] or {}, {}) or None
        fields["oauth2"] = _drop_defaults(client, {"client_auth": "basic"})
    if sub.certificate_expires_at:
        fields["client_certificate"] = CREDENTIAL_MASK
    return fields


def _fields_overriding_defaults(
    sub: Subscription,
    fields: Mapping[str, Any],
    conventions: InstallationConventions,
    *,
    is_moving: bool,
) -> dict[str, Any]:
    """Return the fields to write out so that ``apply`` does not use the installation's defaults."""
    overrides: dict[str, Any] = {}
    signature_fields = {
        name: fields[name] for name in signing.SIGNATURE_OPTION_NAMES if name in fields
    }
    if (
        signing.signature_format_from_fields(conventions.fill_signature_defaults(signature_fields))
        != sub.signature_format
    ):
        overrides["signature_scheme"] = sub.signature_scheme
        has_header = signing.option_applies_to_scheme("signature_header", sub.signature_scheme)
        if is_moving and has_header and sub.signature_format.header:
            overrides["signature_header"] = sub.signature_format.header
    if conventions.header_templates and not sub.header_templates:
        overrides["header_templates"] = []
    if sub.http_method != conventions.http_method:
        overrides["http_method"] = sub.http_method
    if conventions.off_when_gone and not sub.off_when_gone:
        overrides["off_when_gone"] = False
    return overrides


def _seal_secret_fields(
    fields: dict[str, Any], secrets: SubscriptionSecrets, seal: Callable[[str], str]
) -> None:
    def seal_if_sensitive(text: str, shown: object = None) -> object:
        return text if text == shown else {"sealed": seal(text)}

    fields["url"] = seal_if_sensitive(secrets.url, fields["url"])
    fields["secret"] = seal_if_sensitive(secrets.secret)
    if secrets.headers:
        fields["headers"] = {
            name: seal_if_sensitive(text) for name, text in secrets.headers.items()
        }
    if client := secrets.oauth2:
        fields["oauth2"] |= {
            "token_url": seal_if_sensitive(client.token_url, fields["oauth2"]["token_url"]),
            "client_secret": seal_if_sensitive(client.client_secret),
        }
    if certificate := secrets.client_certificate:
        fields["client_certificate"] = {
            "certificate": certificate.certificate,
            "key": seal_if_sensitive(certificate.key),
        }


def _drop_defaults(fields: dict[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value != defaults.get(name)}
