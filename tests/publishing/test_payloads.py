"""Validation and encoding of payloads, event types, content types and idempotency keys."""

import json
import re
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from time import perf_counter
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost import events
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError, KeyUnavailableError
from fencepost.events import InvalidJsonError, PayloadTooLargeError

LIMIT = 262_144


def check(payload: bytes, content_type: str = "application/json") -> None:
    """Check as the library does. The API, with its faster decoder, must have the same verdict."""
    check_with = partial(events.check_payload, payload, content_type, max_bytes=LIMIT)
    try:
        check_with()
    except InvalidInputError as error:
        with pytest.raises(type(error), match=re.escape(str(error))):
            check_with(decode=msgspec.json.decode)
        raise
    check_with(decode=msgspec.json.decode)


@pytest.mark.parametrize(
    "payload",
    [
        b'{"b":1,  "a":1.10}\n',
        '{"a":"é"}'.encode(),
        b'{"a":"\\u00e9"}',
        b'"\\/"',
        b"9007199254740993",
        b"1" * 5000,
        b"-0.0e-5",
        b"1e400",
        b'{"a":1,"a":2}',
        b'"\\ud800"',
        b'"\\u0000"',
        b"null",
        b"[]",
        b' \t\r\n{"": [{}, "]", "\\"["]} ',
        b"[" * 64 + b"]" * 64,
        b'{"a":' * 64 + b"1" + b"}" * 64,
        b"[" + b"[],{}," * 1000 + b"0]",
        b'"' + b"[" * 1000 + b'"',
    ],
)
def test_valid_json_is_accepted(payload: bytes) -> None:
    check(payload)
    check(payload, 'Application/JSON ; charset="UTF-8"')


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"", "not JSON"),
        (b"{", "not JSON"),
        (b"[1,]", "not JSON"),
        (b"{} {}", "not JSON"),
        (b"{'a':1}", "not JSON"),
        (b'"a\nb"', "not JSON"),
        (b'"a\x00b"', "not JSON"),
        (b"01", "not JSON"),
        (b"1.", "not JSON"),
        (b"+1", "not JSON"),
        (b'"\\x41"', "not JSON"),
        (b'"\\u12"', "not JSON"),
        ("٣".encode(), "not JSON"),
        (b"\xc2\xa0{}", "not JSON"),
        (b'"abc', "not JSON"),
        (b'"abc\\', "not JSON"),
        (b'{"a":NaN}', "NaN"),
        (b"[Infinity]", "NaN"),
        (b"-Infinity", "NaN"),
        (b"\xef\xbb\xbf{}", "byte order mark"),
        (b'"\xff"', "UTF-8"),
        (b'"\xc0\x80"', "UTF-8"),
        (b'"\xed\xa0\x80"', "UTF-8"),
        ("{}".encode("utf-16-le"), "not JSON"),
        ("{}".encode("utf-16"), "UTF-8"),
        (b"[" * 65 + b"]" * 65, "64 deep"),
        (b"[" * 100_000, "64 deep"),
        (b'{"a":' * 65 + b"1" + b"}" * 65, "64 deep"),
        (b'["\\\\",' + b"[" * 64 + b"]" * 65, "64 deep"),
    ],
)
def test_invalid_json_is_rejected_with_the_reason(payload: bytes, reason: str) -> None:
    with pytest.raises(InvalidJsonError, match=reason) as caught:
        check(payload)
    assert caught.value.field == "payload"
    check(payload, "application/octet-stream")


@pytest.mark.parametrize(
    "payload", [b'\\"' * 130_000, b'"' * 262_144, b'"\\' * 131_072, b"[]" * 131_072, b"{" * 262_144]
)
def test_pathological_payloads_are_rejected_quickly(payload: bytes) -> None:
    began = perf_counter()
    with pytest.raises(InvalidJsonError):
        check(payload)
    assert perf_counter() - began < 5  # a quadratic scan would take minutes


@pytest.mark.slow
@given(
    st.recursive(
        st.none() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    )
)
def test_encoded_value_is_valid_json_and_round_trips(value: object) -> None:
    encoded = events.encode_payload([value], "application/json")  # a str alone may be JSON text
    check(encoded)
    assert json.loads(encoded) == [value]


@given(st.binary(max_size=200))
def test_every_accepted_payload_parses_with_json_loads(payload: bytes) -> None:
    try:
        check(payload)
    except InvalidJsonError:
        return
    json.loads(payload.decode("utf-8"))


def test_non_json_content_types_accept_any_bytes() -> None:
    for content_type in ("text/plain", "application/json-seq", "application/octet-stream"):
        check(bytes(range(256)), content_type)
        check(b"", content_type)


def test_payload_size_limit_is_exact() -> None:
    events.check_payload(b"x" * 10, "text/plain", max_bytes=10)
    with pytest.raises(PayloadTooLargeError, match="11 bytes, the limit is 10"):
        events.check_payload(b"x" * 11, "text/plain", max_bytes=10)


def test_values_become_compact_utf8() -> None:
    assert (
        events.encode_payload({"b": 1, "a": "é/"}, "application/json")
        == '{"b":1,"a":"é/"}'.encode()
    )
    assert events.encode_payload("text", "application/json") == b'"text"'
    assert events.encode_payload(None, "application/json") == b"null"


