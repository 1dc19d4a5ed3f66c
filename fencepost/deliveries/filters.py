"""Filters for deliveries and the audit log."""

import base64
import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, Literal, get_args
from uuid import UUID

from fencepost.deliveries.pagination import KeysetPosition
from fencepost.deliveries.places import ACCOUNT_PARTS, DELIVERY_PLACES, Place
from fencepost.deliveries.states import Phase, State
from fencepost.deliveries.timeline import SegmentKind
from fencepost.errors import InvalidInputError
from fencepost.events import check_event_type_globs, check_tenant_id
from fencepost.models import Delivery, ErrorClass
from fencepost.text import check_single_line_text

AUDIT_FILTER_NAMES: Final = ("actor", "action", "target", "outcome", "from", "to")

type AuditOutcome = Literal["done", "denied", "refused"]
AUDIT_OUTCOMES: Final[tuple[str, ...]] = get_args(AuditOutcome.__value__)

DELIVERY_OUTCOMES: Final = ("arrived", "failed", "open")

COUNT_STATISTIC_NAMES: Final = ("delivered", "failed", "dead", "replayed", "retried", "expired")
BACKLOG_STATISTIC_NAME: Final = "backlog"
DURATION_STATISTIC_NAMES: Final = (
    *(str(kind) for kind in SegmentKind if kind is not SegmentKind.FENCED),
    "total",
)
FILTERABLE_STATISTIC_NAMES: Final = (
    *COUNT_STATISTIC_NAMES,
    *DURATION_STATISTIC_NAMES,
    BACKLOG_STATISTIC_NAME,
)
"""The statistics for which the ``counted`` filter can list the deliveries behind the number."""

MAX_INTEGER_FILTER_VALUE: Final = 2**31 - 1
MAX_SEARCH_TEXT_LENGTH: Final = 200
MAX_VALUES_PER_FILTER: Final = 100  # how often one query parameter may be repeated


