"""Lists, counts, searches, replays and discards deliveries.

Replays and discards need a transaction, so that they commit together with their audit log entry.
"""

import base64
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal, LiteralString, NamedTuple, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.errors import QueryCanceled
from psycopg.rows import kwargs_row

from fencepost.deliveries.filters import DURATION_STATISTIC_NAMES, FILTER_PARAMETERS, DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.states import Phase, State
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, NotFoundError
from fencepost.models import (
    MAX_ROWS_COUNTED,
    MAX_ROWS_SAMPLED,
    MAX_STORED_RESPONSE_BYTES,
    AttemptResult,
    Delivery,
    FencedWrite,
    TrailRow,
)
from fencepost.store import lists
from fencepost.store.history.audit import (
    log_single_object_action,
    require_transaction,
    validate_action_reason,
)
from fencepost.store.history.events import find_in_outbox_by_ref, hash_ref
from fencepost.store.lists import fetch_page, filter_to_sql, resolve_relative_times
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_one, fetch_value
from fencepost.text import format_timestamp, mask_url

_SQL = load_named_statements("history/deliveries.sql")

MAX_SEARCH_HITS: Final = 50
"""The maximum number of search results of each kind."""
MIN_SEARCH_PREFIX_LENGTH: Final = 3
"""The minimum length of a search prefix. An exact match may be shorter."""
NAME_SEARCH_SCAN_LIMIT: Final = 20_000
"""A substring search scans the names of at most this many subscriptions, and as many tenants."""
MAX_EVENTS_SEARCHED: Final = 20_000
"""A substring search scans the idempotency keys and types of at most this many events."""

_UUID_PATTERN = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_PRINTABLE_ASCII_PATTERN = re.compile(r"[!-~]{1,255}")

SearchHitKind = Literal["delivery", "event", "replay", "subscription", "tenant", "worker"]

COUNT_TIME_LIMIT: Final = "1 s"
QUICK_COUNT_CAP: Final = 1_000
MAX_IDS_FROM_COUNT: Final = 1_000
DEFAULT_PAGE_SCAN_LIMIT: Final = 150_000
"""The most rows that one page scans (about 60 ms). The next page continues from there."""
SCATTERED_ROWS_SCAN_LIMIT: Final = 40_000
"""The scan limit for rows that are scattered on disk: dead letters, or one subscription's rows."""
SINGLE_TENANT_SCAN_LIMIT: Final = 5_000
"""The scan limit for a tenant's deliveries, each of which may be on a different disk page."""
TRAIL_LOOKUP_SCAN_LIMIT: Final = 4_000
"""The scan limit when each row needs a trail lookup."""


def list_deliveries(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
    is_from_end: bool = False,
    is_oldest_first: bool = False,
) -> Page[Delivery]:
    """List deliveries, newest first. A list of only dead letters is sorted by DLQ entry time.

    If no index covers the filter, a page scans at most ``max_rows_to_scan`` rows. See
    ``fetch_page``.
    """
    scope = resolve_relative_times(conn, scope)
    merged_values: Sequence[object] = ()
    remaining_filter = scope
    parts: dict[str, sql.Composable] = {}
    if len(scope.sub) > 1:
        merged_values = scope.sub
        remaining_filter = replace(scope, sub=())
        parts |= {"column": sql.SQL("subscription_id"), "type": sql.SQL("uuid")}
    elif len(scope.tenant) > 1 and not scope.sub and not _is_selective_filter(scope):
        merged_values = scope.tenant
        remaining_filter = replace(scope, tenant=())
        parts |= {"column": sql.SQL("tenant"), "type": sql.SQL("text")}
    conditions, params = filter_to_sql(remaining_filter)
    statement = _SQL.list_for_several_subs_or_tenants if merged_values else _SQL.list_deliveries
    return fetch_page(
        conn,
        sql.SQL(statement),
        params | {"each": list(merged_values)},
        row_factory=kwargs_row(_delivery_from_row),
        position=scope.sort_key_of,
        limit=limit,
        after=after,
        before=before,
        is_from_end=is_from_end,
        is_by_entry=scope.is_sorted_by_dlq_time,
        is_oldest_first=is_oldest_first,
        parts={**parts, "conditions": conditions},
        scan_end_finder=partial(find_last_row_to_scan, conn, scope),
    )


