"""``/docs``: the webhook documentation that a company shows to its customers."""

import re
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache
from itertools import islice
from operator import itemgetter
from statistics import mode
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, current_app, g, redirect, render_template, request
from flask.blueprints import BlueprintSetupState
from werkzeug.wrappers import Response

from fencepost.catalogue import written_json
from fencepost.catalogue.entries import EventType
from fencepost.catalogue.examples import resolve_schema_ref
from fencepost.dashboard.access import customers
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import (
    PORTAL_PATH,
    is_portal_request,
    portal_root_path,
    process_services,
)
from fencepost.dashboard.ui.htmx import render_page_or_fragment
from fencepost.dashboard.ui.picker import (
    build_picker_state,
    event_type_groups,
    visible_catalogue_types,
)
from fencepost.deliveries import retry
from fencepost.errors import NotFoundError
from fencepost.health.notices import MAX_RECIPIENT_ENDPOINTS, EndpointNotice
from fencepost.models import Subscription
from fencepost.resources import resource_path
from fencepost.store.configuration.event_types import get_event_type, get_event_types_by_name
from fencepost.store.configuration.subscriptions import list_subscriptions
from fencepost.subscriptions import signing, templates

blueprint = Blueprint("docs", __name__)

_SNIPPET_LANGUAGES: Final = ("Python", "Node", "Go", "PHP", "Ruby", "Java")
_ROUTE_PARAM_PATTERN: Final = re.compile(r"<(?:\w+:)?(?:\w+_)?(\w+)>")
# With more event types than this, the docs link to a page per type instead of showing each inline.
_MAX_INLINE_EVENT_TYPES: Final = 25
_MAX_SUBSCHEMAS_VISITED: Final = 400  # limits the work of listing one payload's fields
_ENDPOINT_NOTICE_DESCRIPTIONS: Final = {
    "failing": "Another of your endpoints has kept failing for ten minutes.",
    "paused": "Another of your endpoints was paused. Its events wait until you resume it.",
}


@blueprint.get("/docs")
@requires_role("viewer")
@also_in_portal
def index() -> Response:
    """Show the documentation, or one ``type``. With ``public_docs`` it needs no login."""
    if "actor" not in g and not is_portal_request():
        return redirect(request.script_root + PORTAL_PATH + request.full_path.removesuffix("?"))
    notices = {
        each.name: each for each in map(_catalogue_entry_for_notice, _ENDPOINT_NOTICE_DESCRIPTIONS)
    }
    context: dict[str, Any] = {"fields": list_payload_fields, "pretty": written_json.pretty}
    if name := request.args.get("type"):
        event_type = notices.get(name) or get_event_type(current_request_connection(), name)
        if event_type.is_hidden_from_some_tenants and "actor" not in g:
            raise NotFoundError(f"There is no event type {name}.")
        return render_page_or_fragment("docs/type.html", event_type=event_type, **context)
    groups = event_type_groups()
    signatures, presets, header_templates = _delivery_settings_to_document()
    names = [each.name for group in groups for each in group.types]
    inline = (
        get_event_types_by_name(current_request_connection(), names)
        if len(names) <= _MAX_INLINE_EVENT_TYPES
        else ()
    )
    return render_page_or_fragment(
        "docs/index.html",
        groups=groups,
        inline={each.name: each for each in inline} | notices,
        notices=notices.values(),
        max_told=MAX_RECIPIENT_ENDPOINTS,
        retry=retry,
        signatures=signatures,
        header_templates=header_templates,
        template_parts=templates.list_used_placeholders(header_templates),
        conventions=process_services().settings.conventions,
        presets=presets,
        api_url=_api_base_url(),
        routes=_list_customer_routes(),
        settings=process_services().settings,
        **context,
    )


