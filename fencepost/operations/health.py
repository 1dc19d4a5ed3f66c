"""The health of subscriptions and tenants. Results omit those that were removed."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from uuid import UUID

from psycopg import OperationalError

from fencepost.errors import DatabaseUnavailableError
from fencepost.health.diagnosis import HealthDiagnosis, UnhealthySubscriptions, diagnose_tenants
from fencepost.models import Subscription, Tenant
from fencepost.operations.context import OperationContext
from fencepost.store.health import diagnoses


def read_subscription_health(
    ctx: OperationContext, ids: Collection[UUID], *, may_wait: bool = True
) -> Mapping[UUID, HealthDiagnosis]:
    """Return the health of subscriptions."""
    return diagnoses.diagnose_subscriptions(ctx.conn, ids, may_wait=may_wait)


def read_health_ignoring_db_errors(
    ctx: OperationContext, subs: Collection[Subscription]
) -> Mapping[UUID, HealthDiagnosis]:
    """Return the health of the subscriptions on a list page, or nothing on a database error."""
    with suppress(DatabaseUnavailableError, OperationalError):
        return diagnoses.diagnose_subscriptions(ctx.conn, [sub.id for sub in subs])
    return {}


def read_tenant_health(
    ctx: OperationContext, tenants: Collection[Tenant]
) -> Mapping[str, HealthDiagnosis]:
    """Return each tenant's health, or nothing on a database error."""
    with suppress(DatabaseUnavailableError, OperationalError):
        found = diagnoses.read_diagnoses_of_tenants(ctx.conn, [each.id for each in tenants])
        return diagnose_tenants(tenants, found.values())
    return {}


def find_unhealthy_subscriptions(
    ctx: OperationContext, tenant: str | None = None, sub: UUID | None = None
) -> UnhealthySubscriptions:
    """Find the unhealthy subscriptions: all, a tenant's, or just ``sub``."""
    return diagnoses.survey_subscription_health(ctx.conn, tenant=tenant, sub=sub)
