"""That every promise about bad input has a test, and every test a known promise."""

from __future__ import annotations

import pytest

from support.bad_inputs import BAD_INPUTS, table


@pytest.mark.slow
def test_every_bad_input_is_tried() -> None:
    found = table()
    assert [number for number, tests in found.items() if not tests] == []
    assert found.keys() == BAD_INPUTS.keys()
