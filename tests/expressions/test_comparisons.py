"""The fan-out decides plain comparisons itself, and must agree with the evaluator."""

import json
from datetime import UTC, datetime
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fencepost.expressions.comparisons import evaluate_simple_filter
from fencepost.expressions.sandbox import (
    FILTER_MATCHED_RESULT,
    EvaluationJob,
    FilterNotMatched,
    InputEvent,
)
from support.evaluators import run_jobs

VALUES = [
    0,
    1,
    -1,
    100,
    1.0,
    2**63,
    2**64,
    -(2**70),
    True,
    False,
    None,
    "",
    "a",
    "ab",
    "é",
    "1",
    [],
]
CONSTANTS = ["0", "1", "-1", "100", "true", "false", '""', "'a'", '"é"', '"""a"""', '"\\x61"', "1u"]
FIELDS = ["payload.a", "payload.b", "payload.b.a", "payload", "event.type", "event.tenant"]
FORMS = ["{} == {}", "{} != {}", "{} < {}", "{} <= {}", "{} > {}", "{} >= {}", "{}.startsWith({})"]

values = st.sampled_from(VALUES)
conditions = st.builds(str.format, *map(st.sampled_from, (FORMS, FIELDS, CONSTANTS)))
payloads = values | st.fixed_dictionaries(
    {"a": values, "b": values | st.fixed_dictionaries({"a": values})}
)


def job(text, payload=b"{}", *, event_type="invoice.paid", tenant="a"):
    at = datetime(2026, 1, 1, tzinfo=UTC)
    return EvaluationJob("filter", text, InputEvent(UUID(int=1), event_type, tenant, at, payload))


def disagreements(sandbox, jobs):
    decided = [one for one in jobs if evaluate_simple_filter(one)]
    pairs = zip(decided, run_jobs(sandbox, decided), strict=True)
    return [(one, result) for one, result in pairs if result != evaluate_simple_filter(one)]


def test_every_comparison_agrees_with_the_evaluator(sandbox):
    jobs = [
        job(form.format("payload.a", constant), json.dumps({"a": value}).encode())
        for form in FORMS
        for constant in CONSTANTS
        for value in VALUES
    ]
    assert sum(bool(evaluate_simple_filter(one)) for one in jobs) > 150
    assert disagreements(sandbox, jobs) == []


@settings(max_examples=50)
@given(st.lists(conditions, min_size=1, max_size=3), st.lists(payloads, min_size=10, max_size=20))
def test_conjunctions_agree_with_the_evaluator(sandbox, parts, bodies):
    jobs = [job(" && ".join(parts), json.dumps(body).encode()) for body in bodies]
    assert disagreements(sandbox, jobs) == []


def test_the_first_false_condition_is_named_as_it_was_written():
    text = 'event.type.startsWith("invoice.") && payload.b.a  >  1 && payload.a == 1'
    assert evaluate_simple_filter(job(text, b'{"a": 2, "b": {"a": 1}}')) == FilterNotMatched(
        "payload.b.a  >  1"
    )
    assert evaluate_simple_filter(job(text, b'{"a": 1, "b": {"a": 2}}')) == FILTER_MATCHED_RESULT


@pytest.mark.parametrize(
    "text",
    [
        "payload.missing == 1",
        "payload.a == true",
        "payload.a == 1 || payload.a == 2",
        "payload.a + 1 == 2",
        "payload.a == 01",
        "startsWith(event.type, 'x')",
        "payload.a ==",
        "(" * 190,
        "[" * 5,
    ],
)
def test_a_filter_that_is_no_simple_comparison_is_left_to_the_evaluator(text):
    assert evaluate_simple_filter(job(text, b'{"a": 1}')) is None


@pytest.mark.parametrize(
    "payload", [b"", b"\xff", b'{"a": 1', b'{"a": %s1%s}' % (b"[" * 4000, b"]" * 4000)], ids=len
)
def test_a_malformed_or_deeply_nested_payload_is_left_to_the_evaluator(payload):
    assert evaluate_simple_filter(job("payload.a == 2", payload)) is None
