"""Filters and transformations in their real process: results, messages and limits."""

import json
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from uuid import UUID

import pytest

from fencepost import child_processes
from fencepost.errors import InvalidInputError
from fencepost.expressions.sandbox import (
    CPU_LIMIT_EXCEEDED_RESULT,
    EvaluationFailed,
    EvaluationJob,
    EvaluationPostponed,
    FilterMatched,
    FilterNotMatched,
    InputEvent,
    Sandbox,
    TransformedBody,
)
from fencepost.expressions.source import find_fields_read
from fencepost.subscriptions import chat
from fencepost.subscriptions.spec import parse_expression
from support.evaluators import run_jobs
from support.waiting import eventually

INVOICE = {"id": "in_1", "total": 120, "card": "SECRET", "lines": [{"qty": 2}], "note": None}
SLOW = "payload.n.all(a, payload.n.all(b, payload.n.all(c, a + b + c >= 0)))"
NUMBERS = {"n": list(range(1000))}


def subject(payload=INVOICE, event_type="invoice.paid"):
    raw = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    return InputEvent(UUID(int=7), event_type, "acme", datetime(2026, 1, 2, tzinfo=UTC), raw)


@pytest.fixture
def run(sandbox):
    return lambda purpose, text, *args: run_jobs(
        sandbox, [EvaluationJob(purpose, text, subject(*args))]
    )[0]


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ('payload.total > 100 && event.type.startsWith("invoice.")', FilterMatched()),
        ('payload.total > 99.5 && event.tenant == "acme"', FilterMatched()),
        ("true && payload.total > 500 // big\n && false", FilterNotMatched("payload.total > 500")),
        ('payload.id == "a && b" && true', FilterNotMatched('payload.id == "a && b"')),
        ("false && true || true", FilterMatched()),
        ("false && true ? false : true", FilterMatched()),
        ("(true && false) && true", FilterNotMatched("(true && false)")),
        ("payload.gone > 1 && has(payload.gone)", FilterNotMatched("has(payload.gone)")),
        ("payload.lines.exists(l, l.qty > 1 && l.qty < 3)", FilterMatched()),
        ('payload["total"] == 120 && size(payload) == 5 && payload.size() == 5', FilterMatched()),
        ('string(has(payload.id)) == "true"', FilterMatched()),
        ("has(payload.event) && payload.event.name == 'a'", FilterNotMatched("has(payload.event)")),
        ("payload.note == null && has(payload.note)", FilterMatched()),
        ('event.time > timestamp("2026-01-01T00:00:00Z")', FilterMatched()),
        ('payload.id.upperAscii().split("_")[0] == "IN" && math.abs(-1) == 1', FilterMatched()),
    ],
)
def test_a_filter_names_the_condition_that_decided(run, text, result):
    assert parse_expression("filter", text) == text
    assert run("filter", text) == result


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ('event.type == "payload"', ()),
        ("event.type == 'a' // payload", ()),
        (r'r"\" == "" || """ " payload """ == "\" payload"', ()),
        ("has(payload.a) && payload . b.c > 1", ("a", "b")),
        ("payload.a > 1 && size(payload) > 1", None),
        ("payload.exists(key, key == 'a')", None),
    ],
)
def test_only_the_fields_that_an_expression_names_are_read(text, fields):
    assert find_fields_read(text).payload_fields == fields


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (b"a=1&b=2", 'payload.startsWith("a=1")'),
        (b"\xff\xfe\xfd", "size(payload) == 3"),
        (b'\xef\xbb\xbf{"a": 1}', "payload.a == 1"),
        (b"[1, 2]", "payload[1] == 2"),
        (b'{"b": 1e999, "c": "\\ud800"}', "payload.c == '?' && payload.b > 1"),
        (b'{"a": 9007199254740993}', "payload.a - 9007199254740992 == 1"),
    ],
)
def test_a_payload_is_json_or_else_text_or_bytes(run, payload, text):
    assert run("filter", text, payload) == FilterMatched()


@pytest.mark.parametrize(
    ("text", "content_type", "data"),
    [
        (
            '{"text": "Invoice " + payload.id + " paid"}',
            "application/json",
            b'{"text":"Invoice in_1 paid"}',
        ),
        (
            '{"z": [1, 2.5, null], "a": event.time, "é": event.id}',
            "application/json",
            '{"a":"2026-01-02T00:00:00Z","z":[1,2.5,null],"é":"%s"}'.encode()
            % str(UUID(int=7)).encode(),
        ),
        ('"Paid: " + truncate(payload.id, 3)', "text/plain; charset=utf-8", "Paid: in…".encode()),
    ],
)
def test_a_transformation_gives_json_or_text(run, text, content_type, data):
    assert run("transform", text) == TransformedBody(content_type, data)


