"""Secrets as hosting platforms generate them: random text, without an id."""

import re
import string
from typing import Final

PUNCTUATED_SECRET_PATTERN: Final = re.compile(r"(?!aws-kms:)[!-~]{32}")
"""The default of AWS Secrets Manager. It may contain commas, but no list of keys is that short."""

GENERATED_SECRET_PATTERN: Final = re.compile(
    rf"[A-Za-z0-9+/=_-]{{32,512}}|{PUNCTUATED_SECRET_PATTERN.pattern}"
)
GENERATING_ADVICE: Final = "make one with `openssl rand -hex 32`"

_HEX_PATTERN: Final = re.compile(r"[0-9a-f]{64,}", re.IGNORECASE)
_TYPED_PATTERN: Final = re.compile(r"change|example|password|replace|secret|qwerty", re.IGNORECASE)
_REPETITION_PATTERN: Final = re.compile(r"(?=(.{10})).+\1")
_SEQUENCES: Final = (string.digits, "1234567890", "abcdefghij")
_MIN_DISTINCT_CHARACTERS: Final = 8


def looks_random(text: str) -> bool:
    """Return whether text could come from a generator.

    No test can prove that. This one catches phrases, placeholders, repetition and counting, and
    fails about one in a million of the platforms' secrets. Never make it stricter: a key in use
    would be refused.
    """
    has_both_cases = text not in {text.lower(), text.upper()}
    return (
        GENERATED_SECRET_PATTERN.fullmatch(text) is not None
        and (has_both_cases or _HEX_PATTERN.fullmatch(text) is not None)
        and len(set(text)) >= _MIN_DISTINCT_CHARACTERS
        and not _TYPED_PATTERN.search(text)
        and not _REPETITION_PATTERN.search(text)
        and not any(sequence in text.lower() for sequence in _SEQUENCES)
    )
