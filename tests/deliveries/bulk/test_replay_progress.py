"""The sentence about a replay's progress."""

from dataclasses import MISSING, fields

import pytest

from fencepost.deliveries.replay_progress import describe_progress, format_estimate
from fencepost.models import Replay

UNDER_WAY = {"state": "RUNNING", "eligible": 2120, "requeued": 780, "delivered": 773, "sending": 7}
ALL_TRIED = {"state": "DONE", "requeued": 2120, "sending": 0}


def make_replay(**changes):
    zeros = {each.name: 0 for each in fields(Replay) if each.default is MISSING}
    return Replay(**zeros | UNDER_WAY | changes)


@pytest.mark.parametrize(
    ("changes", "ending"),
    [
        ({}, ""),
        ({"seconds_left": 41.3}, "; about 40 seconds to go"),
        (
            {"seconds_left": 3, "paused_parts": 1},
            "; about 3 seconds to go, but paused for 1 endpoint",
        ),
        ({"seconds_left": 9, "waits_for": "endpoint"}, "; the rest waits for a paused endpoint"),
        ({"seconds_left": 9, "state": "PAUSED"}, "; the rest is paused"),
        ({"seconds_left": 9, "state": "CANCELLED"}, "; 1,340 were not sent"),
        (ALL_TRIED | {"failed": 1}, ", and 1,347 failed again"),
        (ALL_TRIED | {"passed_on": 1347}, "; 1,347 were sent or changed outside this replay"),
    ],
)
def test_the_sentence_says_what_is_true_of_the_rest(changes, ending):
    sentence = describe_progress(make_replay(**changes), has_worker=True)
    assert sentence == f"773 of 2,120 have arrived{ending}"


def test_without_a_worker_there_is_no_estimate():
    sentence = describe_progress(make_replay(seconds_left=40), has_worker=False)
    assert sentence.endswith("; no worker is running")


def test_an_estimate_is_rounded():
    assert [format_estimate(each) for each in (0, 57, 58, 5399, 5400, 3e5)] == [
        "1 second", "55 seconds", "1 minute", "90 minutes", "2 hours", "3 days",
    ]  # fmt: skip
