"""The statistics of a period."""

from datetime import UTC

from psycopg import sql

from fencepost.stats.periods import divide_into_steps
from fencepost.store.history import deliveries
from fencepost.store.lists import filter_to_sql
from fencepost.store.statistics.figures import read_stats, resolve_time_window


def slow_down_whole_counts(monkeypatch):
    """Make every count that has a time limit run into it, as on a large table."""
    sleep = sql.SQL(
        " AND (SELECT current_setting('statement_timeout') <> '11ms' OR pg_sleep(9) IS NULL)"
    )

    def slow_filter_to_sql(scope):
        conditions, params = filter_to_sql(scope)
        return conditions + sleep, params

    monkeypatch.setattr(deliveries, "COUNT_TIME_LIMIT", "11 ms")
    monkeypatch.setattr(deliveries, "filter_to_sql", slow_filter_to_sql)


def steps_of(window, length, zone=UTC):
    """Divide a window, whatever its age."""
    return divide_into_steps(window, length, window.since, zone)


def read_time_window_stats(conn, *, sub=None, since=None, until=None, tenant=None):
    window = resolve_time_window(conn, since, until)
    return read_stats(conn, window, sub, tenant)
