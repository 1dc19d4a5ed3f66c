"""The statistics of a single database."""

from fencepost.store.each_node import sequential_node_reader
from fencepost.store.statistics.figures import resolve_time_window, sum_stats_across_nodes


def read_time_window_stats(conn, *, sub=None, since=None, until=None, tenant=None):
    window = resolve_time_window(conn, since, until)
    return sum_stats_across_nodes(sequential_node_reader(conn), window, sub, tenant)
