"""Where the CEL library departs from the specification, results are corrected or rejected.

``scripts/cel_conformance.py`` runs the specification's own cases.
"""

import json
from datetime import UTC, datetime
from uuid import UUID

import pytest

from fencepost.errors import InvalidInputError
from fencepost.expressions.functions import REGISTERED_CEL_FUNCTIONS
from fencepost.expressions.sandbox import EvaluationFailed, EvaluationJob, FilterMatched, InputEvent
from fencepost.expressions.signatures import SIGNATURES_BY_FUNCTION
from fencepost.subscriptions.spec import parse_expression
from support.evaluators import run_jobs

WEI = 10**21 + 1
PAYLOAD = {
    "name": "Zoë 😀", "card": "SECRET", "total": 4111, "rate": 0.5, "paid": True, "coupon": None,
    "at": "2026-03-01T01:30:00.000000007+02:00", "seconds": 1798253000, "lowest": -(2**63),
    "span": "1h SECRET", "tags": ["a", 1, True], "lines": [{"tax": {"rate": 1}}, {"tax": None}],
    "wei": WEI, "more": WEI + 1, "debt": -WEI, "unsigned": 2**64 - 1, "amounts": [WEI, 1],
}  # fmt: skip
EVENT = InputEvent(
    UUID(int=7), "a.b", "acme", datetime(2026, 1, 2, tzinfo=UTC), json.dumps(PAYLOAD).encode()
)


@pytest.fixture(scope="module")
def run(sandbox):
    """Save an expression, and evaluate it."""
    return lambda purpose, text, event=EVENT: run_jobs(
        sandbox, [EvaluationJob(purpose, parse_expression(purpose, text), event)]
    )[0]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("[size(payload.name), payload.name.size(), size(payload.name + 'é')]", [5, 5, 6]),
        ("[size(payload.tags), size(bytes(payload.name)), size(payload.lines[0])]", [3, 9, 1]),
        ("int(event.time)", 1767312000),
        ("[timestamp(payload.seconds), timestamp(event.time)]",
         ["2026-12-26T02:43:20Z", "2026-01-02T00:00:00Z"]),
        ("string(event.time)", "2026-01-02T00:00:00Z"),
        ("string(timestamp(payload.at))", "2026-02-28T23:30:00.000000007Z"),
        ("[timestamp(payload.at).getHours(), timestamp(payload.at).getDate()]", [23, 28]),
        ("[event.time.getHours('Asia/Tokyo'), event.time.getDayOfWeek('-00:30')]", [9, 4]),
        ("[string(duration('90m')), string(duration('-1.5ms')), string(duration('0'))]",
         ["5400s", "-0.0015s", "0s"]),
        ("duration('1h') + event.time", "2026-01-02T01:00:00Z"),
        ("[-payload.total, - -payload.rate, !!payload.paid, 1 -1]", [-4111, 0.5, True, 0]),
        ("matches(payload.name, '^Zo')", True),
        ("[[true].contains(1), sets.intersects([0], [false])]", [False, False]),
        ("payload.tags.distinct()", ["a", 1, True]),
        ("[payload.tags.first(), payload.tags.last()]", ["a", True]),
        ("[math.ceil(payload.total), math.ceil(payload.rate), max(1, 2.5)]", [4111.0, 1.0, 2.5]),
        ("{payload.card: 1, 'b': 2} // note\n", {"SECRET": 1, "b": 2}),
        ("payload.lines.map(lists, lists.size())", [1, 1]),
        ("[{1u: 'a'}[1], 2u in {2: 0}, max(7u, -1) + 1u, 'a' || true]", ["a", True, 8, True]),
        ("payload.total > 1 ? 'text' : 0", "text"),
        ("[payload.wei, payload.debt, payload.unsigned]", [WEI, -WEI, 2**64 - 1]),
        ("[payload.amounts.map(a, a), payload.amounts.reverse()]", [[WEI, 1], [1, WEI]]),
        ("[string(payload.wei), toJson(payload.wei), double(payload.wei)]",
         [f"{WEI}"] * 2 + [1e21]),
        ("[payload.wei > 100, payload.wei < payload.more, payload.debt >= 0.5]",
         [True, True, False]),
        ("[payload.wei == payload.more, payload.wei != 1e21, payload.wei in payload.amounts]",
         [False, True, True]),
        ("type(payload.wei) == int && payload.name > 'A' && payload.coupon == null", True),
    ],
)  # fmt: skip
def test_an_expression_evaluates_to_the_expected_value(run, text, value):
    assert repr(json.loads(run("transform", f"[{text}]").data)) == repr([value])


