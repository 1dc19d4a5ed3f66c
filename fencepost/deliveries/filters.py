"""Which deliveries are meant: a query string, a stored scope and a command's options alike."""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final, Generic, Literal, TypeAlias, TypeVar, get_args
from uuid import UUID

from fencepost.deliveries.models import ErrorClass
from fencepost.deliveries.states import Phase, State
from fencepost.errors import InvalidInputError
from fencepost.events import check_globs
from fencepost.text import check_line

NAMES: Final = (
    "id", "sub", "state", "phase", "type", "from", "to", "code", "err",
    "min_attempts", "max_attempts", "min_ms", "q", "replay", "worker", "fenced", "discarded",
)  # fmt: skip
"""The parameters of a filter; lists take ``after before limit`` besides."""

_REPEATABLE: Final = frozenset({"id", "sub", "state", "type", "code", "err"})


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryFilter:
    """Conditions that all must hold; of one with several values, any. Empty: everything.

    Attributes:
        id: these deliveries.
        sub: of these subscriptions.
        state: in these states now.
        phase: doing this now.
        type: whose event type matches one of these globs.
        since: ``from``, inclusive: a moment, or a time before now. What is compared is when the
            delivery was made, or, where ``state`` is the DLQ alone, when it entered the DLQ.
        until: ``to``, exclusive; likewise.
        code: whose last answer had one of these status codes.
        err: whose last failure was of one of these classes.
        min_attempts: with at least so many attempts in total.
        max_attempts: with at most so many.
        min_ms: that ended, so many milliseconds after they were received or later.
        q: whose id or event id begins so, or whose event has exactly this idempotency key.
        replay: last touched by this bulk replay.
        worker: with a trail row of this worker.
        fenced: True: with a late write that fencing refused; False: without; None: either.
        discarded: True: given up by an operator; False: not so; None: either.
    """

    id: tuple[UUID, ...] = ()
    sub: tuple[UUID, ...] = ()
    state: tuple[State, ...] = ()
    phase: Phase | None = None
    type: tuple[str, ...] = ()
    since: datetime | timedelta | None = None
    until: datetime | timedelta | None = None
    code: tuple[Codes, ...] = ()
    err: tuple[ErrorClass, ...] = ()
    min_attempts: int | None = None
    max_attempts: int | None = None
    min_ms: int | None = None
    q: str | None = None
    replay: UUID | None = None
    worker: str | None = None
    fenced: bool | None = None
    discarded: bool | None = None

    @classmethod
    def from_params(
        cls,
        params: Mapping[str, Sequence[str]],
        *,
        known_only: bool = False,
        also: Collection[str] = (),
    ) -> DeliveryFilter:
        """Read a query string.

        The arguments are those of ``filter_values.sort_out``.

        Raises:
            InvalidInputError: names the parameter.
        """
        given = sort_out(
            params, known=NAMES, repeatable=_REPEATABLE, known_only=known_only, also=also
        )
        return cls._from_lists(given)

    @classmethod
    def from_json(cls, data: object) -> DeliveryFilter:
        """Read the JSON form: an object of the same parameters, a string or a list each.

        Raises:
            InvalidInputError: names the parameter, or ``filter``.
        """
        if not isinstance(data, Mapping):
            raise InvalidInputError("filter", "filter must be an object")
        params: dict[str, list[str]] = {}
        for name, value in data.items():
            texts = [
                str(item) if isinstance(item, int) and not isinstance(item, bool) else item
                for item in (value if isinstance(value, list) else [value])
            ]
            if not all(isinstance(text, str) for text in texts) or not texts:
                raise InvalidInputError(name, f"{name[:40]} must be a string or a list of strings")
            params[name] = texts
        return cls.from_params(params)

    @classmethod
    def _from_lists(cls, given: Mapping[str, list[str]]) -> DeliveryFilter:
        def many(name: str) -> list[str]:
            return given.get(name, [])

        def one(name: str) -> str | None:
            return given[name][0] if name in given else None

        found = cls(
            id=ids("id", many("id")),
            sub=ids("sub", many("sub")),
            state=states("state", many("state")),
            phase=phase("phase", one("phase")),
            type=types("type", many("type"), most=MOST_VALUES),
            since=moment("from", one("from")),
            until=moment("to", one("to")),
            code=codes("code", many("code")),
            err=error_classes("err", many("err")),
            min_attempts=count("min_attempts", one("min_attempts")),
            max_attempts=count("max_attempts", one("max_attempts")),
            min_ms=count("min_ms", one("min_ms")),
            q=text("q", one("q")),
            replay=next(iter(ids("replay", many("replay"))), None),
            worker=text("worker", one("worker")),
            fenced=flag("fenced", one("fenced")),
            discarded=flag("discarded", one("discarded")),
        )
        if _is_after(found.since, found.until):
            raise InvalidInputError("from", "from is later than to")
        if (found.min_attempts or 0) > (found.max_attempts or MOST_ATTEMPTS):
            raise InvalidInputError("min_attempts", "min_attempts is more than max_attempts")
        return found

    def to_params(self) -> dict[str, list[str]]:
        """Give the canonical parameters: in the order of ``NAMES``, only those that are set."""
        lists: dict[str, list[str]] = {
            "id": [str(value) for value in self.id],
            "sub": [str(value) for value in self.sub],
            "state": [value.lower() for value in self.state],
            "phase": [] if self.phase is None else [self.phase.value],
            "type": list(self.type),
            "from": moment_texts(self.since),
            "to": moment_texts(self.until),
            "code": [str(value) for value in self.code],
            "err": [value.value for value in self.err],
            "min_attempts": [] if self.min_attempts is None else [str(self.min_attempts)],
            "max_attempts": [] if self.max_attempts is None else [str(self.max_attempts)],
            "min_ms": [] if self.min_ms is None else [str(self.min_ms)],
            "q": [] if self.q is None else [self.q],
            "replay": [] if self.replay is None else [str(self.replay)],
            "worker": [] if self.worker is None else [self.worker],
            "fenced": [] if self.fenced is None else [str(int(self.fenced))],
            "discarded": [] if self.discarded is None else [str(int(self.discarded))],
        }
        return {name: lists[name] for name in NAMES if lists[name]}

    def to_json(self) -> dict[str, list[str]]:
        """Give the form that a replay stores: what ``from_json`` reads."""
        return self.to_params()

    def in_words(self) -> str:
        """Say the scope in one line: ``state dlq, sub 0190… or 0191…``; ``everything`` for none."""
        parts = (f"{name} {' or '.join(values)}" for name, values in self.to_params().items())
        return ", ".join(parts) or "everything"

    def fingerprint(self) -> str:
        """Give a short text that differs between filters: cursors are bound to it."""
        canonical = json.dumps(self.to_params(), separators=(",", ":")).encode()
        return base64.urlsafe_b64encode(hashlib.sha256(canonical).digest()[:12]).decode()

    @property
    def is_by_entry(self) -> bool:
        """Dead letters alone: what counts is when they entered the DLQ, for order and range."""
        return self.state == (State.DLQ,)

    @property
    def is_relative(self) -> bool:
        """A bound moves with the clock."""
        return isinstance(self.since, timedelta) or isinstance(self.until, timedelta)

    def pinned(self, now: datetime) -> DeliveryFilter:
        """Give the same filter with its relative bounds counted back from ``now``."""
        return replace(self, since=_pin(self.since, now), until=_pin(self.until, now))

    def of_dead_letters(self) -> DeliveryFilter:
        """Give what a bulk action means by it: where it names no state, the DLQ alone."""
        return self if self.state else replace(self, state=(State.DLQ,))


