"""Tools for receivers: verify signatures and process each event only once."""

from fencepost.receiver.inbox import Inbox
from fencepost.receiver.signatures import (
    Custom,
    MalformedHeaderError,
    MissingHeaderError,
    NoMatchError,
    RefusedError,
    TooNewError,
    TooOldError,
    verify,
)

__all__ = [
    "Custom",
    "Inbox",
    "MalformedHeaderError",
    "MissingHeaderError",
    "NoMatchError",
    "RefusedError",
    "TooNewError",
    "TooOldError",
    "verify",
]
