"""A subscription's metadata: texts that the application keeps there, such as its own ids."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from fencepost.errors import InvalidInputError
from fencepost.text import has_control_characters

MAX_METADATA_KEYS: Final = 20
MAX_METADATA_KEY_LENGTH: Final = 40
MAX_METADATA_VALUE_LENGTH: Final = 500
METADATA_KEY_PATTERN: Final = f"^[A-Za-z0-9_.:-]{{1,{MAX_METADATA_KEY_LENGTH}}}$"


def merge_metadata(stored: Mapping[str, str], changes: object) -> dict[str, str]:
    """Return metadata after a change, sorted by key. Null or empty text removes its key."""
    if not isinstance(changes, Mapping):
        raise _invalid("metadata must be a map of keys and texts")
    for key, value in changes.items():
        _check_entry(key, "" if value is None else value)
    merged = {key: value for key, value in sorted({**stored, **changes}.items()) if value}
    if len(merged) > MAX_METADATA_KEYS:
        raise _invalid(f"metadata can have {MAX_METADATA_KEYS} keys at most")
    return merged


def parse_metadata_filter(pairs: Iterable[str]) -> dict[str, str]:
    """Return what a subscription's metadata must contain to match each ``KEY=VALUE``."""
    wanted: dict[str, str] = {}
    for pair in pairs:
        key, _, value = pair.partition("=")
        if not value or key in wanted:
            raise _invalid("metadata must be written as KEY=VALUE, with each key once")
        wanted[key] = value
    return merge_metadata({}, wanted)


def _check_entry(key: object, value: object) -> None:
    if not (isinstance(key, str) and re.fullmatch(METADATA_KEY_PATTERN, key)):
        raise _invalid(
            f"metadata: the key {str(key)[:MAX_METADATA_KEY_LENGTH]!a} must be 1 to"
            f" {MAX_METADATA_KEY_LENGTH} characters of A-Z, a-z, 0-9 and _ . : -"
        )
    if not isinstance(value, str):
        raise _invalid(f"metadata: {key} must be text")
    if len(value) > MAX_METADATA_VALUE_LENGTH:
        raise _invalid(f"metadata: {key} can have {MAX_METADATA_VALUE_LENGTH} characters at most")
    if has_control_characters(value):
        raise _invalid(f"metadata: {key} must be one line, without control characters")


def _invalid(message: str) -> InvalidInputError:
    return InvalidInputError("metadata", message)
