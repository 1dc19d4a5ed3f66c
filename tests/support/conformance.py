"""What Schemathesis cannot read from the document: our formats, and what no schema can say.

Its command line loads this module by the name in ``SCHEMATHESIS_HOOKS``.
"""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any, Final

import schemathesis
from hypothesis import strategies as st
from schemathesis.openapi.checks import RejectedPositiveData

RELATED: Final = frozenset(
    {
        "code", "from", "min_attempts",  # the other end may lie before them
        "backoff_cap_seconds", "max_attempts", "no_retry_statuses", "retry_statuses",
        "headers", "secret", "signature_header",  # the scheme and the preset decide
        "url",  # which hosts may be called is the operator's choice
        "confirm", "reason",  # as the draft has it
        "event_type",  # in whose place Schemathesis also tries ids from other answers
    }
)  # fmt: skip
"""Fields whose values may be refused although they are of the right form."""

CURSORS: Final = frozenset({"after", "before"})

LINES = (
    st.text(st.characters(exclude_categories=["C"]), min_size=1, max_size=20)
    .map(lambda text: " ".join(text.split()))
    .filter(bool)
)
EVENTS = st.fixed_dictionaries(
    {
        "event_type": st.from_regex(r"[a-z]{1,9}(\.[a-z]{1,9})?", fullmatch=True),
        "payload": st.recursive(
            st.none() | st.booleans() | st.integers() | st.text(),
            lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
            max_leaves=5,
        ),
    }
)
BATCHES = st.lists(EVENTS.map(json.dumps), min_size=1, max_size=5)

MOMENTS = st.datetimes(datetime(1970, 1, 1)).map(lambda at: f"{at.isoformat()}Z")  # noqa: DTZ001

schemathesis.openapi.format("line", LINES)
schemathesis.openapi.format("date-time", MOMENTS)
schemathesis.openapi.media_type(
    "application/x-ndjson",
    BATCHES.map(lambda lines: "\n".join(lines).encode()),
    aliases=["application/ndjson", "application/jsonl"],
)


@schemathesis.hook
def before_load_schema(_context: Any, raw_schema: dict[str, Any]) -> None:
    """Leave out what cannot be made up, cursors, and examples where ``media_type`` has better."""
    for path in raw_schema["paths"].values():
        for operation in path.values():
            kept = [each for each in operation["parameters"] if each["name"] not in CURSORS]
            operation["parameters"] = kept
            for media in operation.get("requestBody", {}).get("content", {}).values():
                media["schema"].pop("examples", None)


@schemathesis.hook
def filter_failure(_context: Any, failure: Any, _case: Any, response: Any) -> bool:
    """Keep a failure, unless the API was right."""
    if response.status_code == 414:  # gunicorn's own answer: the address is too long
        return False
    is_refusal = isinstance(failure, RejectedPositiveData)
    return not (is_refusal and response.json().get("field") in RELATED)
