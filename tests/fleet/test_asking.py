"""A node that freezes after it was connected to."""

from contextlib import nullcontext
from unittest.mock import patch

import pytest

from fencepost.store.connections import connect
from fencepost.store.fleet import asking, edits, read_fleet
from fencepost.store.fleet.nodes import open_node_connections
from fencepost.store.health import alerts


def without_status(nodes):
    return [each.node.name for each in nodes.read_health_of_each_node() if not each.status]


def without_mark(nodes):
    return nodes.wait_for_replication(0, seconds=0)


def without_edit(nodes):
    return edits.replicate_or_embargo(
        nodes.fleet, lambda node: nullcontext(nodes.conns[node.name]), ()
    ).behind


def without_alerts(nodes):
    with patch.object(type(nodes), "read_health_of_each_node", return_value=[]):  # it froze later
        alerts.read_node_problems(nodes)
    return [name for name, conn in nodes.conns.items() if conn.broken]


@pytest.mark.parametrize("list_nodes", [without_status, without_mark, without_edit, without_alerts])
def test_a_frozen_node_is_given_up_at_the_deadline(shared, monkeypatch, list_nodes):
    def connect_to(node):
        return connect(node.url(shared.a.url), role="dashboard")

    with (
        connect(shared.a.url, role="dashboard") as here,
        open_node_connections(read_fleet(here), here, connect_to) as nodes,
        shared.b.frozen(),
    ):
        monkeypatch.setattr(asking, "NODE_DEADLINE_SECONDS", 2)
        monkeypatch.setattr(edits, "REPLICATION_TIMEOUT_SECONDS", 0)
        assert list_nodes(nodes) == ["b"]
        assert nodes.conns["b"].broken
