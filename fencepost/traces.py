"""W3C Trace Context, from the producer to the receiver. What is invalid is dropped, never refused.

Fencepost exports no spans, so it passes the producer's span on as the parent. With a parent id of
its own, the receiver's span would hang from one that no tracing system has.

The header ``baggage`` is never stored or sent, because it often holds private data.
"""

import re
import sys
from collections.abc import Callable
from typing import Final, NamedTuple

TRACEPARENT_HEADER: Final = "traceparent"
TRACESTATE_HEADER: Final = "tracestate"

_PARENT_LENGTH: Final = 55
_PARENT_REGEX: Final = re.compile(
    # A version 00 traceparent must end after its flags. Extra fields of later versions are ignored.
    r"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?=-|\Z)"
)
_KNOWN_FLAGS: Final = 0b11  # "sampled" and "random trace id"; others must be sent as zero

_ENTRY_REGEX: Final = re.compile(r"([a-z0-9][a-z0-9_*/@-]{0,255})=[ -<>-~]{1,256}")
_MAX_ENTRIES: Final = 32
_LONG_ENTRY_LENGTH: Final = 128
_MAX_SENT_STATE_LENGTH: Final = 1024
_MAX_GIVEN_STATE_LENGTH: Final = 8192  # the column's default cuts off one character later

# A source's outbox has one column for both headers. The standard lets any version but 00 have more
# fields, so a relay that does not know this one still finds the parent.
_VERSION_WITH_STATE: Final = "fe"


class Trace(NamedTuple):
    """A valid ``traceparent`` with its ``tracestate``."""

    parent: str
    state: str | None = None

    def headers(self) -> dict[str, str]:
        """Return the headers to send, in version 00."""
        flags = int(self.parent[-2:], 16) & _KNOWN_FLAGS
        headers = {TRACEPARENT_HEADER: f"00{self.parent[2:-2]}{flags:02x}"}
        if self.state:
            headers[TRACESTATE_HEADER] = self.state
        return headers

    def for_outbox(self) -> str:
        """Return it as the column ``traceparent`` of a source's outbox."""
        if self.state:
            return f"{_VERSION_WITH_STATE}{self.parent[2:]}-{self.state}"
        return self.parent

    def as_lines(self) -> str:
        """Return it as an element of the SQL functions' argument ``traceparents``."""
        return f"{self.parent}\n{self.state}" if self.state else self.parent


def parse(parent: object, state: object = None) -> Trace | None:
    """Return what is valid of the two headers' values, or None without a valid parent."""
    if not isinstance(parent, str) or not _PARENT_REGEX.match(parent):
        return None
    return Trace(parent[:_PARENT_LENGTH], _clean_state(state))


def from_headers(get_header: Callable[[str], str | None]) -> Trace | None:
    """Return the trace of a request, whose repeated headers are joined with commas."""
    return parse(get_header(TRACEPARENT_HEADER), get_header(TRACESTATE_HEADER))


def from_outbox(value: str | None) -> Trace | None:
    """Return the trace in the column ``traceparent`` of a source's outbox."""
    trace = parse(value)
    if trace and value and value.startswith(_VERSION_WITH_STATE):
        return Trace(f"00{trace.parent[2:]}", _clean_state(value[_PARENT_LENGTH + 1 :]))
    return trace


def current() -> Trace | None:
    """Return the trace of the current OpenTelemetry span, if there is one."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry.trace.propagation.tracecontext import (  # noqa: PLC0415 - optional
        TraceContextTextMapPropagator,
    )

    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    return from_headers(headers.get)


def extract_trace_id(traceparent: str) -> str:
    """Return the 32-digit trace id."""
    return traceparent[3:35]


def _clean_state(state: object) -> str | None:
    """Keep each key's first valid entry, in order. Long entries are the first to make room."""
    if not isinstance(state, str) or len(state) > _MAX_GIVEN_STATE_LENGTH:
        return None
    by_key: dict[str, str] = {}
    for entry in state.split(","):
        if match := _ENTRY_REGEX.fullmatch(entry.strip(" \t")):
            by_key.setdefault(match[1], match[0])
    entries = list(by_key.values())[:_MAX_ENTRIES]
    while len(",".join(entries)) > _MAX_SENT_STATE_LENGTH:
        long_entries = [entry for entry in entries if len(entry) > _LONG_ENTRY_LENGTH]
        entries.remove((long_entries or entries)[-1])
    return ",".join(entries) or None
