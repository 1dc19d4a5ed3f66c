"""However a response's bytes are split into reads, the result is the same."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fencepost.bench import responder
from fencepost.worker.transport.call import MAX_RESPONSE_BODY_READ_BYTES
from fencepost.worker.transport.head import (
    MAX_HEAD_BYTES,
    MAX_HEAD_LINE_BYTES,
    MAX_HEADER_NAME_LENGTH,
    MAX_HEADER_VALUE_LENGTH,
    MAX_RESPONSE_HEADERS,
    ResponseHead,
)
from support.responses import SAMPLES, check, parse

LINES = sorted({line for sample in SAMPLES for line in sample.splitlines(keepends=True)})
STATUS = b"HTTP/1.1 200 OK\r\n"
CHUNKED = STATUS + b"Transfer-Encoding: chunked\r\n\r\n"


@st.composite
def responses(draw):
    """A sample with some lines inserted or replaced."""
    lines = draw(st.sampled_from(SAMPLES)).splitlines(keepends=True)
    for _ in range(draw(st.integers(0, 4))):
        start = draw(st.integers(0, len(lines)))
        end = start + draw(st.integers(0, 1))
        lines[start:end] = [draw(st.sampled_from(LINES) | st.binary(max_size=6))]
    return b"".join(lines)


def test_samples_parse_to_the_expected_status_and_body():
    replies = [parse([sample])[0] for sample in SAMPLES]
    assert [reply.status for reply in replies] == [200, 202, 204, 500, 302]
    assert [reply.body for reply in replies] == [
        b"ok",
        b"until the end",
        b"",
        b"no0123456789",
        b"x",
    ]


@settings(max_examples=300)
@given(responses(), st.lists(st.integers(0, 150), max_size=6))
def test_any_split_gives_the_same_result(data, cuts):
    check(data, cuts)
    check(data, range(len(data)))


@pytest.mark.parametrize(
    ("before", "limit", "after"),
    [
        (STATUS + b"\r\n", MAX_RESPONSE_BODY_READ_BYTES, b""),
        (STATUS + b"Content-Length: 65537\r\n\r\n", MAX_RESPONSE_BODY_READ_BYTES, b""),
        (CHUNKED + b"10000\r\n", MAX_RESPONSE_BODY_READ_BYTES, b"\r\n0\r\n\r\n"),
        (CHUNKED + b"0;", MAX_HEAD_BYTES, b"\r\n\r\n"),
        (STATUS + b"A:", MAX_HEAD_LINE_BYTES, b"\r\n\r\n"),
        (b"", MAX_HEAD_LINE_BYTES, b"\n"),
    ],
)
def test_split_near_a_size_limit_does_not_change_the_result(before, limit, after):
    for size in range(limit - 7, limit + 3):
        data = before + b"x" * size + after
        check(data, range(len(data) - 12, len(data)))


@pytest.mark.parametrize(
    "headers",
    [
        responder.REALISTIC_RESPONSE_HEADERS.encode(),
        b"Content-Length: 0\r\nSet-Cookie: a\r\nVary: b\r\nset-cookie: c\r\n\r\n",
        b"A: b: c\r\nCONNECTION: Close\r\n\r\n",
        b"A:  b \r\nB:\r\nC:c\r\n\r\n",
        *(
            b"A: %s\r\n\r\n" % (b"x" * size)
            for size in (MAX_HEADER_VALUE_LENGTH, MAX_HEADER_VALUE_LENGTH + 1)
        ),
        *(
            b"%s: x\r\n\r\n" % (b"A" * size)
            for size in (MAX_HEADER_NAME_LENGTH, MAX_HEADER_NAME_LENGTH + 1)
        ),
        *(
            b"".join(b"A%d: x\r\n" % n for n in range(count)) + b"\r\n"
            for count in (MAX_RESPONSE_HEADERS, MAX_RESPONSE_HEADERS + 1)
        ),
    ],
    ids=range(10),
)
def test_whole_head_and_line_by_line_parsing_agree(headers):
    check(STATUS + headers, [len(STATUS)])


def test_a_usual_head_is_read_in_one_step():
    assert len(ResponseHead.parse_if_well_formed(responder.build_response()).pairs) == 12
