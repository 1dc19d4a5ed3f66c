"""Building blocks for lists: delivery filters as SQL, and keyset pagination."""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Protocol
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import RowFactory

from fencepost.deliveries.filters import (
    BACKLOG_STATISTIC_NAME,
    COUNT_STATISTIC_NAMES,
    DURATION_STATISTIC_NAMES,
    FILTER_PARAMETERS,
    NO_RESPONSE_STATUS_RANGE,
    DeliveryFilter,
    StatusCodeRange,
)
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.states import UNDER_LEASE, WAITING, Phase, State
from fencepost.deliveries.timeline import KEPT_BACK_REASONS, SEGMENT_KIND_RULES, SegmentKind
from fencepost.events import glob_to_sql_like
from fencepost.models import ErrorClass
from fencepost.stats.histograms import exact_min_ms
from fencepost.store.health import account_conditions
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import read_database_time
from fencepost.subscriptions.conventions import (
    FENCEPOST_EVENT_PREFIX_PATTERN,
    WHITE_LABEL_EVENT_PREFIX,
)

_SQL = load_named_statements("lists.sql")
type _ConditionWithParams = tuple[sql.Composable, dict[str, Any]]
_ID_PREFIX_PATTERN = re.compile(r"[0-9a-f]{8,32}")
_RAW_OR_RENAMED_TYPE_CONDITION = sql.SQL(_SQL.raw_or_renamed_type_condition).format(
    renamed=FENCEPOST_EVENT_PREFIX_PATTERN.pattern, name=WHITE_LABEL_EVENT_PREFIX
)
_STATE_PREDICATES = (
    (WAITING, _SQL.is_waiting),
    (UNDER_LEASE, _SQL.is_leased),
    ({State.DLQ}, _SQL.is_dead_letter),
)
"""The indexed condition that is equivalent to each group of states.

The constraints ``unfinished_has_due`` and ``dead_says_why`` guarantee the equivalence.
"""
STATISTICS_OF_TROUBLE = frozenset(COUNT_STATISTIC_NAMES) - {"delivered"}
"""The statistics that count no delivery that succeeded at its first attempt."""
MAX_SUCCESS_STATUS = 299
"""The highest 2xx status. Higher ones are failures, which have a partial index."""
_DELIVERY_PHASE_PREDICATES = {
    Phase.WAITING: _SQL.is_due,
    Phase.SLEEPING: _SQL.is_due_later,
    Phase.DOWN: f"{_SQL.is_still_deferred} AND d.deferred_for = 'endpoint'",
    Phase.ON_HOLD: f"{_SQL.is_still_deferred} AND d.deferred_for = 'hold'",
    Phase.INFLIGHT: _SQL.is_leased,
    Phase.PARKED: _SQL.is_dead_letter,
}


def resolve_relative_times(conn: Connection[Any], scope: DeliveryFilter) -> DeliveryFilter:
    """Resolve a filter's relative time bounds against the database's clock."""
    return scope.with_absolute_times(read_database_time(conn)) if scope.has_relative_time else scope


def filter_to_sql(scope: DeliveryFilter) -> tuple[sql.Composed, dict[str, Any]]:
    """Return a filter's conditions on ``webhook_deliveries d``, and their ``f_*`` parameters.

    ``scope`` must have absolute times (see ``resolve_relative_times``).
    """
    parts = [
        *_declared_conditions(scope),
        *_owner_and_state_conditions(scope),
        *_time_range_conditions(scope),
        *_status_and_error_conditions(scope),
        *_search_and_history_conditions(scope),
    ]
    conditions = [condition for condition, _ in parts] or [sql.SQL(_SQL.no_condition)]
    params = {name: value for _, part_params in parts for name, value in part_params.items()}
    return sql.SQL("\n AND ").join(conditions), params


def one_index_covers_states(states: Collection[State]) -> bool:
    """Return whether one partial index covers all of these states."""
    return any(group.issuperset(states) for group, _ in _STATE_PREDICATES)


