"""Splits a table's text into rows, as a spreadsheet, ``psql`` or MariaDB saves it."""

import csv
import re
from collections.abc import Iterator
from itertools import islice, zip_longest
from typing import Final

from fencepost.catalogue.importing.parsing import ParseError, decode_utf_8_16_or_32
from fencepost.errors import SettingsError

MAX_LINES: Final = 500_000

_SQL_NULL_SPELLINGS: Final = frozenset({"\\N", "NULL"})
_LINE_PATTERN: Final = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_HEADER_DIVIDER_PATTERN: Final = re.compile(r"-+\+[-+]+\s*")
# The repeats are possessive, because `re` otherwise keeps over 100 bytes for each round.
_QUOTED_CELL_PATTERN: Final = re.compile(r'"([^"\\]*+(?:\\.[^"\\]*+)*+)"', re.DOTALL)
_TAB_CELL_WITH_QUOTE_PATTERN: Final = re.compile(r'(?<![^\t\r\n])[^\t\r\n"]*+"[^\t\r\n]*')
_NEEDLESSLY_QUOTED_CELL_PATTERN: Final = re.compile(r'(^|\t)"[^\s",;]+"(\t|\r?$)', re.MULTILINE)
_BACKSLASH_ESCAPE_PATTERN: Final = re.compile(r"\\(.)", re.DOTALL)


def decode_table_file(data: bytes) -> str:
    """Return a file's text, or raise SettingsError."""
    try:
        text = decode_utf_8_16_or_32(data)
    except ParseError as error:
        if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
            raise SettingsError("this is a workbook; save it as CSV UTF-8") from None
        raise SettingsError(str(error)) from None
    if max(text.count("\n"), text.count("\r")) > MAX_LINES:
        raise SettingsError(f"the file has more than {MAX_LINES:,} lines; import it in parts")
    return text


def read_delimited_rows(
    text: str, delimiter: str, *, is_strict: bool = False
) -> Iterator[tuple[int, list[str]]]:
    """Yield each row's first line number and its raw cells."""
    csv.field_size_limit(max(csv.field_size_limit(), len(text)))
    reader = csv.reader(
        _iter_lines(text), delimiter=delimiter, skipinitialspace=True, strict=is_strict
    )
    line = 1
    try:
        for cells in reader:
            yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise SettingsError(f"line {line}: {error}; a quote may not be closed") from None


def _iter_lines(text: str) -> Iterator[str]:
    return (line[0] for line in _LINE_PATTERN.finditer(text))


def is_psql_aligned(text: str, heading_line: int) -> bool:
    """Return whether the text is ``psql``'s aligned output, with dashes under the headings."""
    below = next(islice(_iter_lines(text), heading_line, None), "")
    return bool(_HEADER_DIVIDER_PATTERN.fullmatch(below))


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
    between_cells = re.compile(rf"\\N|[-.\d\r\n{re.escape(delimiter)}]+")
    has_null = False
    at = 0
    while at < len(text):
        cell = _QUOTED_CELL_PATTERN.match(text, at)
        part = cell or between_cells.match(text, at)
        has_doubled_quote = cell and text.startswith('"', cell.end())
        if not part or has_doubled_quote:
            return None
        has_null |= text.startswith("\\N", at)
        at = part.end()
    if not has_null and '\\"' not in text:
        return None  # possibly plain CSV, where a backslash is not an escape

    def quote_as_csv(cell: re.Match[str]) -> str:
        return '"' + _BACKSLASH_ESCAPE_PATTERN.sub(r"\1", cell[1]).replace('"', '""') + '"'

    return _QUOTED_CELL_PATTERN.sub(quote_as_csv, text)


def quotes_are_part_of_values(text: str) -> bool:
    """Return whether the quotes in tab-separated text belong to the values.

    ``COPY`` and the ``mysql`` client quote nothing. A spreadsheet quotes either the cells that need
    it, or all text.
    """
    rows = read_delimited_rows(text, "\t", is_strict=True)
    try:
        # A cell with both a tab and a newline suggests that literal quotes in two different rows
        # were read as a pair, which made one cell of everything between them.
        if any("\t" in cell and "\n" in cell for _, cells in rows for cell in cells):
            return True
    except SettingsError:
        return True
    are_urls_quoted = re.search(r'(^|\t)"https?://', text, re.MULTILINE)
    return not are_urls_quoted and bool(_NEEDLESSLY_QUOTED_CELL_PATTERN.search(text))


def escape_literal_quotes(text: str) -> str:
    """Quote the tab-separated cells that contain a quote, so that a CSV reader keeps it."""

    def escape_cell_quotes(cell: re.Match[str]) -> str:
        return '"' + cell[0].replace('"', '""') + '"'

    return _TAB_CELL_WITH_QUOTE_PATTERN.sub(escape_cell_quotes, text)
