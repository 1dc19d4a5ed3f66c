"""Splits a table's text into rows, as a spreadsheet, ``psql`` or MariaDB saves it."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from itertools import zip_longest
from typing import Final

from fencepost.catalogue.importing.parsing import ParseError, decode_utf_8_16_or_32
from fencepost.errors import SettingsError

_SQL_NULL_SPELLINGS: Final = frozenset({"\\N", "NULL"})
_HEADER_DIVIDER_PATTERN: Final = re.compile(r"^-+(\+-+)+\r?$", re.MULTILINE)
_QUOTED_CELL_PATTERN: Final = re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)
_NEEDLESSLY_QUOTED_CELL_PATTERN: Final = re.compile(r'(^|\t)"[^\s",;]+"(\t|\r?$)', re.MULTILINE)
_BACKSLASH_ESCAPE_PATTERN: Final = re.compile(r"\\(.)", re.DOTALL)


def decode_table_file(data: bytes) -> str:
    """Return a file's text, or raise SettingsError."""
    try:
        return decode_utf_8_16_or_32(data)
    except ParseError as error:
        if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
            raise SettingsError("this is a workbook; save it as CSV UTF-8") from None
        raise SettingsError(str(error)) from None


def read_delimited_rows(
    text: str, delimiter: str, *, is_strict: bool = False
) -> Iterator[tuple[int, list[str]]]:
    """Yield each row's first line number and its raw cells."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=is_strict
    )
    line = 1
    try:
        for cells in reader:
            yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise SettingsError(f"line {line}: {error}; a quote may not be closed") from None


def is_psql_aligned(text: str) -> bool:
    """Return whether the text is ``psql``'s aligned output, with dashes under the headings."""
    return bool(_HEADER_DIVIDER_PATTERN.search(text))


def read_psql_aligned_rows(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the rows of ``psql``'s aligned output, where a + continues a cell on the next line."""
    lines = split_lines(text)
    rows: list[list[str]] = []
    for number, (line, next_line) in enumerate(zip(lines, [*lines[1:], ""], strict=True), 1):
        cells = line.split("|")
        continues = [cell.endswith("+") for cell in cells]
        # A + at the end of a cell continues it on the next line. psql does not pad the last cell,
        # so there a + may be data: check the next line too.
        continues[-1] &= next_line.lstrip().startswith("|")
        rows.append(
            [_strip_psql_cell_padding(*each) for each in zip(cells, continues, strict=True)]
        )
        if not any(continues):
            columns = zip_longest(*rows, fillvalue="")
            yield number - len(rows) + 1, ["".join(parts) for parts in columns]
            rows = []


def _strip_psql_cell_padding(cell: str, continues: bool) -> str:  # noqa: FBT001
    text = cell.removeprefix(" ")
    return text[:-1].rstrip() + "\n" if continues else text.rstrip()


def split_lines(text: str) -> list[str]:
    """Split text into lines, with the same line numbers as ``read_delimited_rows``."""
    return re.split(r"\r\n?|\n", text)


def cell_value_or_empty(cell: str) -> str:
    """Return a cell's value, or an empty string for NULL."""
    cell = cell.strip()
    # Spreadsheets write ="007" to keep leading zeros.
    if cell.startswith('="') and cell.endswith('"'):
        return cell[2:-1]
    return "" if cell in _SQL_NULL_SPELLINGS else cell


def convert_mariadb_to_csv(text: str, delimiter: str) -> str | None:
    r"""Convert MariaDB's output, which escapes quotes as ``\"``, to CSV, or else return None.

    The text counts as MariaDB's only if every cell is quoted, a number or ``\N``.
    """
    rest = _QUOTED_CELL_PATTERN.sub("", text)
    if not re.fullmatch(rf"(?:\\N|[-.\d\r\n{re.escape(delimiter)}])*", rest):
        return None
    if "\\N" not in rest and '\\"' not in text:
        return None  # possibly plain CSV, where a backslash is not an escape

    def quote_as_csv(cell: re.Match[str]) -> str:
        return '"' + _BACKSLASH_ESCAPE_PATTERN.sub(r"\1", cell[1]).replace('"', '""') + '"'

    has_doubled_quotes = any(
        text.startswith('"', cell.end()) for cell in _QUOTED_CELL_PATTERN.finditer(text)
    )
    return None if has_doubled_quotes else _QUOTED_CELL_PATTERN.sub(quote_as_csv, text)


def quotes_are_part_of_values(text: str) -> bool:
    """Return whether the quotes in tab-separated text belong to the values.

    ``COPY`` and the ``mysql`` client quote nothing. A spreadsheet quotes either the cells that need
    it, or all text.
    """
    try:
        rows = list(read_delimited_rows(text, "\t", is_strict=True))
    except SettingsError:
        return True
    # A cell with both a tab and a newline suggests that literal quotes in two different rows were
    # read as a pair, which made one cell of everything between them.
    if any("\t" in cell and "\n" in cell for _, cells in rows for cell in cells):
        return True
    are_urls_quoted = re.search(r'(^|\t)"https?://', text, re.MULTILINE)
    return not are_urls_quoted and bool(_NEEDLESSLY_QUOTED_CELL_PATTERN.search(text))


def escape_literal_quotes(text: str) -> str:
    """Quote the tab-separated cells that contain a quote, so that a CSV reader keeps it."""

    def escape_cell_quotes(cell: re.Match[str]) -> str:
        if '"' not in cell[0]:
            return cell[0]
        return '"' + cell[0].replace('"', '""') + '"'

    return re.sub(r"[^\t\r\n]+", escape_cell_quotes, text)