def reload_and_match_deliveries(
    conn: Connection[Any], scope: DeliveryFilter, ids: Sequence[UUID]
) -> list[tuple[Delivery, bool]]:
    """Reload the deliveries that still exist, in order, each with whether it matches ``scope``."""
    conditions, params = filter_to_sql(resolve_relative_times(conn, scope))
    query = sql.SQL(_SQL.reload_and_match_deliveries).format(conditions=conditions)
    return fetch_all(conn, _delivery_with_match_flag, query, {**params, "ids": list(ids)})


def _delivery_with_match_flag(*, matches: bool, **rest: Any) -> tuple[Delivery, bool]:  # noqa: ANN401 - a row
    return _delivery_from_row(**rest), matches


def _delivery_from_row(*, current_state: str, **rest: Any) -> Delivery:  # noqa: ANN401 - the rest of a row
    return Delivery(current_state=State(current_state), **rest)


def get_delivery(conn: Connection[Any], delivery_id: UUID) -> Delivery:
    """Return a delivery, or raise NotFoundError."""
    delivery = fetch_one(conn, _delivery_from_row, _SQL.get_delivery, {"id": delivery_id})
    if delivery is None:
        raise NotFoundError(f"There is no delivery {delivery_id}.")
    return delivery


def list_event_deliveries(
    conn: Connection[Any], event_id: UUID, *, limit: int | None = None, failures_first: bool = False
) -> list[Delivery]:
    """List an event's deliveries in creation order, or with the worst failures first."""
    params = {"event_id": event_id, "limit": limit, "failures_first": failures_first}
    return fetch_all(conn, _delivery_from_row, _SQL.list_event_deliveries, params)


def list_deliveries_of_events(
    conn: Connection[Any], ids: Sequence[UUID], *, maximum: int
) -> list[Delivery]:
    """List up to ``maximum`` deliveries for each of these events, oldest first."""
    return fetch_all(
        conn,
        _delivery_from_row,
        _SQL.list_deliveries_of_events,
        {"ids": list(ids), "maximum": maximum},
    )


def read_trail(conn: Connection[Any], delivery_id: UUID) -> list[TrailRow]:
    """Return a delivery's trail in ``seq`` order, or an empty list for an unknown id."""
    return fetch_all(conn, TrailRow, _SQL.read_trail, {"id": delivery_id})


def read_fenced_writes(conn: Connection[Any], delivery_id: UUID) -> list[FencedWrite]:
    """Return the stale writes to a delivery that fencing refused, oldest first."""
    return fetch_all(conn, FencedWrite, _SQL.read_fenced_writes, {"id": delivery_id})


def seal_response(
    endpoint_keyring: Keyring, delivery_id: UUID, attempt: int, reply: AttemptResult
) -> bytes:
    """Encrypt the response to an attempt, as ``read_decrypted_response`` expects it."""
    response = {
        "status": reply.status,
        "headers": reply.headers,
        "body": base64.b64encode(reply.body[:MAX_STORED_RESPONSE_BYTES]).decode(),
        "is_truncated": reply.body_truncated or len(reply.body) > MAX_STORED_RESPONSE_BYTES,
    }
    context = ("response", str(delivery_id), str(attempt))
    return endpoint_keyring.seal_with_context(json.dumps(response).encode(), context=context)


def read_decrypted_response(
    conn: Connection[Any], endpoint_keyring: Keyring, delivery_id: UUID, attempt: int
) -> Mapping[str, Any] | None:
    """Decrypt the response to an attempt, or return None if it was not stored."""
    sealed = fetch_value(conn, _SQL.read_sealed_response, {"id": delivery_id, "attempt": attempt})
    if sealed is None:
        return None
    text = endpoint_keyring.unseal_with_context(
        sealed, context=("response", str(delivery_id), str(attempt))
    )
    return cast("Mapping[str, Any]", json.loads(text))


