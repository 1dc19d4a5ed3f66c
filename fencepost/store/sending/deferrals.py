"""Defers deliveries while their endpoint is down or their type is on hold, and starts probes."""

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, LiteralString, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.probes import PROBE_INTERVAL, ProbeGroup, add_next_probe
from fencepost.deliveries.retry import MAX_RETRY_AFTER
from fencepost.store.queries import (
    encode_bool_array,
    encode_float_array,
    encode_text_array,
    encode_uuid_array,
    load_named_statements,
)
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.sending.refused_rows import record_database_refusals, write_batch_bisecting

_SQL = load_named_statements("sending/deferrals.sql")

DELIVERIES_PER_BATCH = 1000


class DownEndpoint(NamedTuple):
    """An endpoint whose probe is due. It is new if it has only just gone down.

    It is early if its rest has only just begun: its backlog is then deferred, without a probe.
    """

    subscription_id: UUID
    incident_id: UUID
    is_new: bool
    history: Sequence[Sequence[Any]]
    is_early: bool | None


def defer_retries(conn: Connection[Any], subscription_by_delivery: Mapping[UUID, UUID]) -> None:
    """Defer those of these retries whose endpoint is down."""
    params = {
        "ids": encode_uuid_array(subscription_by_delivery),
        "subs": encode_uuid_array(subscription_by_delivery.values()),
    }
    _review(conn, _list_ids(conn, _SQL.list_deliveries_of_down_endpoints, params))


def defer_on_hold(conn: Connection[Any], subs: Collection[UUID]) -> int:
    """Defer a batch of these subscriptions' deliveries that are on hold. Return how many."""
    return _review(
        conn, _list_ids(conn, _SQL.list_on_hold_to_defer, {"subs": encode_uuid_array(subs)})
    )


def review_outdated(conn: Connection[Any]) -> int:
    """End or change a batch of the deferrals whose reason no longer holds. Return how many."""
    return _review(conn, _list_ids(conn, _SQL.list_outdated_deferrals, {"nil": UUID(int=0)}))


def list_new_rests(conn: Connection[Any]) -> list[tuple[UUID, float]]:
    """Return the endpoints that have just begun to rest, and for how many seconds none is sent."""
    return conn.execute(_SQL.list_new_rests, {"interval": PROBE_INTERVAL}).fetchall()


def count_down(conn: Connection[Any]) -> int:
    """Return how many endpoints are down, or have been lately."""
    return fetch_value(conn, _SQL.count_down_endpoints) or 0


def list_to_probe(conn: Connection[Any]) -> list[DownEndpoint]:
    """Return a batch of the endpoints that need a probe. Needs the incidents' lock."""
    params = {"interval": PROBE_INTERVAL, "batch": DELIVERIES_PER_BATCH}
    return [DownEndpoint(*row) for row in conn.execute(_SQL.list_endpoints_to_probe, params)]


def defer_backlogs(conn: Connection[Any], endpoints: Sequence[DownEndpoint]) -> bool:
    """Defer a batch of these endpoints' deliveries. Return whether more may be left.

    That includes a probe that no worker has claimed, so probes never pile up.
    """
    params = {
        "subs": encode_uuid_array(each.subscription_id for each in endpoints),
        "are_new": encode_bool_array(each.is_new for each in endpoints),
        "interval": PROBE_INTERVAL,
        "longest_delay": MAX_RETRY_AFTER,
    }
    ids = _list_ids(conn, _SQL.list_backlog_to_defer, params)
    return _review(conn, ids) > 0 and len(ids) == DELIVERIES_PER_BATCH


def start_probes(conn: Connection[Any], endpoints: Sequence[DownEndpoint]) -> None:
    """End the deferral of one due delivery of each of these endpoints."""
    subs = encode_uuid_array(each.subscription_id for each in endpoints if not each.is_early)
    groups = defaultdict(list)
    for sub, event_type, is_tried in conn.execute(_SQL.list_probe_groups, {"subs": subs}):
        groups[sub].append(ProbeGroup(event_type, is_tried))
    histories = {
        each.subscription_id: [ProbeGroup(*group) for group in each.history] for each in endpoints
    }
    histories |= {sub: add_next_probe(histories[sub], due) for sub, due in groups.items()}
    probe_ids = _pick_probes(conn, {sub: histories[sub][-1] for sub in groups})
    rows = [
        {"id": incident_id, "probe_id": probe_ids.get(sub), "probes": histories[sub]}
        for sub, incident_id, *_ in endpoints
    ]
    conn.execute(_SQL.record_probes, {"rows": json.dumps(rows, default=str)})
    _review(conn, list(probe_ids.values()), are_probes=True)


def _pick_probes(conn: Connection[Any], groups: Mapping[UUID, ProbeGroup]) -> dict[UUID, UUID]:
    params = {
        "subs": encode_uuid_array(groups),
        "types": encode_text_array(each.event_type for each in groups.values()),
        "are_tried": encode_bool_array(each.is_tried for each in groups.values()),
        "fractions": encode_float_array(each.fraction for each in groups.values()),
    }
    ids = _list_ids(conn, _SQL.pick_probes, params)
    return {sub: id_ for sub, id_ in zip(groups, ids, strict=True) if id_}


def forget_unknown(conn: Connection[Any], endpoints: Sequence[DownEndpoint]) -> None:
    """Stop taking an endpoint for down while our own failures keep its probes from leaving."""
    ids = encode_uuid_array(each.incident_id for each in endpoints if not each.is_new)
    conn.execute(_SQL.clear_unconfirmed_down_state, {"ids": ids, "after": 10 * PROBE_INTERVAL})


def wait_for_attempts(conn: Connection[Any]) -> None:
    """Wait for the attempts that are being recorded. Later ones obey every committed hold.

    No attempt is recorded until the caller's transaction ends.
    """
    conn.execute(_SQL.wait_for_attempts)


def _list_ids(conn: Connection[Any], query: LiteralString, params: Mapping[str, Any]) -> list[UUID]:
    return fetch_column(conn, query, {**params, "batch": DELIVERIES_PER_BATCH})


def _review(conn: Connection[Any], ids: Sequence[UUID], *, are_probes: bool = False) -> int:
    def write_batch(batch: Sequence[UUID]) -> list[UUID]:
        params = {"ids": encode_uuid_array(batch), "are_probes": are_probes}
        return fetch_column(conn, _SQL.review_deferrals, params)

    if not ids:
        return 0
    changed, refused = write_batch_bisecting(conn, ids, write_batch)
    record_database_refusals(conn, "claim", dict(refused))
    return len(changed)
