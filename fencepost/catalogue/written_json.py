"""JSON whose numbers stay as they were written, so that an example's 10.50 is never 10.5."""

import json
import re
import secrets
from typing import Any, Final, Self

_JSON_NUMBER_PATTERN: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")


class WrittenNumber(float):
    """A float that Python would write differently."""

    __slots__ = ("text",)
    text: str

    def __new__(cls, text: str) -> Self:
        """Create a number from its text."""
        number = super().__new__(cls, text)
        number.text = text
        return number

    def __reduce__(self) -> tuple[type[Self], tuple[str]]:
        return type(self), (self.text,)


def parse_float(text: str) -> float:
    """Parse a number, and remember its text if JSON can hold that."""
    if repr(float(text)) != text and _JSON_NUMBER_PATTERN.fullmatch(text):
        return WrittenNumber(text)
    return float(text)


def loads(text: str | bytes) -> Any:  # noqa: ANN401 - any JSON value
    """Parse JSON, and remember how its numbers were written."""
    return json.loads(text, parse_float=parse_float)


def dumps(document: object, **options: Any) -> str:  # noqa: ANN401 - those of json.dumps
    """Serialize a document, with its numbers as they were written.

    ``json.dumps`` has no hook for floats, so they pass through it as marked text.
    """
    mark = secrets.token_hex(16)

    def mark_numbers(value: object) -> object:
        match value:
            case WrittenNumber():
                return mark + value.text
            case dict():
                return {key: mark_numbers(each) for key, each in value.items()}
            case list():
                return [mark_numbers(each) for each in value]
            case _:
                return value

    first, *others = json.dumps(mark_numbers(document), **options).split(f'"{mark}')
    return first + "".join(each.replace('"', "", 1) for each in others)


def pretty(document: object) -> str:
    """Return a document as pages show it."""
    return dumps(document, indent=2, ensure_ascii=False)