def count_deliveries_by_state(conn: Connection[Any], sub: UUID | None = None) -> dict[State, int]:
    """Return exact counts for every state. Without ``sub``, this reads the whole table."""
    counts = dict.fromkeys(State, 0)
    query = (
        _SQL.count_deliveries_by_state
        if sub is None
        else _SQL.count_subscription_deliveries_by_state
    )
    for state, count in conn.execute(query, {"sub": sub}):
        counts[State(state)] = count
    return counts


def count_deliveries_up_to_cap(
    conn: Connection[Any], scope: DeliveryFilter, cap: int = MAX_ROWS_COUNTED
) -> int:
    """Count the matching deliveries. A result of ``cap + 1`` means "more than ``cap``"."""
    conditions, params = filter_to_sql(resolve_relative_times(conn, scope))
    query = sql.SQL(_SQL.count_deliveries_up_to_cap).format(conditions=conditions)
    return cast("int", fetch_value(conn, query, params | {"maximum": cap + 1}))


@dataclass(frozen=True, slots=True)
class CappedCount:
    """A capped count. If ``is_whole`` is False, the scan stopped early and there may be more."""

    count: int
    is_whole: bool
    times: int = 0  # how often the filter's figure counted them, if that was counted
    ids: Sequence[UUID] | None = None  # all of them, if they are few


def count_in_time(conn: Connection[Any], scope: DeliveryFilter, cap: int) -> CappedCount:
    """Count the matching deliveries up to ``cap``, or only the newest if that takes too long."""
    scope = resolve_relative_times(conn, scope)
    conditions, params = filter_to_sql(scope)
    query = sql.SQL(_SQL.count_with_times).format(
        conditions=conditions, times=lists.times_counted_sql(scope)
    )
    with giving_up_slow_count(conn):
        limits = {"maximum": cap + 1, "few": MAX_IDS_FROM_COUNT}
        ((count, times, ids),) = conn.execute(query, params | limits)
        return CappedCount(count, is_whole=True, times=times, ids=ids)
    newest = count_within_scan_limit(conn, scope, min(cap, MAX_ROWS_SAMPLED))
    return replace(newest, is_whole=newest.is_whole and newest.count <= MAX_ROWS_SAMPLED)


@contextmanager
def giving_up_slow_count(conn: Connection[Any]) -> Iterator[None]:
    """Leave a block of reads once a statement takes over ``COUNT_TIME_LIMIT``."""
    with suppress(QueryCanceled), conn.transaction(force_rollback=True):
        conn.execute(_SQL.limit_statement_time, {"limit": COUNT_TIME_LIMIT})
        yield


def count_many_in_time[CountsT](
    conn: Connection[Any], count: Callable[[int], CountsT], largest: Callable[[CountsT], int]
) -> tuple[CountsT, int]:
    """Return the counts of a table's rows, and the cap that ``count`` was given for each.

    The cap is ``MAX_ROWS_COUNTED``, or ``QUICK_COUNT_CAP`` if that suffices or more takes too long.
    """
    quick = count(QUICK_COUNT_CAP)
    if largest(quick) > QUICK_COUNT_CAP:
        with giving_up_slow_count(conn):
            return count(MAX_ROWS_COUNTED), MAX_ROWS_COUNTED
    return quick, QUICK_COUNT_CAP


class GroupedRows(NamedTuple):
    """Groups of at most ``newest`` matches, from a scan that ended at ``scan_limit`` if given."""

    rows: list[dict[str, Any]]
    newest: int
    scan_limit: int | None


def group_in_time(
    conn: Connection[Any], statement: LiteralString, scope: DeliveryFilter, **params: int
) -> GroupedRows:
    """Run a statement with ``{conditions}`` and ``%(newest)s``, over fewer rows if it is slow."""

    def read(conditions: sql.Composed, values: dict[str, Any], newest: int) -> list[dict[str, Any]]:
        query = sql.SQL(statement).format(conditions=conditions)
        return fetch_all(conn, as_dict, query, values | params | {"newest": newest}, binary=True)

    with giving_up_slow_count(conn):
        return GroupedRows(read(*filter_to_sql(scope), MAX_ROWS_COUNTED), MAX_ROWS_COUNTED, None)
    conditions, values, scan_limit = filter_within_scan_limit(conn, scope)
    return GroupedRows(read(conditions, values, MAX_ROWS_SAMPLED), MAX_ROWS_SAMPLED, scan_limit)


