"""What the catalogues of trials promise: a test for each, or the reason why there is none."""

from __future__ import annotations

import pytest

from support.catalogue import CASES, FAULTS, Trial

TRIALS = [
    pytest.param(trial, id=f"{name} {trial.number}")
    for name, catalogue in {"fault": FAULTS, "case": CASES}.items()
    for trials in catalogue.values()
    for trial in trials
]


@pytest.mark.parametrize("trial", TRIALS)
def test_its_tests_are_there(trial: Trial) -> None:
    assert [test for test in trial.tests if not test.is_there] == []
    assert bool(trial.tests) != bool(trial.why_not)


def test_no_fault_has_anothers_number() -> None:
    numbers = sorted(trial.number for trials in FAULTS.values() for trial in trials)
    assert numbers == list(range(1, len(numbers) + 1))