def _delivery_settings_to_document() -> tuple[
    list[signing.SignatureFormat], dict[str | None, frozenset[int]], Sequence[str]
]:
    """Return the signature formats, retry presets and header templates to document for the user.

    They cover what the customer uses or can choose. The most used signature format is first.
    Each preset comes with the statuses that most of its subscriptions retry.
    """
    conventions = process_services().settings.conventions
    header_templates: Sequence[str] = conventions.header_templates
    schemes = (
        (None, "standard")
        if templates.needs_signing_secret(header_templates)
        else (None, "standard", "ed25519")
    )
    scheme_fields = [{"signature_scheme": scheme} for scheme in schemes]
    signatures = [
        signing.signature_format_from_fields(conventions.fill_signature_defaults(each))
        for each in scheme_fields
    ]
    presets: dict[str | None, frozenset[int]] = {
        conventions.retry_preset: retry.DEFAULT_RETRY_STATUSES
    }
    if "actor" in g and g.actor.tenant:
        subscriptions = list_subscriptions(
            current_request_connection(), tenant=g.actor.tenant, limit=200
        ).rows
        signatures[:0] = (
            each for each, _ in Counter(one.signature_format for one in subscriptions).most_common()
        )
        for preset in {one.retry_preset for one in subscriptions}:
            presets[preset] = mode(
                _retried_statuses(one) for one in subscriptions if one.retry_preset == preset
            )
        if subscriptions:
            header_templates = mode(one.header_templates for one in subscriptions)
    _, *others = dict.fromkeys(replace(one, with_standard=False) for one in signatures)
    return [signatures[0], *others], presets, header_templates


def _retried_statuses(sub: Subscription) -> frozenset[int]:
    statuses = retry.DEFAULT_RETRY_STATUSES.union(sub.retry_statuses)
    return statuses.difference(sub.no_retry_statuses, sub.success_statuses)


def _list_customer_routes() -> list[str]:
    """Return the method and path of each route that a customer's token may call."""
    return [
        f"{min(rule.methods - {'HEAD', 'OPTIONS'}):<6}"
        f" {_ROUTE_PARAM_PATTERN.sub(_route_param_in_braces, rule.rule)}"
        for endpoint in customers.PORTAL_ROUTE_BY_API_ROUTE
        for rule in current_app.url_map.iter_rules(endpoint)
        if rule.methods
    ]


def _route_param_in_braces(placeholder: re.Match[str]) -> str:
    return f"{{{placeholder[1]}}}"


def _catalogue_entry_for_notice(kind: str) -> EventType:
    example = EndpointNotice(
        id=UUID("019b7d2e-5c40-7a11-8f3b-6d0c9e4a7b52"),
        kind=kind,
        reason="failing",
        since=datetime(2026, 1, 2, 9, 30, tzinfo=UTC),
        tenant="",
        subscription_id=UUID("019a41f0-83d2-7c6e-b915-2f7a8c03d1e4"),
        name="billing",
        url="https://example.com/webhooks",
    )
    payload = example.payload_for_customer(process_services().settings.conventions)
    return EventType(str(payload["type"]), _ENDPOINT_NOTICE_DESCRIPTIONS[kind], example=payload)


@blueprint.record_once
def _register_template_globals(state: BlueprintSetupState) -> None:
    jinja = state.app.jinja_env
    jinja.globals.update(
        event_groups=event_type_groups,
        described_types=visible_catalogue_types,
        picker_form=build_picker_state,
        snippets=_verification_snippets,
        as_standard=signing.to_standard_webhooks_secret,
        public_keys_url=_public_keys_url,
    )
    jinja.globals["pick"] = jinja.get_template("_event_types.html").module


@lru_cache(maxsize=64)
def _verification_snippets(signature: signing.SignatureFormat) -> Mapping[str, str]:
    """Return code that verifies a signature, by language. Some schemes have none."""
    if not signature.header:  # no signature header is set; only the header templates carry it
        return {}
    if signature.fits_one_signature_only:
        return {
            name: render_template(f"verify/{name.lower()}.txt", how=signature)
            for name in _SNIPPET_LANGUAGES
        }
    subfolder = "" if signature.has_key_in_base64 else signature.scheme
    folder = resource_path("static") / "verify" / subfolder
    paths = {name: folder / f"{name.lower()}.txt" for name in _SNIPPET_LANGUAGES}
    prefix = "svix-" if signature.scheme == "svix" else "webhook-"
    return {
        name: path.read_text("utf-8").replace("webhook-", prefix)
        for name, path in paths.items()
        if path.is_file()
    }


