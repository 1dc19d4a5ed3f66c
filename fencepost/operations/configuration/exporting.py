"""Collects the database's configuration as the sections of a file that ``apply`` reads."""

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
from fencepost.relay.sources import DEFAULT_ROW_RETENTION_SECONDS, Source
from fencepost.store.configuration import imports, snapshot
from fencepost.store.configuration.secrets import SubscriptionSecrets, read_subscription_secrets
from fencepost.store.history.audit import log_single_object_action
from fencepost.store.relay import sources
from fencepost.store.sending.holds import list_holds
from fencepost.subscriptions.conventions import InstallationConventions
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.defaults import to_spell_out
from fencepost.subscriptions.options import (
    CUSTOMER_LIMIT_FIELDS,
    OPTIONS_BY_NAME,
    SCHEDULE_FIELDS,
    SubscriptionOptions,
)


def export_sections(
    ctx: OperationContext, tenant: str | None, recipient: RecipientPublicKey | None
) -> dict[str, list[dict[str, Any]]]:
    """Return the file's sections, without default values. Only a ``recipient`` gets secrets."""
    sections: dict[str, list[dict[str, Any]]] = {name: [] for name in FIELD_TYPES_BY_SECTION}
    for section, fields in _export_subscriptions(ctx, tenant, recipient):
        sections[section].append(fields)
    for id_, limits in snapshot.read_all_tenant_settings(ctx.conn).items():
        fields = _drop_defaults(limits, DEFAULT_TENANT_SETTINGS)
        if not recipient:  # a file that is applied again and again must not bring a pause back
            fields.pop("paused", None)
        if fields and tenant in (None, id_):
            sections["tenants"].append({"id": id_, **fields})
    if tenant is not None:
        return {name: items for name, items in sections.items() if items or name == "subscriptions"}
    del sections["sources"]  # few installations have any, so an empty section is left out
    if stored := sources.list_sources(ctx.conn):
        sections["sources"] = [_export_source(ctx, source, recipient) for source in stored]
    type_defaults = asdict(EventType(""))
    for event_type in snapshot.read_all_event_types(ctx.conn):
        sections["event_types"].append(
            _drop_defaults(asdict(event_type) | {"updated_at": None}, type_defaults)
        )
    return sections


def describe_left_behind(ctx: OperationContext, tenant: str | None) -> Iterator[str]:
    """Yield a warning for the holds, old secrets and portal contacts, which no file carries."""
    for hold in list_holds(ctx.conn):
        yield f"the hold of {hold.subject} does not move. Start it on the target too."
    for id_ in snapshot.list_rotating_ids(ctx.conn, tenant):
        yield f"the old secret of subscription {id_} does not move. Its receiver needs the new one."
    for tenant_id in snapshot.list_tenants_with_portal_contacts(ctx.conn, tenant):
        yield f"the portal contacts of tenant {tenant_id} do not move. They must tick again."


def _export_subscriptions(
    ctx: OperationContext, tenant: str | None, recipient: RecipientPublicKey | None
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each subscription's section and fields.

    It has an id if its name is not unique, or if it is managed and so may be removed at any time.
    """
    keyring = ctx.endpoint_keyring if recipient else None
    subs = snapshot.read_all_subscriptions(ctx.conn, tenant=tenant)
    import_ids = imports.read_import_ids(ctx.conn)
    name_counts = Counter((sub.tenant, sub.name) for sub in subs)
    for sub in sorted(subs, key=lambda sub: (sub.tenant or "", sub.name, sub.id)):
        fields = _export_subscription(sub, ctx.settings.conventions, is_moving=bool(recipient))
        if sub.managed or name_counts[sub.tenant, sub.name] > 1:
            fields = {"name": sub.name, "id": str(sub.id), **fields}
        if sub.id in import_ids:
            fields["import_ids"] = tuple(import_ids[sub.id])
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
    return _drop_defaults(
        fields, {"schema": "public", "keep_seconds": DEFAULT_ROW_RETENTION_SECONDS}
    )


def _export_subscription(
    sub: Subscription, conventions: InstallationConventions, *, is_moving: bool
) -> dict[str, Any]:
    defaults = asdict(SubscriptionOptions(name=""))
    if section_for_subscription(sub.event_types) == "alerts":
        defaults["event_types"] = (ALERT_EVENT_TYPE_GLOB,)
    terms = {name: getattr(sub, name) for name in OPTIONS_BY_NAME if name not in SCHEDULE_FIELDS}
    if not is_moving:  # applying the file later would undo what the customer has chosen since
        terms |= dict.fromkeys(CUSTOMER_LIMIT_FIELDS)
    leading_fields = {"name": sub.name, "tenant": sub.tenant, "url": sub.endpoint_masked}
    fields = _drop_defaults(leading_fields | terms, defaults)
    entry = {**fields, "event_types": sub.event_types}
    fields |= to_spell_out(sub, entry, None if is_moving else conventions)
    if is_moving and sub.state != "active":
        flag = "turned_off" if sub.state == "off" else "paused"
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
        if client.parameters:
            fields["oauth2"]["parameters"] = {
                name: seal_if_sensitive(text) for name, text in client.parameters
            }
    if certificate := secrets.client_certificate:
        fields["client_certificate"] = {
            "certificate": certificate.certificate,
            "key": seal_if_sensitive(certificate.key),
        }


def _drop_defaults(fields: dict[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value != defaults.get(name)}
