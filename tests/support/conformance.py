"""Schemathesis hooks for formats and rules that the OpenAPI document cannot express.

Schemathesis loads this module through ``SCHEMATHESIS_HOOKS``.
"""

import gc
import json
import re
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import schemathesis
from hypothesis import strategies as st
from schemathesis.core.failures import AcceptedNegativeData, ServerError
from schemathesis.openapi.checks import (
    AllowHeaderMismatch,
    RejectedPositiveData,
    UnsupportedMethodResponse,
    UseAfterFree,
)

from fencepost.deliveries.filters import FILTER_PARAMETERS, RELATIVE_TIME_PATTERN

RELATED: Final = frozenset(
    {
        "code", "from", "since", "until", "min_attempts",  # the range may be reversed
        "backoff_cap_seconds", "max_attempts", "no_retry_statuses", "retry_statuses",
        "headers", "secret", "signature_header",  # the scheme and the preset decide
        "signature_timestamp_header", "signature_algorithm", "signature_encoding",
        "signature_prefix", "signature_content", "standard_signature",  # likewise
        "transform_content_type",  # needs a transformation
        "url", "return_url",  # the operator decides which hosts are allowed
        "confirm", "reason",  # must match the draft
        "event_type",  # Schemathesis also tries ids from other responses here
        "tenant",  # may be removed, fixed already, or a "*" taken from another response
        "ref", "metadata",  # names must differ
        "ids",  # exactly one of ids, code and all
        "user",  # user_name needs it
        "recipient",  # stricter than the format
        "header_templates",  # a language of their own
        "success_statuses",  # must not be listed as failures too
    }
)  # fmt: skip
"""Fields whose values can be rejected even when well-formed."""

DOCUMENTS: Final = frozenset(
    {"file", "schema", "example", "validation", "description", "group", "feature"}
)
"""Likewise in the catalogue: documents have their rules, and internal types no feature."""

LISTS: Final = [name for name, each in FILTER_PARAMETERS.items() if each.is_repeatable]

ISSUED: Final = frozenset({"after", "before", "subscription"})

OWN_LANGUAGE: Final = {
    "/api/v1/subscriptions": {
        "filter",
        "transform",
        "client_certificate",
        "certificate_authority",
        "oauth2",
    },
    "/api/v1/listen": {"cursor"},
}
"""By path: random text is no CEL, PEM, allowed token URL or cursor."""

DOCUMENT = (Path(__file__).parents[2] / "docs/openapi.json").read_text(encoding="utf-8")
LIMITS = {int(limit) for limit in re.findall(r'"m(?:in|ax)Length": (\d+)', DOCUMENT)}
EDGES = sorted({limit + step for limit in LIMITS for step in (-1, 0, 1)} - {0})
"""Schemathesis filters a format's values for these lengths, which random text rarely has."""

LINES = st.sampled_from(["a" * length for length in EDGES]) | (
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

gc.set_threshold(20_000)

schemathesis.openapi.format("line", LINES)
schemathesis.openapi.format("tenant", LINES.filter(lambda text: text != "*"))
schemathesis.openapi.format("date-time", MOMENTS)
schemathesis.openapi.format(
    "time-or-ago", MOMENTS | st.from_regex(RELATIVE_TIME_PATTERN, fullmatch=True)
)
schemathesis.openapi.media_type(
    "application/x-ndjson",
    BATCHES.map(lambda lines: "\n".join(lines).encode()),
    aliases=["application/ndjson", "application/jsonl"],
)


@schemathesis.hook
def before_load_schema(_context: Any, raw_schema: dict[str, Any]) -> None:
    """Drop parameters that only the server can issue, and examples that ``media_type`` replaces."""
    for path in raw_schema["paths"].values():
        for operation in path.values():
            kept = [each for each in operation["parameters"] if each["name"] not in ISSUED]
            operation["parameters"] = kept
            for media in operation.get("requestBody", {}).get("content", {}).values():
                media["schema"].pop("examples", None)


@schemathesis.hook
def filter_failure(_context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Keep a failure, unless the API was right."""
    if response.status_code == 414:  # from gunicorn: the URL is too long
        return False
    if isinstance(failure, ServerError) and case.path == "/statusz":
        # No worker runs in this test, and its example records have troubles of every kind.
        return response.json().get("code", "database") == "database"
    if isinstance(failure, UseAfterFree):  # a removed tenant still reports on its erasure
        return not case.path.startswith("/api/v1/tenants/")
    if isinstance(failure, UnsupportedMethodResponse | AllowHeaderMismatch):
        # These are also the paths of a type and of a subscription.
        return case.path not in {"/api/v1/event-types/import", "/api/v1/subscriptions/try"}
    if isinstance(failure, AcceptedNegativeData) and (
        _has_one_value_for_a_list(case.body) or _has_a_number_for_an_id(case.body)
    ):
        return False
    return not isinstance(failure, RejectedPositiveData) or _is_refused_wrongly(case, response)


def _has_one_value_for_a_list(body):
    """The document shows a filter's values as lists, for generators. One value is accepted too."""
    filters = body.get("filter") if isinstance(body, dict) else None
    return isinstance(filters, dict) and any(
        isinstance(filters.get(name), str | int) for name in LISTS
    )


def _has_a_number_for_an_id(body):
    """The document shows ids as strings, for generators. A whole number counts as its text."""
    if not isinstance(body, dict):
        return False
    ids = [body.get("tenant"), body.get("user")]
    if isinstance(body.get("tenant"), list):
        ids += body["tenant"]
    has_number = any(type(each) in {int, float} and each % 1 == 0 for each in ids)
    return has_number or _has_a_number_for_an_id(body.get("filter"))


def _is_refused_wrongly(case, response):
    field = response.json().get("field")
    if field == "Idempotency-Key" and field not in (case.headers or {}):
        return "idempotent" not in (case.query or {})  # this parameter requires the header
    if any(case.path.startswith(path) and field in own for path, own in OWN_LANGUAGE.items()):
        return False
    if case.path == "/api/v1/discards" and case.body.get("unsent"):
        return field not in FILTER_PARAMETERS  # it needs two of them, and takes only three
    is_catalogue = case.path.startswith("/api/v1/event-types")
    return field not in (DOCUMENTS if is_catalogue else RELATED)
