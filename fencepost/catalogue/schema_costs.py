"""Upper bounds on the work that the validator does for a JSON Schema.

A schema's weight is the most steps that it can spend on each byte of a payload, where a step is
about 25 ns. Whatever has no known bound, such as recursion, weighs infinitely much. A weight that
is too high costs only a round trip to a child process, so every guess errs on that side.
"""

import json
import math
import re
from typing import Any, Final
from urllib.parse import unquote

from fencepost.catalogue.schema_syntax import (
    SCHEMA_MAP_KEYWORDS,
    SUBSCHEMA_KEYWORDS,
    UNION_KEYWORDS,
)

_MAX_STEPS_TO_DECIDE: Final = 16_000_000  # about as long as a child process gives a small payload
# The error of a union holds the errors of all its branches, each with a copy of its value.
_MAX_STEPS_TO_EXPLAIN_UNIONS: Final = 200_000
_MAX_WEIGHT: Final = 10_000
_MAX_WEIGHT_TO_COMPILE: Final = 100_000  # the sum over all subschemas, each counted once
# An invalid schema breaks the unions of its metaschema, whose errors copy it at every level.
_MAX_SIZE_TIMES_DEPTH: Final = 1_000_000

_WEIGHT_BY_KEYWORD: Final = {
    "uniqueItems": 4000,  # it is quadratic if the items' hashes collide, so only for a few kB
    "format": 10,
    "contentEncoding": 10,
    "contentMediaType": 10,
    "$dynamicRef": math.inf,
    "$recursiveRef": math.inf,
}
_UNBOUNDED_FORMATS: Final = ("regex", "idn-hostname", "idn-email")
_COMPARING_KEYWORDS: Final = frozenset(
    {"enum", "const", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}
)
_LISTING_KEYWORDS: Final = frozenset({"required", "dependentRequired", "type"})
_NUMBER_WEIGHT: Final = 20  # numbers are compared as exact fractions
_CHARS_PER_STEP: Final = 16

_REGEX_BASE_WEIGHT: Final = 20
_UNICODE_CLASS_FACTOR: Final = 500  # \p{L} compiles into hundreds of states
# Look-around, flags, back references, word boundaries and possessive repetition can backtrack.
_BACKTRACKING_REGEX_PATTERN: Final = re.compile(
    r"\((?!\?:)[?*]|\\(?![dDwWsSnrtfvuxpP])[A-Za-z0-9<>]|[*+?}]\+"
)
_PUNCTUATION_ESCAPE_PATTERN: Final = re.compile(r"\\[^A-Za-z0-9<>]")
_COUNTED_REPEAT_PATTERN: Final = re.compile(r"(?<=(.))\{([\d,\s]+)\}", re.DOTALL)

# With each digit as 0 and each end of a value as a comma, a search for literals finds the numbers
# whose exact fractions are long: one comparison with 7e-9999 takes a millisecond.
_NUMBER_SHAPE_TABLE: Final = bytes.maketrans(b"123456789E]} \t\r\n", b"000000000e,,,,,,")
_LARGE_EXPONENT_PATTERN: Final = re.compile(rb"0e[-+]?00+(?:,|$)")
_MANY_DIGITS: Final = b"0" * 40


