"""The health of subscriptions and tenants, from the nodes that have their deliveries.

Results omit subscriptions and tenants that were removed or are on an unreachable node.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from uuid import UUID

from psycopg import OperationalError

from fencepost.errors import DatabaseUnavailableError
from fencepost.health.diagnosis import HealthDiagnosis, UnhealthySubscriptions, diagnose_tenants
from fencepost.health.incidents import HealthStatus
from fencepost.models import Subscription, Tenant
from fencepost.operations.context import OperationContext
from fencepost.operations.fleet.health import find_unreachable_tenants
from fencepost.store.health import diagnoses


def read_subscription_health(
    ctx: OperationContext,
    ids: Collection[UUID],
    tenant: str | None = None,
    *,
    may_wait: bool = True,
) -> Mapping[UUID, HealthDiagnosis]:
    """Return the health of subscriptions. With ``tenant``, query only that tenant's nodes."""
    if not ids:
        return {}
    parts = ctx.run_on_each_node(
        lambda conn: diagnoses.diagnose_subscriptions(conn, ids, may_wait=may_wait),
        ctx.nodes_to_query(tenant),
    )
    diagnosis_by_id = dict(diagnoses.merge_diagnoses(parts))
    missing = [id_ for id_ in ids if id_ not in diagnosis_by_id]
    if missing and ctx.fleet:  # new subscriptions may not have replicated to their node yet
        diagnosis_by_id |= diagnoses.diagnose_subscriptions(ctx.conn, missing)
    unreachable_tenants = _tenants_presumed_unreachable(
        ctx, {diagnosis.tenant for diagnosis in diagnosis_by_id.values()}
    )
    return {
        id_: diagnosis
        for id_, diagnosis in diagnosis_by_id.items()
        if diagnosis.tenant not in unreachable_tenants or diagnosis.health is HealthStatus.PAUSED
    }


def read_health_ignoring_db_errors(
    ctx: OperationContext, subs: Collection[Subscription]
) -> Mapping[UUID, HealthDiagnosis]:
    """Return the health of the subscriptions on a list page, or nothing on a database error."""
    with suppress(DatabaseUnavailableError, OperationalError):
        return read_subscription_health(
            ctx, [sub.id for sub in subs], _tenant_if_only_one({sub.tenant for sub in subs})
        )
    return {}


def read_tenant_health(
    ctx: OperationContext, tenants: Collection[Tenant]
) -> Mapping[str, HealthDiagnosis]:
    """Return each tenant's health, leaving out the tenants whose health cannot be read."""
    ids = [each.id for each in tenants]
    with suppress(DatabaseUnavailableError, OperationalError):
        parts = ctx.run_on_each_node(
            lambda conn: diagnoses.read_diagnoses_of_tenants(conn, ids),
            ctx.nodes_to_query(_tenant_if_only_one(ids)),
        )
        diagnosis_by_id = diagnoses.merge_diagnoses(parts)
        unreachable_tenants = _tenants_presumed_unreachable(ctx, ids)
        readable_tenants = [
            each for each in tenants if each.id not in unreachable_tenants or each.paused_reason
        ]
        return diagnose_tenants(readable_tenants, diagnosis_by_id.values())
    return {}


def find_unhealthy_subscriptions(
    ctx: OperationContext, tenant: str | None = None, sub: UUID | None = None
) -> UnhealthySubscriptions:
    """Find the unhealthy subscriptions on all nodes: all, a tenant's, or just ``sub``."""
    parts = ctx.run_on_each_node(
        lambda conn: diagnoses.survey_subscription_health(conn, tenant=tenant, sub=sub)
    )
    return omit_paused_and_removed(ctx, diagnoses.merge_health_surveys(parts))


def omit_paused_and_removed(
    ctx: OperationContext, survey: UnhealthySubscriptions
) -> UnhealthySubscriptions:
    """Drop paused and removed subscriptions from a survey, as a lagging node may report them."""
    return diagnoses.refresh_survey_from_owner(ctx.conn, survey) if ctx.fleet else survey


def _tenant_if_only_one(tenants: Collection[str | None]) -> str | None:
    return next(iter(tenants)) if len(tenants) == 1 else None


def _tenants_presumed_unreachable(
    ctx: OperationContext, tenants: Collection[str | None]
) -> Collection[str | None]:
    # A tenant-bound caller cannot look up its tenant's node, so if any node is unreachable, assume
    # that it is that one.
    if ctx.unreachable_node_names and not ctx.may_see_node_names:
        return tenants
    return find_unreachable_tenants(ctx, tenants)
