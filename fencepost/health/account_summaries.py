"""An account in brief, for lists, and by event type and cause."""

from collections.abc import Sequence
from typing import NamedTuple

from fencepost.text import format_count_with_noun


class Lack(NamedTuple):
    """What an endpoint lacks. If it ``is_cut``, not all events were looked at."""

    missing: int
    erased: int
    is_cut: bool
    apart: int = 0  # as in Account

    @property
    def in_words(self) -> str:
        """The counts as a table's cell. It says "nothing" only after a full count."""
        clauses = (
            (self.missing, format_count_with_noun(self.missing, "event")),
            (self.erased, f"{self.erased:,} erased"),
            (self.apart, f"{self.apart:,} from other times"),
        )
        text = " and ".join(words for count, words in clauses if count)
        if self.is_cut:
            return f"at least {text}" if text else "not known"
        return text or "nothing"


class Tally(NamedTuple):
    """An account's deliveries with one place, type and last outcome. No answer is status 0."""

    place: str
    event_type: str
    error: str
    status: int
    number: int


class Breakdown(NamedTuple):
    """An account's tallies. If it ``is_cut``, the smallest are left out."""

    tallies: Sequence[Tally]
    is_cut: bool
