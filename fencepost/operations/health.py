"""The health of subscriptions and tenants, from the nodes that have their deliveries.

What is removed has no health, and neither has what lives on a node that is away.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from uuid import UUID

from psycopg import OperationalError

from fencepost.errors import DatabaseUnavailableError
from fencepost.health.diagnosis import Diagnosis, Survey, diagnose_tenants
from fencepost.health.incidents import Health
from fencepost.models import Subscription, Tenant
from fencepost.operations.context import Context
from fencepost.operations.statistics import Reads
from fencepost.operations.tenants import find_away
from fencepost.store.health import diagnoses


def of_subscriptions(
    ctx: Context, ids: Collection[UUID], tenant: str | None = None, *, may_wait: bool = True
) -> Mapping[UUID, Diagnosis]:
    """Return the health of subscriptions. If they have one ``tenant``, only its nodes are asked."""
    if not ids:
        return {}
    found = dict(Reads(ctx, tenant).add(diagnoses.read_diagnoses, ids, may_wait=may_wait)())
    missing = [id_ for id_ in ids if id_ not in found]
    if missing and ctx.fleet:  # their copies may be on the way
        found |= diagnoses.read_diagnoses(ctx.conn, missing)
    away = _find_away(ctx, {each.tenant for each in found.values()})
    return {
        id_: each
        for id_, each in found.items()
        if each.tenant not in away or each.health is Health.PAUSED
    }


def of_listed(ctx: Context, subs: Collection[Subscription]) -> Mapping[UUID, Diagnosis]:
    """Return what can be read of their health. The rest of an answer does not depend on it."""
    with suppress(DatabaseUnavailableError, OperationalError):
        return of_subscriptions(ctx, [sub.id for sub in subs], _only({sub.tenant for sub in subs}))
    return {}


def of_tenants(ctx: Context, tenants: Collection[Tenant]) -> Mapping[str, Diagnosis]:
    """Return the health of those tenants for which it can be read."""
    ids = [each.id for each in tenants]
    with suppress(DatabaseUnavailableError, OperationalError):
        found = Reads(ctx, _only(ids)).add(diagnoses.read_of_tenants, ids)()
        away = _find_away(ctx, ids)
        known = [each for each in tenants if each.id not in away or each.paused_reason]
        return diagnose_tenants(known, found.values())
    return {}


def survey(ctx: Context, tenant: str | None = None, sub: UUID | None = None) -> Survey:
    """Find the unhealthy subscriptions on all nodes: all, a tenant's, or just ``sub``."""
    return current(ctx, Reads(ctx).add(diagnoses.read_survey, tenant=tenant, sub=sub)())


def current(ctx: Context, survey: Survey) -> Survey:
    """Return a survey of all nodes without what was paused or removed while one of them lags."""
    return diagnoses.update_survey(ctx.conn, survey) if ctx.fleet else survey


def _only(tenants: Collection[str | None]) -> str | None:
    return next(iter(tenants)) if len(tenants) == 1 else None


def _find_away(ctx: Context, tenants: Collection[str | None]) -> Collection[str | None]:
    # A bound caller is not told which node is its own, so it may be any that is away.
    return tenants if ctx.missing and not ctx.sees_nodes else find_away(ctx, tenants)
