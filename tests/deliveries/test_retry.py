"""Retry delays: backoff, jitter, presets and the Retry-After header."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fencepost.deliveries.retry import (
    RETRY_PRESETS,
    RetryPolicy,
    format_status_with_phrase,
    parse_retry_after,
)

NOW = datetime(2026, 11, 30, 12, 0, 0, tzinfo=UTC)
HOUR = timedelta(hours=1)
THREE_DAYS = RetryPolicy(max_attempts=24, cap=12 * HOUR, preset="three-days")
durations = st.timedeltas(min_value=timedelta(microseconds=1), max_value=timedelta(days=365))


def seconds(number: float) -> timedelta:
    return timedelta(seconds=number)


@pytest.mark.parametrize(
    ("attempt", "step"),
    [(1, 15), (2, 30), (3, 60), (8, 1920), (9, 3600), (10, 3600), (1000, 3600), (10**9, 3600)],
)
def test_the_default_doubles_from_15_seconds_to_an_hour(attempt: int, step: int) -> None:
    assert RetryPolicy().delay_before_jitter(attempt) == seconds(step)


def test_delay_equals_the_cap_when_the_base_is_not_below_it() -> None:
    assert RetryPolicy(base=HOUR, cap=HOUR).delay_before_jitter(1) == HOUR
    assert RetryPolicy(base=HOUR, cap=HOUR).delay_before_jitter(2) == HOUR
    assert RetryPolicy(base=2 * HOUR, cap=HOUR).delay_before_jitter(1) == HOUR


@given(st.integers(1, 10_000), durations, durations, st.integers())
def test_jitter_shortens_a_delay_by_at_most_half(
    attempt: int, base: timedelta, cap: timedelta, seed: int
) -> None:
    policy = RetryPolicy(base=base, cap=cap)
    step = policy.delay_before_jitter(attempt)
    assert min(base, cap) <= step <= cap
    assert step / 2 - seconds(1e-6) <= policy.delay_with_jitter(attempt, Random(seed)) <= step


@given(st.integers(1, 10_000), durations, durations)
def test_delay_before_jitter_never_decreases(attempt: int, base: timedelta, cap: timedelta) -> None:
    policy = RetryPolicy(base=base, cap=cap)
    assert policy.delay_before_jitter(attempt) <= policy.delay_before_jitter(attempt + 1)


def test_jitter_spreads_simultaneous_retries_evenly() -> None:
    random = Random(7)
    delays = [RetryPolicy().delay_with_jitter(3, random) for _ in range(3000)]
    per_second = [
        sum(1 for delay in delays if second <= delay.total_seconds() < second + 1)
        for second in range(30, 60)
    ]
    assert sum(per_second) == 3000
    assert 50 < min(per_second) <= max(per_second) < 200


def test_the_standard_webhooks_preset_is_the_specification_s_schedule() -> None:
    policy = RetryPolicy(max_attempts=10, preset="standard-webhooks")
    hours = [policy.delay_before_jitter(attempt) / HOUR for attempt in range(3, 10)]
    assert [policy.delay_before_jitter(1), policy.delay_before_jitter(2)] == [
        seconds(5),
        timedelta(minutes=5),
    ]
    assert hours == [0.5, 2, 5, 10, 14, 20, 24]
    assert RETRY_PRESETS["standard-webhooks"].max_attempts == 10


@given(st.integers())
def test_the_standard_webhooks_preset_lasts_its_whole_75_hours(seed: int) -> None:
    policy, random = RetryPolicy(max_attempts=10, preset="standard-webhooks"), Random(seed)
    waits = [
        policy.next_delay_unless_exhausted(attempt, NOW, NOW, random) for attempt in range(1, 10)
    ]
    assert 75 * HOUR <= sum(filter(None, waits), timedelta()) <= 84 * HOUR


def test_the_three_days_preset_doubles_to_twelve_hours() -> None:
    policy = THREE_DAYS
    assert [
        policy.delay_before_jitter(attempt).total_seconds() for attempt in (1, 2, 12, 13, 14, 99)
    ] == [
        15,
        30,
        30720,
        43200,
        43200,
        43200,
    ]


def test_attempts_are_counted_from_one() -> None:
    with pytest.raises(ValueError, match="from 1"):
        RetryPolicy().delay_before_jitter(0)


def test_five_attempts_have_four_delays() -> None:
    policy, random = RetryPolicy(max_attempts=5), Random(1)
    waits = [
        policy.next_delay_unless_exhausted(attempt, NOW, NOW, random) for attempt in range(1, 7)
    ]
    assert [wait is None for wait in waits] == [False, False, False, False, True, True]
    assert RetryPolicy(max_attempts=1).next_delay_unless_exhausted(1, NOW, NOW, random) is None


def test_retry_after_is_the_minimum_delay() -> None:
    policy, random = RetryPolicy(), Random(1)
    assert policy.next_delay_unless_exhausted(1, NOW, NOW, random, seconds(120)) == seconds(120)
    short = policy.next_delay_unless_exhausted(1, NOW, NOW, random, seconds(1))
    assert short is not None
    assert short >= seconds(7.5)


def test_three_days_preset_schedules_its_last_attempt_at_72_hours() -> None:
    policy = THREE_DAYS
    random = Random(1)
    late = NOW + timedelta(hours=72) - seconds(20)
    assert policy.next_delay_unless_exhausted(19, NOW, late, random) == seconds(20)
    assert policy.next_delay_unless_exhausted(1, NOW, late, random, HOUR) == HOUR
    assert policy.next_delay_unless_exhausted(1, NOW, late + seconds(20), random) is None
    assert (
        RetryPolicy(max_attempts=24).next_delay_unless_exhausted(1, NOW, late, random, HOUR) == HOUR
    )


def waits_of(policy: RetryPolicy, seed: int = 1) -> list[timedelta]:
    waits, now, random = [], NOW, Random(seed)
    while wait := policy.next_delay_unless_exhausted(len(waits) + 1, NOW, now, random):
        waits.append(wait)
        now += wait
    return waits


@given(st.integers())
def test_three_days_preset_has_enough_attempts_for_72_hours(seed: int) -> None:
    *waits, last = waits_of(THREE_DAYS, seed)
    assert sum(waits, last) == 72 * HOUR
    random = Random(seed)
    assert waits == [THREE_DAYS.delay_with_jitter(n + 1, random) for n in range(len(waits))]


@pytest.mark.parametrize("cap", [0.05, 1, 60, 600, 3600, 7 * 86_400])
def test_own_delays_last_72_hours_and_are_kept_for_the_first_500_attempts(cap: float) -> None:
    waits = waits_of(RetryPolicy(1000, seconds(min(15, cap)), seconds(cap), "three-days"))
    assert sum(waits, timedelta()) == 72 * HOUR
    assert max(waits[:499]) <= seconds(cap)
    assert max(waits) <= seconds(max(cap, 600))


def test_a_delivery_from_before_its_subscription_got_three_days_lasts_as_long() -> None:
    assert sum(waits_of(replace(THREE_DAYS, max_attempts=5)), timedelta()) == 72 * HOUR


@pytest.mark.bad_input(112)
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0", 0),
        ("120", 120),
        (" 120\t", 120),
        ("007", 7),
        ("86399", 86399),
        ("86400", 86400),
        ("86401", 86400),
        ("1000000000", 86400),
        ("9" * 20, 86400),
        ("9" * 5000, 86400),
        ("Mon, 30 Nov 2026 12:01:30 GMT", 90),
        ("Monday, 30-Nov-26 12:01:30 GMT", 90),
        ("Mon Nov 30 12:01:30 2026", 90),
        ("Tue Dec  1 11:59:59 2026", 86399),
        ("mon, 30 nov 2026 12:01:30 gmt", 90),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 86400),
        ("Wednesday, 30-Nov-76 12:00:00 GMT", 86400),  # 50 years ahead: still the future
    ],
)
def test_valid_retry_after_is_parsed_and_capped_at_a_day(text: str, expected: int) -> None:
    assert parse_retry_after(text, NOW) == seconds(expected)


@pytest.mark.bad_input(112)
@pytest.mark.parametrize(
    "text",
    [
        None,
        "",
        " ",
        "-5",
        "+5",
        "1e9",
        "1.5",
        "5, 500",
        "1m0s",
        "abc",
        "٣",
        "²",
        "5\n",
        "0x10",
        "Mon, 30 Nov 2026 11:59:59 GMT",
        "Mon, 30 Nov 2026 12:00:00 GMT",
        "Sun, 06 Nov 1994 08:49:37 GMT",
        "Sunday, 06-Nov-94 08:49:37 GMT",
        "Sun Nov  6 08:49:37 1994",
        "Monday, 30-Nov-77 12:00:00 GMT",  # more than 50 years ahead: it was 1977
        "Mon, 31 Feb 2027 12:00:00 GMT",
        "Mon, 30 Foo 2026 12:00:00 GMT",
        "Mon, 30 Nov 2026 25:00:00 GMT",
        "Mon, 30 Nov 2026 12:01:30 CET",
        "Mon, 30 Nov 2026 12:01:30",
        "2026-11-30T12:01:30Z",
        "Mon, 30 Nov 0000 12:01:30 GMT",
    ],
)
def test_invalid_or_past_retry_after_is_ignored(text: str | None) -> None:
    assert parse_retry_after(text, NOW) is None


@pytest.mark.slow
@given(
    st.one_of(st.text(), st.from_regex(r"[A-Za-z]{3}, \d\d [A-Za-z]{3} \d{4} \d\d:\d\d:\d\d GMT"))
)
@example("\ud800")
def test_parse_retry_after_never_raises(text: str) -> None:
    floor = parse_retry_after(text, NOW)
    assert floor is None or timedelta(0) <= floor <= timedelta(hours=24)


@pytest.mark.parametrize(
    "named",
    [
        "413 Content Too Large",
        "414 URI Too Long",
        "416 Range Not Satisfiable",
        "422 Unprocessable Content",
        "503 Service Unavailable",
        "599",
    ],
)
def test_a_status_has_the_same_name_on_every_python(named):
    assert format_status_with_phrase(int(named[:3])) == named
