"""The account of what an endpoint lacks, and the words for it.

Headlines, mail, lists, the portal, commands and buttons all take their figures from here.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime, tzinfo
from typing import Final, NamedTuple

from fencepost.deliveries.places import ACCOUNT_PARTS, Place
from fencepost.text import format_count_with_noun, format_duration

MAX_COUNTED: Final = 100_000
"""The cap on each count. A higher count means "more than this"."""
_WORDS_IF_WAITING: Final = {"retried": "older event", "newer": "later event"}
_KINDS_APART: Final = ACCOUNT_PARTS[1:]


class GivenUp(NamedTuple):
    """Somebody gave up on events. ``actor`` is None if it is unknown, or hidden from the reader.

    Attributes:
        is_undone: all of the events were sent again since, or are no longer stored.
        is_uncounted: the count of their place may lack them, as after retention.
    """

    at: datetime
    place: str
    number: int
    actor: str | None
    is_by_customer: bool
    is_undone: bool = False
    is_uncounted: bool = False

    def by_whom(self, *, for_customer: bool) -> str:
        """Name who did it, as the object of a sentence."""
        if for_customer:
            return "you" if self.is_by_customer else "us"
        return "the customer" if self.is_by_customer else self.actor or "an operator"


class OffPeriod(NamedTuple):
    """A time in which an endpoint was off, with the events that passed it by.

    Attributes:
        erased: those of them that were erased since.
        hidden: those of them that a customer cannot list, as their type has become private.
        to_fetch: those of them that a backfill would bring, unless somebody has given up on them.
        discarded: those of them that a discard of unsent events covers.
        on_hold: those to fetch whose type is on hold.
        is_cut: the period has too many events to look at all of them.
        is_settled: a worker has looked at all of them, and found none to fetch.
    """

    since: datetime
    until: datetime
    event_types: Sequence[str]
    passed_by: int
    erased: int
    hidden: int
    to_fetch: int
    discarded: int
    on_hold: int
    is_cut: bool
    given_up_at: datetime | None
    given_up: int | None
    is_by_customer: bool | None
    given_up_by: str | None
    is_settled: bool = False

    @property
    def unfetched(self) -> int:
        """The events that were neither erased nor discarded, and that no backfill is to bring."""
        return self.passed_by - self.erased - self.discarded - self.to_fetch

    @property
    def is_open(self) -> bool:
        """Whether it has events to fetch, or may have."""
        return bool(self.to_fetch) or (self.is_cut and not (self.given_up_at or self.is_settled))


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """How many events are in each ``Place``.

    Attributes:
        taken_back: the discarded events that were sent again after the incident was settled.
        to_close: the erased events that are not discarded yet. ``erased_waiting`` of them are
            no dead letters yet.
        untried: the missing deliveries that a filter may still leave out.
        on_hold: the queued deliveries whose type is on hold.
        staying: the missing deliveries that no button sends now: their type is on hold, or they
            are untried and wait for their endpoint.
        oldest_at: when the oldest missing delivery was created.
        dated: when the newest missing delivery died, or else was created.
        apart: the accounts of what is not the incident's, which no other field counts.
        kind: of an account that is ``apart``, one of ``_KINDS_APART``.
        later: the events that are missing now, if this is the account of a settled incident.
        later_erased: the endpoint's current ``to_close``, if the incident is settled.
        expired_before: retention may have deleted events that passed it by before this time.
        is_aged: it may have deleted some of them since, so their fate is no longer known.
        may_grow: an open transaction may still commit events that passed it by.
        is_fan_out_behind: more events may be meant for it, which have no deliveries yet.
    """

    arrived: int = 0
    waiting: int = 0
    paused: int = 0
    dead: int = 0
    discarded: int = 0
    taken_back: int = 0
    filtered: int = 0
    erased: int = 0
    to_close: int = 0
    erased_waiting: int = 0
    untried: int = 0
    on_hold: int = 0
    staying: int = 0
    later: int = 0
    later_erased: int = 0
    oldest_at: datetime | None = None
    oldest_paused_at: datetime | None = None
    dated: datetime | None = None
    apart: tuple[Account, ...] = ()
    kind: str | None = None
    off_periods: tuple[OffPeriod, ...] = ()
    given_up: tuple[GivenUp, ...] = ()
    expired_before: datetime | None = None
    is_aged: bool = False
    may_grow: bool = False
    is_fan_out_behind: bool = False

    def __add__(self, other: Account) -> Account:
        """Add the accounts of several endpoints or kinds of delivery."""
        sums = {}
        for name in (each.name for each in fields(self)):
            ours, theirs = getattr(self, name), getattr(other, name)
            if isinstance(ours, int | tuple):
                sums[name] = ours + theirs
            else:
                sums[name] = min(filter(None, (ours, theirs)), default=None)
        return replace(self, **sums)

    @property
    def with_apart(self) -> Account:
        """The account of all that the endpoint lacks, as the API and the commands give it."""
        return sum(self.apart, replace(self, apart=()))

    def apart_in_words(
        self, noun: str = "dead letter", kinds: Iterable[str] = _KINDS_APART, zone: tzinfo = UTC
    ) -> str:
        """Count what the endpoint lacks apart from the incident, with dates. May be empty."""
        clauses = []
        for kind in kinds:
            part = sum((each for each in self.apart if each.kind == kind), Account())
            if (count := part.missing + part.to_close) and part.dated:
                date = f"{'from' if count == 1 else 'up to'} {part.dated.astimezone(zone):%Y-%m-%d}"
                words = _WORDS_IF_WAITING.get(kind, f"{kind} {noun}")
                clauses.append(f"{format_count_with_noun(count, words)} {date}")
        return " and ".join(clauses)

    @property
    def passed_by(self) -> int:
        """The events that were published while the endpoint was off, and never sent to it."""
        return sum(period.passed_by - period.hidden for period in self.off_periods)

    @property
    def to_fetch(self) -> int:
        """The events that passed it by, and that a backfill should bring."""
        return sum(period.to_fetch for period in self.off_periods)

    @property
    def touched(self) -> int:
        """All events of the account."""
        return sum(self.count_in(place) for place in Place)

    @property
    def missing(self) -> int:
        """The events that have not arrived, and still can."""
        return self.waiting + self.paused + self.dead + self.to_fetch

    @property
    def sendable(self) -> int:
        """The missing events that leave now if somebody asks for it."""
        return self.missing - self.staying - sum(period.on_hold for period in self.off_periods)

    @property
    def has_sendable(self) -> bool:
        """Whether any event is sendable, or may be."""
        return bool(self.sendable) or self.may_have_more_to_fetch

    @property
    def may_have_more_to_fetch(self) -> bool:
        """Whether too many events have passed it by to count all that a backfill would bring."""
        return any(each.is_cut and each.is_open for each in self.off_periods)

    @property
    def on_hold_in_words(self) -> str:
        """A clause that counts the events on hold. Empty if there are none."""
        verb = "is" if self.on_hold == 1 else "are"
        return f"{self.in_words(self.on_hold)} {verb} on hold" if self.on_hold else ""

    @property
    def stranded(self) -> int:
        """The events that stay where they are until somebody sends or discards them."""
        return self.dead + self.to_close + self.to_fetch

    @property
    def is_lower_bound(self) -> bool:
        """Whether more events may be missing than were counted."""
        return (
            self.may_have_more_to_fetch or max(self.waiting, self.paused, self.dead) > MAX_COUNTED
        )

    @property
    def is_capped(self) -> bool:
        """Whether any count has stopped early, so that the real number may be higher."""
        return self.is_lower_bound or any(self.count_in(place) > MAX_COUNTED for place in Place)

    @property
    def has_missing(self) -> bool:
        """Whether any event is missing, or may be."""
        return bool(self.missing) or self.is_lower_bound

    @property
    def have_all_arrived(self) -> bool:
        """Whether there is evidence that nothing is missing and nothing was given up."""
        is_cut = any(period.is_cut for period in self.off_periods)
        is_unknown = self.is_aged or self.may_grow or is_cut
        is_lacking = self.has_missing or self.later or self.is_fan_out_behind or is_unknown
        return not (is_lacking or self.given_up_in_words(for_customer=False))

    def in_words(self, count: int, *, has_filter: bool = False) -> str:
        """Return a count of missing events with its noun, and say so if it is only a bound."""
        events = format_count_with_noun(min(count, MAX_COUNTED), "event")
        if count > MAX_COUNTED:
            return f"over {events}"
        if self.is_lower_bound:
            return f"at least {events}" if count else "events"
        may_be_filtered = has_filter and (self.untried or self.to_fetch)
        return f"up to {events}" if may_be_filtered else events

    def count_in(self, place: Place) -> int:
        """Return how many events are in a place."""
        return int(getattr(self, place.name.lower()))

    def paused_in_words(self, now: datetime) -> str:
        """Say how many events a pause holds, and how old the oldest is."""
        if not self.is_fan_out_behind:
            return self._count_and_age_of_paused(now) or "No event waits."
        uncounted = "Events that are not queued yet are not counted, and will be sent in any case."
        return f"{self._count_and_age_of_paused(now)} {uncounted}".lstrip()

    def _count_and_age_of_paused(self, now: datetime) -> str:
        if self.oldest_paused_at is None:
            return ""
        age = format_duration((now - self.oldest_paused_at).total_seconds() * 1000)
        hold = f" Even after a resume, {self.on_hold_in_words}." if self.on_hold else ""
        if self.paused == 1:
            return f"1 event has waited for {age}.{hold}"
        count = f"Over {MAX_COUNTED:,}" if self.paused > MAX_COUNTED else f"{self.paused:,}"
        return f"{count} events wait, the oldest for {age}.{hold}"

    def given_up_in_words(self, *, for_customer: bool, zone: tzinfo = UTC) -> str:
        """Say what will not arrive, and who gave it up. Empty if there is nothing."""
        periods = self.off_periods
        given_up = sum(each.unfetched for each in periods if each.given_up_at)
        erased = sum(each.erased for each in periods)
        discard_verb = "cancelled" if for_customer else "discarded"
        kinds = (
            (Place.DISCARDED, self.discarded - self.taken_back, discard_verb),
            (Place.ERASED, self.erased + erased, "erased"),
            (Place.PASSED_BY, given_up, "given up"),
        )
        clauses = []
        for place, stored, verb in kinds:
            records = [each for each in self.given_up if each.place == place]
            records = [each for each in records if each.is_uncounted or not each.is_undone]
            count = stored
            if any(each.is_uncounted for each in records):
                count = max(stored, sum(each.number for each in records))
            if place is Place.ERASED:  # those with a number say who discarded them afterwards
                records = [each for each in records if not each.number]
            if count:
                names = sorted({each.by_whom(for_customer=for_customer) for each in records})
                clauses.append(_describe_given_up(place, count, verb, names))
        if discarded := sum(each.discarded for each in periods):
            clauses.append(_describe_given_up(Place.PASSED_BY, discarded, discard_verb, ()))
        if unwanted := sum(each.unfetched for each in periods if not each.given_up_at):
            types = "is of a type" if unwanted == 1 else "are of types"
            clauses.append(f"{unwanted:,} that passed it by {types} that it no longer takes")
        if self.later_erased:
            clauses.append(_describe_given_up(Place.ERASED, self.later_erased, "erased later", ()))
        if self.expired_before:
            day = f"{self.expired_before.astimezone(zone):%Y-%m-%d}"
            clauses.append(f"any that passed it by before {day} are no longer stored")
        return ", and ".join(clauses)


def _describe_given_up(place: Place, count: int, verb: str, names: Sequence[str]) -> str:
    number = f"over {MAX_COUNTED:,}" if count > MAX_COUNTED else f"{count:,}"
    which = " that passed it by" if place is Place.PASSED_BY else ""
    by = f" by {' and '.join(names)}" if names else ""
    return f"{number}{which} {'was' if count == 1 else 'were'} {verb}{by}"