def _declared_conditions(scope: DeliveryFilter) -> Iterator[_ConditionWithParams]:
    for each in FILTER_PARAMETERS.values():
        value = getattr(scope, each.filter_field_name)
        if each.condition and value not in (None, ()):
            params = {f"f_{each.name}": list(value) if each.is_repeatable else value}
            yield sql.SQL(getattr(_SQL, each.condition)), params


def _owner_and_state_conditions(scope: DeliveryFilter) -> Iterator[_ConditionWithParams]:
    if len(scope.tenant) == 1:
        yield sql.SQL(_SQL.tenant_condition), {"f_tenant": scope.tenant[0]}
    elif scope.tenant:
        yield sql.SQL(_SQL.tenants_condition), {"f_tenant": list(scope.tenant)}
    if len(scope.sub) == 1:
        yield sql.SQL(_SQL.subscription_condition), {"f_sub": scope.sub[0]}
    elif scope.sub:
        yield sql.SQL(_SQL.subscriptions_condition), {"f_sub": list(scope.sub)}
    if scope.state:
        yield from _state_conditions(scope.state)
    if scope.phase is not None:
        yield sql.SQL(_DELIVERY_PHASE_PREDICATES[scope.phase]), {}
    if scope.outcome == ("open",):
        yield sql.SQL(_SQL.is_unfinished), {}
    elif scope.outcome and "arrived" not in scope.outcome:
        yield sql.SQL(_SQL.is_undelivered), {"f_dead_since": None if scope.counted else scope.since}
    if scope.type:
        condition = (
            _RAW_OR_RENAMED_TYPE_CONDITION if scope.as_sent else sql.SQL(_SQL.event_type_condition)
        )
        yield condition, {"f_type": [glob_to_sql_like(glob) for glob in scope.type]}


def _state_conditions(states: Sequence[State]) -> Iterator[_ConditionWithParams]:
    """Yield the predicates of the partial indexes that cover the states, and IN if still needed."""
    for group, clause in _STATE_PREDICATES:
        if group.issuperset(states):
            yield sql.SQL(clause), {}
    if set(states) not in (group for group, _ in _STATE_PREDICATES):
        state_literals = sql.SQL(", ").join(sql.Literal(str(state)) for state in states)
        yield sql.SQL(_SQL.states_condition).format(states=state_literals), {}


def _status_and_error_conditions(scope: DeliveryFilter) -> Iterator[_ConditionWithParams]:
    can_use_dlq_index = scope.is_sorted_by_dlq_time and len(scope.sub) == 1
    if can_use_dlq_index and len(scope.code) == 1 and scope.code[0].low == scope.code[0].high:
        yield sql.SQL(_SQL.dlq_status_condition), {"f_code": scope.code[0].low}
    elif scope.code:
        any_status = sql.SQL(" OR ").join(map(_http_status_condition, scope.code))
        yield sql.SQL("({})").format(any_status), {}
        # A subscription may count statuses other than 2xx as success. A list filter that asks for
        # DELIVERED must find those deliveries, so it cannot use the index of failed ones.
        is_failure = all(code.low > MAX_SUCCESS_STATUS for code in scope.code)
        if is_failure and State.DELIVERED not in scope.state:
            yield sql.SQL(_SQL.has_error), {}
    if can_use_dlq_index and len(scope.err) == 1:
        yield sql.SQL(_SQL.dlq_error_condition), {"f_err": str(scope.err[0])}
    elif scope.err:
        yield sql.SQL(_SQL.errors_condition), {"f_err": [str(item) for item in scope.err]}
    if scope.failed_with and not scope.retry_causes:
        failure = _is_one_of_failures(scope.failed_with)
        yield sql.SQL(_SQL.failed_with_condition).format(failure=failure), {}