def count_within_scan_limit(
    conn: Connection[Any], scope: DeliveryFilter, cap: int = MAX_ROWS_COUNTED
) -> CappedCount:
    """Count the matching deliveries up to ``cap``, scanning only as far as a list's first page."""
    scope = resolve_relative_times(conn, scope)
    conditions, params, scan_limit = filter_within_scan_limit(conn, scope)
    if scan_limit is None:
        return CappedCount(count_deliveries_up_to_cap(conn, scope, cap), is_whole=True)
    _, order = lists.first_page_keyset_and_order(is_by_entry=scope.is_sorted_by_dlq_time)
    query = sql.SQL(_SQL.count_within_scan_limit).format(conditions=conditions, order=order)
    count = cast("int", fetch_value(conn, query, params | {"maximum": cap + 1}))
    return CappedCount(count, is_whole=count > cap)


def filter_within_scan_limit(
    conn: Connection[Any], scope: DeliveryFilter
) -> tuple[sql.Composed, dict[str, Any], int | None]:
    """Like ``filter_to_sql``, as far as a first page scans. Also return that limit if it cuts."""
    conditions, params = filter_to_sql(scope)
    is_by_entry = scope.is_sorted_by_dlq_time
    keyset, order = lists.first_page_keyset_and_order(is_by_entry=is_by_entry)
    scan_end = find_last_row_to_scan(conn, scope, keyset=keyset, order=order, place={})
    if scan_end is None:
        return conditions, params, None
    bound = lists.last_row_to_scan_condition(is_by_entry=is_by_entry, ascending=False)
    params |= {"reach_id": scan_end.id, "reach_at": scan_end.at}
    return sql.SQL("{} AND {}").format(conditions, bound), params, max_rows_to_scan(scope)


# Replay and discard


def resume_retries(
    conn: Connection[Any],
    stopped: Sequence[UUID],
    *,
    actor: str,
    reason: str | None,
    replay_id: UUID | None = None,
) -> None:
    """Send what the ``stopped`` replays were retrying. Stopping ``replay_id`` ends that again."""
    params = {"stopped": list(stopped), "actor": actor, "reason": reason, "replay_id": replay_id}
    conn.execute(_SQL.resume_retries, params)


def replay_delivery(
    conn: Connection[Any], delivery_id: UUID, *, actor: str, reason: str | None = None
) -> Delivery:
    """Make a RETRIED, DELIVERED or DLQ delivery due now. It keeps its id and ``webhook-id``.

    Raises:
        NotFoundError: the delivery does not exist.
        ConflictError: it is leased or already queued, or its subscription or payload is gone.
    """
    require_transaction(conn)
    reason = validate_action_reason(reason)
    query = _SQL.replay_delivery
    params = {"id": delivery_id, "actor": actor, "reason": reason, "replay_id": None}
    row = fetch_one(conn, as_dict, query, params)
    if row is not None and row["obstacle"] == "moved":
        # The delivery changed while the statement waited for its row lock. This transaction now
        # holds that lock, so one retry is enough.
        row = fetch_one(conn, as_dict, query, params)
    if row is None:
        raise NotFoundError(f"There is no delivery {delivery_id}.")
    if row["obstacle"] is not None:
        raise ConflictError(f"Delivery {delivery_id} {_why_not_replayed(row)}")
    details = {"reason": reason, "from_state": row["from_state"]}
    log_single_object_action(conn, actor, "delivery.replay", delivery_id, details)
    return get_delivery(conn, delivery_id)


def _why_not_replayed(row: Mapping[str, Any]) -> str:
    state = row["from_state"]
    match row["obstacle"]:
        case "state" if state in (State.LEASED, State.ATTEMPTED):
            return f"is {state}: a worker is sending it; wait for the outcome."
        case "state":
            return f"is {state}: it will be sent automatically; nothing to replay yet."
        case "removed":
            return f"is {state}, but its subscription was removed: there is nowhere to send it."
        case "erased":
            return f"is {state}, but its payload was erased: there is nothing to send."
        case _:
            return (
                f"is {state}: it was replayed by {row['replayed_by']} at"
                f" {format_timestamp(row['replayed_at'])} and is waiting for a worker."
            )


