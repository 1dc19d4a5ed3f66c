"""The fields that an expression reads, so that no others are decrypted or converted for it."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from fencepost.expressions.syntax import tokenize


@dataclass(frozen=True, slots=True)
class FieldsReadByExpression:
    """The fields of the payload and the event that an expression reads.

    Attributes:
        payload_fields: the top-level fields that it reads, or None if it needs the whole payload.
        event_fields: the same for ``event``.
        reads_refs: whether it names ``event.refs``. If not, ``event`` is passed without them.
    """

    payload_fields: tuple[str, ...] | None
    event_fields: tuple[str, ...] | None
    reads_refs: bool

    @property
    def reads_payload(self) -> bool:
        """Whether the payload must be decrypted for the expression."""
        return self.payload_fields != ()


@lru_cache(maxsize=4096)
def find_fields_read(text: str) -> FieldsReadByExpression:
    """Find the fields that an expression reads. Syntax errors are left to the evaluator."""
    tokens = ["", *(token[0] for token in tokenize(text)), "", "", ""]
    has_refs = ("event", ".", "refs") in zip(tokens, tokens[1:], tokens[2:], strict=False)
    return FieldsReadByExpression(
        _fields_read_from_variable(tokens, "payload"),
        _fields_read_from_variable(tokens, "event"),
        has_refs,
    )


def any_expression_reads_refs(*texts: str | None) -> bool:
    """Return whether any of these expressions needs the event's references."""
    return any(text and find_fields_read(text).reads_refs for text in texts)


def _fields_read_from_variable(tokens: Sequence[str], variable: str) -> tuple[str, ...] | None:
    fields = set()
    for n, word in enumerate(tokens):
        if word == variable and tokens[n - 1] != ".":
            if tokens[n + 1] != "." or not tokens[n + 2].isidentifier() or tokens[n + 3] == "(":
                return None
            fields.add(tokens[n + 2])
    return tuple(sorted(fields))