_UUID_REGEX: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
RELATIVE_TIME_PATTERN: Final = r"^-([0-9]{1,6}[sm]|[0-9]{1,5}h|[0-9]{1,4}d)$"
STATUS_RANGE_PATTERN: Final = r"^(none|[1-9]xx|[1-9][0-9]{2}(-[1-9][0-9]{2})?)$"
_RELATIVE_TIME_REGEX: Final = re.compile(RELATIVE_TIME_PATTERN)
_STATUS_RANGE_REGEX: Final = re.compile(STATUS_RANGE_PATTERN)
_OFFSET_PLUS_AS_SPACE_REGEX: Final = re.compile(r"(:\d\d(?:\.\d+)?) (\d\d:\d\d)$")
"""A UTC offset whose unescaped ``+`` was decoded from a URL as a space."""
_TIME_UNIT_BY_SUFFIX: Final = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}
_MIN_TIME_BOUND_YEAR: Final = 1970


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryFilter:
    """Selects deliveries. Every field that is set must match, on any one of its values.

    ``FILTER_PARAMETERS`` describes the fields. ``since`` (``from``) is inclusive and ``until``
    (``to``) is exclusive. A timedelta counts back from now.

    Some fields are not query parameters. ``ref_hash`` holds the keyed hashes of ``q``, and a match
    on either is enough. With ``as_sent``, ``type`` also matches the ``webhook.…`` names under which
    test events and notices were sent.
    """

    id: tuple[UUID, ...] = ()
    tenant: tuple[str, ...] = ()
    sub: tuple[UUID, ...] = ()
    state: tuple[State, ...] = ()
    phase: Phase | None = None
    outcome: tuple[str, ...] = ()
    type: tuple[str, ...] = ()
    since: datetime | timedelta | None = None
    until: datetime | timedelta | None = None
    code: tuple[StatusCodeRange, ...] = ()
    err: tuple[ErrorClass, ...] = ()
    failed_with: tuple[StatusCodeRange | ErrorClass, ...] = ()
    min_attempts: int | None = None
    max_attempts: int | None = None
    min_ms: int | None = None
    q: str | None = None
    ref_hash: tuple[UUID, ...] = ()
    as_sent: bool = False
    replay: UUID | None = None
    incident: UUID | None = None
    account: Place | None = None
    part: str | None = None
    worker: str | None = None
    fenced: bool | None = None
    discarded: bool | None = None
    paused: bool | None = None
    counted: str | None = None
    is_bound: bool = field(default=False, compare=False)  # the caller sees only one tenant

    @classmethod
    def from_params(
        cls,
        params: Mapping[str, Sequence[str]],
        *,
        known_only: bool = False,
        also: Collection[str] = (),
    ) -> DeliveryFilter:
        """Parse a query string, ignoring the names in ``also``, or raise ``InvalidInputError``.

        Pages set ``known_only`` to skip unknown names and the empty values that forms send. The API
        rejects both, so that a misspelled filter cannot select everything.
        """
        selected_params = _validate_query_params(
            params,
            known_names=DELIVERY_FILTER_PARAM_NAMES,
            repeatable=_REPEATABLE_PARAMETERS,
            known_only=known_only,
            also=also,
        )
        result = cls(
            **{
                each.filter_field_name: each.parse_values(selected_params[name])
                for name, each in FILTER_PARAMETERS.items()
                if name in selected_params
            }
        )
        if _is_time_range_reversed(result.since, result.until):
            raise InvalidInputError("from", "from is later than to")
        if (result.min_attempts or 0) > (result.max_attempts or MAX_INTEGER_FILTER_VALUE):
            raise InvalidInputError("min_attempts", "min_attempts is more than max_attempts")
        return result

    @classmethod
    def from_json(cls, data: object) -> DeliveryFilter:
        """Parse the JSON form, in which each parameter is a string or a list of strings."""
        if not isinstance(data, Mapping):
            raise InvalidInputError("filter", "filter must be an object")
        params: dict[str, list[str]] = {}
        for name, value in data.items():
            items = value if isinstance(value, list) else [value]
            texts = [str(item) if type(item) is int else item for item in items]  # not a bool
            if not all(isinstance(text, str) for text in texts) or not texts:
                raise InvalidInputError(name, f"{name[:40]} must be a string or a list of strings")
            params[name] = texts
        hashes = parse_ids("ref_hash", params.pop("ref_hash", ()))
        as_sent = bool(params.pop("as_sent", None))
        return replace(cls.from_params(params), ref_hash=hashes, as_sent=as_sent)

    def to_params(self) -> dict[str, list[str]]:
        """Return the parameters that are set, in canonical form and order."""
        lists = {
            name: each.format_value(getattr(self, each.filter_field_name))
            for name, each in FILTER_PARAMETERS.items()
        }
        return {name: texts for name, texts in lists.items() if texts}

    def to_json(self) -> dict[str, list[str]]:
        """Return the form that bulk actions store and ``from_json`` parses."""
        hashes = [str(value) for value in self.ref_hash]
        as_sent = ["1"] if self.as_sent else []
        internal_fields = {"ref_hash": hashes, "as_sent": as_sent}
        return self.to_params() | {name: texts for name, texts in internal_fields.items() if texts}

    def describe(self) -> str:
        """Describe the filter in one line, such as ``state dlq, sub 0190… or 0191…``."""
        parts = [f"{name} {' or '.join(values)}" for name, values in self.to_params().items()]
        if self.ref_hash and self.q is None:
            parts.append("a reference")
        return ", ".join(parts) or "everything"

    def fingerprint(self) -> str:
        """Return a short hash that ties cursors to this filter."""
        return _short_hash(json.dumps(self.to_params(), separators=(",", ":")))

    @property
    def retry_causes(self) -> tuple[StatusCodeRange | ErrorClass, ...]:
        """``failed_with``, if it narrows the retries that ``counted`` selects."""
        return self.failed_with if self.counted == "retried" else ()

    @property
    def is_sorted_by_dlq_time(self) -> bool:
        """Whether only dead letters match. Sorting and time bounds then use the DLQ entry time."""
        return self.state == (State.DLQ,)

    def sort_key_of(self, row: Delivery) -> KeysetPosition:
        """Return a delivery's sort key in this list."""
        dead_at = row.dead_at if self.is_sorted_by_dlq_time else None
        return KeysetPosition(row.id, dead_at)

    @property
    def has_relative_time(self) -> bool:
        """Whether either time bound is relative to now."""
        return isinstance(self.since, timedelta) or isinstance(self.until, timedelta)

    def with_absolute_times(self, now: datetime) -> DeliveryFilter:
        """Return a copy with relative bounds resolved against ``now``."""
        return replace(
            self,
            since=None if self.since is None else to_absolute_time(self.since, now),
            until=None if self.until is None else to_absolute_time(self.until, now),
        )

    def without_unindexable_bounds(self) -> DeliveryFilter:
        """Keep only the time bounds that an index of deliveries can apply.

        With ``counted``, the bounds apply to trail rows, and the delivery itself may be much older.
        """
        if not self.counted:
            return self
        until = None if self.is_sorted_by_dlq_time else self.until
        return replace(self, since=None, until=until)

    def with_dlq_as_default_state(self) -> DeliveryFilter:
        """Default the state to the DLQ, as bulk actions do."""
        return self if self.state else replace(self, state=(State.DLQ,))


