"""Writing CSV that a spreadsheet reads as it was meant."""

import csv
import io
from collections.abc import Iterable
from typing import Final

from fencepost.text import escape_multiline_text

BYTE_ORDER_MARK: Final = "\ufeff"  # makes Excel read the CSV as UTF-8, not the locale's encoding
# Characters that can start a spreadsheet formula. Excel also accepts their full-width forms.
_FORMULA_PREFIXES: Final = tuple("=+-@\t\r\n＝＋－＠")  # noqa: RUF001


def format_csv_lines(rows: Iterable[Iterable[object]]) -> str:
    """Format rows as RFC 4180 CSV, with CRLF line endings."""
    text = io.StringIO()
    csv.writer(text).writerows(map(escape_csv_cell, row) for row in rows)
    return text.getvalue()


def escape_csv_cell(value: object) -> str:
    """Escape a cell against spreadsheet formulas and terminal control sequences."""
    if not isinstance(value, str):
        return "" if value is None else str(value)
    text = escape_multiline_text(value)
    return f"'{text}" if text.startswith(_FORMULA_PREFIXES) else text
