"""Figures of a window of time."""

from __future__ import annotations

from functools import partial

from flask import g, request

from fencepost import objects, shapes
from fencepost.dashboard import revealing
from fencepost.dashboard.api.requests import takes
from fencepost.dashboard.api.responses import Listed, as_page, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Role, requires
from fencepost.dashboard.database import PREVIEW_TIMEOUT, transaction
from fencepost.dashboard.periods import first_step, step_of
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import ActionFilter, DeliveryFilter
from fencepost.store import alerts, figures, workers
from fencepost.store.audit import list_actions
from fencepost.store.lists import read_clock
from fencepost.store.settlements import read_keyless


@blueprint.get("/stats")
@requires("viewer")
@takes(shapes.StatsQuery)
def read_stats() -> shapes.Stats:
    """Give counts by state, how long each stretch took, and how often something went wrong."""
    wanted = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = wanted.sub[0] if wanted.sub else None
    with transaction(timeout=PREVIEW_TIMEOUT, conn=runtime().replica.connection()) as conn:
        found = figures.read_stats(conn, sub=sub, since=wanted.since, until=wanted.until)
    return objects.stats_json(found)


@blueprint.get("/stats/steps")
@requires("viewer")
@takes(shapes.StatsQuery)
def read_steps() -> shapes.Course:
    """Give the same figures step by step: at most 60 steps, each of a minute or more."""
    wanted = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = wanted.sub[0] if wanted.sub else None
    with transaction(timeout=PREVIEW_TIMEOUT, conn=runtime().replica.connection()) as conn:
        window = figures.read_window(conn, wanted.since, wanted.until)
        step = step_of(window)
        begins_at = first_step(window, step)
        found = figures.read_course(conn, window, step, sub, begins_at=begins_at)
    return objects.course_json(found, window, step=step, sub=sub)


# The workers, and what fencing refused.


@blueprint.get("/workers")
@requires("viewer")
def list_workers() -> shapes.Workers:
    """List the workers of the last days, and the latest writes that fencing refused."""
    with transaction() as conn:
        now = read_clock(conn)
        rows, fenced = workers.list_workers(conn), workers.list_fenced(conn)
    return {
        "data": [objects.worker_json(row, health=workers.health_of(row, now)) for row in rows],
        "fenced": [
            {"delivery_id": str(each.delivery_id), **objects.fenced_json(each)} for each in fenced
        ],
    }


# What lasts and should not.


@blueprint.get("/alerts")
@requires("viewer")
def list_alerts() -> shapes.Alerts:
    """List the alerts that are open, and the latest of the others."""
    with transaction() as conn:
        found = alerts.list_alerts(conn)
    return {"data": [objects.alert_json(each) for each in found]}


# The operator log: what people and tokens did, and what they were refused.


@blueprint.get("/audit")
@requires("viewer")
@takes(shapes.ActionQuery)
def list_audit() -> Listed[shapes.Action]:
    """List acts, the newest first; admins see from where, too."""
    also = ("limit", "after", "before")
    scope = ActionFilter.from_params(request.args.to_dict(flat=False), also=also)
    window = read_positions(scope.fingerprint())
    with transaction() as conn:
        page = list_actions(
            conn, scope, limit=window.limit, after=window.after, before=window.before
        )
    to_json = partial(objects.action_json, with_address=g.actor.role.may(Role.ADMIN))
    return as_page(page, to_json, scope=scope.fingerprint())


# The keys by their ids, and what waits for one.


@blueprint.get("/keys")
@requires("viewer")
def list_keys() -> shapes.Keys:
    """List the keys that seal and open here, by their ids, and the deliveries that wait for one."""
    with transaction() as conn:
        waiting = read_keyless(conn)
    return {
        "data": revealing.list_keys(),
        "unavailable": revealing.list_troubles(),
        "waiting": [objects.keyless_json(each) for each in waiting],
    }
