"""The event catalogue's entries, and their validation."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

Validation = Literal["off", "note", "refuse"]


@dataclass(frozen=True, slots=True)
class EventType:
    """A described event type. ``example`` and ``schema`` are parsed JSON, or None."""

    name: str
    description: str = ""
    group: str = ""
    example: Any = None
    schema: Any = None
    validation: Validation = "off"
    deprecated: bool = False
    updated_at: datetime | None = None

    @property
    def summary(self) -> str:
        """The description's first paragraph, on one line."""
        return " ".join(self.description.partition("\n\n")[0].split())
