"""Rows cost memory however short they are, so a table's lines have a limit of their own."""

import pytest

from fencepost.errors import SettingsError
from fencepost.operations.switching.rows import MAX_LINES, decode_table_file


@pytest.mark.parametrize("line", [b"a\n", b"a\r\n", b"a\r"])
def test_one_line_over_the_limit_is_refused(line):
    assert decode_table_file(line * MAX_LINES)
    with pytest.raises(SettingsError, match="500,000 lines"):
        decode_table_file(line * (MAX_LINES + 1))