def to_absolute_time(bound: datetime | timedelta, now: datetime) -> datetime:
    """Return the time that a bound stands for. A timedelta counts back from ``now``."""
    return now - bound if isinstance(bound, timedelta) else bound


def _short_hash(text: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()[:12]).decode()


def _is_time_range_reversed(
    since: datetime | timedelta | None, until: datetime | timedelta | None
) -> bool:
    if isinstance(since, datetime) and isinstance(until, datetime):
        return since > until
    if isinstance(since, timedelta) and isinstance(until, timedelta):
        return since < until  # both count back from now, so the smaller one is the later time
    return False


# Parsers for parameter values. Each raises InvalidInputError with the parameter's name.


@dataclass(frozen=True, slots=True, order=True)
class StatusCodeRange:
    """An inclusive range of status codes. 0 to 0 means that there was no response."""

    low: int
    high: int

    def __str__(self) -> str:
        if self == NO_RESPONSE_STATUS_RANGE:
            return "none"
        if self.low == self.high:
            return str(self.low)
        if self.low % 100 == 0 and self.high == self.low + 99:
            return f"{self.low // 100}xx"
        return f"{self.low}-{self.high}"


NO_RESPONSE_STATUS_RANGE: Final = StatusCodeRange(0, 0)


def _validate_query_params(
    params: Mapping[str, Sequence[str]],
    *,
    known_names: Collection[str],
    repeatable: Collection[str] = (),
    known_only: bool,
    also: Collection[str],
) -> dict[str, list[str]]:
    selected: dict[str, list[str]] = {}
    for name, values in params.items():
        if name in also or (known_only and name not in known_names):
            continue
        if name not in known_names:
            raise InvalidInputError(name, f"there is no filter {name[:40]!r}")
        kept_values = [value for value in values if value] if known_only else list(values)
        max_values = MAX_VALUES_PER_FILTER if name in repeatable else 1
        if len(kept_values) > max_values:
            raise InvalidInputError(name, f"{name} is given too often")
        if kept_values:
            selected[name] = kept_values
    return selected


def parse_uuid_or_none(text: str) -> UUID | None:
    """Parse a UUID in its hyphenated form. Return None for anything else."""
    return UUID(text) if _UUID_REGEX.fullmatch(text) else None


