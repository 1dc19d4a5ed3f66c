"""The OpenAPI document is valid, complete and up to date."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from flask import Flask
from openapi_spec_validator import validate

from fencepost.dashboard.api.openapi import describe_api, is_documented_route
from fencepost.shapes.descriptions import FIELD_DESCRIPTIONS
from support import ROOT
from support.dashboard import Api

METHODS = {"get", "post", "patch", "delete"}


@pytest.fixture(name="document", scope="module")
def _document(app: Flask) -> dict[str, Any]:
    return describe_api(app)


def operations(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {
        operation["operationId"]: operation
        for path in document["paths"].values()
        for method, operation in path.items()
        if method in METHODS
    }


@pytest.mark.slow
def test_the_document_is_valid(document: dict[str, Any]) -> None:
    validate(document)


def test_no_route_is_missing(app: Flask, document: dict[str, Any]) -> None:
    for rule in app.url_map.iter_rules():
        is_page = not rule.rule.startswith("/api/") and not is_documented_route(rule)
        name = app.view_functions[rule.endpoint].__name__
        assert is_page or name in operations(document), rule
    routes = [rule for rule in app.url_map.iter_rules() if is_documented_route(rule)]
    assert len(operations(document)) == len(routes), "two routes share an operationId"


def test_every_operation_has_a_summary_and_a_success_response(document: dict[str, Any]) -> None:
    for name, operation in operations(document).items():
        assert operation["summary"], name
        assert any(status.startswith("2") for status in operation["responses"]), name


OWN = {
    "/login", "/login/<>", "/logout", "/settings", "/settings/password", "/settings/end-sessions",
    "/practice/subscription", "/practice/status", "/own-mail", "/tenants/<>/stop-mail",
}  # fmt: skip
"""Forms without an API route: the user's own login and settings, and the practice receiver.

The API removes a portal contact with a field of the tenant's PATCH.
"""


def spread(rule: str) -> Iterator[str]:
    """Yield a rule's paths, one for each alternative of its ``any(...)`` converter."""
    words = re.search(r"<any\((.*)\):\w+>", rule)
    for word in words[1].split(",") if words else [""]:
        path = rule.replace(words[0], word.strip(" '")) if words else rule
        yield re.sub(r"<[^>]+>", "<>", path)


def test_every_dashboard_form_has_an_api_route(app: Flask) -> None:
    rules = [rule for rule in app.url_map.iter_rules() if "POST" in (rule.methods or ())]
    forms = {path for rule in rules for path in spread(rule.rule)} - OWN
    here = {
        f"/api/v1{path.removeprefix('/settings')}" for path in forms if not path.startswith("/api/")
    }
    assert len(here) > 15
    # These are methods of the API: PATCH and DELETE.
    by_method = {
        f"/api/v1/{things}/<>/{name}"
        for things in ("subscriptions", "event-types", "tenants")
        for name in ("update", "remove")
    }
    # Forms for POST /replays and /mail/tests, and a second place to reveal a delivery's payload.
    second = {"/api/v1/replays/new", "/api/v1/mail", "/api/v1/events/<>/payload/reveal"}
    assert here - forms == by_method | second


def test_document_is_public_and_matches_the_committed_copy(
    api: Api, document: dict[str, Any]
) -> None:
    committed = ROOT / "docs" / "openapi.json"
    assert api.client.get("/openapi.json").json == document == json.loads(committed.read_bytes())


def test_every_field_and_parameter_is_described(document: dict[str, Any]) -> None:
    schemas = document["components"]["schemas"]
    fields = [pair for each in schemas.values() for pair in each["properties"].items()]
    operations = [each for path in document["paths"].values() for each in path.values()]
    fields += [(one["name"], one) for each in operations for one in each["parameters"]]
    assert all(each["description"] for _, each in fields)
    assert {key.rpartition(".")[2] for key in FIELD_DESCRIPTIONS} <= {name for name, _ in fields}
    assert all(name.isalnum() for name in schemas)
