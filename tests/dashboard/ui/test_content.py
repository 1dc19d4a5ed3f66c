"""Displaying payloads and response bodies: charsets, compression, JSON, hex and escaping."""

import gzip
import json
import zlib
from collections.abc import Callable
from typing import Any

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui.exchange import (
    MAX_DECOMPRESSED_BYTES,
    BodyDecodingHints,
    body_excerpt,
    prepare_body_for_display,
)
from support.records import Records

WORLDLY = (
    "全角\u3000空白, 1\u00a0234\u202f€, 👩\u200d👩\u200d👧,"
    " \u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645,"
    " \u05e9\u05dc\u05d5\u05dd\u200f, e\u0301, \u0e19\u0e49\u0e33, \uf8ff"
)
PACKERS: dict[str, tuple[str, Callable[[bytes], bytes]]] = {
    "gzip": ("gzip", gzip.compress),
    "deflate": ("deflate", zlib.compress),
    "deflate without its header": ("deflate", lambda data: zlib.compress(data, wbits=-15)),
}


@pytest.mark.parametrize(
    ("data", "content_type"),
    [
        (WORLDLY.encode(), ""),
        (WORLDLY.encode("utf-16"), "text/plain"),
        (b"\xef\xbb\xbf" + WORLDLY.encode(), "application/json"),
        (WORLDLY.encode("utf-16-le"), "text/plain; charset=UTF-16LE"),
    ],
)
def test_multilingual_unicode_text_is_shown_unchanged(data: bytes, content_type: str) -> None:
    assert prepare_body_for_display(data, BodyDecodingHints(content_type)).text == WORLDLY


@pytest.mark.parametrize(
    ("text", "charset", "content_type"),
    [
        ("Käse", "iso-8859-1", 'text/plain; charset="ISO-8859-1"'),
        ("Käse “fein” 3 €", "windows-1252", "text/plain; charset=latin1"),
        ("Käse", "iso-8859-1", "text/plain"),
        ("表示できない①", "cp932", "text/html; charset=Shift_JIS"),
        ('<meta charset="euc-jp">障害', "euc-jp", "text/html"),
        ("Käse", "utf-8", "text/plain; charset=no-such-thing"),
        ("Käse", "utf-8", "text/plain; charset=zlib"),
    ],
)
def test_text_is_read_in_the_encoding_that_its_headers_name(
    text: str, charset: str, content_type: str
) -> None:
    assert (
        prepare_body_for_display(text.encode(charset), BodyDecodingHints(content_type)).text == text
    )


@pytest.mark.parametrize("name", PACKERS)
def test_compressed_body_is_decompressed_even_if_truncated(name: str) -> None:
    coding, pack = PACKERS[name]
    text = " ".join(f"Käse {number}" for number in range(2_000))
    packed = pack(text.encode())
    assert prepare_body_for_display(packed, BodyDecodingHints("text/plain", coding)).text == text
    cut = prepare_body_for_display(
        packed[:1_000], BodyDecodingHints("text/plain", coding.upper(), is_cut=True)
    )
    assert len(cut.text or "") > 1_000
    assert text.startswith(cut.text or "-")
    assert prepare_body_for_display(
        b"plain after all", BodyDecodingHints("text/plain", coding)
    ).text == ("plain after all")
    assert (
        body_excerpt(packed, BodyDecodingHints("text/plain", coding, is_cut=True))
        == f"{text[:160]}…"
    )


def test_decompression_stops_at_the_size_limit() -> None:
    found = prepare_body_for_display(
        gzip.compress(b"a" * 50_000_000), BodyDecodingHints("text/plain", "gzip")
    )
    assert (len(found.text or ""), found.is_cut) == (MAX_DECOMPRESSED_BYTES, True)


def test_body_truncated_inside_a_character_is_still_shown_as_text() -> None:
    data = "日本".encode()[:-1]
    assert prepare_body_for_display(data, BodyDecodingHints(is_cut=True)).text == "日"
    assert prepare_body_for_display(data, BodyDecodingHints("image/png")).text is None


@pytest.mark.parametrize("data", [b"\x00\xff" * 3_000, b"\x08\x01\x12\x02ok", b"\x89PNG\r\n\x1a\n"])
def test_binary_data_is_shown_in_hex(data: bytes) -> None:
    found = prepare_body_for_display(data, BodyDecodingHints("application/octet-stream"))
    assert found.text is None
    assert (found.hex or "").startswith(f"00000000  {data[0]:02x} {data[1]:02x}")
    assert found.is_cut == (len(data) > 4096)


def test_json_is_indented_without_changing_its_tokens() -> None:
    text = r'{"a":1.10,"a":12345678901234567890,"b":[1e400,-0],"c":"\ud800 \u00e4\/ \"{,","d":[{}]}'
    pretty = prepare_body_for_display(text.encode()).pretty or ""
    assert pretty.splitlines() == [
        "{", '  "a": 1.10,', '  "a": 12345678901234567890,', '  "b": [', "    1e400,", "    -0",
        "  ],", r'  "c": "\ud800 \u00e4\/ \"{,",', '  "d": [', "    {}", "  ]", "}",
    ]  # fmt: skip
    for other in ("[]", "12", pretty, '{"a":', "[" * 500 + "]" * 500):
        assert prepare_body_for_display(other.encode()).pretty is None


def test_body_is_pasteable_into_a_shell_only_if_displayed_byte_for_byte() -> None:
    assert prepare_body_for_display('{"a":"👩‍👩‍👧"}'.encode()).can_paste_into_shell
    for data in (
        b"a\r\nb",
        "a\u202eb".encode(),
        b"\xef\xbb\xbfa",
        "ä".encode("latin-1"),
        b"\xff\0",
    ):
        assert not prepare_body_for_display(data).can_paste_into_shell


def test_pages_show_control_characters_as_escape_sequences(
    operator: FlaskClient, post: Callable[..., Any], records: Records
) -> None:
    (delivery,) = records.deliveries(records.subscription().id)
    records.send(delivery, 503)
    escaped = json.dumps({"n": "\0\x9b\u202e\ud800"})
    live = "\u202eevil \x9b31m \x1b[31m \u2066"
    path = f"/deliveries/{delivery}"
    for text, shown in (
        (escaped, r"\u0000\u009b\u202e\ud800"),
        (f"{live} {'-' * 80}", r"\u202eevil \u009b31m \u001b[31m \u2066"),
        (f"<title>&#x202e;{live}</title>", r"\u202eevil"),
    ):
        records.answer(delivery, 1, text.encode(), Content_Type="text/html")
        records.give_payload(delivery, text.encode())
        for page in (
            operator.get(path),
            operator.get(f"{path}/attempts/1"),
            post(operator, f"{path}/payload/reveal"),
        ):
            assert page.status_code == 200
            assert shown in page.text
            assert not set("\0\x1b\x9b\u202e\u2066") & set(page.text)
