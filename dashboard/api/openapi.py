"""The OpenAPI document, generated from the route declarations."""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from functools import lru_cache
from http import HTTPStatus
from typing import Annotated, Any, Final

import msgspec
from flask import Blueprint, Flask, Response, current_app, jsonify, request
from werkzeug.routing import Rule

from fencepost import __version__, events
from fencepost.dashboard import idempotency
from fencepost.dashboard.access import customers
from fencepost.dashboard.api.errors import (
    ERROR_CODES_BY_STATUS,
    PROBLEM_MEDIA_TYPE,
)
from fencepost.dashboard.api.requests import declared_query_parameters
from fencepost.dashboard.api.responses import responses_from_return_type
from fencepost.dashboard.api.schemas import (
    JsonObject,
    SchemaRegistry,
    adapt_for_code_generators,
    field_description,
)
from fencepost.dashboard.auth import NO_LOGIN_REQUIRED, requires_no_login, role_required_by_view
from fencepost.dashboard.runtime import process_services
from fencepost.shapes import EventType, Id, Number, Problem, TenantId

ViewFunction = Callable[..., Any]

_JSON_MEDIA_TYPE: Final = "application/json"
_API_DESCRIPTION: Final = """\
All routes except `/healthz`, `/readyz`, `/statusz`, public keys and this document require
`Authorization: Bearer <token>`. A token's role determines what it can do.

**Errors** are RFC 9457 problem documents with a stable `code` and a human-readable `detail`.
After a 429 or 503 nothing was changed, and `Retry-After` has the number of seconds to wait.

**Lists** are paginated. Pass `next` as `after`, or `prev` as `before`, with the same filters.

**Publishing and creating** with an idempotency key are safe to retry: they take effect once.
"""
_RESPONSE_HEADERS_BY_STATUS: Final[Mapping[int, JsonObject]] = {
    201: {"Location": ("URL of the new resource", {"type": "string", "format": "uri-reference"})},
    401: {"WWW-Authenticate": ("the scheme to use", {"type": "string"})},
    429: {"Retry-After": ("seconds to wait", {"type": "integer", "minimum": 0})},
    503: {"Retry-After": ("seconds to wait", {"type": "integer", "minimum": 0})},
}
_PATH_PARAMETER_TYPES: Final[Mapping[str, Any]] = {
    "source": str,
    "event_type": EventType,
    "number": Number,
    "tenant": TenantId,
}
_OPENAPI_NAME_BY_PATH_PARAMETER: Final = {"event_id": "event", "event_type": "event"}
"""OpenAPI treats paths that differ only in parameter names as one, so they must share a name."""
_OPERATIONS_BY_TAG: Final = {
    "tenants": {"reports"},
    "exchanges": {"read_attempt", "reveal_payload", "reveal_transformed_body"},
    "health": {"healthz", "metrics", "readyz", "statusz"},
    "ingest": {"publish_event", "publish_batch"},
    "lookups": {"dlq", "search"},
    "openapi": {"openapi.json"},
    "people": {"users"},
}
"""The OpenAPI tags that differ from a path's first segment, with their resources and operations.

Generated clients depend on the tags.
"""

_IdempotencyKeyHeader = Annotated[
    str,
    msgspec.Meta(
        description="for a day, a repeat gets the first answer again",
        pattern=events.IDEMPOTENCY_KEY_PATTERN,
    ),
]

_PATH_PARAMETER_PATTERN: Final = re.compile(r"<(?:\w+:)?(\w+)>")

blueprint = Blueprint("openapi", __name__)


