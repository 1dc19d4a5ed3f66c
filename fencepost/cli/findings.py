"""What ``fencepost doctor`` reports."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """The result of a check. ``mend`` is the suggested fix; field names are the JSON keys."""

    level: Literal["ok", "warning", "problem"]
    subject: str
    message: str
    mend: str | None = None
    node: str | None = None

    @property
    def as_json(self) -> dict[str, object]:
        """The finding as a JSON object. ``node`` is left out unless it names a fleet's node."""
        return {name: value for name, value in asdict(self).items() if value or name != "node"}