def _pin(bound: datetime | timedelta | None, now: datetime) -> datetime | None:
    return now - bound if isinstance(bound, timedelta) else bound


def _is_after(since: datetime | timedelta | None, until: datetime | timedelta | None) -> bool:
    if isinstance(since, datetime) and isinstance(until, datetime):
        return since > until
    if isinstance(since, timedelta) and isinstance(until, timedelta):
        return since < until  # a shorter time ago is later
    return False


# The values of a filter's parameters, read strictly: a fault names its parameter.

MOST_ATTEMPTS: Final = 2**31 - 1
LONGEST_TEXT: Final = 200
MOST_VALUES: Final = 100
"""Of one parameter."""

Value = TypeVar("Value")

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
AGO: Final = r"^-([0-9]{1,6}[sm]|[0-9]{1,5}h|[0-9]{1,4}d)$"
CODE: Final = r"^(none|[1-9]xx|[1-9][0-9]{2}(-[1-9][0-9]{2})?)$"

_AGO: Final = re.compile(AGO)
_CODE: Final = re.compile(CODE)
_OFFSET: Final = re.compile(r"(:\d\d(?:\.\d+)?) (\d\d:\d\d)$")
"""An offset whose ``+`` was written into an address as it is, where it means a space."""
_UNITS: Final = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}
_FIRST_YEAR: Final = 1970


