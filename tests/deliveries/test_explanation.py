"""The text that explains a delivery's state, its failures and delays, and its next step."""

from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from fencepost.deliveries.explanation import (
    Explanation,
    describe_failures_and_delays,
    explain_delivery,
    format_sending_limits,
    waits_for_resume,
    why_not_sendable,
)
from fencepost.deliveries.states import State
from support.trails import (
    ORIGIN,
    Trail,
    at,
    circumstances,
    delivery,
    failed_once,
    fenced_out,
    late,
    taken_in,
)


def explained(
    trail: Trail, now: float, *, of: dict[str, Any] | None = None, **more: Any
) -> Explanation:
    about = circumstances(now, **more)
    found = delivery(trail.rows, **(of or {}))
    return explain_delivery(found, trail.build(now, is_paused=about.is_sending_paused), about)


def dead(reason: str, **more: Any) -> dict[str, Any]:
    return {"dead_reason": reason, **more}


def test_success_is_explained_with_status_attempt_and_elapsed_time() -> None:
    told = explained(fenced_out(), 99_999, of={"last_status": 200})
    assert told.state == "orders answered 200 on attempt 2, 31.42 s after it was received."
    assert told.next == "Nothing more, unless it is replayed."


def test_success_on_the_first_attempt_lists_no_causes() -> None:
    trail = taken_in().add(20, "LEASED", "a", 1, waited_for="worker").add(30, "ATTEMPTED", "a", 1)
    trail.add(99, "DELIVERED", "a", 1, status=204)
    assert explained(trail, 5_000).causes == ()


def test_a_backoff_says_when_the_next_attempt_is() -> None:
    told = explained(failed_once(), 5_130, of={"next_attempt_at": at(15_130)})
    assert told.state == "Its last attempt ended with 503, which is retried."
    assert told.next == "Attempt 2 is due at 2026-11-30 16:53:35.131Z."
    assert told.next_at == at(15_130)
    assert told.causes == ("Attempt 1 ended with HTTP 503.",)


def test_a_backoff_without_a_worker_warns() -> None:
    of = {"next_attempt_at": at(15_130)}
    told = explained(failed_once(), 5_130, of=of, workers=0, last_beat=at(1_130))
    assert told.next.endswith(
        "if a worker runs by then. No worker is running: the last one reported at"
        " 2026-11-30 16:53:21.131Z."
    )


@pytest.mark.parametrize(
    ("more", "says"),
    [
        ({}, "The next worker with a free slot claims it."),
        ({"workers": 0, "last_beat": None}, "No worker has been started yet."),
        ({"behind": UUID(int=5)}, f"It is queued behind {UUID(int=5)}."),
        ({"rate_limit_per_second": 2.5, "max_in_flight": 3}, "2.5 per second, 3 in flight."),
        ({"max_in_flight": 3, "customer_max_in_flight": 2}, "own limit allows: 2 in flight."),
    ],
)
def test_a_due_delivery_says_what_it_waits_for(more: dict[str, Any], says: str) -> None:
    told = explained(taken_in(), 4_000, of={"next_attempt_at": at(12)}, **more)
    assert told.state == "It is encrypted and waiting for its first attempt."
    assert told.next.startswith("Attempt 1 is due. ")
    assert told.next.endswith(says)


def test_paused_delivery_shows_the_pause_reason_and_waits_for_a_resume() -> None:
    more = {"state": "paused", "paused_reason": "theirs is down"}
    told = explained(failed_once(), 60_000, of={"next_attempt_at": at(15_130)}, **more)
    assert told.state.endswith("It is held: its subscription is paused (theirs is down).")
    assert told.next == "Attempt 2 is made when it is resumed."
    about = circumstances(0, **more)
    assert waits_for_resume(delivery(failed_once().rows), about)
    assert not waits_for_resume(delivery(fenced_out().rows), about)


@pytest.mark.parametrize(
    ("more", "says"),
    [({"removed_at": ORIGIN}, "its subscription is removed"), ({"is_erased": True}, "is erased")],
)
def test_explanation_names_a_removed_subscription_or_erased_payload(
    more: dict[str, Any], says: str
) -> None:
    waiting = explained(failed_once(), 60_000, **more)
    assert waiting.next.startswith("A worker makes it a dead letter")
    assert says in waiting.next
    ended = failed_once().add(60_000, "FAILED", "a", 2).add(60_000, "DLQ", "a", 2)
    assert says in explained(ended, 90_000, of=dead("x"), **more).next
    assert why_not_sendable(circumstances(0, **more)) is not None


