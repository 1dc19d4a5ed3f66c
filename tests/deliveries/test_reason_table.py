"""Each reason has the words that its readers need, and customers get none of an operator's."""

import pytest

from fencepost.deliveries import customer_wording
from fencepost.deliveries.explanation import describe_wait_reason
from fencepost.deliveries.reasons import (
    GENERIC_SENDER_FAULT_REASON,
    REASON_BY_CODE,
    WORDING_BY_WAIT,
    ResponsibleParty,
    WhereDetected,
)
from fencepost.deliveries.timeline import WaitReason
from fencepost.models import ErrorClass

GENERIC = GENERIC_SENDER_FAULT_REASON
OUR_FAULTS = [code for code, each in REASON_BY_CODE.items() if each.is_ours and code != "on_hold"]
RECORDED_AS_FAILED = {"local_error", "stalled"}


@pytest.mark.parametrize("code", REASON_BY_CODE)
def test_every_reason_has_a_complete_row(code):
    reason = REASON_BY_CODE[code]
    is_error = code in set(ErrorClass)
    assert all((reason.detail, reason.advice, reason.customer_text))
    assert bool(reason.label) == is_error
    if reason.source is WhereDetected.RELEASE and code not in RECORDED_AS_FAILED:
        assert reason.operator_text
    if is_error and reason.is_ours:
        assert reason.blame[0] == "Us"
    is_in_trail = is_error or reason.operator_text
    if is_in_trail and not reason.is_ours:
        assert reason.customer_text != GENERIC.customer_text
    if is_in_trail and reason.whose is ResponsibleParty.RECEIVER:
        assert reason.customer_advice not in {"", GENERIC.customer_advice}


@pytest.mark.parametrize("code", [*OUR_FAULTS, "of_a_newer_worker"])
def test_a_customer_learns_only_that_a_fault_is_ours(code):
    assert customer_wording.describe_attempt_outcome(None, code) == GENERIC.customer_text
    assert customer_wording.suggest_fix_for_failure(None, code) == GENERIC.customer_advice


def test_a_missing_token_reads_the_same_as_a_release_and_as_a_failure():
    text, _ = customer_wording.TEXT_AND_FIX_BY_RELEASE_REASON["token_unavailable"]
    assert text == customer_wording.describe_attempt_outcome(None, "token_unavailable")


@pytest.mark.parametrize("wait", WaitReason)
def test_every_wait_has_words_for_each_reader(wait):
    assert WORDING_BY_WAIT[wait].customer_label
    assert describe_wait_reason(wait, of_tenant=False) not in {"", wait}
    assert describe_wait_reason(wait, of_tenant=True) not in {"", wait}
