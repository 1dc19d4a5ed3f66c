"""Reads a number as people type it into a form."""

import re
from typing import Final

_WHOLE_NUMBER_PATTERN: Final = re.compile(r"\+?[0-9]{1,9}")
_DECIMAL_PATTERN: Final = re.compile(r"\+?([0-9]{1,9}\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]{1,2})?")


def parse_typed_number(text: str) -> int | float | str:
    """Return the number, or else the text, which the field's own check then refuses."""
    if _WHOLE_NUMBER_PATTERN.fullmatch(text):
        return int(text)
    return float(text) if _DECIMAL_PATTERN.fullmatch(text) else text