def parse_ids(name: str, texts: Iterable[str]) -> tuple[UUID, ...]:
    """Parse a parameter's values as UUIDs, sorted and without duplicates."""
    return _parse_sorted_unique(
        texts, lambda text: _parsed_value_or_raise(name, parse_uuid_or_none(text), "a UUID")
    )


def parse_states(name: str, texts: Iterable[str]) -> tuple[State, ...]:
    """Parse state names, in lower case or in the upper case that API responses use."""
    state_by_name = {state.lower(): state for state in State}
    expected = f"one of {' '.join(state_by_name)}"
    state_by_name |= {state.value: state for state in State}
    return _parse_sorted_unique(
        texts, lambda text: _parsed_value_or_raise(name, state_by_name.get(text), expected)
    )


def _parse_choice[ParsedT](choices: Collection[ParsedT], name: str, text: str) -> ParsedT:
    chosen = next((each for each in choices if each == text), None)
    return _parsed_value_or_raise(name, chosen, f"one of {' '.join(map(str, choices))}")


def parse_error_classes(name: str, texts: Iterable[str]) -> tuple[ErrorClass, ...]:
    """Parse error classes."""
    return _parse_sorted_unique(texts, lambda text: _parse_choice(list(ErrorClass), name, text))


def parse_status_ranges(name: str, texts: Iterable[str]) -> tuple[StatusCodeRange, ...]:
    """Parse status codes: ``503``, ``5xx``, ``400-499`` or ``none``."""
    expected = "a status such as 503, 5xx or 400-499, or none"
    return _parse_sorted_unique(
        texts, lambda text: _parsed_value_or_raise(name, _parse_status_range(text), expected)
    )


def parse_failures(name: str, texts: Iterable[str]) -> tuple[StatusCodeRange | ErrorClass, ...]:
    """Parse statuses and error classes."""

    def parse(text: str) -> StatusCodeRange | ErrorClass:
        error = next((each for each in ErrorClass if each == text), None)
        status = None if text == "none" else _parse_status_range(text)
        expected = "a status such as 503 or 5xx, or an error class such as timeout"
        return _parsed_value_or_raise(name, error or status, expected)

    return tuple(sorted(set(map(parse, texts)), key=str))


def _parse_status_range(text: str) -> StatusCodeRange | None:
    if text == "none":
        return NO_RESPONSE_STATUS_RANGE
    if not _STATUS_RANGE_REGEX.fullmatch(text):
        return None
    first = text.replace("xx", "00")
    last = text.replace("xx", "99")
    parsed = StatusCodeRange(int(first[:3]), int(last[-3:]))
    return parsed if parsed.low <= parsed.high else None


def parse_time_bound(name: str, text: str | None) -> datetime | timedelta | None:
    """Parse an ISO 8601 timestamp (UTC by default) or a relative time such as ``-15m``."""
    if text is None:
        return None
    if _RELATIVE_TIME_REGEX.fullmatch(text):
        return timedelta(**{_TIME_UNIT_BY_SUFFIX[text[-1]]: int(text[1:-1])})
    try:
        # OverflowError comes from converting a time on 0001-01-01 or 9999-12-31 to UTC.
        at = datetime.fromisoformat(_OFFSET_PLUS_AS_SPACE_REGEX.sub(r"\1+\2", text))
        at = at.replace(tzinfo=UTC) if at.tzinfo is None else at.astimezone(UTC)
    except ValueError, OverflowError:
        at = None
    if at is None or at.year < _MIN_TIME_BOUND_YEAR:
        raise InvalidInputError(
            name,
            f"{name} must be a time such as 2026-11-30T16:55:00Z, or a time ago: -15m -24h -7d",
        )
    return at