@lru_cache(maxsize=1)
def describe_api(app: Flask) -> JsonObject:
    """Build the OpenAPI document. Cached because it takes about 0.1 s."""
    paths: dict[str, JsonObject] = {}
    tags: set[str] = set()
    schemas = SchemaRegistry()
    rules = filter(is_documented_route, app.url_map.iter_rules())
    for rule in sorted(rules, key=lambda rule: rule.rule):
        view = app.view_functions[rule.endpoint]
        tags.add(_operation_tag(rule, view))
        path = paths.setdefault(_PATH_PARAMETER_PATTERN.sub(_to_openapi_placeholder, rule.rule), {})
        for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}:
            path[method.lower()] = _describe_operation(rule, view, schemas)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Fencepost", "version": __version__, "description": _API_DESCRIPTION},
        "servers": [{"url": "/"}],
        "security": [{"token": []}],
        "tags": [{"name": name} for name in sorted(tags)],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {
                code: _describe_error_response(status, schemas)
                for status, code in ERROR_CODES_BY_STATUS.items()
            },
            "schemas": schemas.components,
        },
    }


def is_documented_route(rule: Rule) -> bool:
    """Return whether a route belongs in the document, as opposed to being a page."""
    return rule.endpoint.partition(".")[0] in {"api", "health", "openapi"}


def _describe_operation(rule: Rule, view: ViewFunction, schemas: SchemaRegistry) -> JsonObject:
    role = role_required_by_view(view)
    summary, _, details = (inspect.getdoc(view) or "").replace("``", "`").partition("\n")
    customer_note = (
        " Customers may use it." if rule.endpoint in customers.PORTAL_ROUTE_BY_API_ROUTE else ""
    )
    role_note = "" if role == NO_LOGIN_REQUIRED else f"\n\nNeeds the role {role}.{customer_note}"
    operation: JsonObject = {
        "operationId": view.__name__,
        "tags": [_operation_tag(rule, view)],
        "summary": summary.rstrip("."),
        "description": f"{details.strip()}{role_note}".strip(),
        "parameters": [
            *_describe_path_parameters(rule),
            *_describe_query_parameters(view),
            *_describe_header_parameters(rule, view),
        ],
    }
    if role == NO_LOGIN_REQUIRED:
        operation["security"] = []
    if body := _describe_request_body(view, schemas):
        operation["requestBody"] = body
    successes = {
        each.status: _describe_response(each.status, each.shape, schemas)
        for each in responses_from_return_type(view)
    }
    problems = _error_responses_by_status(rule, view, schemas, has_body=bool(body))
    responses = {**problems, **successes}
    operation["responses"] = {str(status): responses[status] for status in sorted(responses)}
    return operation


def _operation_tag(rule: Rule, view: ViewFunction) -> str:
    resource = rule.rule.removeprefix("/api/v1").split("/")[1]
    return next(
        (tag for tag, names in _OPERATIONS_BY_TAG.items() if names & {resource, view.__name__}),
        resource,
    )


def _to_openapi_placeholder(match: re.Match[str]) -> str:
    return f"{{{_OPENAPI_NAME_BY_PATH_PARAMETER.get(match[1], match[1])}}}"


def _describe_path_parameters(rule: Rule) -> Iterator[JsonObject]:
    for name in _PATH_PARAMETER_PATTERN.findall(rule.rule):
        shape = Id if name.endswith("_id") else _PATH_PARAMETER_TYPES[name]
        schema = msgspec.json.schema(shape)
        yield {
            "name": _OPENAPI_NAME_BY_PATH_PARAMETER.get(name, name),
            "in": "path",
            "required": True,
            "description": field_description("", name, schema),
            "schema": schema,
        }


def _describe_query_parameters(view: ViewFunction) -> Iterator[JsonObject]:
    shape = getattr(view, "query_shape", dict).__name__
    for parameter in declared_query_parameters(view).values():
        schema = deepcopy(dict(parameter.schema))
        description = {"description": field_description(shape, parameter.name, schema)}
        schema.pop("description", None)
        if parameter.is_repeatable:  # document only the array form, which covers a single value
            (schema,) = (each for each in schema["anyOf"] if each["type"] == "array")
        required = {"required": True} if parameter.is_required else {}
        yield {
            "name": parameter.name,
            "in": "query",
            **required,
            **description,
            "schema": adapt_for_code_generators(schema),
        }