def _is_one_of_failures(failures: Sequence[StatusCodeRange | ErrorClass]) -> sql.Composable:
    """Return the condition that trail row ``e`` is such a failure."""
    return sql.SQL(" OR ").join(
        sql.SQL(_SQL.is_failure_with_status).format(low=each.low, high=each.high)
        if isinstance(each, StatusCodeRange)
        else sql.SQL(_SQL.is_failure_with_error).format(error=str(each))
        for each in failures
    )


def _http_status_condition(code: StatusCodeRange) -> sql.Composable:
    if code == NO_RESPONSE_STATUS_RANGE:
        return sql.SQL(_SQL.has_no_status)
    return sql.SQL(_SQL.status_range_condition).format(
        low=sql.Literal(code.low), high=sql.Literal(code.high)
    )


def _search_and_history_conditions(scope: DeliveryFilter) -> Iterator[_ConditionWithParams]:
    if scope.q is not None or scope.ref_hash:
        yield _search_text_condition(scope)
    if scope.incident or scope.account:
        yield _account_condition(scope), {"f_incident": scope.incident}
    if scope.part:  # matches nothing without an incident
        yield account_conditions.part_condition(scope.part), {"f_incident": scope.incident}
    if scope.fenced is not None:
        condition = _SQL.has_fenced_write if scope.fenced else _SQL.has_no_fenced_write
        yield sql.SQL(condition), {}
    if scope.discarded is not None:
        condition = _SQL.is_discarded if scope.discarded else _SQL.is_not_discarded
        yield sql.SQL(condition), {}
    if scope.min_ms is not None and scope.counted not in DURATION_STATISTIC_NAMES:
        yield sql.SQL(_SQL.min_duration_condition), {"f_min_ms": scope.min_ms}


def _account_condition(scope: DeliveryFilter) -> sql.Composable:
    sub = scope.sub[0] if len(scope.sub) == 1 else None
    is_indexed = bool(scope.id or (scope.state and one_index_covers_states(scope.state)))
    is_indexed |= set(scope.state) == {State.DLQ, State.RETRIED}  # a replay of what has failed
    return account_conditions.list_condition(
        scope.incident, sub, scope.account, is_indexed=is_indexed
    )


def _time_range_conditions(scope: DeliveryFilter) -> Iterator[_ConditionWithParams]:
    if scope.has_relative_time:
        raise ValueError("pin the filter first")
    if scope.counted:
        yield from _counted_in_rollup_conditions(scope, scope.counted)
        return
    if scope.since is not None:
        condition = (
            _SQL.dlq_since_condition
            if scope.is_sorted_by_dlq_time
            else _SQL.created_since_condition
        )
        yield sql.SQL(condition), {"f_since": scope.since}
    if scope.until is not None:
        condition = (
            _SQL.dlq_until_condition
            if scope.is_sorted_by_dlq_time
            else _SQL.created_until_condition
        )
        yield sql.SQL(condition), {"f_until": scope.until}


def _counted_in_rollup_conditions(
    scope: DeliveryFilter, statistic: str
) -> Iterator[_ConditionWithParams]:
    """Yield conditions for the deliveries that the rollups counted in one statistic.

    If the statistic is a duration, ``min_ms`` is its lower bound.
    """
    if scope.until is not None:
        yield sql.SQL(_SQL.created_until_condition), {}
    if statistic == BACKLOG_STATISTIC_NAME:
        yield sql.SQL(_SQL.was_in_backlog), {"f_until": scope.until}
        return
    if statistic in STATISTICS_OF_TROUBLE:
        yield sql.SQL(_SQL.is_not_first_attempt_success), {}
    params: dict[str, Any] = {"f_since": scope.since, "f_until": scope.until}
    if statistic in DURATION_STATISTIC_NAMES:
        params["f_min_ms"] = exact_min_ms(scope.min_ms)
    yield (
        sql.SQL(_SQL.is_counted_in_statistic).format(
            statistic_condition=counted_in_statistic_sql(statistic, scope.retry_causes)
        ),
        params,
    )


