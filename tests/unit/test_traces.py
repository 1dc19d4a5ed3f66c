"""A trace is carried on as W3C Trace Context has it."""

from __future__ import annotations

from uuid import UUID

import pytest

from fencepost.errors import InvalidInputError
from fencepost.events import check_traceparent, child_traceparent, extract_trace_id
from support.samples import INVALID, TRACE, VALID

DELIVERY = UUID("01936b2c-7a10-7000-8000-5f0c1f2a9b3d")


@pytest.mark.parametrize("value", VALID)
def test_a_valid_one_is_accepted(value: str) -> None:
    check_traceparent(value)
    assert extract_trace_id(value) == TRACE


@pytest.mark.parametrize("value", INVALID)
def test_an_invalid_one_is_refused(value: str) -> None:
    with pytest.raises(InvalidInputError, match="W3C") as caught:
        check_traceparent(value)
    assert caught.value.field == "traceparent"


def test_each_attempt_has_a_parent_id_of_its_own_in_the_same_trace() -> None:
    first, second = (child_traceparent(VALID[0], DELIVERY, attempt) for attempt in (1, 2))
    assert first == f"00-{TRACE}-80005f0c1f2a9b3e-01"
    assert second == f"00-{TRACE}-80005f0c1f2a9b3f-01"


@pytest.mark.parametrize(
    ("flags", "sent"), [("00", "00"), ("01", "01"), ("02", "00"), ("ff", "01")]
)
def test_only_the_flag_that_version_00_knows_is_carried_on(flags: str, sent: str) -> None:
    assert child_traceparent(f"cc-{TRACE}-b7ad6b7169203331-{flags}", DELIVERY, 1).endswith(
        f"-{sent}"
    )
