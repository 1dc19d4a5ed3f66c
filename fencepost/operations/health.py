"""The health of subscriptions and tenants, from the nodes that have their deliveries.

Results omit subscriptions and tenants that were removed or are on an unreachable node.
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
    if missing and ctx.fleet:  # new subscriptions may not have replicated to their node yet
        found |= diagnoses.read_diagnoses(ctx.conn, missing)
    away = _find_away(ctx, {each.tenant for each in found.values()})
    return {
        id_: each
        for id_, each in found.items()
        if each.tenant not in away or each.health is Health.PAUSED
    }


def of_listed(ctx: Context, subs: Collection[Subscription]) -> Mapping[UUID, Diagnosis]:
    """Return the health of listed subscriptions, or nothing on a database error."""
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
    """Drop paused and removed subscriptions from a survey, as a lagging node may report them."""
    return diagnoses.update_survey(ctx.conn, survey) if ctx.fleet else survey


def _only(tenants: Collection[str | None]) -> str | None:
    return next(iter(tenants)) if len(tenants) == 1 else None


def _find_away(ctx: Context, tenants: Collection[str | None]) -> Collection[str | None]:
    # A tenant-bound caller cannot see which node is its own, so assume it is an unreachable one.
    return tenants if ctx.missing and not ctx.sees_nodes else find_away(ctx, tenants)