@dataclass(frozen=True, slots=True, order=True)
class Codes:
    """A range of status codes, both ends in it; 0 to 0 stands for "no answer came"."""

    low: int
    high: int

    def __str__(self) -> str:
        if self == NO_ANSWER:
            return "none"
        if self.low == self.high:
            return str(self.low)
        if self.low % 100 == 0 and self.high == self.low + 99:
            return f"{self.low // 100}xx"
        return f"{self.low}-{self.high}"


NO_ANSWER: Final = Codes(0, 0)


def sort_out(
    params: Mapping[str, Sequence[str]],
    *,
    known: Collection[str],
    repeatable: Collection[str] = (),
    known_only: bool,
    also: Collection[str],
) -> dict[str, list[str]]:
    """Take a filter's parameters out of a query string.

    Args:
        params: every value of every name, as Werkzeug's ``args.to_dict(flat=False)`` has it.
        known: the filter's names.
        repeatable: those of them that may be given several times.
        known_only: for pages: pass over names that are no filter, and over the empty values
            that a form sends. An API refuses both, lest a misspelt scope mean everything.
        also: names that are somebody else's, such as ``after before limit``.

    Raises:
        InvalidInputError: names the parameter.
    """
    given: dict[str, list[str]] = {}
    for name, values in params.items():
        if name in also or (known_only and name not in known):
            continue
        if name not in known:
            raise InvalidInputError(name, f"there is no filter {name[:40]!r}")
        kept = [value for value in values if value] if known_only else list(values)
        if len(kept) > (MOST_VALUES if name in repeatable else 1):
            raise InvalidInputError(name, f"{name} is given too often")
        if kept:
            given[name] = kept
    return given


def parse_id(text: str) -> UUID | None:
    """Read a UUID in its usual form, and in no other; None for anything else."""
    return UUID(text) if _UUID.fullmatch(text) else None


def ids(name: str, texts: Iterable[str]) -> tuple[UUID, ...]:
    """Read ids."""
    return _each(texts, lambda text: _known(name, parse_id(text), "a UUID"))


def states(name: str, texts: Iterable[str]) -> tuple[State, ...]:
    """Read states, written in lower case."""
    known = {state.lower(): state for state in State}
    wanted = f"one of {' '.join(known)}"
    return _each(texts, lambda text: _known(name, known.get(text), wanted))


def phase(name: str, text: str | None) -> Phase | None:
    """Read a phase."""
    known = {item.value: item for item in Phase}
    return None if text is None else _known(name, known.get(text), f"one of {' '.join(known)}")


def error_classes(name: str, texts: Iterable[str]) -> tuple[ErrorClass, ...]:
    """Read error classes."""
    known = {item.value: item for item in ErrorClass}
    wanted = f"one of {' '.join(known)}"
    return _each(texts, lambda text: _known(name, known.get(text), wanted))


def types(name: str, texts: Sequence[str], *, most: int) -> tuple[str, ...]:
    """Read globs over event types."""
    return tuple(sorted(check_globs(texts, field=name, most=most)))


def codes(name: str, texts: Iterable[str]) -> tuple[Codes, ...]:
    """Read status codes: ``503``, ``5xx``, ``400-499``, ``none``."""
    wanted = "a status such as 503, 5xx or 400-499, or none"
    return _each(texts, lambda text: _known(name, _codes(text), wanted))


