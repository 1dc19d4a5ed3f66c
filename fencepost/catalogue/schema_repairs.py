"""Rewrites valid JSON Schema constructs that the validator cannot compile.

A schema is repaired before it is stored, so that producers and workers of any version can use it.
"""

import re
import time
from collections.abc import Callable
from copy import deepcopy
from functools import lru_cache
from typing import Any, Final

from fencepost.catalogue.json_schemas import SchemaTooCostlyError, compile_schema
from fencepost.catalogue.schema_syntax import walk_schemas
from fencepost.errors import InvalidInputError

MAX_PATTERN_COMPILE_SECONDS: Final = 5.0  # for all patterns of one schema

_DRAFT_2020_URI: Final = "https://json-schema.org/draft/2020-12/schema"
_OPENAPI_DIALECT_PATTERN: Final = re.compile(r"https?://spec\.openapis\.org/oas/3\.\d+/dialect/.*")
_REGEX_ESCAPE_PATTERN: Final = r"\\(?:[pPu]\{[^}]*\}|.)"
_CHAR_CLASS_PATTERN: Final = rf"\[(?:{_REGEX_ESCAPE_PATTERN}|[^\]\\])*\]"
_REGEX_TOKEN_PATTERN: Final = re.compile(
    rf"{_CHAR_CLASS_PATTERN}|{_REGEX_ESCAPE_PATTERN}|\{{[\d,]+\}}|.", re.DOTALL
)
_SHORTHAND_ESCAPE_PATTERN: Final = re.compile(r"\\[dDsSwWpP].*")
_COUNTED_REPEAT_PATTERN: Final = re.compile(
    rf"\^({_CHAR_CLASS_PATTERN}|{_REGEX_ESCAPE_PATTERN}|\.)\{{(\d{{1,9}})(?:(,)(\d{{0,9}}))?\}}\$"
)
_JS_REGEX_REPLACEMENTS: Final = {
    "{": r"\{", "}": r"\}", "[^]": r"[\s\S]", r"\0": r"\x00", r"\A": "^", r"\Z": "$", r"\z": "$",
}  # fmt: skip


def repair_schema(schema: object, on_dropped: Callable[[str], None] | None = None) -> object:
    """Return an equivalent schema, rewritten where possible so that it compiles.

    A ``pattern`` that still does not compile raises InvalidInputError or, if ``on_dropped`` is
    given, is removed and passed to it.
    """
    try:
        repaired = deepcopy(schema)
    except RecursionError:
        raise InvalidInputError("schema", "schema is nested too deeply") from None
    deadline = time.monotonic() + MAX_PATTERN_COMPILE_SECONDS
    for part in list(walk_schemas(repaired)):
        _check_deadline(deadline)
        if _OPENAPI_DIALECT_PATTERN.fullmatch(str(part.get("$schema"))):
            part["$schema"] = _DRAFT_2020_URI  # OpenAPI's dialect only adds annotations to 2020-12
        if isinstance(pattern_properties := part.get("patternProperties"), dict):
            part["patternProperties"] = {}
            for key, value in pattern_properties.items():
                _check_deadline(deadline)
                part["patternProperties"][_translate_js_regex(key)] = value
        pattern = part.get("pattern")
        if isinstance(pattern, str) and not _try_repair_regex_in_place(part):
            if on_dropped is None:
                raise InvalidInputError(
                    "schema",
                    f"schema has the pattern {pattern[:100]!r}, which is no regular expression or"
                    " repeats too much; limit lengths with maxLength",
                )
            del part["pattern"]
            on_dropped(pattern)
    return repaired


def _check_deadline(deadline: float) -> None:
    if time.monotonic() > deadline:
        raise SchemaTooCostlyError


def _try_repair_regex_in_place(schema: dict[str, Any]) -> bool:
    """Rewrite the schema's pattern in place, and return whether it now compiles."""
    pattern = schema["pattern"] = _translate_js_regex(schema["pattern"])
    # The validator expands a counted repetition such as [a-z]{1,5000} and hits its size limit, so
    # move the counts to minLength and maxLength.
    repetition = (
        None if _validator_accepts_regex(pattern) else _COUNTED_REPEAT_PATTERN.fullmatch(pattern)
    )
    if repetition:
        atom, minimum, comma, maximum = repetition.groups()
        lengths = {"minLength": int(minimum)}
        if maximum or not comma:
            lengths["maxLength"] = int(maximum or minimum)
        schema["pattern"] = f"^{atom}*$"
        for key, length in lengths.items():
            existing_limit = schema[key] if isinstance(schema.get(key), int) else length
            schema[key] = (
                max(existing_limit, length) if key == "minLength" else min(existing_limit, length)
            )
    return _validator_accepts_regex(schema["pattern"])


def _translate_js_regex(pattern: str) -> str:
    r"""Escape what JavaScript takes literally, such as the hyphen in ``[\w-.]``."""
    if _validator_accepts_regex(pattern):
        return pattern
    return _REGEX_TOKEN_PATTERN.sub(
        lambda token: _JS_REGEX_REPLACEMENTS.get(token[0]) or _repair_char_class(token[0]), pattern
    )


def _repair_char_class(token: str) -> str:
    if not token.startswith("["):
        return token
    members = re.findall(f"{_REGEX_ESCAPE_PATTERN}|.", token, re.DOTALL)
    for n, member in enumerate(members[1:-1], 1):
        if member == "-" and (
            _SHORTHAND_ESCAPE_PATTERN.match(members[n - 1])
            or _SHORTHAND_ESCAPE_PATTERN.match(members[n + 1])
        ):
            members[n] = r"\-"
    return "".join({r"\b": r"\x08", r"\0": r"\x00"}.get(member, member) for member in members)


@lru_cache(maxsize=4096)
def _validator_accepts_regex(pattern: str) -> bool:
    try:
        compile_schema({"pattern": pattern})
    except InvalidInputError:
        return False
    return True