@pytest.mark.parametrize(
    ("purpose", "text", "message"),
    [
        ("filter", "true &&\n payload.totl > 1", "line 2, column 10: there is no field 'totl'"),
        ("filter", "payload[payload.card] == 1", "a map lacks the key"),
        ("filter", "int(payload.card) > 1", "int() cannot take these arguments"),
        ("filter", "payload.id.matches('(' + payload.card)", "matches() needs a valid regular"),
        ("filter", "payload.card > 1", "convert one with string()"),
        ("filter", "payload.card", "must be true or false"),
        ("filter", "payload.lines[5].qty > 1", "a list is too short"),
        ("filter", "payload.total * 9223372036854775807 > 1", "overflowed"),
        ("transform", '"Total " + payload.total', "string + int is not defined"),
        ("transform", "payload.total", "must be a map, list or string"),
        ("transform", "{payload.total: 1}", "must be strings"),
        ("transform", "lists.range(200000).map(n, payload.card).join()", ""),
    ],
)
def test_an_error_message_has_the_cause_but_no_payload_values(run, purpose, text, message):
    result = run(purpose, text)
    assert isinstance(result, EvaluationFailed)
    assert message in result.message
    assert "SECRET" not in result.message
    assert "120" not in result.message


@pytest.mark.parametrize(
    ("purpose", "text", "message"),
    [
        ("filter", "true &&\npayload.total >", "line 2, column 16: the expression ends too early"),
        ("filter", "payload.total = 1", "line 1, column 15"),
        ("filter", "paylod.total > 1", "column 1: there is no variable 'paylod'; did you mean pay"),
        ("filter", "event.typ3 == 'a'", "column 7: there is no field of event named 'typ3'; did"),
        ("filter", "event.type.startswith('a')", "no function 'startswith'; did you mean startsW"),
        ("filter", "event.type", "must be true or false"),
        ("filter", "event.type > 1", "convert one"),
        ("filter", "(" * 1900 + "true" + ")" * 1900, "filter: "),
        ("filter", "true" + " " * 4000 + "&& true", "at most 4000 characters"),
        ("filter", "'\0' == ''", "control characters"),
        ("filter", "'\ud800' == ''", "control characters"),
        ("filter", True, "as text"),
        ("filter", SLOW.replace("payload.n", "lists.range(1000)"), "longer than 100 ms"),
        ("transform", "slak", "one of slack, teams, discord"),
        ("transform", "1 + 1", "must be a map"),
    ],
)
def test_a_wrong_expression_is_refused_when_saved(purpose, text, message):
    with pytest.raises(InvalidInputError) as caught:
        parse_expression(purpose, text)
    assert caught.value.field == purpose
    assert message in str(caught.value)


def test_saving_normalises_whitespace_line_endings_and_template_names():
    assert parse_expression("filter", " true &&\r\n\ttrue\r\n") == "true &&\n\ttrue"
    assert parse_expression("filter", " ") is None
    assert parse_expression("transform", "Slack") == "slack"
    assert parse_expression("transform", "payload") == "payload"


@pytest.mark.linux  # elsewhere, nothing limits its ten gigabytes
def test_an_expression_over_a_limit_does_not_fail_the_rest_of_its_batch(sandbox):
    huge = "payload.s.replace('x', payload.s) == ''"  # ten gigabytes
    wide = "payload.s.replace('x', '12345678901')"
    event = subject(NUMBERS | {"s": "x" * 100_000})
    jobs = [EvaluationJob("filter", text, event) for text in ("true", SLOW, "false", huge, "true")]
    first, slow, third, large, fifth, long = run_jobs(
        sandbox, [*jobs, EvaluationJob("transform", wide, event)]
    )
    assert (first, third, fifth) == (FilterMatched(), FilterNotMatched("false"), FilterMatched())
    assert "longer than 100 ms" in slow.message
    assert isinstance(large, EvaluationFailed)
    assert "larger than 1,048,576 bytes" in long.message


@pytest.mark.parametrize(
    ("text", "payload"), [(SLOW, NUMBERS), ("'x' in payload", {"lines": [{"n": 0}] * 200_000})]
)
def test_a_short_limit_stops_an_expression_and_the_loading_of_its_payload(sandbox, text, payload):
    jobs = [
        EvaluationJob("filter", text, subject(payload)),
        EvaluationJob("filter", "true", subject()),
    ]
    assert sandbox.run_within_time_budget(jobs, limit=0.002, spare=0.002) == [
        (CPU_LIMIT_EXCEEDED_RESULT, 0.002)
    ]
    assert run_jobs(sandbox, jobs[1:]) == [FilterMatched()]


