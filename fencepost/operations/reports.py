"""The report on tenants, for the page, its CSV, the API and the command."""

from collections.abc import Sequence

from fencepost.operations.context import OperationContext
from fencepost.stats.figures import TimeWindow
from fencepost.stats.reports import CountedPeriod, TenantReport, parse_month
from fencepost.store.rows import read_database_time
from fencepost.store.statistics.figures import read_rolled_up_until
from fencepost.store.statistics.outcomes import TenantOrder, list_tenant_outcomes, read_known_since


def read_counted_period(ctx: OperationContext, window: TimeWindow) -> CountedPeriod:
    """Return how much of a period the counts know."""
    return CountedPeriod(window, read_known_since(ctx.conn), read_rolled_up_until(ctx.conn))


def report_on_tenants(
    ctx: OperationContext,
    window: TimeWindow,
    *,
    order: TenantOrder = "tenant",
    first: Sequence[str] = (),
    text: str | None = None,
    offset: int = 0,
    limit: int | None = None,
) -> TenantReport:
    """Return the tenants' outcomes. An order by a figure begins with the busiest or the worst."""
    period = read_counted_period(ctx, window)
    rows = list_tenant_outcomes(
        ctx.conn,
        window,
        order=order,
        is_descending=order in {"deliveries", "failed"},
        first=first,
        text=text,
        offset=offset,
        limit=limit,
    )
    return TenantReport(window, period.known, period.as_of, rows)


def report_on_month(ctx: OperationContext, month: str | None) -> TenantReport:
    """Return every tenant's outcomes in a month such as 2027-03, or else in the last whole one."""
    return report_on_tenants(ctx, parse_month(month, read_database_time(ctx.conn)))