def test_transforming_a_whole_payload_preserves_big_integers(run):
    assert json.loads(run("transform", "payload").data) == PAYLOAD


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("has(payload.coupon) && payload.coupon.code == 'X'",
         "column 40: payload.coupon is null; test payload.coupon != null first"),
        ("has(payload.coupon.code)", "test payload.coupon != null"),
        ("payload.coupon > 1", "test payload.coupon != null"),
        ("payload.coupon.startsWith('a')", "test payload.coupon != null"),
        ("size(payload.coupon) > 0", "test payload.coupon != null"),
        ("payload.coupon.exists(c, true)", "test payload.coupon != null"),
        ("payload.paid ? 'a' + payload.coupon : payload.gone", "test payload.coupon != null"),
        ("payload.lines.all(l, l.tax.rate > 0)", "l.tax is null; test l.tax != null"),
        ("payload.lines.map(l, true, l.tax['rate'])", "l.tax is null"),
        ("payload.card && true || false", "is a string, not true or false; compare it with =="),
        ("!!payload.total", "payload.total is an int, not true or false"),
        ("payload.tags.length > 0", "use size()"),
        ("payload['x-y']", "lacks the key 'x-y'"),
        ("payload.tags + payload.lines[0]", "list + map is not defined"),
        ("-payload.paid", "-bool is not defined"),
        ("-payload.lowest", "overflowed"),
        ("math.abs(payload.lowest)", "math.abs() cannot take"),
        ("payload.card.charAt(payload.paid)", "takes (string int), not (string, bool)"),
        ("max(payload.tags.slice(1, 3))", "max() cannot take"),
        ("duration(payload.span)", 'such as "1h30m"'),
        ("timestamp(string(payload.total))", "takes seconds since 1970, or a time"),
        ("timestamp(payload.seconds * 1000)", "takes seconds since 1970"),
        ("string(bytes(payload.card) + b'\\xff')", "string() cannot take"),
        ("{payload.card: 1, payload.card + '': 2}", "must differ"),
        ("payload.rate / 0.0", "JSON has no infinity"),
        ("payload.wei + payload.more", "payload.wei has more than 64 bits"),
        ("size(payload.wei)", "more than 64 bits"),
        ("max(payload.amounts)", "max() cannot take"),
        ("int(payload.wei)", "more than 64 bits"),
        ("sum(payload.amounts)", "sum() cannot take"),
    ],
)  # fmt: skip
def test_an_evaluation_error_gives_advice_and_no_payload_values(run, text, message):
    result = run("transform", f"[{text}]")
    assert isinstance(result, EvaluationFailed)
    assert message in result.message
    assert not any(value in result.message for value in ("SECRET", "4111", str(WEI)))


def test_the_advised_null_check_avoids_the_error(run):
    text = "!(has(payload.coupon) && payload.coupon != null && payload.coupon.code == 'X')"
    assert run("filter", text) == FilterMatched()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("payload.a = 1", "compare with =="),
        ("payload.a === 1", "compare with =="),
        ("payload.a <> 1", "compare with !="),
        ("payload.a > 1 AND payload.b", "with &&"),
        ("payload.a & payload.b", "with &&"),
        ("payload.a or payload.b", "with ||"),
        ("payload.a is not null", "!= null"),
        ("payload.a?.b == 1", "payload.a != null"),
        ("payload.a != None", "did you mean null?"),
        ("total > 1", "payload.total"),
        ("payload.a.includes('x')", "did you mean contains?"),
        ("1 < payload.a < 5", "join two comparisons with &&"),
        ("payload.a == 'x' || 'y'", "write out each comparison"),
        ("payload.a && event.type", "compare it with =="),
        ("'a' in event.type", "contains()"),
        ("true > 1", "compare a bool only with true or false"),
        ("payload.at > event.time", "convert one with timestamp()"),
        ("payload.a && event.time == '2026-01-01'", "timestamp == string is not defined"),
        ("type(payload.a) == 'string'", "without quotes"),
        ("payload.at.getHours() > 1", "getHours() takes (timestamp)"),
        ("payload.a.startsWith()", "takes (string string), not (a JSON value)"),
        ("payload.a.exists(1)", "is used as in"),
        ("payload.a.all(i, v, v > i)", "one variable"),
        ("payload.a.matches('(?=x)')", "valid regular expression"),
        ("event.time.getHours('Mars/Olympus') > 1", "needs a time zone"),
        ("payload.a && event.time > timestamp('yesterday')", "takes seconds since 1970"),
        ("event.time - duration('1d') > event.time", '"1h30m"'),
        ("event.time - duration('9999999h') > event.time", "292 years"),
        ("payload.a / 0 > 1", "divided by zero"),
        ("payload.a == 1000000000000000000001", "line 1, column 14"),
        ("{'a': true, \"a\": false}[payload.a]", "is repeated"),
        ("{uint(payload.a): true}[1]", "keys of a map"),
        ("math.bitNot(1u) > payload.a", "takes (int), not (uint)"),
        ("math.ceil(size(payload.a) / 2) > 1", "use double()"),
        ("(event.time - timestamp(payload.a)).getMilliseconds() > 1", "use getSeconds()"),
        (".payload.a", "not supported"),
    ],
)
def test_a_filter_that_can_never_work_is_rejected_on_saving(text, message):
    with pytest.raises(InvalidInputError) as refused:
        parse_expression("filter", text)
    assert message in str(refused.value)