def test_jobs_for_one_event_each_see_their_own_fields(sandbox):
    event = subject()
    texts = ["payload.total > 1", "payload.id != ''", "size(payload) == 5", "payload.total > 1"]
    assert (
        run_jobs(sandbox, [EvaluationJob("filter", text, event) for text in texts])
        == [FilterMatched()] * 4
    )


def test_a_batch_ends_when_its_time_is_spent(sandbox):
    job = EvaluationJob("filter", "payload.n.all(a, a >= 0)", subject(NUMBERS))
    assert [result for result, _ in sandbox.run_within_time_budget([job] * 50, budget=0)] == [
        FilterMatched()
    ]
    assert run_jobs(sandbox, [job._replace(text="false")]) == [FilterNotMatched("false")]


def test_large_payloads_go_in_several_messages(sandbox):
    events = [subject({"n": n, "s": "x" * 1_000_000}) for n in range(10)]
    results = run_jobs(
        sandbox, [EvaluationJob("transform", "[payload.n]", event) for event in events]
    )
    assert [result.data for result in results] == [b"[%d]" % n for n in range(10)]


@pytest.mark.slow
def test_the_evaluator_process_inherits_no_keys_and_is_replaced_when_killed(monkeypatch):
    monkeypatch.setenv("FENCEPOST_KEYS", "key1:SECRET")
    job = EvaluationJob("filter", "true", subject())
    with closing(Sandbox()) as sandbox:
        assert run_jobs(sandbox, [job]) == [FilterMatched()]
        (child,) = sandbox._processes  # noqa: SLF001
        pid = child._process.pid  # noqa: SLF001
        with open(f"/proc/{pid}/environ", "rb") as environ:  # noqa: PTH123
            assert b"SECRET" not in environ.read()
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: not child.is_running)
        assert run_jobs(sandbox, [job]) == [FilterMatched()]


@pytest.mark.slow
def test_a_job_is_postponed_when_its_fork_is_killed_from_outside():
    job = EvaluationJob("filter", SLOW, subject(NUMBERS))
    with closing(Sandbox()) as sandbox, ThreadPoolExecutor() as pool:
        run_jobs(sandbox, [job._replace(text="true")])
        pid = sandbox._processes[0]._process.pid  # noqa: SLF001
        fork = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        answer = pool.submit(sandbox.run_within_time_budget, [job], limit=600)
        eventually(lambda: "running" in Path(f"/proc/{fork}/status").read_text())
        os.kill(fork, signal.SIGKILL)
        assert [type(result) for result, _ in answer.result()] == [EvaluationPostponed]
        assert run_jobs(sandbox, [job._replace(text="true")]) == [FilterMatched()]


def test_jobs_are_postponed_when_the_evaluator_cannot_start(monkeypatch):
    monkeypatch.setattr(child_processes, "_find_python", lambda: shutil.which("false"))
    with closing(Sandbox()) as sandbox:
        assert {
            type(one) for one in run_jobs(sandbox, [EvaluationJob("filter", "true", subject())] * 2)
        } == {EvaluationPostponed}


@pytest.mark.parametrize("payload", [{"a": "``` <!channel> @everyone &"}, "x" * 50_000, b"\xff"])
def test_chat_messages_keep_a_payload_as_text_within_each_service_s_limit(run, payload):
    slack, teams, discord = (
        json.loads(run("transform", chat.resolve_transform_expression(name), payload).data)
        for name in chat.BODY_TEMPLATES
    )
    assert "<" not in slack["text"]
    assert slack["text"].count("```") == discord["content"].count("```") == 2
    assert len(slack["text"]) <= 4000
    assert len(discord["content"]) <= 2000
    assert discord["allowed_mentions"] == {"parse": []}
    title, body = teams["attachments"][0]["content"]["body"]
    assert title["inlines"][0]["text"] == "invoice.paid"
    assert body["inlines"][0]["type"] == "TextRun"
    assert len(json.dumps(teams)) < 28_000


@pytest.mark.parametrize(
    ("body", "is_failure"),
    [
        (b"ok", False),
        (b"1", False),
        (b"", False),
        (b'{"ok":true}', False),
        (json.dumps({"id": "1", "content": '{"ok": false, "state": "failed"}'}).encode(), False),
        (b'{"ok":false,"error":"channel_not_found"}', True),
        (b'{"status": "Failed"}', True),
        (b"Webhook message delivery failed with error: HTTP error 429", True),
    ],
)
def test_a_chat_service_s_200_can_be_a_failure(body, is_failure):
    assert chat.response_reports_failure(body) is is_failure