def _api_base_url() -> str:
    root = request.host_url.rstrip("/") + portal_root_path().removesuffix(PORTAL_PATH)
    return (process_services().settings.public_url or root).rstrip("/")


def _public_keys_url(subscription_id: object) -> str:
    return f"{_api_base_url()}/api/v1/subscriptions/{subscription_id}/public-keys"


# A JSON Schema as a table of fields


@dataclass(frozen=True, slots=True)
class PayloadField:
    """A field of a payload, at a path such as ``lines[].amount``."""

    path: str
    is_required: bool
    schema: dict[str, Any]

    @property
    def json_type_text(self) -> str:
        """The field's JSON types in words: ``string or null``."""
        variants = [
            self.schema,
            *_schema_keyword_value(self.schema, "anyOf", list),
            *_schema_keyword_value(self.schema, "oneOf", list),
        ]
        kinds = (
            kind
            for variant in variants
            for kind in _schema_keyword_value(variant, "type", list)
            or [_schema_keyword_value(variant, "type", str)]
        )
        return " or ".join(dict.fromkeys(str(kind) for kind in kinds if kind))

    @property
    def allowed_values(self) -> list[Any]:
        """The field's allowed values, if the schema lists them."""
        if "const" in self.schema:
            return [self.schema["const"]]
        return _schema_keyword_value(self.schema, "enum", list)


def list_payload_fields(root: object) -> tuple[list[PayloadField], bool]:
    """Return a schema's fields in their written order, and whether the deepest were left out."""
    fields_by_path: dict[str, tuple[tuple[int, ...], PayloadField]] = {}
    queue: deque[tuple[PayloadField, tuple[int, ...], set[str]]] = deque()
    queue.append((_make_payload_field("", root), (), {"#"}))
    for _ in range(_MAX_SUBSCHEMAS_VISITED):
        if not queue:
            break
        field, position, followed_refs = queue.popleft()
        ref = _schema_keyword_value(field.schema, "$ref", str)
        field = replace(field, schema=resolve_schema_ref(root, ref) | field.schema)
        if field.path and not field.path.endswith("[]"):
            fields_by_path.setdefault(field.path, (position, field))
        if not ref or ref not in followed_refs:
            children = enumerate(_nested_payload_fields(field))
            queue.extend(
                (child, (*position, index), followed_refs | {ref}) for index, child in children
            )
    return [field for _, field in sorted(fields_by_path.values(), key=itemgetter(0))], bool(queue)


def _nested_payload_fields(parent: PayloadField) -> Iterator[PayloadField]:
    path, schema = parent.path, parent.schema
    required = _schema_keyword_value(schema, "required", list)
    for subschema in _schema_keyword_value(schema, "allOf", list):
        yield _make_payload_field(path, subschema)
    for name, subschema in islice(
        _schema_keyword_value(schema, "properties", dict).items(), _MAX_SUBSCHEMAS_VISITED
    ):
        if subschema is not False:
            child_path = f"{path}.{name}" if path else name
            yield _make_payload_field(child_path, subschema, is_required=name in required)
    if "items" in schema:
        yield _make_payload_field(f"{path}[]", schema["items"])
    any_of = _schema_keyword_value(schema, "anyOf", list)
    one_of = _schema_keyword_value(schema, "oneOf", list)
    for subschema in any_of + one_of:
        if isinstance(subschema, dict):
            # A field of an anyOf or oneOf option is required only if the enclosing schema says so.
            yield _make_payload_field(path, subschema | {"required": required})


def _make_payload_field(path: str, schema: object, *, is_required: bool = False) -> PayloadField:
    keywords = schema if isinstance(schema, dict) else {}
    return PayloadField(path, is_required, keywords)


def _schema_keyword_value[T](schema: object, keyword: str, kind: type[T]) -> T:
    """Return a schema keyword's value, or an empty ``kind`` if it is missing or of another type."""
    value = schema.get(keyword) if isinstance(schema, dict) else None
    return value if isinstance(value, kind) else kind()