def _codes(text: str) -> Codes | None:
    if text == "none":
        return NO_ANSWER
    if not _CODE.fullmatch(text):
        return None
    first, last = text.replace("xx", "00"), text.replace("xx", "99")
    found = Codes(int(first[:3]), int(last[-3:]))
    return found if found.low <= found.high else None


def moment(name: str, text: str | None) -> datetime | timedelta | None:
    """Read an ISO 8601 moment, in UTC where it has no offset, or a time ago such as ``-15m``."""
    if text is None:
        return None
    if _AGO.fullmatch(text):
        return timedelta(**{_UNITS[text[-1]]: int(text[1:-1])})
    try:
        # An offset can push the first or last day of the calendar over its edge.
        at = datetime.fromisoformat(_OFFSET.sub(r"\1+\2", text))
        at = at.replace(tzinfo=UTC) if at.tzinfo is None else at.astimezone(UTC)
    except (ValueError, OverflowError):
        at = None
    if at is None or at.year < _FIRST_YEAR:
        raise InvalidInputError(
            name,
            f"{name} must be a moment such as 2026-11-30T16:55:00Z, or a time ago: -15m -24h -7d",
        )
    return at


def moment_texts(bound: datetime | timedelta | None) -> list[str]:
    """Write a bound as ``moment`` reads it; nothing for none."""
    if bound is None:
        return []
    if isinstance(bound, datetime):
        return [bound.astimezone(UTC).isoformat().replace("+00:00", "Z")]
    seconds = bound // timedelta(seconds=1)
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds and seconds % length == 0:
            return [f"-{seconds // length}{unit}"]
    return [f"-{seconds}s"]


def count(name: str, text: str | None) -> int | None:
    """Read a number of attempts."""
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= MOST_ATTEMPTS):  # noqa: PLR2004
        raise InvalidInputError(name, f"{name} must be a whole number")
    return int(text)


def text(name: str, value: str | None) -> str | None:
    """Read text to look for, without the spaces around it."""
    if value is None:
        return None
    return check_line(value, field=name, longest=LONGEST_TEXT)


def flag(name: str, text: str | None) -> bool | None:
    """Read ``0`` or ``1``."""
    return None if text is None else _known(name, {"0": False, "1": True}.get(text), "0 or 1")


def _known(name: str, found: Value | None, wanted: str) -> Value:
    if found is None:
        raise InvalidInputError(name, f"{name} must be {wanted}")
    return found


def _each(texts: Iterable[str], parse: Callable[[str], Value]) -> tuple[Value, ...]:
    """Parse each, drop repetitions, and sort: the same values make the same filter."""
    return tuple(sorted({parse(text) for text in texts}))  # type: ignore[type-var]


# Which acts of the operator log are meant: a query string, as pages and API have it.

AUDIT_NAMES: Final = ("actor", "action", "target", "outcome", "from", "to")

Outcome: TypeAlias = Literal["done", "denied", "refused"]
OUTCOMES: Final[tuple[str, ...]] = get_args(Outcome)


@dataclass(frozen=True, slots=True, kw_only=True)
class ActionFilter:
    """Conditions that all must hold. Empty: everything.

    Attributes:
        actor: by this one, written as the log does: ``user dana``, ``token ci``.
        action: this act, or all on one subject: ``delivery.replay``, ``delivery``.
        target: done to the thing with this id.
        outcome: ``done``, ``denied`` by role, or ``refused`` by the state of the thing.
        since: ``from``, inclusive: a moment, or a time before now.
        until: ``to``, exclusive; likewise.
    """

    actor: str | None = None
    action: str | None = None
    target: str | None = None
    outcome: str | None = None
    since: datetime | timedelta | None = None
    until: datetime | timedelta | None = None

    @classmethod
    def from_params(
        cls,
        params: Mapping[str, Sequence[str]],
        *,
        known_only: bool = False,
        also: Collection[str] = (),
    ) -> ActionFilter:
        """Read a query string; the arguments are those of ``filter_values.sort_out``.

        Raises:
            InvalidInputError: names the parameter.
        """
        found = sort_out(params, known=AUDIT_NAMES, known_only=known_only, also=also)
        given = {name: value for name, (value,) in found.items()}
        outcome = given.get("outcome")
        if outcome is not None and outcome not in OUTCOMES:
            raise InvalidInputError("outcome", f"outcome must be one of {' '.join(OUTCOMES)}")
        return cls(
            actor=text("actor", given.get("actor")),
            action=text("action", given.get("action")),
            target=text("target", given.get("target")),
            outcome=outcome,
            since=moment("from", given.get("from")),
            until=moment("to", given.get("to")),
        )

    def to_params(self) -> dict[str, str]:
        """Give the canonical parameters: in the order of ``NAMES``, only those that are set."""
        found = {
            "actor": self.actor,
            "action": self.action,
            "target": self.target,
            "outcome": self.outcome,
            "from": next(iter(moment_texts(self.since)), None),
            "to": next(iter(moment_texts(self.until)), None),
        }
        return {name: value for name, value in found.items() if value is not None}

    def fingerprint(self) -> str:
        """Give a short text that differs between filters: cursors are bound to it."""
        canonical = json.dumps(["actions", self.to_params()]).encode()
        return base64.urlsafe_b64encode(hashlib.sha256(canonical).digest()[:12]).decode()