def format_time_bound(bound: datetime | timedelta | None) -> list[str]:
    """Format a time bound as the query parameter value that ``parse_time_bound`` reads."""
    if bound is None:
        return []
    if isinstance(bound, datetime):
        return [bound.astimezone(UTC).isoformat().replace("+00:00", "Z")]
    seconds = bound // timedelta(seconds=1)
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds and seconds % length == 0:
            return [f"-{seconds // length}{unit}"]
    return [f"-{seconds}s"]


def parse_non_negative_int(name: str, text: str | None) -> int | None:
    """Parse a non-negative integer."""
    if text is None:
        return None
    if not (
        text.isascii()
        and text.isdigit()
        and len(text) <= len(str(MAX_INTEGER_FILTER_VALUE))
        and int(text) <= MAX_INTEGER_FILTER_VALUE
    ):
        raise InvalidInputError(name, f"{name} must be a whole number")
    return int(text)


def parse_search_text(name: str, value: str | None) -> str | None:
    """Validate and strip search text."""
    return (
        None
        if value is None
        else check_single_line_text(value, field=name, max_length=MAX_SEARCH_TEXT_LENGTH)
    )


def parse_0_or_1_as_bool(name: str, text: str | None) -> bool | None:
    """Parse ``0`` or ``1``."""
    if text is None:
        return None
    return _parsed_value_or_raise(name, {"0": False, "1": True}.get(text), "0 or 1")


def _parsed_value_or_raise[ParsedT](name: str, parsed: ParsedT | None, expected: str) -> ParsedT:
    if parsed is None:
        raise InvalidInputError(name, f"{name} must be {expected}")
    return parsed


def _parse_sorted_unique[ParsedT](
    texts: Iterable[str], parse: Callable[[str], ParsedT]
) -> tuple[ParsedT, ...]:
    """Parse, deduplicate and sort, so that equivalent filters compare equal."""
    return tuple(sorted({parse(text) for text in texts}))  # type: ignore[type-var]


@dataclass(frozen=True, slots=True)
class FilterParameter:
    """One filter of delivery lists, for query strings, forms and the command line.

    Attributes:
        parse: takes the name and one value, or all values if the filter is repeatable.
        value: the placeholder in help texts, as in ``--min-attempts N``. ``0|1`` makes a switch.
        condition: the name of its SQL in ``store/lists.sql``, where ``%(f_NAME)s`` is its value.
            None if the SQL depends on the value or on other filters: ``store/lists.py`` chooses it.
        needs_scan: no index serves the filter, so a list scans a limited number of rows per page.
        is_for_dlq: the filter is useful in a list of only dead letters.
    """

    name: str
    parse: Callable[[str, Any], Any]
    value: str
    label: str
    help: str
    _: KW_ONLY
    condition: str | None = None
    flags: tuple[str, ...] = ()
    is_repeatable: bool = False
    needs_scan: bool = False
    is_for_dlq: bool = True
    is_in_portal: bool = False

    @property
    def filter_field_name(self) -> str:
        """The name of the matching ``DeliveryFilter`` field."""
        return {"from": "since", "to": "until"}.get(self.name, self.name)

    def parse_values(self, texts: Sequence[str]) -> Any:  # noqa: ANN401 - the field's type
        """Parse the values that were given, or raise InvalidInputError."""
        return self.parse(self.name, texts if self.is_repeatable else texts[0])

    def format_value(self, value: object) -> list[str]:
        """Format the value of a ``DeliveryFilter`` field as query parameter values."""
        match value:
            case None | datetime() | timedelta():
                return format_time_bound(value)
            case bool():
                return [str(int(value))]
            case State():
                return [value.lower()]
            case tuple():
                return [text for each in value for text in self.format_value(each)]
            case _:
                return [str(value)]


def _parse_tenants(_name: str, texts: Iterable[str]) -> tuple[str, ...]:
    return _parse_sorted_unique(texts, check_tenant_id)