def discard_delivery(
    conn: Connection[Any], delivery_id: UUID, *, actor: str, reason: str | None = None
) -> Delivery:
    """Put a delivery in the DLQ as discarded, so that bulk replays skip it.

    Raises:
        NotFoundError: the delivery does not exist.
        ConflictError: it is leased, delivered or already discarded.
    """
    require_transaction(conn)
    reason = validate_action_reason(reason)
    row = fetch_one(
        conn,
        as_dict,
        _SQL.discard_delivery,
        {"id": delivery_id} | discard_sql_params(actor, reason),
    )
    if row is None:
        raise NotFoundError(f"There is no delivery {delivery_id}.")
    if row["obstacle"] == "discarded":
        raise ConflictError(f"Delivery {delivery_id} is in the DLQ and was discarded already.")
    if row["obstacle"] is not None:
        raise ConflictError(
            f"Delivery {delivery_id} is {row['from_state']}: only one that is ENCRYPTED,"
            " RETRIED or in the DLQ can be discarded."
        )
    details = {"reason": reason, "from_state": row["from_state"]}
    log_single_object_action(conn, actor, "delivery.discard", delivery_id, details)
    return get_delivery(conn, delivery_id)


def discard_sql_params(actor: str | None, reason: str | None) -> dict[str, str | None]:
    """Return the parameters of the ``discard_ctes`` statement."""
    dead_reason = "discarded" if reason is None else f"discarded: {reason}"
    return {"actor": actor, "reason": reason, "dead_reason": dead_reason}


# Search


@dataclass(frozen=True, slots=True)
class SearchHit:
    """A search result. ``label`` is its event type, key, name or reason; ``at`` its creation."""

    kind: SearchHitKind
    id: str
    label: str
    at: datetime | None
    tenant: str | None = None
    is_by_key: bool = False  # found by its idempotency key, or the beginning of it


@dataclass(frozen=True, slots=True)
class SearchResults:
    """The results of a search, and what it left out."""

    exact: Sequence[SearchHit] = ()
    by_prefix: Sequence[SearchHit] = ()
    in_names: Sequence[SearchHit] = ()
    in_keys: Sequence[SearchHit] = ()
    types: Sequence[str] = ()  # event types whose name contains the search text
    next_event: UUID | None = None  # the newest event that was not searched
    has_more_names: bool = False

    @property
    def hits(self) -> Sequence[SearchHit]:
        """The exact matches if there are any, and otherwise the prefix and substring matches."""
        prefix_keys = {(hit.kind, hit.id) for hit in self.by_prefix}
        substring_hits = [
            hit for hit in (*self.in_names, *self.in_keys) if (hit.kind, hit.id) not in prefix_keys
        ]
        return self.exact or [*self.by_prefix, *substring_hits]


def search_exact_or_prefix(
    conn: Connection[Any], text: str, *, keyring: Keyring | None, tenant: str | None = None
) -> SearchResults:
    """Search for exact and prefix matches."""
    return SearchResults(*_exact_and_prefix_hits(conn, text.strip(), keyring, tenant))


