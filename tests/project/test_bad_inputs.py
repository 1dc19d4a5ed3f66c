"""The catalogue of bad inputs and the tests that refer to it agree."""

import pytest

from support.bad_inputs import BAD_INPUTS, table


@pytest.mark.slow
def test_every_catalogued_bad_input_has_a_test() -> None:
    found = table()
    assert [number for number, tests in found.items() if not tests] == []
    assert found.keys() == BAD_INPUTS.keys()
