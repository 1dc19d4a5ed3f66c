"""Every entry of the fault and case catalogues has tests, or a reason for having none."""

import pytest

from support.catalogue import CASES, FAULTS, Trial

TRIALS = [
    pytest.param(trial, id=f"{name} {trial.number}")
    for name, catalogue in {"fault": FAULTS, "case": CASES}.items()
    for trials in catalogue.values()
    for trial in trials
]


@pytest.mark.parametrize("trial", TRIALS)
def test_catalogue_entry_names_existing_tests_or_a_reason_for_none(trial: Trial) -> None:
    assert [test for test in trial.tests if not test.is_there] == []
    assert bool(trial.tests) != bool(trial.why_not)


def test_fault_numbers_are_unique_and_consecutive() -> None:
    numbers = sorted(trial.number for trials in FAULTS.values() for trial in trials)
    assert numbers == list(range(1, len(numbers) + 1))