def search_exact_then_substring(
    conn: Connection[Any], text: str, *, keyring: Keyring, is_bound: bool, start: UUID | None = None
) -> SearchResults:
    """Search for exact and prefix matches. If none is exact, search in names, keys and types too.

    ``start`` continues an earlier search at its ``next_event``, in events only.
    """
    exact: list[SearchHit] = []
    hits: list[SearchHit] = []
    if not start:
        exact, hits = _exact_and_prefix_hits(conn, text, keyring, None)
    if exact or len(text) < MIN_SEARCH_PREFIX_LENGTH or "\0" in text:
        return SearchResults(exact)
    params = {
        "text": text,
        "host": text.split("://", 1)[-1].partition("/")[0].lower(),  # also of a pasted URL
        "limit": MAX_SEARCH_HITS,
        "names": NAME_SEARCH_SCAN_LIMIT,
        **_events_to_search(start, is_bound=is_bound),
    }
    results = SearchResults(
        by_prefix=hits,
        in_names=[]
        if start
        else fetch_all(conn, SearchHit, _SQL.search_names_by_substring, params),
        has_more_names=not start and bool(fetch_value(conn, _SQL.has_unsearched_names, params)),
    )
    if not _PRINTABLE_ASCII_PATTERN.fullmatch(text):
        return results
    events = search_inside_keys(conn, text.split(), is_bound=is_bound, start=start)
    types = [row[0] for row in conn.execute(_SQL.search_types_by_substring, params)]
    next_event: UUID | None
    if len(events) == MAX_SEARCH_HITS:
        next_event = UUID(int=UUID(events[-1].id).int - 1)
    else:
        next_event = fetch_value(conn, _SQL.find_first_unsearched_event, params)
    return replace(results, in_keys=events, types=types, next_event=next_event)


def search_inside_keys(
    conn: Connection[Any], words: Sequence[str], *, is_bound: bool, start: UUID | None = None
) -> list[SearchHit]:
    """Return the newest events whose idempotency key contains every word, in any case."""
    if not _PRINTABLE_ASCII_PATTERN.fullmatch("".join(words)):
        return []
    literals = (re.sub(r"[\\%_]", r"\\\g<0>", word.lower()) for word in words)
    params = {"patterns": [f"%{each}%" for each in literals], "limit": MAX_SEARCH_HITS}
    params |= _events_to_search(start, is_bound=is_bound)
    return fetch_all(conn, SearchHit, _SQL.search_keys_by_substring, params)


def _events_to_search(start: UUID | None, *, is_bound: bool) -> dict[str, Any]:
    return {
        "events": SINGLE_TENANT_SCAN_LIMIT if is_bound else MAX_EVENTS_SEARCHED,
        "start": start or UUID(int=2**128 - 1),
    }


def find_subscriptions_by_url(conn: Connection[Any], text: str) -> tuple[UUID, ...]:
    """Return the subscriptions that send to a URL, or else below it, unless there are too many.

    The scheme and the path are optional. Only masked URLs can be compared, so tokens are ignored.
    """
    host, _, path = (
        mask_url(text if "://" in text else f"//{text}").partition("//")[2].partition("/")
    )
    address = f"{host.lower()}/{path}".partition("?")[0].rstrip("/")
    params = {"address": address, "names": NAME_SEARCH_SCAN_LIMIT, "limit": MAX_SEARCH_HITS + 1}
    rows = conn.execute(_SQL.find_subscriptions_by_url, params).fetchall()
    ids = [id_ for id_, is_exact in rows if is_exact and path] or [id_ for id_, _ in rows]
    return tuple(sorted(ids)) if len(ids) <= MAX_SEARCH_HITS else ()


def _exact_and_prefix_hits(
    conn: Connection[Any], text: str, keyring: Keyring | None, tenant: str | None
) -> tuple[list[SearchHit], list[SearchHit]]:
    """Return the exact matches and the prefix matches."""
    if not text or "\0" in text:
        return [], []
    params: dict[str, object] = {"limit": MAX_SEARCH_HITS, "tenant": tenant, "text": text}
    exact: list[SearchHit] = []
    if keyring is not None:
        # Search the outbox before the references' hashes. In the other order, an event that is
        # fanned out between the two searches would be missed.
        params["waiting"] = find_in_outbox_by_ref(conn, keyring, text, tenant)
        params["hashes"] = list(hash_ref(conn, keyring, text))
        exact += fetch_all(conn, SearchHit, _SQL.search_by_reference, params)
    ids = _UUID_PATTERN.findall(text) if "/" in text else ()
    id_prefix = ids[-1] if ids else text
    if bounds := lists.id_range_of_prefix(id_prefix):
        exact += fetch_all(
            conn,
            SearchHit,
            _SQL.search_by_id_prefix,
            params | {"low": bounds[0], "high": bounds[1]},
        )
    if exact and not text.isascii() and conn.info.parameter_status("server_encoding") != "UTF8":
        # Return the exact matches now: the next queries send the text itself, and could fail on
        # characters that the database's encoding cannot represent.
        return exact, []
    hits: list[SearchHit] = []
    if _PRINTABLE_ASCII_PATTERN.fullmatch(text):
        hits += fetch_all(conn, SearchHit, _SQL.search_by_idempotency_key, params)
    hits += fetch_all(conn, SearchHit, _SQL.search_by_name_prefix, params)
    exact += [hit for hit in hits if text in (hit.label, hit.id)]
    unique = {(hit.kind, hit.id): hit for hit in exact}
    prefix_hits = hits if len(text) >= MIN_SEARCH_PREFIX_LENGTH else []
    return list(unique.values()), prefix_hits


