"""The API's recorded examples are repeatable, independent of each other, and plausible."""

import json
import re
from datetime import datetime
from uuid import UUID

import api_examples
import api_reference
import jsonschema_rs
import pytest

from support import ROOT

TEXT = api_examples.FILE.read_text("utf-8")
EXAMPLES = json.loads(TEXT)
OPENAPI = json.loads((ROOT / "docs/openapi.json").read_bytes())


def response(method, path):
    return EXAMPLES[f"{method} /api/v1/{path}"]["response"]


@pytest.mark.slow
def test_another_recording_has_the_same_bytes():
    assert api_examples.record() == TEXT, "run: make docs"


@pytest.mark.slow
def test_an_added_call_that_creates_an_id_changes_no_other_example(monkeypatch):
    request = api_examples.ExampleSite.request

    def with_added_call(site, method, path, body):
        if path.startswith(("/api/v1/subscriptions", "/api/v1/events")):
            assert request(site, "POST", "/api/v1/tenants/acme/portal-link", {}).status_code == 200
        if path == "/api/v1/event-types/import":
            assert request(site, "POST", "/api/v1/mail/tests", {"recipient": "a@b.example"}).json[
                "id"
            ]
        return request(site, method, path, body)

    monkeypatch.setattr(api_examples.ExampleSite, "request", with_added_call)
    assert api_examples.record() == TEXT


def test_no_list_in_the_examples_is_empty():
    responses = {name: each["response"] for name, each in EXAMPLES.items()}
    empty = [name for name, each in responses.items() if '"data": []' in json.dumps(each)]
    assert empty == []


def test_ids_are_valid_and_agree_between_examples():
    ids = re.findall(r"\w{8}(?:-\w{4}){3}-\w{12}", TEXT)
    assert {UUID(each).version for each in ids} == {4, 7}
    delivery = response("GET", "deliveries/{delivery_id}")
    assert delivery["event_id"] == response("POST", "events/{event}")["id"]
    assert delivery["subscription_id"] == response("POST", "subscriptions")["id"]
    created_at = datetime.fromisoformat(delivery["created_at"])
    assert UUID(delivery["id"]).int >> 80 == round(created_at.timestamp() * 1000)


def test_times_follow_a_delivery_from_subscription_to_erasure():
    delivery = response("GET", "deliveries/{delivery_id}")
    times = [
        response("POST", "subscriptions")["created_at"],
        response("GET", "events/{event}")["published_at"],
        delivery["created_at"],
        *(
            row["at"]
            for row in response("GET", "deliveries/{delivery_id}/attempts/{number}")["rows"]
        ),
        delivery["dead_at"],
        response("POST", "deliveries/{delivery_id}/discard")["discarded_at"],
        response("POST", "events/{event}/erase")["erased_at"],
    ]
    assert times == sorted(set(times))


def test_responses_match_the_openapi_document():
    for name, example in EXAMPLES.items():
        if isinstance(example["response"], dict):
            method, path = name.split()
            described = OPENAPI["paths"][path][method.lower()]["responses"][str(example["status"])]
            schema = described["content"]["application/json"]["schema"]
            jsonschema_rs.validate(
                schema | {"components": OPENAPI["components"]}, example["response"]
            )


def test_an_operation_without_an_example_fails_the_reference():
    examples = {name: each for name, each in EXAMPLES.items() if name != "GET /healthz"}
    with pytest.raises(ValueError, match="GET /healthz"):
        api_reference.pages(OPENAPI, examples)
