"""An event that is about to be published. Applications import it from ``fencepost.producer``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from uuid import UUID

from fencepost import events
from fencepost.errors import InvalidInputError


@dataclass(frozen=True, slots=True)
class NewEvent:
    """An event that is about to be published."""

    event_type: str
    payload: bytes = field(repr=False)
    content_type: str = events.JSON_CONTENT_TYPE
    idempotency_key: str | None = None
    tenant: str | None = None
    refs: Mapping[str, str] | None = field(default=None, repr=False, hash=False)
    subscription: UUID | str | None = None

    def __post_init__(self) -> None:
        for name in ("event_type", "content_type"):
            object.__setattr__(self, name, events.require_str_argument(name, getattr(self, name)))
        if self.idempotency_key is not None:
            key = events.require_str_argument(
                "idempotency_key", events.id_as_text(self.idempotency_key)
            )
            object.__setattr__(self, "idempotency_key", key)
        if not isinstance(self.payload, bytes | bytearray | memoryview):
            raise InvalidInputError("payload", "the payload of a NewEvent must be bytes")
        if self.tenant is not None:
            object.__setattr__(self, "tenant", events.check_tenant_id(self.tenant))
        if self.refs is not None:  # store a copy of refs, in case the caller reuses the mapping
            object.__setattr__(self, "refs", events.check_refs(self.refs))
        if self.subscription is not None:
            object.__setattr__(
                self, "subscription", events.check_subscription_id(self.subscription)
            )
