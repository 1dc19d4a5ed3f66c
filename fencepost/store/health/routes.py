"""Stores whose outage each incident is, and takes our own outages off customers' records."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.deliveries.customer_wording import is_only_the_receivers
from fencepost.deliveries.reasons import Whose
from fencepost.health import routes
from fencepost.health.routes import UNANSWERED_ERRORS, Route, RouteName, TriedEndpoint
from fencepost.models import ErrorClass
from fencepost.store.health.excuses import withdraw_failures
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_value
from fencepost.store.sending.early_retries import probe, retry_current_failures

_SQL = load_named_statements("health/routes.sql")

# A token endpoint is reached by the same routes.
_ERRORS: Final = {"errors": [*UNANSWERED_ERRORS, ErrorClass.TOKEN_UNAVAILABLE]}
_TRAIL_ROWS_SEARCHED: Final = 20_000


def list_routes(conn: Connection[Any]) -> Sequence[Route]:
    """Return what is known of each route."""
    return fetch_all(conn, Route, _SQL.list_routes)


def list_failing_routes(conn: Connection[Any]) -> list[Route]:
    """Return the routes that have an outage of our own."""
    return [each for each in list_routes(conn) if each.failing_since]


def update_routes(conn: Connection[Any], batch: Mapping[str, Any], now: datetime | None) -> None:
    """Apply a batch of trail rows after the incidents have. Only the last batch has ``now``."""
    if not fetch_value(conn, _SQL.is_any_endpoint_or_route_unreachable, _ERRORS):
        return
    stored = {name.value: Route(name) for name in RouteName}
    stored |= {each.name: each for each in list_routes(conn)}
    current = {name: replace(each) for name, each in stored.items()}
    _add_outcomes(conn, batch, current)
    for name, before in stored.items():
        # Whoever began to fail while a route was silent may have failed because of it.
        if current[name].connected_at != before.connected_at:
            probe(conn, _ids_of_new(_list_silent(conn, before)))
    if now:
        judged = {
            str(sub): whose
            for route in current.values()
            for sub, whose in _judge(conn, route, now).items()
        }
        conn.execute(_SQL.write_judgements, {"judged": Jsonb(judged)})
    if changed := [asdict(each) for name, each in current.items() if each != stored[name]]:
        conn.execute(_SQL.write_routes, {"rows": json.dumps(changed, default=str)})


def _add_outcomes(
    conn: Connection[Any], batch: Mapping[str, Any], by_name: Mapping[str, Route]
) -> None:
    rows = conn.execute(_SQL.read_latest_request_outcomes, batch, prepare=False)
    for at, error, ip, by_proxy, is_new_connection, origin in rows:
        if error is None:
            for name in routes.list_routes_of_answer(origin or "", ip, by_proxy=by_proxy):
                by_name[name].add_answer(at, is_new_connection=is_new_connection)
        elif error in UNANSWERED_ERRORS:
            route = by_name[RouteName.of_failure(error, ip, by_proxy=by_proxy)]
            route.failed_at = max(at, route.failed_at or at)


def _judge(conn: Connection[Any], route: Route, now: datetime) -> dict[UUID, Whose]:
    route.end_outage_if_unused(now)
    if route.failed_at is None or route.failed_at < (route.worked_until or route.failed_at):
        return {}
    silent = _list_silent(conn, route)
    judged = route.judge(silent, partial(_list_answered, conn), now)
    if route.failing_since and route.is_failing_now(now) and (subs := _ids_of_new(silent)):
        conn.execute(_SQL.refund_attempts, {"subs": subs})
        retry_current_failures(conn, subs)
        withdraw_failures(conn, subs)
    return judged


def _ids_of_new(silent: Sequence[TriedEndpoint]) -> list[UUID]:
    return [each.subscription_id for each in silent if each.is_new]


def _list_answered(conn: Connection[Any]) -> list[TriedEndpoint]:
    rows = conn.execute(_SQL.list_endpoints_with_response, {"rows": _TRAIL_ROWS_SEARCHED})
    return [TriedEndpoint(*row) for row in rows]


def _list_silent(conn: Connection[Any], route: Route) -> list[TriedEndpoint]:
    """Return the endpoints that have stopped answering on a route since it last worked."""
    params = {**_ERRORS, "since": route.worked_until, "recovered_at": route.recovered_at}
    rows = conn.execute(_SQL.list_silent_endpoints, params, binary=True)
    return [
        TriedEndpoint(*columns)._replace(was_reached=is_only_the_receivers(message))
        for error, ip, by_proxy, message, *columns in rows
        if error in UNANSWERED_ERRORS
        if RouteName.of_failure(error, ip, by_proxy=by_proxy) == route.name
    ]