def _parse_event_type_globs(name: str, texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(sorted(check_event_type_globs(texts, field=name, maximum=MAX_VALUES_PER_FILTER)))


def _parse_outcomes(name: str, texts: Iterable[str]) -> tuple[str, ...]:
    return _parse_sorted_unique(texts, partial(_parse_choice, DELIVERY_OUTCOMES, name))


def _parse_uuid_param(name: str, text: str) -> UUID:
    return parse_ids(name, [text])[0]


FILTER_PARAMETERS: Final[Mapping[str, FilterParameter]] = {
    each.name: each
    for each in (
        FilterParameter(
            "id",
            parse_ids,
            "ID",
            "id",
            "the delivery's id",
            condition="ids_condition",
            is_repeatable=True,
            is_in_portal=True,
        ),
        FilterParameter("tenant", _parse_tenants, "ID", "tenant", "the tenant", is_repeatable=True),
        FilterParameter(
            "sub",
            parse_ids,
            "NAME|ID",
            "subscription",
            "the subscription",
            flags=("--subscription",),
            is_repeatable=True,
            is_in_portal=True,
        ),
        FilterParameter(
            "state",
            parse_states,
            "STATE",
            "state",
            "the current state",
            is_repeatable=True,
            is_for_dlq=False,
        ),
        FilterParameter(
            "phase",
            partial(_parse_choice, list(Phase)),
            "PHASE",
            "phase",
            f"the current phase: {', '.join(Phase)}",
            is_for_dlq=False,
        ),
        FilterParameter(
            "outcome",
            _parse_outcomes,
            "OUTCOME",
            "outcome",
            "how the success rate counts it: arrived, failed or open",
            condition="outcome_condition",
            is_repeatable=True,
            is_for_dlq=False,
            is_in_portal=True,
        ),
        FilterParameter(
            "type",
            _parse_event_type_globs,
            "GLOB",
            "event type",
            "the event type, or a pattern: invoice.*",
            flags=("--event-type",),
            is_repeatable=True,
            needs_scan=True,
            is_in_portal=True,
        ),
        FilterParameter(
            "from",
            parse_time_bound,
            "TIME",
            "since",
            "the start: 2026-11-30T16:00Z, -15m or -7d",
            is_in_portal=True,
        ),
        FilterParameter(
            "to", parse_time_bound, "TIME", "to", "the end, exclusive", is_in_portal=True
        ),
        FilterParameter(
            "code",
            parse_status_ranges,
            "STATUS",
            "response",
            "the last status: 503, 5xx, 400-499 or none",
            is_repeatable=True,
            is_in_portal=True,
        ),
        FilterParameter(
            "err",
            parse_error_classes,
            "CLASS",
            "error",
            "the class of the last failure",
            flags=("--error",),
            is_repeatable=True,
        ),
        FilterParameter(
            "failed_with",
            parse_failures,
            "STATUS|CLASS",
            "failed with",
            "the status or error class of any failed attempt, also if a later one succeeded",
            is_repeatable=True,
            needs_scan=True,
            is_in_portal=True,
        ),
        FilterParameter(
            "min_attempts",
            parse_non_negative_int,
            "N",
            "min. attempts",
            "at least this many attempts",
            condition="min_attempts_condition",
            needs_scan=True,
        ),
        FilterParameter(
            "max_attempts",
            parse_non_negative_int,
            "N",
            "max. attempts",
            "at most this many attempts",
            condition="max_attempts_condition",
            needs_scan=True,
        ),
        FilterParameter(
            "min_ms",
            parse_non_negative_int,
            "N",
            "min. duration (ms)",
            "finished, and took at least this many milliseconds",
            needs_scan=True,
        ),
        FilterParameter(
            "q",
            parse_search_text,
            "TEXT",
            "search",
            "a reference (4711 or order:4711), an idempotency key, or the start of an id",
            flags=("--search", "--ref"),
            is_in_portal=True,
        ),
        FilterParameter(
            "replay",
            _parse_uuid_param,
            "ID",
            "replay",
            "the bulk replay that last touched it",
            condition="replay_condition",
            is_in_portal=True,
        ),
        FilterParameter(
            "incident",
            _parse_uuid_param,
            "ID",
            "incident",
            "an incident in whose account it is",
            is_in_portal=True,
        ),
        FilterParameter(
            "account",
            partial(_parse_choice, DELIVERY_PLACES),
            "PLACE",
            "in the account as",
            "its place in its endpoint's account, such as held or erased",
            is_in_portal=True,
        ),
        FilterParameter(
            "part",
            partial(_parse_choice, ACCOUNT_PARTS),
            "PART",
            "part of the incident",
            "with incident: own, or from other times: older, later, retried or newer",
            is_in_portal=True,
        ),
        FilterParameter(
            "worker",
            parse_search_text,
            "ID",
            "worker",
            "a worker that held it at any time",
            condition="worker_condition",
            needs_scan=True,
        ),
        FilterParameter(
            "fenced",
            parse_0_or_1_as_bool,
            "0|1",
            "fenced out",
            "whether fencing refused a write to it",
        ),
        FilterParameter(
            "discarded",
            parse_0_or_1_as_bool,
            "0|1",
            "discarded",
            "whether it was discarded",
            is_for_dlq=False,
        ),
        FilterParameter(
            "paused",
            parse_0_or_1_as_bool,
            "0|1",
            "paused",
            "whether its subscription or tenant is paused",
            condition="paused_condition",
            needs_scan=True,
            is_for_dlq=False,
        ),
        FilterParameter(
            "counted",
            partial(_parse_choice, FILTERABLE_STATISTIC_NAMES),
            "FIGURE",
            "counted as",
            "a figure that counted it between from and to, such as delivered or in_flight",
            needs_scan=True,
            is_for_dlq=False,
            is_in_portal=True,
        ),
    )
}
"""The filters of delivery lists."""
DELIVERY_FILTER_PARAM_NAMES: Final = tuple(FILTER_PARAMETERS)
_REPEATABLE_PARAMETERS: Final = frozenset(
    name for name, each in FILTER_PARAMETERS.items() if each.is_repeatable
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditLogFilter:
    """Selects audit log entries. Time bounds work as in ``DeliveryFilter``."""

    actor: str | None = None  # who acted, such as "user dana" or "token ci"
    action: str | None = None  # such as "delivery.replay", or "delivery" for all "delivery.*"
    target: str | None = None
    # "done", "denied" (the actor's role forbids it) or "refused" (the target's state forbids it).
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
    ) -> AuditLogFilter:
        """Parse a query string, like ``DeliveryFilter.from_params``."""
        values = _validate_query_params(
            params, known_names=AUDIT_FILTER_NAMES, known_only=known_only, also=also
        )
        value_by_name = {name: value for name, (value,) in values.items()}
        outcome = value_by_name.get("outcome")
        if outcome is not None:
            _parse_choice(AUDIT_OUTCOMES, "outcome", outcome)
        return cls(
            actor=parse_search_text("actor", value_by_name.get("actor")),
            action=parse_search_text("action", value_by_name.get("action")),
            target=parse_search_text("target", value_by_name.get("target")),
            outcome=outcome,
            since=parse_time_bound("from", value_by_name.get("from")),
            until=parse_time_bound("to", value_by_name.get("to")),
        )

    def to_params(self) -> dict[str, str]:
        """Return the parameters that are set, in canonical form and order."""
        values = {
            "actor": self.actor,
            "action": self.action,
            "target": self.target,
            "outcome": self.outcome,
            "from": next(iter(format_time_bound(self.since)), None),
            "to": next(iter(format_time_bound(self.until)), None),
        }
        return {name: value for name, value in values.items() if value is not None}

    def fingerprint(self) -> str:
        """Return a short hash that ties cursors to this filter."""
        return _short_hash(json.dumps(["actions", self.to_params()]))
