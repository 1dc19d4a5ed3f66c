"""Classifying an attempt's result as delivered, retried or rejected, and escaping its text."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fencepost.deliveries.retry import (
    AttemptVerdict,
    ClassifiedAttempt,
    bytes_to_printable_text,
    classify_attempt_result,
    escape_and_truncate,
)
from fencepost.models import AttemptResult, ErrorClass

DELIVERED, RETRY, REJECT = AttemptVerdict.DELIVERED, AttemptVerdict.RETRY, AttemptVerdict.REJECT


def judged(status: int) -> tuple[AttemptVerdict, ErrorClass | None]:
    outcome = classify_attempt_result(AttemptResult(status))
    return outcome.verdict, outcome.error


@pytest.mark.bad_input(93, 124)
@pytest.mark.parametrize("status", [200, 201, 202, 204, 205, 206, 250, 299])
def test_every_2xx_is_delivered(status: int) -> None:
    assert classify_attempt_result(AttemptResult(status)) == ClassifiedAttempt(
        DELIVERED, None, None, status
    )


def test_2xx_is_delivered_even_with_a_truncated_body() -> None:
    reply = AttemptResult(200, message="the body was cut off", body=b"error")
    assert classify_attempt_result(reply) == ClassifiedAttempt(
        DELIVERED, None, "the body was cut off", 200
    )


@pytest.mark.bad_input(111)
@pytest.mark.parametrize("status", [408, 425, 429])
def test_408_425_and_429_are_retried(status: int) -> None:
    assert judged(status) == (RETRY, ErrorClass.HTTP_4XX)


@pytest.mark.bad_input(109)
@pytest.mark.parametrize("status", [400, 402, 406, 407, 409, 413, 415, 422, 426, 428, 499])
def test_other_4xx_are_not_retried(status: int) -> None:
    assert judged(status) == (REJECT, ErrorClass.HTTP_4XX)


@pytest.mark.bad_input(111)
@pytest.mark.parametrize("status", [500, 501, 502, 503, 504, 520, 599])
def test_every_5xx_is_tried_again(status: int) -> None:
    assert judged(status) == (RETRY, ErrorClass.HTTP_5XX)


@pytest.mark.bad_input(105, 106, 113)
@pytest.mark.parametrize("status", [300, 304, 399])
def test_a_3xx_that_is_no_redirect_is_not_tried_again(status: int) -> None:
    assert judged(status) == (REJECT, ErrorClass.REDIRECT)


@pytest.mark.bad_input(105, 106, 109)
@pytest.mark.parametrize("status", [301, 302, 303, 307, 308, 401, 403, 404, 405])
def test_an_answer_about_the_endpoint_is_retried_unless_opted_out(status: int) -> None:
    assert judged(status) == (RETRY, ErrorClass.REDIRECT if status < 400 else ErrorClass.HTTP_4XX)
    opted_out = classify_attempt_result(AttemptResult(status), no_retry_statuses=[status])
    assert opted_out.verdict is REJECT


@pytest.mark.bad_input(113)
@pytest.mark.parametrize("status", [100, 101, 103, 199, 600, 999])
def test_status_outside_200_to_599_is_a_retried_bad_response(status: int) -> None:
    assert judged(status) == (RETRY, ErrorClass.BAD_RESPONSE)


@pytest.mark.parametrize(
    "error", [error for error in ErrorClass if not error.startswith("invalid")]
)
def test_failures_without_a_status_are_tried_again(error: ErrorClass) -> None:
    assert classify_attempt_result(AttemptResult(None, error, "why")) == ClassifiedAttempt(
        RETRY, error, "why", None
    )


@pytest.mark.parametrize("error", [ErrorClass.INVALID_URL, ErrorClass.INVALID_HEADER])
def test_invalid_url_or_header_is_not_retried(error: ErrorClass) -> None:
    assert classify_attempt_result(AttemptResult(None, error, "why")) == ClassifiedAttempt(
        REJECT, error, "why", None
    )


def test_subscription_can_override_which_statuses_are_retried() -> None:
    assert classify_attempt_result(AttemptResult(409), retry_statuses=[409]).verdict is RETRY
    assert classify_attempt_result(AttemptResult(304), retry_statuses=[304]).verdict is RETRY
    assert classify_attempt_result(AttemptResult(500), no_retry_statuses=[500]).verdict is REJECT
    assert classify_attempt_result(AttemptResult(999), no_retry_statuses=[999]).verdict is REJECT
    assert (
        classify_attempt_result(
            AttemptResult(404), retry_statuses=[404], no_retry_statuses=[404]
        ).verdict
        is REJECT
    )
    assert classify_attempt_result(AttemptResult(200), no_retry_statuses=[200]).verdict is DELIVERED


@pytest.mark.bad_input(110)
def test_410_pauses_unless_the_subscription_wants_it_tried_again() -> None:
    gone = classify_attempt_result(AttemptResult(410))
    assert (gone.verdict, gone.pauses) == (REJECT, True)
    kept = classify_attempt_result(AttemptResult(410), retry_statuses=[410])
    assert (kept.verdict, kept.pauses) == (RETRY, False)
    assert not classify_attempt_result(AttemptResult(404)).pauses
    assert not classify_attempt_result(AttemptResult(409)).pauses
    assert not classify_attempt_result(AttemptResult(411)).pauses


def test_the_standard_webhooks_preset_retries_everything_but_2xx_and_410() -> None:
    for status in (101, 301, 400, 401, 404, 422, 429, 500, 999):
        assert (
            classify_attempt_result(AttemptResult(status), preset="standard-webhooks").verdict
            is RETRY
        )
    assert (
        classify_attempt_result(AttemptResult(204), preset="standard-webhooks").verdict is DELIVERED
    )
    gone = classify_attempt_result(AttemptResult(410), preset="standard-webhooks")
    assert (gone.verdict, gone.pauses) == (REJECT, True)
    own = classify_attempt_result(
        AttemptResult(404), preset="standard-webhooks", no_retry_statuses=[404]
    )
    assert own.verdict is REJECT
    assert classify_attempt_result(AttemptResult(422), preset="three-days").verdict is REJECT


def test_retry_after_counts_on_every_status_that_is_retried() -> None:
    headers = (("x", "y"), ("RETRY-after", "120"))
    for status in (302, 404, 408, 425, 429, 500, 502, 503, 504, 999):
        assert (
            classify_attempt_result(AttemptResult(status, headers=headers)).retry_after_raw == "120"
        )
    for status in (200, 304, 410, 422):
        assert (
            classify_attempt_result(AttemptResult(status, headers=headers)).retry_after_raw is None
        )
    own = classify_attempt_result(AttemptResult(409, headers=headers), retry_statuses=[409])
    assert own.retry_after_raw == "120"
    assert classify_attempt_result(AttemptResult(429)).retry_after_raw is None


def test_two_retry_after_headers_are_joined_and_so_unreadable() -> None:
    headers = (("Retry-After", "5"), ("retry-after", "500"))
    assert classify_attempt_result(AttemptResult(429, headers=headers)).retry_after_raw == "5, 500"


def test_a_failure_says_its_status_and_where_a_redirect_led() -> None:
    assert classify_attempt_result(AttemptResult(503)).message == "503 Service Unavailable"
    assert classify_attempt_result(AttemptResult(599)).message == "599"
    redirect = classify_attempt_result(
        AttemptResult(302, headers=(("Location", "https://other.example/a?key=s"),))
    )
    assert redirect.message == "302 Found to https://other.example/***?***, not followed"
    assert classify_attempt_result(AttemptResult(500, message="the body was cut off")).message == (
        "500 Internal Server Error; the body was cut off"
    )


@pytest.mark.parametrize(
    ("text", "cleaned"),
    [
        ("plain", "plain"),
        ("größe 日本", "größe 日本"),
        ("a\x00b", r"a\x00b"),
        ("a\r\nb\tc", r"a\r\nb\tc"),
        ("\x1b[31m", r"\x1b[31m"),
        ("\ud800", r"\ud800"),
        ("\u202eevil", r"\u202eevil"),
        ("\x80\xa0", r"\x80\xa0"),
    ],
)
def test_unprintable_characters_are_escaped(text: str, cleaned: str) -> None:
    assert escape_and_truncate(text) == cleaned


def test_long_text_is_truncated_with_an_ellipsis() -> None:
    assert escape_and_truncate("a" * 500) == "a" * 500
    assert escape_and_truncate("a" * 501) == "a" * 499 + "…"
    assert escape_and_truncate("\x00" * 10, limit=9) == r"\x00\x00…"


def test_bytes_are_shown_without_guessing_their_encoding() -> None:
    assert bytes_to_printable_text(b"ok\x00\xff\xc3\xa9") == r"ok\x00\xff\xc3\xa9"


@given(st.text(), st.integers(2, 600))
@example("\ud800\x00" * 400, 500)
def test_escaped_text_is_printable_bounded_and_valid_utf_8(text: str, limit: int) -> None:
    cleaned = escape_and_truncate(text, limit=limit)
    assert cleaned.isprintable()
    assert len(cleaned) <= limit
    cleaned.encode()