def _describe_header_parameters(rule: Rule, view: ViewFunction) -> Iterator[JsonObject]:
    default_headers: dict[str, Any] = {}
    if rule.endpoint in idempotency.ROUTES_ACCEPTING_KEY:
        default_headers[idempotency.KEY_HEADER_NAME] = _IdempotencyKeyHeader
    for name, shape in getattr(view, "headers_read", default_headers).items():
        schema = msgspec.json.schema(shape)
        yield {
            "name": name,
            "in": "header",
            "description": schema.pop("description"),
            "schema": schema,
        }


def _describe_request_body(view: ViewFunction, schemas: SchemaRegistry) -> JsonObject | None:
    if (content := getattr(view, "body_media", None)) is not None:
        media = {
            name: {"schema": schemas.register_and_get_ref(shape)} for name, shape in content.items()
        }
        return {"required": True, "content": media}
    if (shape := getattr(view, "body_shape", None)) is not None:
        schema = schemas.register_and_get_ref(shape, is_closed=True)
        return {
            "required": bool(shape.__required_keys__),
            "content": {_JSON_MEDIA_TYPE: {"schema": schema}},
        }
    return None


def _describe_response(status: int, shape: Any, schemas: SchemaRegistry) -> JsonObject:  # noqa: ANN401  # any type
    response: JsonObject = {"description": HTTPStatus(status).phrase}
    is_failed_probe = status == HTTPStatus.SERVICE_UNAVAILABLE and shape is not None
    if not is_failed_probe:
        response |= _describe_response_headers(status)
    if shape is not None:
        response["content"] = {_JSON_MEDIA_TYPE: {"schema": schemas.register_and_get_ref(shape)}}
    elif status != HTTPStatus.NO_CONTENT:
        response["content"] = {"text/plain": {"schema": {"type": "string"}}}
    return response


def _describe_error_response(status: int, schemas: SchemaRegistry) -> JsonObject:
    content = {PROBLEM_MEDIA_TYPE: {"schema": schemas.register_and_get_ref(Problem)}}
    return {
        "description": HTTPStatus(status).phrase,
        **_describe_response_headers(status),
        "content": content,
    }


def _describe_response_headers(status: int) -> JsonObject:
    headers = {
        name: {"description": text, "required": True, "schema": schema}
        for name, (text, schema) in _RESPONSE_HEADERS_BY_STATUS.get(status, {}).items()
    }
    return {"headers": headers} if headers else {}


def _error_responses_by_status(
    rule: Rule, view: ViewFunction, schemas: SchemaRegistry, *, has_body: bool
) -> Mapping[int, JsonObject]:
    """Describe a route's error responses by status."""
    role = role_required_by_view(view)
    if not rule.endpoint.startswith("api."):
        refusals = () if role == NO_LOGIN_REQUIRED else (401, 503)
        return {status: _describe_response(status, None, schemas) for status in refusals}
    statuses = [400, 422, 503] if role == NO_LOGIN_REQUIRED else [400, 401, 403, 422, 429, 503]
    fields = getattr(getattr(view, "body_shape", None), "__annotations__", ())
    if rule.arguments or "subscription" in fields:
        statuses += [404]
    if has_body:
        statuses += [408, 409, 413, 415]
    return {
        status: {"$ref": f"#/components/responses/{ERROR_CODES_BY_STATUS[status]}"}
        for status in statuses
    }


@blueprint.get("/openapi.json")
@requires_no_login
def read_document() -> Response:
    """Get this OpenAPI document."""
    document = {
        **describe_api(current_app),
        "servers": [{"url": request.script_root or "/"}],
    }
    # A custom header prefix means that the installation has its own brand. Its customers read this
    # document, so omit Fencepost's name.
    if process_services().settings.conventions.has_custom_header_prefix:
        document["info"] = document["info"] | {"title": "Webhooks"}
    return jsonify(document)