class SchemaCost:
    """Tells what is certain to be cheap for one schema, without running the validator."""

    def __init__(self, text: str) -> None:
        schema = json.loads(text)
        weigher = _SchemaWeigher(schema, max_depth=_MAX_SIZE_TIMES_DEPTH // len(text))
        try:
            self._weight = weigher.weigh(schema)
        except _UnboundedError, RecursionError:
            self._weight = math.inf
        self._has_unions = weigher.has_unions

    @property
    def is_cheap_to_compile(self) -> bool:
        """Whether compiling is cheap. If not, nothing else is."""
        return self._weight < math.inf

    def is_cheap_to_decide(self, payload: bytes) -> bool:
        """Return whether it is cheap to find out if a payload is valid."""
        steps = self._weight * len(payload)
        return steps <= _MAX_STEPS_TO_DECIDE and not _may_have_long_numbers(payload)

    def is_cheap_to_explain(self, payload: bytes) -> bool:
        """Return whether it is cheap to have the validator build its error for a payload."""
        if self._has_unions and self._weight * len(payload) > _MAX_STEPS_TO_EXPLAIN_UNIONS:
            return False
        return self.is_cheap_to_decide(payload)


def _may_have_long_numbers(payload: bytes) -> bool:
    shape = payload.translate(_NUMBER_SHAPE_TABLE)
    return _MANY_DIGITS in shape or _LARGE_EXPONENT_PATTERN.search(shape) is not None


class _UnboundedError(Exception):
    """The schema is too heavy, or has a part whose cost is not known."""


class _SchemaWeigher:
    def __init__(self, root: object, *, max_depth: int) -> None:
        self.has_unions = False
        self._root = root
        self._levels_left = max_depth
        self._weight_by_id: dict[int, float] = {}
        self._weight_to_compile = 0.0
        self._has_refs = False
        self._has_inner_ids = False

    def weigh(self, schema: object) -> float:
        """Return the weight of a schema, or the sum for a list of them."""
        if isinstance(schema, list):
            return sum(map(self.weigh, schema))
        if not isinstance(schema, dict):
            return 1
        if id(schema) not in self._weight_by_id:
            self._weight_by_id[id(schema)] = math.inf  # a reference back to it finds this
            self._levels_left -= 1
            if self._levels_left < 0:
                raise _UnboundedError
            self._weight_by_id[id(schema)] = self._weigh_keywords(schema)
            self._levels_left += 1
        weight = self._weight_by_id[id(schema)]
        # An inner $id changes what the references below it point to.
        has_unclear_refs = self._has_refs and self._has_inner_ids
        is_too_large = self._weight_to_compile > _MAX_WEIGHT_TO_COMPILE
        if weight > _MAX_WEIGHT or is_too_large or has_unclear_refs:
            raise _UnboundedError
        return weight

    def _weigh_keywords(self, schema: dict[str, Any]) -> float:
        self._note_inner_id(schema)
        self.has_unions |= any(keyword in schema for keyword in UNION_KEYWORDS)
        weight = 1 + sum(_weigh_assertion(keyword, value) for keyword, value in schema.items())
        self._weight_to_compile += weight
        weight += sum(self._weigh_subschemas(keyword, value) for keyword, value in schema.items())
        if "unevaluatedProperties" in schema or "unevaluatedItems" in schema:
            # These compile and run the other keywords again, to learn what those have evaluated.
            weight *= 4
            self._weight_to_compile += weight
        return weight

    def _weigh_subschemas(self, keyword: str, value: object) -> float:
        if keyword == "$ref":
            return self.weigh(self._follow_ref(value))
        if keyword in SUBSCHEMA_KEYWORDS:
            return self.weigh(value)
        if keyword not in SCHEMA_MAP_KEYWORDS or not isinstance(value, dict):
            return 0
        weights = [self.weigh(subschema) for subschema in value.values()]
        if keyword in {"$defs", "definitions"}:
            return 0
        if keyword == "properties":  # each byte of the payload belongs to only one of them
            return max(weights, default=0) + len(weights) / _CHARS_PER_STEP
        return sum(weights)

    def _follow_ref(self, ref: object) -> object:
        if not isinstance(ref, str) or not ref.startswith("#/"):
            raise _UnboundedError
        self._has_refs = True
        node = self._root
        for step in unquote(ref).split("/")[1:]:
            name = step.replace("~1", "/").replace("~0", "~")
            if not isinstance(node, dict) or name not in node:
                raise _UnboundedError
            self._note_inner_id(node)
            node = node[name]
        return node

    def _note_inner_id(self, schema: dict[str, Any]) -> None:
        if schema is not self._root and isinstance(schema.get("$id", schema.get("id")), str):
            self._has_inner_ids = True


def _weigh_assertion(keyword: str, value: object) -> float:
    """Return the weight of a keyword, without that of its subschemas."""
    if keyword in _COMPARING_KEYWORDS:
        return _weigh_comparison(value)
    if keyword in _LISTING_KEYWORDS or keyword == "not":  # the error of `not` holds its schema
        return len(json.dumps(value)) / _CHARS_PER_STEP
    if keyword == "pattern" and isinstance(value, str):
        return _weigh_regex(value)
    if keyword == "patternProperties" and isinstance(value, dict):
        return 2 * sum(map(_weigh_regex, value))  # additionalProperties may match them again
    if keyword == "format" and value in _UNBOUNDED_FORMATS:
        return math.inf
    return _WEIGHT_BY_KEYWORD.get(keyword, 0)


def _weigh_comparison(value: object) -> float:
    if isinstance(value, dict):
        return _weigh_comparison(list(value.items()))
    if isinstance(value, list | tuple):
        return 1 + sum(map(_weigh_comparison, value))
    if isinstance(value, str):
        return (1 + len(value)) / _CHARS_PER_STEP
    if isinstance(value, bool) or value is None:
        return 1
    return _NUMBER_WEIGHT + len(str(value))


def _weigh_regex(pattern: str) -> float:
    """Return a bound on the states of the pattern's automaton, all of which may see each byte."""
    pattern = _PUNCTUATION_ESCAPE_PATTERN.sub("__", pattern)
    if len(pattern) > _MAX_WEIGHT or _BACKTRACKING_REGEX_PATTERN.search(pattern):
        return math.inf
    states = float(len(pattern))
    copies = _UNICODE_CLASS_FACTOR if r"\p" in pattern.lower() else 1.0
    for repeated, counts in _COUNTED_REPEAT_PATTERN.findall(pattern):
        count = max(map(float, ["1", *re.findall(r"\d+", counts)]))
        if repeated in ")}*+?":  # the end of a group or of another repetition
            copies *= count
        else:
            states += count
    return _REGEX_BASE_WEIGHT + states * copies