def times_counted_sql(scope: DeliveryFilter) -> sql.Composable:
    """Return how often ``scope.counted`` counted a delivery ``d`` that matches ``scope``."""
    if scope.counted in {None, BACKLOG_STATISTIC_NAME, "total"}:
        return sql.Literal(1)
    condition = counted_in_statistic_sql(str(scope.counted), scope.retry_causes)
    return sql.SQL(_SQL.times_counted_in_statistic).format(statistic_condition=condition)


def counted_in_statistic_sql(
    statistic: str, retry_causes: Sequence[StatusCodeRange | ErrorClass] = ()
) -> sql.Composable:
    """Return the condition under which a statistic counts the trail row ``a``."""
    if statistic == "retried":
        cause = _is_one_of_failures(retry_causes) if retry_causes else sql.SQL(_SQL.no_condition)
        return sql.SQL(_SQL.is_counted_as_retried).format(cause=cause)
    if statistic in COUNT_STATISTIC_NAMES or statistic == "total":
        return sql.SQL(getattr(_SQL, f"is_counted_as_{statistic}"))
    is_kept_back = statistic == SegmentKind.KEPT_BACK
    kind = SegmentKind.WAITING if is_kept_back else SegmentKind(statistic)
    rules = [rule for rule in SEGMENT_KIND_RULES if rule.kind is kind]
    return sql.SQL(_SQL.is_counted_in_segment_duration).format(
        states=[str(rule.state) for rule in rules],
        duration=sql.SQL(getattr(_SQL, f"duration_{rules[0].part}")),
        kept_back_reasons=[str(reason) for reason in KEPT_BACK_REASONS],
        is_kept_back=is_kept_back if kind is SegmentKind.WAITING else None,
    )


def id_range_of_prefix(text: str) -> tuple[UUID, UUID] | None:
    """Return the first and last id with this prefix, or None unless it is 8 to 32 hex digits."""
    digits = text.replace("-", "").lower()
    if not _ID_PREFIX_PATTERN.fullmatch(digits):
        return None
    return UUID(digits.ljust(32, "0")), UUID(digits.ljust(32, "f"))


def query_by_key_or_ref(
    text: str, ref_hashes: Collection[UUID], tenants: Sequence[str]
) -> tuple[sql.Composable, dict[str, Any]]:
    """Return a query and its parameters for the ids of events with this key or reference."""
    of_tenants = _SQL.search_tenants_condition if tenants else _SQL.no_condition
    query = sql.SQL(_SQL.find_events_by_key_or_ref).format(of_tenants=sql.SQL(of_tenants))
    return query, {
        # Search idempotency keys only for ASCII text: all keys are ASCII, and the database's
        # encoding might reject other characters.
        "f_q": text if text.isascii() else None,
        "f_q_hashes": list(ref_hashes),
        "f_q_tenants": list(tenants),
    }


def _search_text_condition(scope: DeliveryFilter) -> _ConditionWithParams:
    text = scope.q or ""
    event_ids, params = query_by_key_or_ref(text, scope.ref_hash, scope.tenant)
    by_key = sql.SQL(_SQL.search_by_key_condition).format(event_ids=event_ids)
    if ids := id_range_of_prefix(text):
        params |= {"f_q_low": ids[0], "f_q_high": ids[1]}
        return sql.SQL(_SQL.search_by_id_or_key_condition).format(by_key=by_key), params
    return by_key, params


# Keyset pagination: a page costs the same at any depth


class LastRowToScanFinder(Protocol):
    """Limits how many rows a page scans."""

    def __call__(
        self, *, keyset: sql.Composable, order: sql.Composable, place: Mapping[str, Any]
    ) -> KeysetPosition | None:
        """Return the last row to scan from ``keyset`` in this order, or None for no limit."""


