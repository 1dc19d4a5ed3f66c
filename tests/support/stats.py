"""The statistics of a period."""

from fencepost.store.statistics.figures import read_stats, resolve_time_window


def read_time_window_stats(conn, *, sub=None, since=None, until=None, tenant=None):
    window = resolve_time_window(conn, since, until)
    return read_stats(conn, window, sub, tenant)