# Scan limits for list filters that no index covers


def find_last_row_to_scan(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    keyset: sql.Composable,
    order: sql.Composable,
    place: Mapping[str, Any],
) -> KeysetPosition | None:
    """Return the last row that a page may scan, or None if it may scan all of them.

    ``scope`` must have absolute times (see ``resolve_relative_times``). ``place`` holds the
    parameters of ``keyset``.
    """
    if not _needs_scan_limit(scope):
        return None
    conditions, params = filter_to_sql(_indexed_part_of_filter(scope))
    at = "d.dead_at" if scope.is_sorted_by_dlq_time else "NULL::timestamptz"
    query = sql.SQL(_SQL.find_last_row_to_scan).format(
        at=sql.SQL(at), conditions=conditions, keyset=keyset, order=order
    )
    rows = max_rows_to_scan(scope)
    return fetch_one(conn, KeysetPosition, query, {**params, **place, "reach": rows - 1})


def max_rows_to_scan(scope: DeliveryFilter) -> int:
    """Return the most rows that one page of a list with this filter may scan."""
    is_by_trail = scope.counted in {*DURATION_STATISTIC_NAMES, "retried"}
    if is_by_trail or scope.worker is not None or scope.failed_with:
        return TRAIL_LOOKUP_SCAN_LIMIT
    if scope.is_bound or len(scope.tenant) == 1:
        return SINGLE_TENANT_SCAN_LIMIT
    is_costly = scope.is_sorted_by_dlq_time or len(scope.sub) == 1 or scope.counted
    return SCATTERED_ROWS_SCAN_LIMIT if is_costly else DEFAULT_PAGE_SCAN_LIMIT


def _is_selective_filter(scope: DeliveryFilter) -> bool:
    return bool(scope.id or scope.q or scope.ref_hash)


_EMPTY_UNINDEXED_FILTER_FIELDS: Final[Mapping[str, Any]] = {
    each.filter_field_name: () if each.is_repeatable else None
    for each in FILTER_PARAMETERS.values()
    if each.needs_scan
}
"""The filters that no index serves, each with the value that turns it off."""


def _needs_scan_limit(scope: DeliveryFilter) -> bool:
    if _is_selective_filter(scope):
        return False
    are_states_rare = State.DELIVERED not in scope.state and not lists.one_index_covers_states(
        scope.state
    )
    return (
        bool(scope.discarded or (scope.state and are_states_rare))
        or scope != replace(scope, **_EMPTY_UNINDEXED_FILTER_FIELDS)
        or any(code.low <= lists.MAX_SUCCESS_STATUS for code in scope.code)
    )


def _indexed_part_of_filter(scope: DeliveryFilter) -> DeliveryFilter:
    """Reduce a filter to the conditions that an index can serve in list order."""
    return replace(
        scope.without_unindexable_bounds(),
        state=scope.state if lists.one_index_covers_states(scope.state) else (),
        phase=None if scope.phase is Phase.PARKED else scope.phase,
        **_EMPTY_UNINDEXED_FILTER_FIELDS,
        discarded=None,
        fenced=None,
        code=tuple(code for code in scope.code if code.low > lists.MAX_SUCCESS_STATUS),
        sub=scope.sub if len(scope.sub) == 1 else (),
        tenant=scope.tenant if len(scope.tenant) == 1 else (),
    )