def fetch_page[RowT](
    conn: Connection[Any],
    query: sql.SQL,
    params: Mapping[str, Any],
    *,
    row_factory: RowFactory[RowT],
    position: Callable[[RowT], KeysetPosition],
    limit: int,
    after: KeysetPosition | None,
    before: KeysetPosition | None,
    is_from_end: bool = False,
    is_by_entry: bool = False,
    is_oldest_first: bool = False,
    parts: Mapping[str, sql.Composable] | None = None,
    scan_end_finder: LastRowToScanFinder | None = None,
) -> Page[RowT]:
    """Return one page, with the positions of the previous and next pages.

    ``query`` contains ``{keyset}``, ``{order}``, ``%(limit)s`` and any placeholders in ``parts``.
    ``position`` returns a row's sort key: ``id``, or ``(dead_at, id)`` if ``is_by_entry``. Pass at
    most one of ``after``, ``before`` (both exclusive, in list order) and ``is_from_end``.

    If a scan limit stops the scan early, the page may be short or empty and still have a next one.
    """
    backwards = before is not None or is_from_end
    ascending = not is_oldest_first if backwards else is_oldest_first
    key = before if backwards else after
    keyset: sql.Composable = sql.SQL(
        _keyset_condition(key, is_by_entry=is_by_entry, ascending=ascending)
    )
    order = sql.SQL(_order_by_sql(is_by_entry=is_by_entry, ascending=ascending))
    place = {} if key is None else {"key_id": key.id, "key_at": key.at}
    scan_end = (
        None
        if scan_end_finder is None
        else scan_end_finder(keyset=keyset, order=order, place=place)
    )
    if scan_end is not None:
        bound = last_row_to_scan_condition(is_by_entry=is_by_entry, ascending=ascending)
        keyset = sql.SQL("{} AND {}").format(keyset, bound)
        place |= {"reach_id": scan_end.id, "reach_at": scan_end.at}
    composed = query.format(keyset=keyset, order=order, **(parts or {}))
    with conn.cursor(row_factory=row_factory) as cur:
        # Fetch one extra row to find out whether there is another page.
        fetched = cur.execute(composed, {**params, **place, "limit": limit + 1}).fetchall()
    rows = fetched[:limit]
    onward_position = position(rows[-1]) if len(fetched) > limit else scan_end
    back_position = position(rows[0]) if rows and key is not None else None
    if backwards:
        return Page(rows[::-1], back_position, onward_position)
    return Page(rows, onward_position, back_position)


def last_row_to_scan_condition(*, is_by_entry: bool, ascending: bool) -> sql.SQL:
    """Return the condition that ends a scan at the parameters ``reach_at`` and ``reach_id``."""
    if is_by_entry:
        condition = _SQL.dlq_scan_upper_bound if ascending else _SQL.dlq_scan_lower_bound
    else:
        condition = _SQL.scan_upper_bound if ascending else _SQL.scan_lower_bound
    return sql.SQL(condition)


def first_page_keyset_and_order(*, is_by_entry: bool) -> tuple[sql.SQL, sql.SQL]:
    """Return the keyset condition and order of a first page, newest first."""
    order = _order_by_sql(is_by_entry=is_by_entry, ascending=False)
    return sql.SQL(_SQL.first_page_keyset), sql.SQL(order)


def _keyset_condition(key: KeysetPosition | None, *, is_by_entry: bool, ascending: bool) -> str:
    if key is None:
        return _SQL.first_page_keyset
    if is_by_entry:
        return _SQL.dlq_newer_keyset if ascending else _SQL.dlq_older_keyset
    return _SQL.newer_keyset if ascending else _SQL.older_keyset


def _order_by_sql(*, is_by_entry: bool, ascending: bool) -> str:
    if is_by_entry:
        return _SQL.dlq_oldest_first_order if ascending else _SQL.dlq_newest_first_order
    return _SQL.oldest_first_order if ascending else _SQL.newest_first_order