@pytest.mark.parametrize("text", ["{1: payload.a}", "[payload.a, 1.0 / 0.0]", "size(payload)"])
def test_a_transform_that_can_never_give_a_body_is_rejected_on_saving(text):
    with pytest.raises(InvalidInputError):
        parse_expression("transform", text)


def test_every_function_has_a_signature():
    assert {
        name for name in REGISTERED_CEL_FUNCTIONS if name[0] != "_"
    } <= SIGNATURES_BY_FUNCTION.keys()


DECIMALS = {"amount": "0.00", "total": 7, "ids": ["7", "8"], "mixed": ["8", 7], "word": "seven"}


@pytest.fixture(params=[{}, {"wei": WEI}], ids=["small", "large"])
def on_decimals(request, run):
    """Evaluate a filter that reads the whole payload. One with a large integer is rewritten."""
    event = EVENT._replace(payload=json.dumps(DECIMALS | request.param).encode())
    return lambda text: run("filter", f"({text}) && size(payload) > 0", event)


@pytest.mark.parametrize(
    "text",
    [
        "payload.amount == 0",
        "payload.amount != 0",
        "payload.amount > 0",
        "1.5 == payload.amount",
        "payload.amount == -1",
        "payload.total == '7'",
        "payload['amount'] == payload.total + 1",
        "payload.amount in [0, 1]",
        "payload.total in ['7', 'a']",
        "payload.total in payload.ids",
        "payload.ids.contains(7)",
        "sets.intersects(payload.ids, [7])",
        "payload.ids.exists(id, id == 7)",
    ],
)
def test_comparing_a_number_with_a_numeric_text_fails_with_advice(on_decimals, text):
    result = on_decimals(text)
    assert isinstance(result, EvaluationFailed)
    assert "convert the text with double()" in str(result)
    assert "0.00" not in str(result)


@pytest.mark.parametrize(
    "text",
    [
        "double(payload.amount) == 0",
        "double(payload.ids[0]) < double('10') && payload.ids[0] < payload.ids[1]",
        "payload.word > payload.amount && payload.total <= payload.mixed[1]",
        "string(payload.total) in payload.ids",
        "payload.amount == '0.00' && payload.amount != '1' && payload.total != 8",
        "payload.word != 7 && payload.ids != 7 && payload.amount != null",
        "payload.total in payload.mixed && payload.total in ['7', 7]",
        "payload.total == '7' || payload.total == 7",
        "payload.amount.contains('0') && !payload.amount.contains('1')",
        "!(payload.word in [1, 2]) && !(payload.total in [1, 2])",
        "(payload.total == payload.mixed[1]) == (payload.ids[1] == payload.mixed[0])",
        "type(payload.total) != string && [event.time][0] != [event.time + duration('1s')][0]",
    ],
)
def test_other_comparisons_of_numbers_and_text_hold(on_decimals, text):
    assert on_decimals(text) == FilterMatched()


@pytest.mark.parametrize("text", ["payload.ids[0] < '10'", "payload.amount <= '0'"])
def test_ordering_numeric_texts_fails_where_their_numbers_have_another_order(on_decimals, text):
    result = on_decimals(text)
    assert isinstance(result, EvaluationFailed)
    assert "convert the texts with double()" in str(result)