def test_leased_delivery_names_its_worker_and_lease_expiry() -> None:
    trail = taken_in().add(20, "LEASED", "a", 1)
    of = {"worker_id": "a", "lease_expires_at": at(30_020)}
    told = explained(trail, 20, of=of)
    assert told.state == "a has claimed it and is preparing attempt 1."
    assert told.next.startswith("Its lease expires at 2026-11-30 16:53:50.021Z.")
    trail.add(30, "ATTEMPTED", "a", 1)
    told = explained(trail, 31_020, of=of)
    assert told.state == "a is waiting for the response to attempt 1."
    assert told.next.startswith("Its lease expired at 2026-11-30 16:53:50.021Z")
    assert "No worker" in explained(trail, 31_020, of=of, workers=0).next


@pytest.mark.parametrize(
    ("reason", "says"),
    [
        ("budget_spent", "no attempts remain (last outcome: 503)."),
        ("not_retryable", "Not retried: the endpoint returned 503."),
        ("crash_loop", "Every worker that claimed it crashed"),
        ("something_new", "It was dead-lettered: something_new"),
    ],
)
def test_dead_letter_is_explained_by_its_reason(reason: str, says: str) -> None:
    trail = failed_once().add(20_000, "FAILED", "a", 2).add(20_000, "DLQ", "a", 2, reason=reason)
    told = explained(trail, 90_000, of=dead(reason, last_status=503))
    assert says in told.state
    assert told.next == "It stays a dead letter until it is replayed or discarded."


def test_discarded_delivery_names_operator_and_reason_and_has_no_next_step() -> None:
    trail = failed_once().add(500, "DISCARDED", "cli al", operator="al", reason="old")
    trail.add(500, "DLQ", "cli al", reason="discarded: old")
    told = explained(trail, 900, of=dead("discarded: old", discarded_at=at(500)))
    assert told.state == "An operator discarded it: old."
    assert told.next.startswith("Nothing more")
    assert told.causes[-1] == "Discarded by al: old."


def test_every_state_has_an_explanation() -> None:
    for state in State:
        trail = Trail().add(0, "RECEIVED", "n").add(5, state, "a", 1)
        told = explained(trail, 10)
        assert told.state.endswith(".")
        assert told.next.endswith(".")


def test_lease_expiry_names_the_worker_and_its_fenced_write() -> None:
    trail = fenced_out()
    refused = list(describe_failures_and_delays(trail.build(99_999, late(33_200, "a1", 41))))
    assert refused[0] == (
        "The lease of a1 (token 41) expired while its request was in flight; 2.82 s later its write"
        " of DELIVERED was refused."
    )
    assert refused[1].startswith("The receiver may have seen it more than once: attempt 1 had no")
    noticed = list(
        describe_failures_and_delays(trail.build(99_999, late(33_200, "a1", 41, "heartbeat")))
    )
    assert "it noticed 2.82 s later" in noticed[0]
    assert "never reported back" in next(describe_failures_and_delays(trail.build(99_999)))


def test_lease_expiries_after_the_third_are_summarized() -> None:
    trail = taken_in()
    for token in range(1, 6):
        start = token * 100
        trail.add(start, "LEASED", "a", token).add(start + 50, "LEASE_EXPIRED", "a", token)
        trail.add(start + 50, "RETRIED", "b", token, delay_ms=0)
    told = list(describe_failures_and_delays(trail.build(999)))
    assert sum("expired before its request was sent" in cause for cause in told) == 3
    assert "2 more leases expired without an outcome." in told
    assert not any("more than once" in cause for cause in told), "nothing was sent"


def test_200_that_counts_as_a_failure_names_its_status_once():
    trail = taken_in().add(20, "LEASED", "a", 1).add(30, "ATTEMPTED", "a", 1)
    kind = {"class": "bad_response"}
    trail.add(99, "FAILED", "a", 1, status=200, said="200 OK, but it says no", **kind)
    trail.add(99, "RETRIED", "a", 1, delay_ms=500)
    assert (
        next(iter(describe_failures_and_delays(trail.build(100))))
        == "Attempt 1 ended with HTTP 200 OK, but it says no."
    )


