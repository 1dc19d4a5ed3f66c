"""W3C Trace Context, from the producer to the receiver.

Fencepost exports no spans, so it passes the producer's span on as the parent. With a parent id of
its own, the receiver's span would hang from one that no tracing system has.
"""

from __future__ import annotations

from typing import Final

TRACEPARENT_HEADER: Final = "traceparent"

_KNOWN_FLAGS: Final = 0b11  # "sampled" and "random trace id"; others must be sent as zero


def extract_trace_id(traceparent: str) -> str:
    """Return the 32-digit trace id."""
    return traceparent[3:35]


def traceparent_to_send(traceparent: str) -> str:
    """Return a stored ``traceparent`` in version 00."""
    flags = int(traceparent[53:55], 16) & _KNOWN_FLAGS
    return f"00{traceparent[2:53]}{flags:02x}"