def test_half_a_surrogate_pair_stays_an_escape() -> None:
    value = json.loads('{"\\ud800": "\\udfff"}')
    assert events.encode_payload(value, "application/json") == b'{"\\ud800":"\\udfff"}'


def test_bytes_payload_is_not_reencoded() -> None:
    for payload in (b"\x00\xff", bytearray(b"\x00\xff"), memoryview(b"\x00\xff")):
        assert events.encode_payload(payload, "application/octet-stream") == b"\x00\xff"


@pytest.mark.slow
def test_unserializable_payload_is_rejected_without_being_quoted() -> None:
    endless: list[object] = ["secret"]
    endless.append(endless)
    deep: list[object] = []
    for _ in range(100_000):
        deep = [deep]
    for value in (float("nan"), float("-inf"), {"secret"}, object(), endless, deep):
        with pytest.raises(InvalidInputError) as caught:
            events.encode_payload(value, "application/json")
        assert caught.value.field == "payload"
        assert "secret" not in str(caught.value)
    with pytest.raises(InvalidInputError, match="must be bytes"):
        events.encode_payload("text", "text/plain")


@pytest.mark.parametrize(
    "event_type", ["a", "invoice.paid", "A_1.b.C", "_", "x" * 128, "fencepost"]
)
def test_valid_event_types_are_accepted(event_type: str) -> None:
    events.check_event_type(event_type)


@pytest.mark.parametrize(
    "event_type",
    [
        "",
        ".",
        "a..b",
        ".a",
        "a.",
        "a b",
        "ä",
        "a\n",
        "/a",
        "a/",
        "a/../b",
        "x" * 129,
        "fencepost.test",
        "٣",
    ],
)
def test_invalid_event_types_are_rejected(event_type: str) -> None:
    with pytest.raises(InvalidInputError) as caught:
        events.check_event_type(event_type)
    assert caught.value.field == "event_type"


@pytest.mark.parametrize(
    "content_type",
    [
        "application/json",
        "application/json; charset=utf-8",
        "text/plain;charset=iso-8859-1",
        'multipart/mixed; boundary="a b;c"',
        "application/vnd.api+json",
    ],
)
def test_valid_content_types_are_accepted(content_type: str) -> None:
    events.check_content_type(content_type)


@pytest.mark.parametrize(
    "content_type",
    [
        "",
        "json",
        "a/",
        "/b",
        "a/b/c",
        "text/plain\r\nX-Evil: 1",
        "text/plain;",
        "text/plain; a=\x7f",
        'text/plain; a="\\"',
        'text/plain; a="é"',
        "text/plain; a=" + "x" * 250,
        "application/json; charset=utf-16",
        'application/json; charset="latin-1"',
    ],
)
def test_invalid_content_types_are_rejected(content_type: str) -> None:
    with pytest.raises(InvalidInputError) as caught:
        events.check_content_type(content_type)
    assert caught.value.field == "content_type"


def test_idempotency_keys_are_visible_ascii() -> None:
    for key in ("a", "~" * 255, "order-1/2:3"):
        events.check_idempotency_key(key)
    for key in ("", "x" * 256, "a b", "a\n", "é", "\x00", "\x7f"):
        with pytest.raises(InvalidInputError) as caught:
            events.check_idempotency_key(key)
        assert caught.value.field == "idempotency_key"


def test_idempotency_fingerprint_covers_type_content_type_and_payload() -> None:
    text = Keyring.generate_key_setting()
    keyring = Keyring.parse(text)
    event = {"event_type": "a.b", "content_type": "text/plain", "payload": b"c"}
    mac = events.idempotency_fingerprint(
        keyring, event_type="a.b", content_type="text/plain", payload=b"c"
    )
    assert _matches(keyring, mac, **event)
    assert not _matches(keyring, mac, **{**event, "event_type": "a.c"})
    assert not _matches(keyring, mac, **{**event, "content_type": "text/html"})
    assert not _matches(keyring, mac, **{**event, "payload": b"d"})
    with pytest.raises(KeyUnavailableError):
        _matches(Keyring.parse(Keyring.generate_key_setting()), mac, **event)


def _matches(keyring: Keyring, mac: bytes, **event: object) -> bool:
    return events.matches_idempotency_fingerprint(
        keyring,
        mac,
        event_type=str(event["event_type"]),
        content_type=str(event["content_type"]),
        payload=event["payload"],  # type: ignore[arg-type]
    )


@pytest.mark.parametrize(
    ("value", "written"),
    [
        (UUID(int=1), b'"00000000-0000-0000-0000-000000000001"'),
        (Decimal("1.10"), b'"1.10"'),
        (datetime(2026, 1, 2, 3, 4, tzinfo=UTC), b'"2026-01-02T03:04:00+00:00"'),
        (date(2026, 1, 2), b'"2026-01-02"'),
        (timedelta(minutes=10), b'"PT600S"'),
        (timedelta(seconds=-1.5), b'"-PT1.5S"'),
        (Enum("State", {"PAID": "paid"})["PAID"], b'"paid"'),
        (make_dataclass("Line", ["total"])(Decimal(2)), b'{"total":"2"}'),
    ],
)
def test_common_python_values_become_json(value, written):
    assert events.encode_payload([value], events.JSON_CONTENT_TYPE) == b"[%s]" % written