def test_failures_of_one_kind_are_one_cause() -> None:
    trail = taken_in()
    outcomes = [503, 503, 503, None, 503, 503]
    for number, status in enumerate(outcomes, start=1):
        start = number * 1_000
        trail.add(start, "LEASED", "a", number).add(start + 1, "ATTEMPTED", "a", number)
        kind = {"class": "http_5xx" if status else "timeout"}
        said = None if status else "no answer within 15 s"
        trail.add(start + 9, "FAILED", "a", number, status=status, said=said, **kind)
        trail.add(start + 9, "RETRIED", "a", number, delay_ms=500)
    told = list(describe_failures_and_delays(trail.build(9_999)))
    assert told[:2] == [
        "5 attempts (1, 2, 3, 5, …) ended with HTTP 503.",
        "Attempt 4 ended with timeout: no answer within 15 s.",
    ]
    assert "attempt 4 had no recorded response" in told[2]


def test_attempt_numbers_are_written_as_ranges_or_lists() -> None:
    def of(*numbers: int) -> str:
        trail = taken_in()
        for number in range(1, max(numbers) + 1):
            trail.add(number * 10, "ATTEMPTED", "a", number)
            kind = {"class": "http_5xx"}
            status = 503 if number in numbers else 500
            trail.add(number * 10 + 5, "FAILED", "a", number, status=status, **kind)
            trail.add(number * 10 + 5, "RETRIED", "a", number, delay_ms=0)
        (told,) = [
            cause for cause in describe_failures_and_delays(trail.build(999)) if "503" in cause
        ]
        return told.partition(" ended")[0]

    assert of(1, 2) == "Attempts 1 and 2"
    assert of(1, 2, 3) == "Attempts 1 to 3"
    assert of(1, 3, 5) == "Attempts 1, 3 and 5"


@pytest.mark.parametrize(
    ("waited_for", "says"),
    [
        ("worker", "It waited 5 s for a worker."),
        ("slot", "It waited 5 s for the concurrency limit"),
        ("rate", "It waited 5 s for the rate limit"),
        ("order", "It waited 5 s for an earlier delivery"),
        ("paused", "It waited 5 s for its subscription to be resumed"),
    ],
)
def test_only_a_long_wait_is_listed_with_its_reason(waited_for: str, says: str) -> None:
    trail = taken_in().add(5_012, "LEASED", "a", 1, waited_for=waited_for)
    assert [
        cause
        for cause in describe_failures_and_delays(trail.build(5_020))
        if cause.startswith(says)
    ]
    short = taken_in().add(900, "LEASED", "a", 1, waited_for=waited_for)
    assert list(describe_failures_and_delays(short.build(901))) == []


def test_wait_for_a_missing_key_names_the_key_and_start_time() -> None:
    trail = failed_once()
    for token in (3, 4):
        trail.add(token * 20_000, "LEASED", "a", token)
        trail.add(token * 20_000, "RELEASED", "a", token, reason="key_unavailable")
        trail.add(token * 20_000, "RETRIED", "a", token, delay_ms=30)
    trail.rows[-2] = replace(trail.rows[-2], error_message="key k1 is gone: put it back")
    told = explained(trail, 90_000, of={"next_attempt_at": at(80_000)}, trouble="no keys")
    since = "2026-11-30 16:54:20.001Z"
    assert told.state == f"It has waited since {since} for a key: key k1 is gone: put it back."
    assert told.next == "Attempt 2 is due. No worker can claim deliveries: no keys."


def test_releases_and_replays_are_listed_as_causes() -> None:
    trail = taken_in()
    for token in (1, 2):
        trail.add(token * 100, "LEASED", "a", token)
        trail.add(token * 100, "RELEASED", "a", token, reason="key_unavailable")
        trail.add(token * 100, "RETRIED", "a", token, delay_ms=30)
    trail.add(700, "REPLAYED", "user al", operator="user al", reason="key is back")
    trail.add(700, "RETRIED", "user al", delay_ms=0)
    assert list(describe_failures_and_delays(trail.build(701)))[-2:] == [
        "It was released unsent 2 times: its encryption key is unavailable.",
        "Replayed by user al: key is back.",
    ]
    assert explained(trail, 701, of={"next_attempt_at": at(700)}).state == "user al replayed it."


def test_limits_have_thousands_separators_as_on_a_tenants_page():
    assert format_sending_limits(2500.5, 1000) == "2,500.5 per second, 1,000 in flight"