# Places in a list, and the signed text in which they travel through a browser.

Row = TypeVar("Row")

_MAC_BYTES: Final = 16
_LONGEST: Final = 400


@dataclass(frozen=True, slots=True)
class Position:
    """The sort key of a row: a list continues right after it, or right before it."""

    id: UUID | int
    at: datetime | None = None
    """Aware; only in lists that are sorted by a moment first."""


@dataclass(frozen=True, slots=True)
class Page(Generic[Row]):
    """A part of a list, in the list's own order.

    Attributes:
        rows: what is on the page.
        next: where the following page starts, for ``after``; None at the end.
        prev: where the page before it ends, for ``before``; None at the start.
    """

    rows: Sequence[Row]
    next: Position | None
    prev: Position | None


class Cursors:
    """Write and read positions as opaque text that only this installation can have made.

    Args:
        secret: ``settings.secret()``.
    """

    def __init__(self, secret: bytes) -> None:
        self._key: Final = hmac.digest(secret, b"fencepost.cursor.v1", "sha256")

    def write(self, position: Position | None, *, scope: str) -> str | None:
        """Give the text of a position; None for None.

        Args:
            position: from a ``Page``.
            scope: what the list is of, e.g. ``filter.fingerprint()``: it is good for no other.
        """
        if position is None:
            return None
        key = position.id if isinstance(position.id, int) else str(position.id)
        at = None if position.at is None else position.at.astimezone(UTC).isoformat()
        data = json.dumps([key, at], separators=(",", ":")).encode()
        return _encode(self._mac(data, scope) + data)

    def read(self, text: str | None, *, scope: str, field: str) -> Position | None:
        """Read what ``write`` gave; None for None.

        Args:
            text: as it came back.
            scope: of the list that is asked for now.
            field: the parameter it came in, ``after`` or ``before``.

        Raises:
            InvalidInputError: it was altered, or belongs to a list with another filter.
        """
        if text is None:
            return None
        blob = _decode(text)
        data = blob[_MAC_BYTES:]
        if not hmac.compare_digest(blob[:_MAC_BYTES], self._mac(data, scope)):
            raise InvalidInputError(
                field, f"{field} is not a cursor of this list with these filters; leave it out"
            )
        key, at = json.loads(data)
        return Position(
            key if isinstance(key, int) else UUID(key),
            None if at is None else datetime.fromisoformat(at),
        )

    def _mac(self, data: bytes, scope: str) -> bytes:
        scoped = len(scope.encode()).to_bytes(4) + scope.encode() + data
        return hmac.digest(self._key, scoped, "sha256")[:_MAC_BYTES]


def _encode(blob: bytes) -> str:
    return base64.urlsafe_b64encode(blob).decode().rstrip("=")


def _decode(text: str) -> bytes:
    """Give the bytes, or none at all for what ``_encode`` does not write."""
    if len(text) > _LONGEST or not text.isascii():
        return b""
    try:
        blob = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    except binascii.Error:
        return b""
    return blob if _encode(blob) == text else b""
